//! Tasks: a model works towards a prompt with the tools that it was given, and a tape records each step.
//!
//! What never lives here: the choice of the next step, which the driving replica makes from the tape. Invariants: a
//! step's job, grant or run begins in the entry that records it; a tape takes entries from one epoch, each place once.

pub(super) mod hooks;
mod invariants;
mod rules;
mod steps;
mod tape;

pub use crate::commands::tasks::{Action, Command};
pub(crate) use rules::{apply, as_owner, fail};
pub use tape::{Entry, Kind, link, tape};

use crate::actor::Actor;
use crate::ids::{Digest, Fingerprint, Id};
use crate::policy::PolicyDecision;
use crate::read::Read;
use crate::schedules::Target;
use crate::tables::{TASK_SPECS, TASKS, TASKS_OPEN};
use crate::{access, limits};

/// Where a task stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum State {
    /// No replica drives it yet.
    Accepted = 0,
    /// A replica drives it.
    Running = 1,
    /// The model has given its answer.
    Succeeded = 2,
    /// It could not go on.
    Failed = 3,
    /// It was taken back.
    Cancelled = 4,
    /// Its deadline came first.
    TimedOut = 5,
}

named!(State);

/// A function that the model may call.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Tool {
    /// The name that the model sees.
    #[prost(string, tag = "1")]
    pub name: String,
    /// What it does, for the model.
    #[prost(string, tag = "2")]
    pub description: String,
    /// A JSON Schema of its arguments; empty: any object.
    #[prost(string, tag = "3")]
    pub schema: String,
    /// The job or run that gets the arguments as its input.
    #[prost(oneof = "Target", tags = "6, 7")]
    pub target: Option<Target>,
}

/// What a task may use.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Spec {
    /// The project that its model calls count for.
    #[prost(string, tag = "1")]
    pub project: String,
    /// Its tools.
    #[prost(message, repeated, tag = "2")]
    pub tools: Vec<Tool>,
    /// The most calls of the model.
    #[prost(uint32, tag = "3")]
    pub max_turns: u32,
}

/// A task, without its spec and tape.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Task {
    /// Its id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// Where it stands.
    #[prost(enumeration = "State", tag = "2")]
    pub state: i32,
    /// Its model.
    #[prost(string, tag = "3")]
    pub model: String,
    /// The operator that it acts as.
    #[prost(string, tag = "4")]
    pub owner: String,
    /// The token that started it, whose rights and life are its own.
    #[prost(message, optional, tag = "5")]
    pub token: Option<Fingerprint>,
    /// When it was accepted.
    #[prost(uint64, tag = "6")]
    pub created_at: u64,
    /// First moment at which it is too late.
    #[prost(uint64, tag = "7")]
    pub deadline_at: u64,
    /// When it ended; 0: it is open.
    #[prost(uint64, tag = "8")]
    pub ended_at: u64,
    /// The replica that drives it.
    #[prost(uint64, tag = "9")]
    pub driver: u64,
    /// The log index at which that replica claimed it.
    #[prost(uint64, tag = "10")]
    pub epoch: u64,
    /// Length of its tape.
    #[prost(uint32, tag = "11")]
    pub entries: u32,
    /// Size of its spec and tape.
    #[prost(uint64, tag = "12")]
    pub bytes: u64,
    /// Hash of the tape's last entry.
    #[prost(message, required, tag = "13")]
    pub head: Digest,
    /// Kind of the last entry that is no claim.
    #[prost(enumeration = "Kind", tag = "14")]
    pub step: i32,
    /// The job or run of the step under way, which may wait for its approval.
    #[prost(message, optional, tag = "15")]
    pub work: Option<Id>,
}

/// What all tasks take.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Totals {
    /// Their number.
    #[prost(uint64, tag = "1")]
    pub tasks: u64,
    /// Size of their specs and tapes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

/// Accepts a task. Actor: operator. Reply: `TaskStarted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Start {
    /// Its id.
    #[prost(message, required, tag = "1")]
    pub task_id: Id,
    /// Its model.
    #[prost(string, tag = "2")]
    pub model: String,
    /// What it may use.
    #[prost(message, required, tag = "3")]
    pub spec: Spec,
    /// The system message; may be empty.
    #[prost(string, tag = "4")]
    pub instructions: String,
    /// What is asked.
    #[prost(string, tag = "5")]
    pub prompt: String,
    /// Its deadline, from now.
    #[prost(uint64, tag = "6")]
    pub timeout_ms: u64,
    /// The replica that is to claim it.
    #[prost(uint64, tag = "7")]
    pub driver: u64,
}

/// Makes a replica the driver under a new epoch, or ends a task that has lapsed. Actor: replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Claim {
    /// The task.
    #[prost(message, required, tag = "1")]
    pub task_id: Id,
    /// The epoch that the replica has seen.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The replica.
    #[prost(uint64, tag = "3")]
    pub driver: u64,
}

/// Records a step, and begins its work. Actor: replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Append {
    /// The task.
    #[prost(message, required, tag = "1")]
    pub task_id: Id,
    /// The driver's epoch.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The entry's place.
    #[prost(uint32, tag = "3")]
    pub number: u32,
    /// What it records.
    #[prost(enumeration = "Kind", tag = "4")]
    pub kind: i32,
    /// The tool that the model has called.
    #[prost(string, tag = "5")]
    pub tool: String,
    /// See [`Kind`].
    #[prost(string, tag = "6")]
    pub text: String,
    /// The access policy's verdict on a job or run.
    #[prost(message, optional, tag = "7")]
    pub policy_decision: Option<Box<PolicyDecision>>,
}

/// Ends a task and the step under way. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Cancel {
    /// The task.
    #[prost(message, required, tag = "1")]
    pub task_id: Id,
    /// Why; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

impl Task {
    /// Whether it has not ended.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.state(), State::Accepted | State::Running)
    }

    /// The actor of its steps.
    #[must_use]
    pub fn actor(&self) -> Actor {
        Actor::Operator {
            name: self.owner.clone(),
            fingerprint: self.token.unwrap_or_else(|| Digest::of(b"task")),
        }
    }

    fn has_open_work(&self, r: &dyn Read) -> bool {
        self.work.is_some_and(|id| {
            crate::dispatch::dispatch(r, id).is_some_and(|job| !job.state().is_terminal())
                || crate::runs::run(r, id).is_some_and(|run| !run.state().is_terminal())
        })
    }

    /// The last entry of a task that may take no further step.
    #[must_use]
    pub fn lapse(&self, r: &dyn Read, now: u64) -> Option<(Kind, &'static str)> {
        if now >= self.deadline_at {
            return Some((Kind::TimedOut, "its deadline has passed"));
        }
        let is_full = self.entries + 1 >= limits::TAPE_ENTRIES
            || self.bytes + 2 * limits::TAPE_TEXT as u64 > limits::TAPE_BYTES;
        let cause = access::owner::loss_of_rights(r, &self.owner, self.token, self.created_at, now);
        // A revocation ends the task in its own entry. Expiry lets the job or run under way finish first.
        let waits = || crate::cluster::has_level_5(r) && self.has_open_work(r);
        cause
            .filter(|cause| *cause != access::owner::TOKEN_ENDED || !waits())
            .or(is_full.then_some("its tape is full"))
            .map(|cause| (Kind::Failed, cause))
    }
}

/// The task of this id.
#[must_use]
pub fn task(r: &dyn Read, id: Id) -> Option<Task> {
    TASKS.get(r, id)
}

/// The spec of a task.
#[must_use]
pub fn spec(r: &dyn Read, id: Id) -> Spec {
    TASK_SPECS.get(r, id).unwrap_or_default()
}

/// The tasks that have not ended.
#[must_use]
pub fn open_tasks(r: &dyn Read) -> Vec<Task> {
    TASKS_OPEN
        .ids(r, (), None, limits::TASKS_OPEN)
        .into_iter()
        .filter_map(|id| task(r, id))
        .collect()
}
