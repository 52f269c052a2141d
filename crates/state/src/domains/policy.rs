//! The access policy: its versions ([`Revision`]), and the [`PolicyDecision`]s that replicas make with it.
//!
//! The state machine never evaluates the Cedar policy. A replica evaluates it and puts the decision in the command, and
//! apply checks the decision's inputs against the state. Invariants: versions only increase, and a removal is a version
//! too; while a policy is in force, every new dispatch or run needs a decision of that version; a run accepted under a
//! policy is leased only with a permit of the newest version; the policy does not govern changes to itself.

mod rules;
mod subjects;

pub use crate::commands::policy::{Action, Command};
pub(crate) use rules::{
    add_permits, apply, audit, check_continuation, check_invoke, check_rename, check_run, may_place,
};
pub use subjects::{Principal, Resource, Target};

use crate::read::Read;
use crate::{dispatch, runs, tables};

/// The policy's current version. Every dispatch reads this record, so the policy text is stored separately.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Head {
    /// The version number; 0 if no policy was ever set.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// Whether a policy is in force; false if this version is a removal.
    #[prost(bool, tag = "2")]
    pub in_force: bool,
    /// The number of rows in [`tables::POLICY_PERMITS`].
    #[prost(uint64, tag = "3")]
    pub permits: u64,
}

/// One version of the policy.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Revision {
    /// The version number, from 1.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The Cedar source; empty for a removal.
    #[prost(string, tag = "2")]
    pub text: String,
    /// When this version was set.
    #[prost(uint64, tag = "3")]
    pub set_at: u64,
    /// The actor that set this version.
    #[prost(string, tag = "4")]
    pub set_by: String,
    /// The reason for the change; may be empty.
    #[prost(string, tag = "5")]
    pub reason: String,
}

/// A replica's policy decision about a dispatch or run, with the inputs that it was based on.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PolicyDecision {
    /// The policy's version.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The caller, as the replica saw it.
    #[prost(message, required, tag = "2")]
    pub principal: Principal,
    /// The node that the policy was evaluated for. `None` for a run while no worker offers its tool.
    #[prost(message, optional, tag = "3")]
    pub target: Option<Target>,
    /// Whether the request is allowed.
    #[prost(bool, tag = "4")]
    pub allowed: bool,
    /// The permitting rule's name, or the cause of the denial.
    #[prost(string, tag = "5")]
    pub reason: String,
}

/// Replaces the policy. Setting the current text again creates no new version. Actor: admin. Reply: `PolicySet`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Set {
    /// The Cedar policy text, already validated by the proposing replica. At most `limits::POLICY_TEXT` bytes.
    #[prost(string, tag = "1")]
    pub text: String,
    /// If set, the command is rejected unless this is the current version.
    #[prost(uint64, optional, tag = "2")]
    pub expected_version: Option<u64>,
    /// The reason for the change; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Removes the policy, so that roles alone decide. Actor: admin. Reply: `PolicySet`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Remove {
    /// If set, the command is rejected unless this is the current version.
    #[prost(uint64, optional, tag = "1")]
    pub expected_version: Option<u64>,
    /// The reason for the removal; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Records that a principal may run a tool on these workers, and assigns queued runs to them. Actor: replica. Reply:
/// `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Permit {
    /// The policy's version.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The principal of the waiting runs.
    #[prost(message, required, tag = "2")]
    pub principal: Principal,
    /// The permitted tool.
    #[prost(string, tag = "3")]
    pub tool: String,
    /// The permitted workers, at most `limits::PERMIT_BATCH`.
    #[prost(message, repeated, tag = "4")]
    pub workers: Vec<Target>,
}

/// The policy's current version and status.
#[must_use]
pub fn head(r: &dyn Read) -> Head {
    tables::POLICY_HEAD.get(r, ()).unwrap_or_default()
}

/// One version, if it is among the newest `limits::POLICY_VERSIONS`.
#[must_use]
pub fn revision(r: &dyn Read, version: u64) -> Option<Revision> {
    tables::POLICY_VERSIONS.get(r, version)
}

/// The stored policy versions, oldest first.
#[must_use]
pub fn history(r: &dyn Read) -> Vec<Revision> {
    tables::POLICY_VERSIONS.list(r, (), usize::MAX)
}

/// Whether a command carries a policy decision, which a replica without that feature would ignore.
pub(crate) fn has_policy_decision(command: &crate::Command) -> bool {
    match command {
        crate::Command::Dispatch(dispatch::Command {
            action: Some(dispatch::Action::Submit(submit)),
        }) => submit.policy_decision.is_some(),
        crate::Command::Runs(runs::Command {
            action: Some(runs::Action::StartRun(start)),
        }) => start.policy_decision.is_some(),
        _ => false,
    }
}
