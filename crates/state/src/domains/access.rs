//! Operators and their roles.
//!
//! What never lives here: nodes and replicas, which have no role but their kind.
//! Invariants: one operator per name; there is always an active admin, and no entry takes the last one's last
//! certificate; a removed operator's certificates are revoked in the same entry. [`crate::rights`] stops the work
//! of an operator who is removed or demoted.

mod capacity;
mod company;
mod delegates;
pub(crate) mod owner;
mod rules;
mod tokens;

pub use capacity::{ForgetOperator, Lockout, Places, places};
pub use company::{CompanyIdentity, CompanySignIn, RestoreOperator, company_operator};
pub use delegates::is_delegated;
pub use rules::last_admin_certificate;
pub(crate) use rules::{active, admit, apply, is_last_admin};
pub use tokens::{
    CreateToken, LOGGED_OUT, OpenSession, RevokeToken, SIGNED_OUT, Token, TokenKey, TokenKind, check_token,
    is_token_key, login_digits, role_with, token, token_key, tokens,
};
pub(crate) use tokens::{check_issuer, revoke_children};

pub use crate::commands::access::{Action, Command};
use crate::identity::NewCertificate;
use crate::read::Read;
pub use crate::shares::SetLimit;
use crate::tables;

/// What an operator may do. Each role includes the ones below it; greater is more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Role {
    /// Reads.
    Viewer = 0,
    /// Pairs, dispatches, revokes devices.
    Operator = 1,
    /// Changes operators and replicas.
    Admin = 2,
}

named!(Role);

/// Whether an operator is let in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum OperatorStatus {
    /// Let in.
    Active = 0,
    /// Not any more.
    Removed = 1,
}

named!(OperatorStatus);

/// A human or a tool that acts through CLI or API.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Operator {
    /// `[a-z0-9][a-z0-9._-]{0,62}`.
    #[prost(string, tag = "1")]
    pub name: String,
    /// What it may do.
    #[prost(enumeration = "Role", tag = "2")]
    pub role: i32,
    /// Whether it is let in.
    #[prost(enumeration = "OperatorStatus", tag = "3")]
    pub status: i32,
    /// When it was added.
    #[prost(uint64, tag = "4")]
    pub created_at: u64,
    /// Actor who added it.
    #[prost(string, tag = "5")]
    pub created_by: String,
    /// When it was removed; 0 when it was not.
    #[prost(uint64, tag = "6")]
    pub removed_at: u64,
    /// Set for a person of the company sign-in.
    #[prost(message, optional, tag = "7")]
    pub company: Option<CompanyIdentity>,
}

impl Operator {
    /// Whether it is let in by certificates, and so holds the cluster's roots and needs no provider.
    #[must_use]
    pub fn uses_certificates(&self) -> bool {
        self.status() == OperatorStatus::Active && self.company.is_none()
    }
}

/// Lets an operator in, with its first certificate. A removed name may come back. Actor: admin. Reply:
/// `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AddOperator {
    /// The name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The role.
    #[prost(enumeration = "Role", tag = "2")]
    pub role: i32,
    /// The certificate.
    #[prost(message, required, tag = "3")]
    pub certificate: NewCertificate,
}

/// Lets an admin in for whom somebody on a replica's machine asked, because no admin can get in. A removed name may
/// come back. Actor: replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RecoverAdmin {
    /// The name; no operator that is let in has it.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its first certificate.
    #[prost(message, required, tag = "2")]
    pub certificate: NewCertificate,
    /// Who asked: user and host. Not empty.
    #[prost(string, tag = "3")]
    pub asked_by: String,
}

/// Shuts an operator out and revokes its certificates. Actor: admin. Reply: `Done` or `Stopped`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemoveOperator {
    /// The name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Why; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Changes an operator's role. Actor: admin. Reply: `Done` or `Stopped`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetRole {
    /// The name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new role.
    #[prost(enumeration = "Role", tag = "2")]
    pub role: i32,
}

/// The operator with this name, removed or not.
#[must_use]
pub fn operator(r: &dyn Read, name: &str) -> Option<Operator> {
    tables::OPERATORS.get(r, name)
}

/// All operators by name, removed ones too.
#[must_use]
pub fn operators(r: &dyn Read) -> Vec<Operator> {
    tables::OPERATORS.list(r, (), usize::MAX)
}
