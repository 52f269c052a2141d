//! Tasks: in a [`Task`], a language model works on a prompt with the given tools. Its steps are logged on a *tape*.
//!
//! One replica, the *driver*, reads the tape and chooses the next step. Invariants: a step's job, grant, run or change
//! to memory takes effect in the log entry that records the step; only the current driver's epoch may append, and only
//! once per position.

pub(super) mod hooks;
mod invariants;
mod memory;
mod rules;
mod steps;
mod tape;

pub use crate::commands::tasks::{Action, Command};
pub(crate) use memory::checked as checked_memory;
pub use memory::{FORGET, Memory, MemoryWrite, RECALL, REMEMBER, check_reader};
pub(crate) use rules::{apply, as_owner, check_new_owner, fail, start_for, stop_for};
pub use tape::{Entry, Kind, link, tape};

use crate::actor::Actor;
use crate::ids::{Digest, Fingerprint, Id};
use crate::policy::PolicyDecision;
use crate::read::Read;
use crate::schedules::Target;
use crate::tables::{TASK_HISTORIES, TASK_SPECS, TASKS, TASKS_OPEN};
use crate::{Feature, access, limits};

/// The maximum size of the conversation that a task takes over. It is about 32,000 tokens, which most models can read.
pub const HISTORY_BYTES: usize = 128 * 1024;

/// The state of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum State {
    /// No replica is executing the task yet.
    Accepted = 0,
    /// A replica is executing the task.
    Running = 1,
    /// The model has given its answer.
    Succeeded = 2,
    /// The task could not continue.
    Failed = 3,
    /// The task was cancelled.
    Cancelled = 4,
    /// The deadline passed before the task finished.
    TimedOut = 5,
}

named!(State);

/// A function that the model may call.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Tool {
    /// The name that the model sees.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The description shown to the model.
    #[prost(string, tag = "2")]
    pub description: String,
    /// The JSON Schema of the tool's arguments; if empty, any object is allowed.
    #[prost(string, tag = "3")]
    pub schema: String,
    /// The job or run that gets the arguments as its input.
    #[prost(oneof = "Target", tags = "6, 7")]
    pub target: Option<Target>,
}

/// The project, tools and turn limit of a task.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Spec {
    /// The project that the task's model calls count for.
    #[prost(string, tag = "1")]
    pub project: String,
    /// The tools that the model may call.
    #[prost(message, repeated, tag = "2")]
    pub tools: Vec<Tool>,
    /// The maximum number of model calls.
    #[prost(uint32, tag = "3")]
    pub max_turns: u32,
    /// The memory that the model may use. Needs feature level 5.
    #[prost(message, optional, tag = "4")]
    pub memory: Option<Memory>,
}

impl Spec {
    /// The jobs and runs that the model may start.
    pub fn targets(&mut self) -> impl Iterator<Item = &mut Target> {
        self.tools.iter_mut().filter_map(|tool| tool.target.as_mut())
    }

    /// The names of all functions that the model may call.
    pub fn functions(&self) -> impl Iterator<Item = &str> {
        let memory = self.memory.iter().flat_map(Memory::functions).map(|name| &**name);
        self.tools.iter().map(|tool| tool.name.as_str()).chain(memory)
    }
}

/// The conversation that a task continues. It is a copy, so it outlives the tasks that it comes from.
#[derive(Clone, PartialEq, prost::Message)]
pub struct History {
    /// The newest task of the conversation.
    #[prost(message, required, tag = "1")]
    pub task_id: Id,
    /// For each task of the conversation, oldest first, its chat messages as a JSON array.
    #[prost(string, repeated, tag = "2")]
    pub chats: Vec<String>,
    /// The number of older tasks that were dropped to stay within [`HISTORY_BYTES`].
    #[prost(uint64, tag = "3")]
    pub dropped: u64,
    /// Whether the newest task's messages had to be shortened.
    #[prost(bool, tag = "4")]
    pub is_shortened: bool,
}

/// The occurrence of a schedule that started a task.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Occasion {
    /// The schedule's name.
    #[prost(string, tag = "1")]
    pub schedule: String,
    /// When the occurrence was due, in cluster wall time.
    #[prost(uint64, tag = "2")]
    pub at: u64,
    /// The schedule's time zone.
    #[prost(string, tag = "3")]
    pub zone: String,
}

/// A task's status record. Its spec and step history (tape) are stored separately.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Task {
    /// The task's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The task's state.
    #[prost(enumeration = "State", tag = "2")]
    pub state: i32,
    /// The name of the task's model.
    #[prost(string, tag = "3")]
    pub model: String,
    /// The operator that the task acts as.
    #[prost(string, tag = "4")]
    pub owner: String,
    /// The token that started the task. The task has only that token's rights and lifetime.
    #[prost(message, optional, tag = "5")]
    pub token: Option<Fingerprint>,
    /// When the task was accepted.
    #[prost(uint64, tag = "6")]
    pub created_at: u64,
    /// When the task times out (exclusive).
    #[prost(uint64, tag = "7")]
    pub deadline_at: u64,
    /// When the task finished; 0 while it is open.
    #[prost(uint64, tag = "8")]
    pub ended_at: u64,
    /// The replica that executes the task; 0 until the leader claims a task that a schedule started.
    #[prost(uint64, tag = "9")]
    pub driver: u64,
    /// The log index at which the driver claimed the task.
    #[prost(uint64, tag = "10")]
    pub epoch: u64,
    /// The number of entries on the task's tape.
    #[prost(uint32, tag = "11")]
    pub entries: u32,
    /// The size of the task's spec, history and tape in bytes.
    #[prost(uint64, tag = "12")]
    pub bytes: u64,
    /// Hash of the tape's last entry.
    #[prost(message, required, tag = "13")]
    pub head: Digest,
    /// The kind of the last tape entry, ignoring `Claimed` entries.
    #[prost(enumeration = "Kind", tag = "14")]
    pub step: i32,
    /// The job or run of the current step, which may be waiting for approval.
    #[prost(message, optional, tag = "15")]
    pub work: Option<Id>,
    /// The task that this one continues.
    #[prost(message, optional, tag = "16")]
    pub after: Option<Id>,
    /// The occurrence that started the task.
    #[prost(message, optional, tag = "17")]
    pub occasion: Option<Occasion>,
    /// The scopes of memory whose items may be on the tape: the task's own, and those of the tasks that it continues.
    #[prost(string, repeated, tag = "18")]
    pub scopes: Vec<String>,
}

/// Cluster-wide counters of tasks.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Totals {
    /// The number of stored tasks.
    #[prost(uint64, tag = "1")]
    pub tasks: u64,
    /// The total bytes of all specs and tapes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

/// Accepts a task. Actor: operator. Reply: `TaskStarted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Start {
    /// The new task's id.
    #[prost(message, required, tag = "1")]
    pub task_id: Id,
    /// The name of the model to use.
    #[prost(string, tag = "2")]
    pub model: String,
    /// The task's project, tools and turn limit.
    #[prost(message, required, tag = "3")]
    pub spec: Spec,
    /// The system message; may be empty.
    #[prost(string, tag = "4")]
    pub instructions: String,
    /// The user's prompt.
    #[prost(string, tag = "5")]
    pub prompt: String,
    /// The task's timeout in milliseconds from now.
    #[prost(uint64, tag = "6")]
    pub timeout_ms: u64,
    /// The replica that should claim the task.
    #[prost(uint64, tag = "7")]
    pub driver: u64,
    /// The conversation to continue. Needs feature level 5.
    #[prost(message, optional, boxed, tag = "8")]
    pub history: Option<Box<History>>,
}

/// The feature level that the command's fields need, because an older replica would ignore them. 0 if there is none.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    let crate::Command::Tasks(Command { action: Some(action) }) = command else {
        return 0;
    };
    match action {
        Action::Start(Start { spec, history, .. }) => {
            let own = Feature::TaskFollowUps
                .level_if(history.is_some())
                .max(Feature::Memory.level_if(spec.memory.is_some()));
            let of_tools = spec.tools.iter().map(|tool| match &tool.target {
                Some(Target::Run(run)) => run.field_level(),
                _ => 0,
            });
            of_tools.fold(own, u32::max)
        }
        Action::Append(step) if !step.parameters.is_empty() => Feature::JournalParameters.level(),
        Action::Append(step) if !step.supersedes.is_empty() => Feature::OrderedChanges.level(),
        Action::Append(step) => {
            Feature::Memory.level_if(step.memory.is_some() || step.kind > Kind::TimedOut as i32)
        }
        _ => 0,
    }
}

/// Makes a replica the task's driver in a new epoch, or finishes a task that cannot continue. Actor: replica. Reply:
/// `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Claim {
    /// The task's id.
    #[prost(message, required, tag = "1")]
    pub task_id: Id,
    /// The epoch that the replica has seen.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The replica that becomes the driver.
    #[prost(uint64, tag = "3")]
    pub driver: u64,
}

/// Appends a step to a task's tape and starts its work. Actor: replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Append {
    /// The task's id.
    #[prost(message, required, tag = "1")]
    pub task_id: Id,
    /// The driver's epoch.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The entry's position on the tape.
    #[prost(uint32, tag = "3")]
    pub number: u32,
    /// The kind of entry.
    #[prost(enumeration = "Kind", tag = "4")]
    pub kind: i32,
    /// The tool that the model has called.
    #[prost(string, tag = "5")]
    pub tool: String,
    /// The entry's content, whose meaning depends on its [`Kind`].
    #[prost(string, tag = "6")]
    pub text: String,
    /// The access policy's decision about the step's job or run.
    #[prost(message, optional, tag = "7")]
    pub policy_decision: Option<Box<PolicyDecision>>,
    /// The change to memory that `tool` makes. Its outcome replaces `text`. Needs feature level 5.
    #[prost(message, optional, boxed, tag = "8")]
    pub memory: Option<Box<MemoryWrite>>,
    /// For a job, see [`crate::dispatch::Submit::supersedes`]. Needs feature level 6.
    #[prost(message, repeated, tag = "9")]
    pub supersedes: Vec<crate::rollouts::Overlap>,
    /// For a job, see [`crate::dispatch::Submit::parameters`]. Needs feature level 7.
    #[prost(string, tag = "10")]
    pub parameters: String,
}

/// Cancels a task and its current step. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Cancel {
    /// The task to cancel.
    #[prost(message, required, tag = "1")]
    pub task_id: Id,
    /// The reason for the cancellation; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

impl Task {
    /// Whether the task is unfinished.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.state(), State::Accepted | State::Running)
    }

    /// The actor that the task's steps run as.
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

    /// The kind and cause of the task's final tape entry if the task must end now; `None` if it may continue.
    #[must_use]
    pub fn lapse(&self, r: &dyn Read, now: u64) -> Option<(Kind, &'static str)> {
        if now >= self.deadline_at {
            return Some((Kind::TimedOut, "its deadline has passed"));
        }
        let is_full = self.entries + 1 >= limits::TAPE_ENTRIES
            || self.bytes + 2 * limits::TAPE_TEXT as u64 > limits::TAPE_BYTES;
        let cause = access::owner::loss_of_rights(r, &self.owner, self.token, self.created_at, now);
        // If the task's token has expired, let the current job or run finish. A revocation stops the task immediately.
        let waits = || crate::cluster::has(r, Feature::TaskOutlivesToken) && self.has_open_work(r);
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

/// The conversation that a task continues; empty if it continues none.
#[must_use]
pub fn history(r: &dyn Read, id: Id) -> History {
    TASK_HISTORIES.get(r, id).unwrap_or_default()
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
