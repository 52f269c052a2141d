//! Dispatches (jobs, to users). A [`Dispatch`] is one invocation of one capability on one node.
//!
//! Payload and result are stored separately, so that a state change does not rewrite them. Invariants: a dispatch
//! finishes exactly once; only its node, in the session that it is assigned to, may report a result; `once` work is
//! never delivered in two sessions; the device's queue and the deadline index hold exactly the unfinished dispatches; a
//! node never runs more dispatches than it has slots (`slots`).

mod attempts;
mod bulk;
mod mediation;
mod outcomes;
mod rollout;
mod rules;
mod slots;
mod store;
mod submit;

pub use attempts::{ANY_FAILURE, Attempt, CancelAsked, Late, Mediation, Priority, Retry, SESSION_LOST};
pub(crate) use bulk::{GONE, cancel_all, on_attach, on_gone, on_paired_again, on_restore};
pub use outcomes::Outcomes;
pub(crate) use rollout::{WITHDRAWN, open_for_rollout, takes_rollout_job};
pub(crate) use rules::{apply, cancel_open, check_result, complete};
pub(crate) use slots::fill;
pub use slots::{capability_queue, capability_slots, device_queue, device_slots, load, next_runnable};
pub use store::{
    by_state, due, due_again, list, list_of_device, log_tail, next_deadline, open_of_device, payload,
    queue_length, result,
};
pub(crate) use store::{forget_finished, waiting_key};
pub(crate) use submit::{draft, field_level};

pub use crate::commands::dispatch::{Action, Command};
use crate::ids::Id;
use crate::read::Read;
use crate::tables;
use bytes::Bytes;

pub use crate::nodes::Effect;

/// The state of a dispatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum State {
    /// Waiting to be assigned to a node session.
    Queued = 0,
    /// Assigned to a node session.
    Dispatched = 1,
    /// Waiting for the person at the machine to confirm.
    AwaitingLocalMediation = 2,
    /// Finished with a result.
    Succeeded = 3,
    /// Finished with an error.
    Failed = 4,
    /// The deadline passed before the dispatch finished.
    TimedOut = 5,
    /// The node refused to run the dispatch.
    Rejected = 6,
    /// Cancelled by an operator or by a revocation.
    Cancelled = 7,
    /// The node's session was lost, and it is unknown whether this at-most-once dispatch ran.
    SessionLost = 8,
    /// Assigned to a node; cancellation was requested and the node has not reported the outcome yet.
    Cancelling = 9,
}

impl State {
    /// All states.
    pub const ALL: [State; 10] = [
        State::Queued,
        State::Dispatched,
        State::AwaitingLocalMediation,
        State::Cancelling,
        State::Succeeded,
        State::Failed,
        State::TimedOut,
        State::Rejected,
        State::Cancelled,
        State::SessionLost,
    ];

    /// The state's stable name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Parses a state's name.
    #[must_use]
    pub fn parse(text: &str) -> Option<State> {
        State::ALL.into_iter().find(|state| state.as_str() == text)
    }

    /// Whether the dispatch has finished.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        !self.is_bound() && self != State::Queued
    }

    /// Whether the dispatch is assigned to its node and occupies a slot there.
    #[must_use]
    pub fn is_bound(self) -> bool {
        matches!(
            self,
            State::Dispatched | State::AwaitingLocalMediation | State::Cancelling
        )
    }
}

/// The error that a node reported for a failed or rejected dispatch.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Failure {
    /// A short, stable error code, such as `exit_status`.
    #[prost(string, tag = "1")]
    pub code: String,
    /// A human-readable message.
    #[prost(string, tag = "2")]
    pub message: String,
}

/// One invocation of a capability on a node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Dispatch {
    /// The dispatch's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The node that runs the dispatch.
    #[prost(message, required, tag = "2")]
    pub device_id: Id,
    /// The name of the invoked capability.
    #[prost(string, tag = "3")]
    pub capability: String,
    /// Whether the capability was declared idempotent or at-most-once (`once`) when the dispatch was submitted.
    #[prost(enumeration = "Effect", tag = "4")]
    pub effect: i32,
    /// The dispatch's state.
    #[prost(enumeration = "State", tag = "5")]
    pub state: i32,
    /// The epoch of the assigned session; 0 while queued.
    #[prost(uint64, tag = "6")]
    pub epoch: u64,
    /// The replica that holds the assigned session; 0 while queued.
    #[prost(uint64, tag = "7")]
    pub replica_id: u64,
    /// The number of deliveries so far.
    #[prost(uint32, tag = "8")]
    pub attempt: u32,
    /// When the dispatch was accepted.
    #[prost(uint64, tag = "9")]
    pub submitted_at: u64,
    /// When the dispatch times out (exclusive).
    #[prost(uint64, tag = "10")]
    pub deadline_at: u64,
    /// The actor that submitted the dispatch.
    #[prost(string, tag = "11")]
    pub submitted_by: String,
    /// When the dispatch finished; 0 while unfinished.
    #[prost(uint64, tag = "12")]
    pub ended_at: u64,
    /// Why the dispatch failed or was rejected.
    #[prost(message, optional, tag = "13")]
    pub error: Option<Failure>,
    /// Why the dispatch was cancelled.
    #[prost(string, tag = "14")]
    pub reason: String,
    /// Size of the payload in bytes.
    #[prost(uint32, tag = "15")]
    pub payload_size: u32,
    /// Size of the result in bytes.
    #[prost(uint32, tag = "16")]
    pub result_size: u32,
    /// The dispatch's priority class.
    #[prost(enumeration = "Priority", tag = "17")]
    pub priority: i32,
    /// The log index of the submission, which orders dispatches within a priority class.
    #[prost(uint64, tag = "18")]
    pub order: u64,
    /// During a retry backoff, the earliest time of the next attempt; 0 if it may run at once.
    #[prost(uint64, tag = "19")]
    pub not_before: u64,
    /// The retry policy; `None` if the dispatch must run at most once.
    #[prost(message, optional, tag = "20")]
    pub retry: Option<Retry>,
    /// Earlier attempts, oldest first, at most `limits::ATTEMPTS_KEPT`.
    #[prost(message, repeated, tag = "21")]
    pub attempts: Vec<Attempt>,
    /// The confirmation that the dispatch is waiting for, if any.
    #[prost(message, optional, tag = "22")]
    pub mediation: Option<Mediation>,
    /// A result that arrived after the dispatch had finished.
    #[prost(message, optional, tag = "23")]
    pub late: Option<Late>,
    /// The size in bytes of the program's last output lines.
    #[prost(uint32, tag = "24")]
    pub tail_size: u32,
    /// The cancellation request, if one was made while the dispatch was assigned to its node.
    #[prost(message, optional, tag = "25")]
    pub cancel: Option<CancelAsked>,
    /// When the current attempt was assigned.
    #[prost(uint64, tag = "26")]
    pub assigned_at: u64,
    /// Whether the node itself reported the outcome.
    #[prost(bool, tag = "27")]
    pub reported: bool,
    /// The schedule that started the dispatch; empty if there is none.
    #[prost(string, tag = "60")]
    pub schedule: String,
    /// If not 0, `deadline_at` limits only the wait for the first assignment, which moves it this far ahead.
    #[prost(uint64, tag = "61")]
    pub run_timeout_ms: u64,
    /// The rollout that opened the dispatch.
    #[prost(message, optional, tag = "62")]
    pub rollout: Option<crate::rollouts::Membership>,
    /// The deadline for the first assignment, if the dispatch was submitted with [`Submit::deliver_within_ms`].
    #[prost(uint64, tag = "63")]
    pub deliver_by: u64,
    /// Whether the dispatch has a [`crate::files::JobFiles`].
    #[prost(bool, tag = "64")]
    pub has_files: bool,
    /// See [`Submit::supersedes`]. It is empty once the dispatch has finished.
    #[prost(message, repeated, tag = "65")]
    pub supersedes: Vec<crate::rollouts::Overlap>,
    /// The team that the device had when a single job was submitted.
    #[prost(string, tag = "66")]
    pub team: String,
}

impl Dispatch {
    /// Whether the dispatch has its own time to deliver and was never assigned. It waits even for a node that is gone.
    #[must_use]
    pub fn awaits_delivery(&self) -> bool {
        self.deliver_by != 0 && self.attempt == 0
    }
}

/// Cluster-wide counters of dispatches.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Totals {
    /// The number of unfinished dispatches.
    #[prost(uint64, tag = "1")]
    pub open: u64,
    /// The total payload bytes of unfinished dispatches.
    #[prost(uint64, tag = "2")]
    pub open_bytes: u64,
    /// The number of finished dispatches that are still stored.
    #[prost(uint64, tag = "3")]
    pub finished: u64,
    /// The total payload and result bytes of stored finished dispatches.
    #[prost(uint64, tag = "4")]
    pub finished_bytes: u64,
    /// A lower bound on when any stored dispatch finished. Pruning starts its search for the oldest dispatch here.
    #[prost(uint64, tag = "5")]
    pub finished_oldest: u64,
    /// How all jobs have ended, including those of rollouts. From feature level 5.
    #[prost(message, optional, tag = "6")]
    pub outcomes: Option<Outcomes>,
}

/// Submits a dispatch, which is assigned to the node's live session or queued. Actor: operator. Reply: `Submitted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Submit {
    /// The dispatch's id.
    #[prost(message, required, tag = "1")]
    pub dispatch_id: Id,
    /// The node that is to run the dispatch.
    #[prost(message, required, tag = "2")]
    pub device_id: Id,
    /// The name of the capability to invoke.
    #[prost(string, tag = "3")]
    pub capability: String,
    /// The input, at most `limits::PAYLOAD` bytes.
    #[prost(bytes = "bytes", tag = "4")]
    pub payload: Bytes,
    /// The timeout, counted from acceptance; 0 means 30 s. At most 24 h.
    #[prost(uint64, tag = "5")]
    pub timeout_ms: u64,
    /// The dispatch's priority class.
    #[prost(enumeration = "Priority", tag = "6")]
    pub priority: i32,
    /// A limit on attempts that can only lower the capability's own; 0 sets none. `once` dispatches get one attempt.
    #[prost(uint32, tag = "7")]
    pub max_attempts: u32,
    /// The access policy's decision, if a policy is in force.
    #[prost(message, optional, boxed, tag = "8")]
    pub policy_decision: Option<Box<crate::policy::PolicyDecision>>,
    /// If not 0, how long the dispatch may wait for its first assignment, from which `timeout_ms` then counts. At most
    /// 30 days. Needs feature level 5.
    #[prost(uint64, tag = "9")]
    pub deliver_within_ms: u64,
    /// The input files, which the actor has uploaded. Needs feature level 5.
    #[prost(message, repeated, tag = "10")]
    pub files: Vec<crate::files::File>,
    /// The rollouts that would undo this job, and must not reach the node after it. Needs feature level 6.
    #[prost(message, repeated, tag = "11")]
    pub supersedes: Vec<crate::rollouts::Overlap>,
    /// The values in the input that the machine enforces, for the journal. Needs feature level 7.
    #[prost(string, tag = "12")]
    pub parameters: String,
}

/// The outcome of a dispatch, as reported by its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Outcome {
    /// The dispatch produced a result.
    Succeeded = 0,
    /// The dispatch failed with an error.
    Failed = 1,
    /// The node did not start the dispatch.
    Rejected = 2,
    /// The dispatch was stopped, or never started, because it was cancelled.
    Cancelled = 3,
}

named!(Outcome);

/// Finishes a dispatch with the node's outcome, or schedules a retry. If the dispatch already finished without an
/// outcome, this is recorded once as a late result. Actor: that node. Reply: `Done`, or `Late`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Complete {
    /// The dispatch's id.
    #[prost(message, required, tag = "1")]
    pub dispatch_id: Id,
    /// The epoch of the session in which the node holds the dispatch.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The outcome of the attempt.
    #[prost(enumeration = "Outcome", tag = "3")]
    pub outcome: i32,
    /// The output, at most `limits::PAYLOAD` bytes.
    #[prost(bytes = "bytes", tag = "4")]
    pub result: Bytes,
    /// Why the dispatch failed or was rejected.
    #[prost(message, optional, tag = "5")]
    pub error: Option<Failure>,
    /// The last lines that the program wrote, at most `limits::LOG_TAIL` bytes.
    #[prost(bytes = "bytes", tag = "6")]
    pub log_tail: Bytes,
    /// The attempt that this outcome belongs to; 0 means the current attempt.
    #[prost(uint32, tag = "7")]
    pub attempt: u32,
    /// The output files. Needs feature level 5.
    #[prost(message, optional, boxed, tag = "8")]
    pub outputs: Option<Box<crate::files::Outputs>>,
}

/// Reports that a dispatch is waiting for a person to confirm it. Actor: that node. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AwaitMediation {
    /// The dispatch's id.
    #[prost(message, required, tag = "1")]
    pub dispatch_id: Id,
    /// The epoch of the session in which the node holds the dispatch.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The question shown to the person.
    #[prost(string, tag = "3")]
    pub prompt: String,
    /// The host name that the machine reports.
    #[prost(string, tag = "4")]
    pub host: String,
}

/// Reports that the person confirmed the dispatch. Actor: that node. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ResumeFromMediation {
    /// The dispatch's id.
    #[prost(message, required, tag = "1")]
    pub dispatch_id: Id,
    /// The epoch of the session in which the node holds the dispatch.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
}

/// Cancels a dispatch. A queued one is cancelled at once. An assigned one stays `cancelling` until the node reports the
/// outcome or `limits::CANCEL_PATIENCE` elapses. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Cancel {
    /// The dispatch's id.
    #[prost(message, required, tag = "1")]
    pub dispatch_id: Id,
    /// The reason for the cancellation; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Times out the listed dispatches that are past their deadline, and ignores the rest. Actor: system or a replica.
/// Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Expire {
    /// The dispatches to time out, at most `limits::EXPIRE_BATCH`.
    #[prost(message, repeated, tag = "1")]
    pub ids: Vec<Id>,
}

/// Makes the listed dispatches runnable if their retry backoff has elapsed, and ignores the rest. Actor: system or a
/// replica. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Wake {
    /// The dispatches to wake, at most `limits::EXPIRE_BATCH`.
    #[prost(message, repeated, tag = "1")]
    pub ids: Vec<Id>,
}

/// The dispatch with this id.
#[must_use]
pub fn dispatch(r: &dyn Read, id: Id) -> Option<Dispatch> {
    tables::DISPATCHES.get(r, id)
}

/// Counters of dispatches.
#[must_use]
pub fn totals(r: &dyn Read) -> Totals {
    tables::DISPATCH_TOTALS.get(r, ()).unwrap_or_default()
}

/// The number of unfinished dispatches of this device.
#[must_use]
pub fn open_count(r: &dyn Read, device_id: Id) -> u32 {
    queue_length(r, device_id).open
}

/// Counters of a device's unfinished dispatches.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct QueueLength {
    /// The number of unfinished dispatches.
    #[prost(uint32, tag = "1")]
    pub open: u32,
    /// The number of unfinished dispatches that are assigned to the node.
    #[prost(uint32, tag = "2")]
    pub bound: u32,
    /// The total payload bytes of the unfinished dispatches.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
}

/// Counters of the unfinished dispatches of one capability on one device.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Load {
    /// The number assigned to the node.
    #[prost(uint32, tag = "1")]
    pub bound: u32,
    /// The number waiting for a slot or for a retry.
    #[prost(uint32, tag = "2")]
    pub waiting: u32,
}
