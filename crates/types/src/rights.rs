//! The named rights. Each call and each command needs a [`Permission`]: a [`Right`], perhaps on one [`Object`].
//!
//! A [`Role`] is a fixed set of rights, and an [`AllowList`] narrows it. The state machine's `rights::decide` is the
//! only code that compares a credential with a permission.

mod list;

pub use list::AllowList;

use crate::{Role, named};

/// Something that a credential may do.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr, strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
#[allow(missing_docs, reason = "`Right::summary` describes each right")]
// The order is stored in sets of rights, so a new right goes last.
pub enum Right {
    Read,
    Models,
    Results,
    Jobs,
    Runs,
    Schedule,
    Deploy,
    Push,
    Label,
    Maintain,
    Memory,
    Connect,
    Devices,
    Approve,
    Configure,
    Issue,
}

named!(Right);

impl Right {
    /// The lowest role that has this right.
    #[must_use]
    pub const fn role(self) -> Role {
        match self {
            Right::Read | Right::Models => Role::Viewer,
            Right::Configure | Right::Issue => Role::Admin,
            _ => Role::Operator,
        }
    }

    /// A short description of the right, for help and lists.
    #[must_use]
    pub const fn summary(self) -> &'static str {
        match self {
            Right::Read => "list and describe records, and read the journal",
            Right::Models => "call language models, and read memory",
            Right::Results => "see addresses, services' output, jobs' files and tapes",
            Right::Jobs => "start and stop jobs and rollouts",
            Right::Runs => "start and stop runs, browsers and tasks",
            Right::Schedule => "create, pause and remove schedules",
            Right::Deploy => "create, change and remove deployments",
            Right::Push => "push and remove bundles",
            Right::Label => "label and rename machines",
            Right::Maintain => "cordon machines, silence checks, manage workers",
            Right::Memory => "add to memory",
            Right::Connect => "connect to the ports of machines",
            Right::Devices => "enrol, revoke and remove machines",
            Right::Approve => "decide approvals",
            Right::Configure => "change the cluster's settings",
            Right::Issue => "add and change operators; add replicas and CAs",
        }
    }

    /// The kind of object to which the right can be limited, if there is one.
    #[must_use]
    pub const fn object_noun(self) -> Option<&'static str> {
        match self {
            Right::Jobs => Some("capability"),
            Right::Runs => Some("tool"),
            Right::Deploy | Right::Push => Some("bundle"),
            Right::Connect => Some("port"),
            Right::Configure => Some("area"),
            _ => None,
        }
    }
}

/// The objects of [`Right::Configure`].
pub mod areas {
    /// Removing operators, their rate limits, other operators' tokens, and the machines of teams.
    pub const ACCESS: &str = "access";
    /// Saving backups.
    pub const BACKUPS: &str = "backups";
    /// Replicas, certificate authorities, keys, quotas and retention.
    pub const CLUSTER: &str = "cluster";
    /// The labels and names of machines on which the access policy or a secret relies.
    pub const LABELS: &str = "labels";
    /// Providers, projects and budgets.
    pub const MODELS: &str = "models";
    /// The policies for access, approvals, certificates, egress and workers.
    pub const POLICIES: &str = "policies";
    /// Receivers of notifications, and audit exports.
    pub const RECEIVERS: &str = "receivers";
    /// Secrets and their bindings.
    pub const SECRETS: &str = "secrets";
    /// All areas.
    pub const ALL: [&str; 8] = [
        ACCESS, BACKUPS, CLUSTER, LABELS, MODELS, POLICIES, RECEIVERS, SECRETS,
    ];
}

/// A set of rights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RightSet(u32);

impl RightSet {
    /// The set without a right.
    pub const EMPTY: RightSet = RightSet(0);

    /// The set with only this right.
    #[must_use]
    pub const fn of(right: Right) -> RightSet {
        RightSet(1 << right as u32)
    }

    /// The set that [`RightSet::bits`] has encoded.
    #[must_use]
    pub const fn from_bits(bits: u32) -> RightSet {
        RightSet(bits)
    }

    /// The stored form.
    #[must_use]
    pub const fn bits(self) -> u32 {
        self.0
    }

    /// Whether the set has this right.
    #[must_use]
    pub const fn has(self, right: Right) -> bool {
        self.0 & RightSet::of(right).0 != 0
    }

    /// The rights of both sets.
    #[must_use]
    pub const fn union(self, other: RightSet) -> RightSet {
        RightSet(self.0 | other.0)
    }

    /// The first right in the order of [`Right`].
    #[must_use]
    pub const fn first(self) -> Option<Right> {
        let position = self.0.trailing_zeros() as usize;
        if position < Right::ALL.len() {
            Some(Right::ALL[position])
        } else {
            None
        }
    }

    /// The rights, in the order of [`Right`].
    pub fn iter(self) -> impl Iterator<Item = Right> {
        let mut rest = self;
        std::iter::from_fn(move || {
            let right = rest.first()?;
            rest.0 &= !RightSet::of(right).0;
            Some(right)
        })
    }
}

/// The object on which a right is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Object<'a> {
    /// The right on any one object is enough, because the object is not known yet.
    Any,
    /// The object with this name.
    Named(&'a str),
    /// The right must not be limited to objects.
    All,
}

/// The rights that an action needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permission<'a> {
    /// One of these rights is enough. If the set is empty, every valid credential has the permission.
    pub any_of: RightSet,
    /// The object of those rights.
    pub object: Object<'a>,
    /// A further right that the action needs, whose role is not above that of the first.
    pub also: Option<Right>,
}

impl<'a> Permission<'a> {
    /// The permission that needs this right on any object.
    #[must_use]
    pub const fn of(right: Right) -> Permission<'a> {
        Permission {
            any_of: RightSet::of(right),
            object: Object::Any,
            also: None,
        }
    }

    /// This permission, for which the rights of `other` are enough too.
    #[must_use]
    pub const fn or(mut self, other: Permission<'a>) -> Permission<'a> {
        self.any_of = self.any_of.union(other.any_of);
        self
    }

    /// This permission on one object.
    #[must_use]
    pub const fn on(mut self, name: &'a str) -> Permission<'a> {
        self.object = Object::Named(name);
        self
    }

    /// This permission on every object.
    #[must_use]
    pub const fn on_all(mut self) -> Permission<'a> {
        self.object = Object::All;
        self
    }

    /// This permission together with the right of `further`.
    #[must_use]
    pub const fn and(mut self, further: Permission<'a>) -> Permission<'a> {
        self.also = further.any_of.first();
        self
    }

    /// The lowest role that has the permission.
    #[must_use]
    pub const fn role(self) -> Role {
        // The rights are in the order of their roles, and `tests::rights_are_ordered_by_role` keeps them so.
        match self.any_of.first() {
            Some(right) => right.role(),
            None => Role::Viewer,
        }
    }
}

/// The permission of each right, as the tables of calls and commands name it.
#[allow(missing_docs, reason = "`Right::summary` describes each right")]
pub mod permissions {
    use super::{Object, Permission, Right, RightSet};

    /// For an action that concerns only the caller's own credentials, or that asks for its rights itself.
    pub const OWN: Permission<'static> = Permission {
        any_of: RightSet::EMPTY,
        object: Object::Any,
        also: None,
    };
    pub const READ: Permission<'static> = Permission::of(Right::Read);
    pub const MODELS: Permission<'static> = Permission::of(Right::Models);
    pub const RESULTS: Permission<'static> = Permission::of(Right::Results);
    pub const JOBS: Permission<'static> = Permission::of(Right::Jobs);
    pub const RUNS: Permission<'static> = Permission::of(Right::Runs);
    pub const SCHEDULE: Permission<'static> = Permission::of(Right::Schedule);
    pub const DEPLOY: Permission<'static> = Permission::of(Right::Deploy);
    pub const PUSH: Permission<'static> = Permission::of(Right::Push);
    pub const LABEL: Permission<'static> = Permission::of(Right::Label);
    pub const MAINTAIN: Permission<'static> = Permission::of(Right::Maintain);
    pub const MEMORY: Permission<'static> = Permission::of(Right::Memory);
    pub const CONNECT: Permission<'static> = Permission::of(Right::Connect);
    pub const DEVICES: Permission<'static> = Permission::of(Right::Devices);
    pub const APPROVE: Permission<'static> = Permission::of(Right::Approve);
    pub const CONFIGURE: Permission<'static> = Permission::of(Right::Configure);
    pub const ISSUE: Permission<'static> = Permission::of(Right::Issue);
    /// For reading a unit's log in a stream. It shows what a job of `logs.read` would, and the output of services.
    pub const LOGS: Permission<'static> = JOBS.on(crate::names::LOGS_READ).and(RESULTS);
    /// For uploads, which serve jobs, runs and bundles.
    pub const UPLOAD: Permission<'static> = JOBS.or(RUNS).or(PUSH);
    /// For withdrawing an approval: the rights that can ask for one, or decide one.
    pub const WITHDRAW: Permission<'static> = JOBS.or(RUNS).or(DEPLOY).or(CONNECT).or(APPROVE);
    /// For `palyra apply`, whose steps each need the rights of their own command.
    pub const APPLY: Permission<'static> = SCHEDULE.or(DEPLOY).or(LABEL).or(DEVICES).or(CONFIGURE);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_are_ordered_by_role() {
        let hint = "a right that is out of order needs a search in `Permission::role`";
        assert!(Right::ALL.is_sorted_by_key(|right| right.role()), "{hint}");
    }

    #[test]
    fn stored_set_of_rights_keeps_its_meaning() {
        let names = Vec::from_iter(RightSet::from_bits(u32::MAX).iter().map(Right::as_str));
        assert_eq!(
            names.join(" "),
            "read models results jobs runs schedule deploy push label maintain memory connect devices approve \
             configure issue"
        );
    }
}
