//! Schedules: jobs and runs that start by civil time.
//!
//! What never lives here: cron and time zones. A replica computes slots, and apply compares integers. Invariants: a
//! slot is taken only while the record names it, and slots only rise, unless an operator rewinds them; every slot that
//! was due has started, waits, or was skipped with a reason; a schedule has at most one job or run under way.

mod fire;
mod health;
pub(super) mod hooks;
mod invariants;
mod rights;
mod rules;
mod store;

pub(crate) use fire::{on_end, on_restore};
pub use health::count;
pub(crate) use rights::{drop_occurrence, occurrence_id, requested, suspend};
pub(crate) use rules::apply;
pub use store::{ahead, due, next_due, overdue, schedule, schedules};

use crate::actor::Actor;
pub use crate::commands::schedules::{Action, Command};
use crate::dispatch::Submit;
use crate::ids::{Digest, Fingerprint, Id};
use crate::limits;
use crate::policy::PolicyDecision;
use crate::runs::StartRun;

/// What becomes of a slot while earlier work is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Overlap {
    /// It is skipped.
    Forbid = 0,
    /// It cancels that work, and starts when that has ended.
    Replace = 1,
    /// It waits, unless another does.
    #[strum(serialize = "queue-one")]
    QueueOne = 2,
}

named!(Overlap);

/// The work of a slot, without its id.
#[derive(Clone, PartialEq, prost::Oneof)]
#[allow(clippy::large_enum_variant, reason = "one is in memory at a time")]
pub enum Target {
    /// A dispatch.
    #[prost(message, tag = "6")]
    Job(Submit),
    /// A run.
    #[prost(message, tag = "7")]
    Run(StartRun),
}

impl Target {
    /// The JSON that the program gets.
    #[must_use]
    pub fn input(&self) -> &[u8] {
        match self {
            Target::Job(job) => &job.payload,
            Target::Run(run) => &run.params,
        }
    }

    /// The place for the access policy's verdict.
    pub fn policy_decision(&mut self) -> &mut Option<Box<PolicyDecision>> {
        match self {
            Target::Job(job) => &mut job.policy_decision,
            Target::Run(run) => &mut run.policy_decision,
        }
    }
}

/// What runs, and when. An approval covers all of it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Spec {
    /// A cron expression or an interval.
    #[prost(string, tag = "1")]
    pub rhythm: String,
    /// Its time zone.
    #[prost(string, tag = "2")]
    pub zone: String,
    /// See [`Overlap`].
    #[prost(enumeration = "Overlap", tag = "3")]
    pub overlap: i32,
    /// How many milliseconds late a slot may be.
    #[prost(uint64, tag = "4")]
    pub start_within: u64,
    /// Failures in a row that pause it; 0: none do.
    #[prost(uint32, tag = "5")]
    pub pause_after: u32,
    /// The work.
    #[prost(oneof = "Target", tags = "6, 7")]
    pub target: Option<Target>,
}

impl Spec {
    /// Whether this version knows every enum value in the spec.
    pub(crate) fn is_known(&self) -> bool {
        let is_target_known = match &self.target {
            Some(Target::Job(job)) => crate::dispatch::Priority::is_valid(job.priority),
            Some(Target::Run(run)) => run.is_known(),
            None => true,
        };
        is_target_known && Overlap::is_valid(self.overlap)
    }
}

/// What became of a slot.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Occurrence {
    /// Its civil time.
    #[prost(uint64, tag = "1")]
    pub at: u64,
    /// Its job or run; none when it was skipped.
    #[prost(message, optional, tag = "2")]
    pub work: Option<Id>,
    /// How that ended, or why it was skipped; empty while it is under way.
    #[prost(string, tag = "3")]
    pub outcome: String,
}

/// A span in which no slot has started, with both ends.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Gap {
    /// Its first moment.
    #[prost(uint64, tag = "1")]
    pub from: u64,
    /// Its last.
    #[prost(uint64, tag = "2")]
    pub to: u64,
}

/// A slot that waits for earlier work.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Waiting {
    /// Its civil time.
    #[prost(uint64, tag = "1")]
    pub at: u64,
    /// Whether an operator asked for it. No later slot takes its place then.
    #[prost(bool, tag = "2")]
    pub by_hand: bool,
    /// The span that a backfill may fill if the slot is skipped; none for work outside of the rhythm.
    #[prost(message, optional, tag = "3")]
    pub gap: Option<Gap>,
}

/// A schedule.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Schedule {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// What runs, and when.
    #[prost(message, required, tag = "2")]
    pub spec: Spec,
    /// Log index of the entry that set the spec, or rewound the slots.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
    /// The operator that it acts as.
    #[prost(string, tag = "4")]
    pub owner: String,
    /// The token that set it, whose rights and life are its own.
    #[prost(message, optional, tag = "5")]
    pub token: Option<Fingerprint>,
    /// When it was set, in the log's time.
    #[prost(uint64, tag = "6")]
    pub set_at: u64,
    /// The approval of its runs.
    #[prost(message, optional, tag = "7")]
    pub approval_id: Option<Id>,
    /// No slot up to this civil time is due any more.
    #[prost(uint64, tag = "8")]
    pub settled_at: u64,
    /// The first slot after that.
    #[prost(uint64, tag = "9")]
    pub next_at: u64,
    /// Why it is paused; empty while it is not.
    #[prost(string, tag = "10")]
    pub paused: String,
    /// The job or run under way.
    #[prost(message, optional, tag = "11")]
    pub current: Option<Id>,
    /// Slots that start after it, in this order.
    #[prost(message, repeated, tag = "12")]
    pub waiting: Vec<Waiting>,
    /// The newest spans that a backfill may fill, rising and apart.
    #[prost(message, repeated, tag = "13")]
    pub gaps: Vec<Gap>,
    /// The last slots, oldest first.
    #[prost(message, repeated, tag = "14")]
    pub history: Vec<Occurrence>,
    /// Slots that were due or asked for.
    #[prost(uint64, tag = "15")]
    pub due: u64,
    /// Those that started.
    #[prost(uint64, tag = "16")]
    pub started: u64,
    /// Those that were skipped.
    #[prost(uint64, tag = "17")]
    pub skipped: u64,
    /// Failures since the last success.
    #[prost(uint32, tag = "18")]
    pub failures: u32,
    /// Whether an operator asked for `current`. No slot cancels it then.
    #[prost(bool, tag = "19")]
    pub current_by_hand: bool,
    /// A lost cluster may have started the slots up to this civil time; see [`Schedule::is_just_restored`].
    #[prost(uint64, tag = "20")]
    pub restored_at: u64,
    /// The latest civil time at which its approval is known to have been undecided.
    #[prost(uint64, tag = "21")]
    pub undecided_at: u64,
    /// Firings in a row that a stale verdict has undone.
    #[prost(uint32, tag = "22")]
    pub deferrals: u32,
}

impl Schedule {
    /// The actor of its work. It shows no certificate, because a schedule outlives each.
    #[must_use]
    pub fn actor(&self) -> Actor {
        Actor::Operator {
            name: self.owner.clone(),
            fingerprint: self.token.unwrap_or_else(|| Digest::of(b"schedule")),
        }
    }

    /// Whether `restored_at` waits for the next firing's civil time, because a restore knows only the log's time.
    #[must_use]
    pub fn is_just_restored(&self) -> bool {
        self.restored_at == u64::MAX
    }

    /// Whether it has used up slots of the future, as happens while most clocks are ahead.
    #[must_use]
    pub fn is_ahead(&self, wall_ms: u64) -> bool {
        self.settled_at >= wall_ms.saturating_add(limits::OCCURRENCE_OVERDUE)
    }

    /// When the leader has to look at it: 0 after a restore, and when a waiting slot can start.
    pub(crate) fn due_at(&self) -> Option<u64> {
        if self.is_just_restored() || (self.current.is_none() && !self.waiting.is_empty()) {
            return Some(0);
        }
        self.paused.is_empty().then_some(self.next_at)
    }
}

/// The number of schedules; there is one such record.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Totals {
    /// Paused ones too.
    #[prost(uint64, tag = "1")]
    pub schedules: u64,
}

/// Makes or changes a schedule. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Set {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its spec, with a verdict while an access policy is in force.
    #[prost(message, required, tag = "2")]
    pub spec: Spec,
    /// Whether one of this name may exist.
    #[prost(bool, tag = "3")]
    pub replace: bool,
    /// The civil time.
    #[prost(uint64, tag = "4")]
    pub wall_ms: u64,
    /// The first slot after it.
    #[prost(uint64, tag = "5")]
    pub next_at: u64,
    /// [`Schedule::next_at`] of the schedule that it replaces, as the replica saw it.
    #[prost(uint64, tag = "6")]
    pub old_next_at: u64,
    /// How many slots of the old rhythm were due after that one.
    #[prost(uint64, tag = "7")]
    pub old_missed: u64,
}

/// Stops a schedule's slots. Actor: any operator, or the system. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Pause {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Why; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Ends a pause. Actor: the owner or an admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Resume {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Why; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// The civil time.
    #[prost(uint64, tag = "3")]
    pub wall_ms: u64,
    /// The first slot after it.
    #[prost(uint64, tag = "4")]
    pub next_at: u64,
    /// [`Schedule::revision`] of the rhythm that this was computed from.
    #[prost(uint64, tag = "5")]
    pub revision: u64,
    /// Whether a schedule that is ahead goes back to the civil time.
    #[prost(bool, tag = "6")]
    pub rewind: bool,
    /// The access policy's verdict on the caller, while one is in force; from feature level 5.
    #[prost(message, optional, boxed, tag = "7")]
    pub policy_decision: Option<Box<PolicyDecision>>,
}

/// Asks for the work outside of the rhythm. Actor: the owner or an admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Trigger {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Why; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// The civil time.
    #[prost(uint64, tag = "3")]
    pub wall_ms: u64,
    /// The access policy's verdict on the caller, while one is in force; from feature level 5.
    #[prost(message, optional, boxed, tag = "4")]
    pub policy_decision: Option<Box<PolicyDecision>>,
}

/// Asks for slots that did not start. Actor: the owner or an admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Backfill {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// All slots of its gaps from the first of these to the last, rising.
    #[prost(uint64, repeated, tag = "2")]
    pub occurrences: Vec<u64>,
    /// [`Schedule::revision`] of the rhythm that this was computed from.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
    /// The civil time.
    #[prost(uint64, tag = "4")]
    pub wall_ms: u64,
    /// Whether slots from before a restore may be among them.
    #[prost(bool, tag = "5")]
    pub include_restored: bool,
    /// The access policy's verdict on the caller, while one is in force; from feature level 5.
    #[prost(message, optional, boxed, tag = "6")]
    pub policy_decision: Option<Box<PolicyDecision>>,
}

/// Whether a command carries a verdict on its caller, which a replica below feature level 5 would ignore.
pub(crate) fn has_caller_decision(command: &crate::Command) -> bool {
    let crate::Command::Schedules(Command { action: Some(action) }) = command else {
        return false;
    };
    match action {
        Action::Resume(Resume { policy_decision, .. })
        | Action::Trigger(Trigger { policy_decision, .. })
        | Action::Backfill(Backfill { policy_decision, .. }) => policy_decision.is_some(),
        _ => false,
    }
}

/// Deletes a schedule. Actor: the owner or an admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Remove {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Why; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Uses up slots and starts their work. A firing that is out of date does nothing. Actor: system. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Fire {
    /// The civil time.
    #[prost(uint64, tag = "1")]
    pub wall_ms: u64,
    /// At most `limits::FIRE_BATCH`.
    #[prost(message, repeated, tag = "2")]
    pub firings: Vec<Firing>,
}

/// What the leader has computed for one schedule.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Firing {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// [`Schedule::revision`] as the leader saw it.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// [`Schedule::settled_at`] as the leader saw it.
    #[prost(uint64, tag = "3")]
    pub settled_at: u64,
    /// The newest slot that is due; 0 when none is.
    #[prost(uint64, tag = "4")]
    pub occurrence: u64,
    /// How many due slots lie before it.
    #[prost(uint64, tag = "5")]
    pub missed: u64,
    /// The next slot, which new zone data may move although none is due.
    #[prost(uint64, tag = "6")]
    pub next_at: u64,
    /// The access policy's verdict, while one is in force.
    #[prost(message, optional, boxed, tag = "7")]
    pub policy_decision: Option<Box<PolicyDecision>>,
    /// Why the rhythm yields no slot, which pauses the schedule; empty when it does.
    #[prost(string, tag = "8")]
    pub unreadable: String,
}
