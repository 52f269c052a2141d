//! Rollouts: one capability run on many nodes. A [`Rollout`] has one [`Target`] for each node.
//!
//! The leader selects the nodes ([`Enlist`]) and starts targets ([`Release`]), and replicas gather the nodes' results
//! ([`Report`]), all in batches. Each started target is a low-priority dispatch, so agents need not know of rollouts.
//! That dispatch is deleted when it finishes; the target keeps its result.
//!
//! Invariants: a `once` capability starts at most once on a target; no target starts while running targets and missing
//! nodes fill a limit of the [`Pace`]; the entry that records one failure too many also pauses the rollout; only a
//! resume accepts failures and missing nodes; only a target that ran the change fills a wave; overlapping changes reach
//! a node in the order of their rollouts; no entry except a restore reads more than a batch of targets.

mod commands;
mod jobs;
pub mod limits;
mod order;
mod pace;
mod places;
mod presence;
mod progress;
mod prune;
mod release;
mod rules;
mod standing;
mod store;
mod sweep;
mod target;

pub use crate::commands::rollouts::{Action, Command};
pub(crate) use commands::field_level;
pub use commands::{
    Advance, Cancel, Candidate, Enlist, NodeResult, Pause, Prune, Release, Report, Reported, ResultAnswer,
    Resume, Retry, Review, Selection, Start,
};
pub(crate) use jobs::{may_start, on_job_end, on_late_result, payload};
pub use order::{Overlap, Turn, is_ordered, turn};
pub(crate) use order::{on_single_job_end, withdraw};
pub use pace::{Amount, Hours, Pace, PerLabel};
pub(crate) use presence::{on_attach, on_detach, on_restore, on_team_changed, on_untrusted};
pub(crate) use progress::{expire_for, on_allowed, pause_for};
pub use prune::next_to_prune;
pub use release::{Readiness, readiness};
pub(crate) use rules::{apply, stop_for};
pub use standing::{Finding, NEVER, Repair, RevisionLink};
pub(crate) use standing::{hold, resume_standing, retry_standing, set_owner, start_standing};
pub use store::{
    all, batch, by_id_prefix, by_name, input, lacks_only_absent_nodes, next_due, open, output, queued,
    rollout, selection, target, targets, totals,
};
pub use target::{Counts, Output, Retries, Target, TargetState, reasons};

use crate::ids::{Digest, Id};
use crate::policy::Principal;

/// The state of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum State {
    /// The leader is adding the nodes that match the selector.
    Selecting = 0,
    /// Waiting for a second person's approval.
    AwaitingApproval = 1,
    /// Starting targets as its pace allows.
    Running = 2,
    /// Starting no targets until it is resumed. Jobs that have started continue.
    Paused = 3,
    /// Cancelled or out of time. Pending targets are being skipped, and running ones are awaited.
    Stopping = 4,
    /// Finished, and every target succeeded.
    Succeeded = 5,
    /// Finished, and at least one target did not succeed or there was none.
    Failed = 6,
    /// Finished after it was cancelled.
    Cancelled = 7,
}

named!(State);

impl State {
    /// Whether the rollout has not finished.
    #[must_use]
    pub fn is_open(self) -> bool {
        self < State::Succeeded
    }
}

/// One capability run on a set of nodes. Its input and [`Selection`] are stored separately.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Rollout {
    /// The rollout's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The rollout's name, unique among open rollouts.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The capability that each target runs.
    #[prost(string, tag = "3")]
    pub capability: String,
    /// The limits on how fast targets start.
    #[prost(message, required, tag = "4")]
    pub pace: Pace,
    /// The operator or token whose rights the rollout uses.
    #[prost(message, required, tag = "5")]
    pub owner: Principal,
    /// The rollout's state.
    #[prost(enumeration = "State", tag = "6")]
    pub state: i32,
    /// Why the rollout was paused or stopped.
    #[prost(string, tag = "7")]
    pub reason: String,
    /// The number of targets in each state.
    #[prost(message, required, tag = "8")]
    pub counts: Counts,
    /// The current wave, from 0.
    #[prost(uint32, tag = "9")]
    pub wave: u32,
    /// The failures at the last resume, which no longer count towards the threshold.
    #[prost(uint32, tag = "10")]
    pub accepted_failures: u32,
    /// When the rollout was started.
    #[prost(uint64, tag = "11")]
    pub created_at: u64,
    /// When targets that are still pending are skipped.
    #[prost(uint64, tag = "12")]
    pub until_at: u64,
    /// When the soak time of the most recent success is over; 0 if there is none.
    #[prost(uint64, tag = "13")]
    pub soak_until: u64,
    /// When the rollout finished; 0 while it is open.
    #[prost(uint64, tag = "14")]
    pub ended_at: u64,
    /// The log index of the last change.
    #[prost(uint64, tag = "15")]
    pub revision: u64,
    /// Whether nodes that match the selector later are added too.
    #[prost(bool, tag = "16")]
    pub follows: bool,
    /// While selecting: the highest device id that the leader has examined. While pruning: the last one deleted.
    #[prost(message, optional, tag = "17")]
    pub selected_to: Option<Id>,
    /// A hash chain over the device ids of the targets, in the order in which they were added.
    #[prost(message, required, tag = "18")]
    pub targets_digest: Digest,
    /// The pass over all targets that a stop, a retry or a resume has not completed yet.
    #[prost(message, optional, tag = "19")]
    pub sweep: Option<Sweep>,
    /// The size of the stored input and results, in bytes.
    #[prost(uint64, tag = "20")]
    pub bytes: u64,
    /// Whether a result was truncated because `bytes` reached its limit.
    #[prost(bool, tag = "21")]
    pub is_full: bool,
    /// Whether the selection was completed and, if necessary, approved.
    #[prost(bool, tag = "22")]
    pub has_begun: bool,
    /// Whether the rollout is stopping or has finished because it was cancelled.
    #[prost(bool, tag = "23")]
    pub is_cancelled: bool,
    /// Whether the rollout came from a backup. The old cluster may have started any of its targets since.
    #[prost(bool, tag = "24")]
    pub is_restored: bool,
    /// Whether the finished rollout is being deleted. Queries no longer return it.
    #[prost(bool, tag = "25")]
    pub is_pruned: bool,
    /// The approval that the approval policy required.
    #[prost(message, optional, tag = "26")]
    pub approval_id: Option<Id>,
    /// The schedule that started the rollout; empty if there is none.
    #[prost(string, tag = "27")]
    pub schedule: String,
    /// The size of the input, in bytes.
    #[prost(uint32, tag = "28")]
    pub input_size: u32,
    /// Whether the rollout was paused when its time limit passed.
    #[prost(bool, tag = "40")]
    pub expired_paused: bool,
    /// The input files of every target, which the rollout holds until it is deleted.
    #[prost(message, repeated, tag = "41")]
    pub files: Vec<crate::files::File>,
    /// See [`Start::replaces_up_to`].
    #[prost(string, tag = "42")]
    pub replaces_up_to: String,
    /// How often a resume has accepted the failures.
    #[prost(uint32, tag = "43")]
    pub resumes: u32,
    /// The retried failures that no resume has accepted; `None` if there are none.
    #[prost(message, optional, tag = "44")]
    pub retries: Option<Retries>,
    /// Whether the rollout is paused only until a missing node returns.
    #[prost(bool, tag = "45")]
    pub awaits_nodes: bool,
    /// How many rollouts the cluster had started, this one included; 0 below feature level 6.
    #[prost(uint64, tag = "46")]
    pub number: u64,
    /// See [`Start::previous`].
    #[prost(message, optional, tag = "47")]
    pub previous: Option<Id>,
    /// Set if the rollout belongs to a revision of a deployment.
    #[prost(message, optional, boxed, tag = "48")]
    pub standing: Option<Box<RevisionLink>>,
    /// See [`Selection::teams`].
    #[prost(message, optional, tag = "70")]
    pub teams: Option<crate::teams::Teams>,
}

impl Rollout {
    /// The rollout's position among all rollouts. A newer one has a greater position.
    #[must_use]
    pub fn position(&self) -> (u64, u64, Id) {
        (self.number, self.created_at, self.id)
    }

    /// The owner, with the role that the rollout has now. It never exceeds the role at the start.
    #[must_use]
    pub fn principal(&self, r: &dyn crate::Read) -> Principal {
        let present = crate::access::operator(r, &self.owner.operator).map(|it| it.role());
        Principal {
            role: present.map_or(self.owner.role, |role| role.min(self.owner.role()).into()),
            ..self.owner.clone()
        }
    }
}

/// The position of a pass over a rollout's targets, which takes one log entry for each batch.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Sweep {
    /// The last target that was handled.
    #[prost(message, optional, tag = "1")]
    pub after: Option<Id>,
    /// Whether the pass frees the places of missing nodes, whose loss a resume has accepted.
    #[prost(bool, tag = "2")]
    pub accepts: bool,
    /// Whether the pass retries no target.
    #[prost(bool, tag = "3")]
    pub only_accepts: bool,
}

/// Links a dispatch to its rollout.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Membership {
    /// The rollout's id.
    #[prost(message, required, tag = "1")]
    pub rollout_id: Id,
    /// Whether the dispatch runs the rollout's check instead of its capability.
    #[prost(bool, tag = "2")]
    pub is_check: bool,
}

/// Cluster-wide counters of rollouts.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Totals {
    /// The number of rollouts ever started. It makes default names unique.
    #[prost(uint64, tag = "1")]
    pub started: u64,
    /// The number of batches ever released.
    #[prost(uint64, tag = "2")]
    pub batches: u64,
    /// The ids of the open rollouts.
    #[prost(message, repeated, tag = "3")]
    pub open: Vec<Id>,
}

/// The dispatches that one entry assigned. Replicas deliver them when they see the journal row `rollout.released`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Batch {
    /// The batch's number, as in the journal row's `batch` detail.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The assigned dispatches.
    #[prost(message, repeated, tag = "2")]
    pub jobs: Vec<Assigned>,
}

/// One dispatch of a [`Batch`].
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Assigned {
    /// The dispatch's id.
    #[prost(message, required, tag = "1")]
    pub dispatch_id: Id,
    /// The dispatch's node.
    #[prost(message, required, tag = "2")]
    pub device_id: Id,
}
