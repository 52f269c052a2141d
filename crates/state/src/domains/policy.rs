//! The access policy: its versions, and the verdicts that replicas reach with it.
//!
//! What never lives here: Cedar. A replica evaluates, the command carries the verdict, and apply compares the verdict's
//! inputs with the state. Invariants: versions only rise, and a removal is a version; while a policy is in force no
//! dispatch or run is accepted without a verdict of its version; a run that was accepted under a policy is leased only
//! with a permit of the newest version; the policy has no say over the commands that change it.

mod rules;
mod subjects;

pub use crate::commands::policy::{Action, Command};
pub(crate) use rules::{add_permits, apply, audit, check_invoke, check_rename, check_run, may_place};
pub use subjects::{Principal, Resource, Target};

use crate::read::Read;
use crate::{dispatch, runs, tables};

/// The feature level that brought verdicts.
pub(crate) const LEVEL: u32 = 4;

/// The newest version. Each dispatch reads this record, so the text lies elsewhere.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Head {
    /// 0: no policy was ever set.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// Whether that version is a policy, and no removal.
    #[prost(bool, tag = "2")]
    pub in_force: bool,
    /// Rows of [`tables::POLICY_PERMITS`].
    #[prost(uint64, tag = "3")]
    pub permits: u64,
}

/// One version of the policy.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Revision {
    /// From 1.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// Cedar; empty for a removal.
    #[prost(string, tag = "2")]
    pub text: String,
    /// When it was set.
    #[prost(uint64, tag = "3")]
    pub set_at: u64,
    /// Actor who set it.
    #[prost(string, tag = "4")]
    pub set_by: String,
    /// Why; may be empty.
    #[prost(string, tag = "5")]
    pub reason: String,
}

/// A replica's decision about a dispatch or a run, with the inputs that it rests on.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PolicyDecision {
    /// The policy's version.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The caller, as the replica saw it.
    #[prost(message, required, tag = "2")]
    pub principal: Principal,
    /// The node that was judged. A run has none while no worker offers its tool.
    #[prost(message, optional, tag = "3")]
    pub target: Option<Target>,
    /// Whether the request is allowed.
    #[prost(bool, tag = "4")]
    pub allowed: bool,
    /// The permitting rule's name, or the cause of the denial.
    #[prost(string, tag = "5")]
    pub reason: String,
}

/// Replaces the policy; the text that is in force makes no new version. Actor: admin. Reply: `PolicySet`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Set {
    /// Cedar that the proposing replica has validated, at most `limits::POLICY_TEXT` bytes.
    #[prost(string, tag = "1")]
    pub text: String,
    /// The version that it replaces; without it, any.
    #[prost(uint64, optional, tag = "2")]
    pub expected_version: Option<u64>,
    /// Why; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Removes the policy, so that roles alone decide. Actor: admin. Reply: `PolicySet`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Remove {
    /// The version that it removes; without it, any.
    #[prost(uint64, optional, tag = "1")]
    pub expected_version: Option<u64>,
    /// Why; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Records that a principal may run a tool on these workers, and gives them waiting runs. Actor: replica.
/// Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Permit {
    /// The policy's version.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The principal of the waiting runs.
    #[prost(message, required, tag = "2")]
    pub principal: Principal,
    /// The tool.
    #[prost(string, tag = "3")]
    pub tool: String,
    /// At most `limits::PERMIT_BATCH`.
    #[prost(message, repeated, tag = "4")]
    pub workers: Vec<Target>,
}

/// The newest version.
#[must_use]
pub fn head(r: &dyn Read) -> Head {
    tables::POLICY_HEAD.get(r, ()).unwrap_or_default()
}

/// One version, if it is among the newest `limits::POLICY_VERSIONS`.
#[must_use]
pub fn revision(r: &dyn Read, version: u64) -> Option<Revision> {
    tables::POLICY_VERSIONS.get(r, version)
}

/// The versions that are kept, oldest first.
#[must_use]
pub fn history(r: &dyn Read) -> Vec<Revision> {
    tables::POLICY_VERSIONS.list(r, (), usize::MAX)
}

/// Whether a command carries a verdict, which a replica below [`LEVEL`] would ignore.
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
