//! [`Role`]: a fixed set of [rights](crate::rights).

use crate::named;

/// An operator's role. Roles are ordered, and each role includes the permissions of the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Role {
    /// Has read-only access.
    Viewer = 0,
    /// Has a viewer's access, and can pair nodes, submit jobs and revoke devices.
    Operator = 1,
    /// Has an operator's access, and can manage operators and replicas.
    Admin = 2,
}

named!(Role);
