//! Schedules: a [`Schedule`] starts a job, run, rollout or task at each occurrence (due time). Time is the cluster wall
//! time, the median of the voters' clocks.
//!
//! Replicas evaluate cron expressions and time zones; apply only compares integers. Invariants: an occurrence is
//! handled only if the schedule has not changed since it was computed; occurrences only move forward unless an operator
//! rewinds them; every due occurrence has started, is waiting, or was skipped with a reason; a schedule has at most one
//! job, run, rollout or task in progress.

mod fire;
mod health;
pub(super) mod hooks;
mod invariants;
pub(super) mod objects;
pub(super) mod replacement;
mod rights;
mod rollouts;
mod rules;
mod store;
pub(super) mod teams;

pub(crate) use fire::{on_end, on_restore};
pub use health::count;
pub use replacement::of_device;
pub(crate) use rights::{drop_occurrence, occurrence_id, pause_for, requested, suspend};
pub(crate) use rules::{apply, hand_over, owned};
pub use store::{ahead, due, next_due, overdue, schedule, schedules};

use crate::Feature;
use crate::actor::Actor;
pub use crate::commands::schedules::{Action, Command};
use crate::dispatch::Submit;
use crate::ids::{Digest, Fingerprint, Id};
use crate::limits;
use crate::policy::PolicyDecision;
use crate::runs::StartRun;

/// What happens to an occurrence while the schedule's earlier work is still in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Overlap {
    /// The occurrence is skipped.
    Forbid = 0,
    /// The earlier work is cancelled, and the occurrence starts when it has stopped.
    Replace = 1,
    /// The occurrence waits, unless another is already waiting.
    #[strum(serialize = "queue-one")]
    QueueOne = 2,
}

named!(Overlap);

/// The template of the job or run that each occurrence starts, without its id.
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
    /// The JSON input for the job or run.
    #[must_use]
    pub fn input(&self) -> &[u8] {
        match self {
            Target::Job(job) => &job.payload,
            Target::Run(run) => &run.params,
        }
    }

    /// The field that holds the access policy's decision.
    pub fn policy_decision(&mut self) -> &mut Option<Box<PolicyDecision>> {
        match self {
            Target::Job(job) => &mut job.policy_decision,
            Target::Run(run) => &mut run.policy_decision,
        }
    }
}

/// What a schedule runs, and when. An approval covers the whole spec.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Spec {
    /// The schedule expression: a cron expression or an interval.
    #[prost(string, tag = "1")]
    pub rhythm: String,
    /// The time zone of the schedule expression.
    #[prost(string, tag = "2")]
    pub zone: String,
    /// What happens to an occurrence while the schedule's earlier work is still in progress ([`Overlap`]).
    #[prost(enumeration = "Overlap", tag = "3")]
    pub overlap: i32,
    /// How many milliseconds late an occurrence may still start.
    #[prost(uint64, tag = "4")]
    pub start_within: u64,
    /// The number of consecutive failures that pause the schedule; 0 means never.
    #[prost(uint32, tag = "5")]
    pub pause_after: u32,
    /// The job or run to start.
    #[prost(oneof = "Target", tags = "6, 7")]
    pub target: Option<Target>,
    /// The rollout to start instead of `target`, without its id, name and schedule. Needs feature level 5.
    #[prost(message, optional, boxed, tag = "8")]
    pub rollout: Option<Box<crate::rollouts::Start>>,
    /// The task to start instead of `target`, without its id, driver and history. Needs feature level 5.
    #[prost(message, optional, boxed, tag = "9")]
    pub task: Option<Box<crate::tasks::Start>>,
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

/// The history record of one occurrence.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Occurrence {
    /// When the occurrence was due, in cluster wall time.
    #[prost(uint64, tag = "1")]
    pub at: u64,
    /// The id of the job or run; `None` if the occurrence was skipped.
    #[prost(message, optional, tag = "2")]
    pub work: Option<Id>,
    /// The work's final state, or why the occurrence was skipped; empty while in progress.
    #[prost(string, tag = "3")]
    pub outcome: String,
    /// Whether the occurrence failed only because nodes were offline or cordoned.
    #[prost(bool, tag = "4")]
    pub only_absent: bool,
}

/// A time range, inclusive at both ends, in which no occurrence started.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Gap {
    /// The start of the range.
    #[prost(uint64, tag = "1")]
    pub from: u64,
    /// The end of the range, inclusive.
    #[prost(uint64, tag = "2")]
    pub to: u64,
}

/// An occurrence that is waiting for earlier work to finish.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Waiting {
    /// When the occurrence was due, in cluster wall time.
    #[prost(uint64, tag = "1")]
    pub at: u64,
    /// Whether an operator requested the occurrence. If so, a later occurrence never replaces it.
    #[prost(bool, tag = "2")]
    pub by_hand: bool,
    /// The time range to offer for backfill if this occurrence is skipped; `None` for a manual trigger.
    #[prost(message, optional, tag = "3")]
    pub gap: Option<Gap>,
}

/// A recurring job or run, with its progress and recent history.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Schedule {
    /// The schedule's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// What the schedule runs, and when.
    #[prost(message, required, tag = "2")]
    pub spec: Spec,
    /// The log index of the entry that last set the spec or rewound the schedule.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
    /// The operator that the schedule acts as.
    #[prost(string, tag = "4")]
    pub owner: String,
    /// The token that was used to set the schedule. The schedule has only that token's rights and lifetime.
    #[prost(message, optional, tag = "5")]
    pub token: Option<Fingerprint>,
    /// When the schedule was set, in log time.
    #[prost(uint64, tag = "6")]
    pub set_at: u64,
    /// The approval that covers the schedule's runs.
    #[prost(message, optional, tag = "7")]
    pub approval_id: Option<Id>,
    /// All occurrences up to this cluster wall time have been handled.
    #[prost(uint64, tag = "8")]
    pub settled_at: u64,
    /// The first occurrence after `settled_at`.
    #[prost(uint64, tag = "9")]
    pub next_at: u64,
    /// Why the schedule is paused; empty if it is not.
    #[prost(string, tag = "10")]
    pub paused: String,
    /// The job or run in progress.
    #[prost(message, optional, tag = "11")]
    pub current: Option<Id>,
    /// The occurrences that start after `current`, in this order.
    #[prost(message, repeated, tag = "12")]
    pub waiting: Vec<Waiting>,
    /// The most recent time ranges with skipped occurrences, available for backfill. Ascending and disjoint.
    #[prost(message, repeated, tag = "13")]
    pub gaps: Vec<Gap>,
    /// The most recent occurrences, oldest first.
    #[prost(message, repeated, tag = "14")]
    pub history: Vec<Occurrence>,
    /// The number of occurrences that were due or requested.
    #[prost(uint64, tag = "15")]
    pub due: u64,
    /// The number of occurrences that started.
    #[prost(uint64, tag = "16")]
    pub started: u64,
    /// The number of occurrences that were skipped.
    #[prost(uint64, tag = "17")]
    pub skipped: u64,
    /// Failures since the last success.
    #[prost(uint32, tag = "18")]
    pub failures: u32,
    /// Whether an operator requested `current`. If so, a later occurrence never cancels it.
    #[prost(bool, tag = "19")]
    pub current_by_hand: bool,
    /// After a restore, the wall time up to which the old cluster may already have started occurrences.
    #[prost(uint64, tag = "20")]
    pub restored_at: u64,
    /// The latest cluster wall time at which the approval is known to have been pending.
    #[prost(uint64, tag = "21")]
    pub undecided_at: u64,
    /// How many times in a row a start was postponed because its access policy decision was out of date.
    #[prost(uint32, tag = "22")]
    pub deferrals: u32,
    /// The teams that the schedule belongs to.
    #[prost(message, optional, tag = "70")]
    pub teams: Option<crate::teams::Teams>,
}

impl Schedule {
    /// The failures since the work last succeeded on every node that could run it.
    #[must_use]
    pub fn failures_of_work(&self) -> usize {
        let mut failed = self.history.iter().rev().filter(|it| it.outcome == "failed");
        let since_absence = failed.position(|it| it.only_absent);
        since_absence.unwrap_or(usize::MAX).min(self.failures as usize)
    }

    /// The actor that the schedule's work runs as. It has no real certificate, because schedules outlive certificates.
    #[must_use]
    pub fn actor(&self) -> Actor {
        Actor::Operator {
            name: self.owner.clone(),
            fingerprint: self.token.unwrap_or_else(|| Digest::of(b"schedule")),
        }
    }

    /// Whether `restored_at` still needs to be set. A restore does not know the wall time, so the next firing sets it.
    #[must_use]
    pub fn is_just_restored(&self) -> bool {
        self.restored_at == u64::MAX
    }

    /// Whether the schedule has already handled future occurrences, which happens if most replicas' clocks ran fast.
    #[must_use]
    pub fn is_ahead(&self, wall_ms: u64) -> bool {
        self.settled_at >= wall_ms.saturating_add(limits::OCCURRENCE_OVERDUE)
    }

    /// When the leader must next fire the schedule; 0 (at once) after a restore or when a waiting occurrence can start.
    pub(crate) fn due_at(&self) -> Option<u64> {
        if self.is_just_restored() || (self.current.is_none() && !self.waiting.is_empty()) {
            return Some(0);
        }
        self.paused.is_empty().then_some(self.next_at)
    }
}

/// The cluster-wide counter of schedules.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Totals {
    /// The number of schedules, including paused ones.
    #[prost(uint64, tag = "1")]
    pub schedules: u64,
}

/// Creates or changes a schedule. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Set {
    /// The schedule's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The schedule's spec, with a policy decision if an access policy is in force.
    #[prost(message, required, tag = "2")]
    pub spec: Spec,
    /// Overwrite an existing schedule of this name.
    #[prost(bool, tag = "3")]
    pub replace: bool,
    /// The current cluster wall time.
    #[prost(uint64, tag = "4")]
    pub wall_ms: u64,
    /// The first occurrence after `wall_ms`.
    #[prost(uint64, tag = "5")]
    pub next_at: u64,
    /// [`Schedule::next_at`] of the replaced schedule, as the proposing replica saw it.
    #[prost(uint64, tag = "6")]
    pub old_next_at: u64,
    /// The number of further occurrences of the replaced schedule that have been due since `old_next_at`.
    #[prost(uint64, tag = "7")]
    pub old_missed: u64,
}

/// Pauses a schedule. Actor: any operator, or the system. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Pause {
    /// The schedule's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The reason for pausing; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Resumes a paused schedule. Actor: the owner or an admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Resume {
    /// The schedule's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The reason for resuming; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// The current cluster wall time.
    #[prost(uint64, tag = "3")]
    pub wall_ms: u64,
    /// The first occurrence after `wall_ms`.
    #[prost(uint64, tag = "4")]
    pub next_at: u64,
    /// The [`Schedule::revision`] that `next_at` was computed from.
    #[prost(uint64, tag = "5")]
    pub revision: u64,
    /// Whether to rewind a schedule that is ahead of the current wall time.
    #[prost(bool, tag = "6")]
    pub rewind: bool,
    /// The policy decision for the caller, if an access policy is in force. From feature level 5.
    #[prost(message, optional, boxed, tag = "7")]
    pub policy_decision: Option<Box<PolicyDecision>>,
}

/// Starts a schedule's work immediately, even if it is not due. Actor: the owner or an admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Trigger {
    /// The schedule's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The reason for the manual start; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// The current cluster wall time.
    #[prost(uint64, tag = "3")]
    pub wall_ms: u64,
    /// The policy decision for the caller, if an access policy is in force. From feature level 5.
    #[prost(message, optional, boxed, tag = "4")]
    pub policy_decision: Option<Box<PolicyDecision>>,
}

/// Queues past occurrences that did not start. Actor: the owner or an admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Backfill {
    /// The schedule's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The occurrences to start, ascending. Must include every occurrence in the gaps between the first and the last.
    #[prost(uint64, repeated, tag = "2")]
    pub occurrences: Vec<u64>,
    /// The [`Schedule::revision`] that `occurrences` was computed from.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
    /// The current cluster wall time.
    #[prost(uint64, tag = "4")]
    pub wall_ms: u64,
    /// Whether to allow occurrences from before a restore, which may already have run.
    #[prost(bool, tag = "5")]
    pub include_restored: bool,
    /// The policy decision for the caller, if an access policy is in force. From feature level 5.
    #[prost(message, optional, boxed, tag = "6")]
    pub policy_decision: Option<Box<PolicyDecision>>,
}

/// The feature level that the command's fields need, because an older replica would ignore them. 0 if there is none.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    let crate::Command::Schedules(Command { action: Some(action) }) = command else {
        return 0;
    };
    match action {
        Action::Resume(Resume { policy_decision, .. })
        | Action::Trigger(Trigger { policy_decision, .. })
        | Action::Backfill(Backfill { policy_decision, .. }) => {
            Feature::ScheduleCallerPolicy.level_if(policy_decision.is_some())
        }
        Action::Fire(Fire { firings, .. }) if firings.iter().any(|it| !it.parameters.is_empty()) => {
            Feature::JournalParameters.level()
        }
        Action::Fire(Fire { firings, .. }) => Feature::OrderedChanges.level_if(
            firings
                .iter()
                .any(|it| !it.supersedes.is_empty() || it.is_downgrade || it.is_claimed),
        ),
        Action::Set(Set { spec, .. }) => {
            let of_target = match &spec.target {
                Some(Target::Job(job)) => Feature::DeferredJobs.level_if(job.deliver_within_ms != 0),
                Some(Target::Run(run)) => run.field_level(),
                None => 0,
            };
            let has_teams = spec
                .rollout
                .as_ref()
                .is_some_and(|it| it.selection.teams.is_some());
            of_target.max(Feature::Teams.level_if(has_teams)).max(
                Feature::ScheduledRolloutsAndTasks.level_if(spec.rollout.is_some() || spec.task.is_some()),
            )
        }
        _ => 0,
    }
}

/// Deletes a schedule. Actor: the owner or an admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Remove {
    /// The schedule's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The reason for the removal; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Starts the work of due schedules. Entries computed from outdated state are ignored. Actor: system. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Fire {
    /// The current cluster wall time.
    #[prost(uint64, tag = "1")]
    pub wall_ms: u64,
    /// One firing per due schedule, at most `limits::FIRE_BATCH`.
    #[prost(message, repeated, tag = "2")]
    pub firings: Vec<Firing>,
}

/// The occurrences that the leader has computed for one schedule.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Firing {
    /// The schedule's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The schedule's `revision` as the leader saw it, used to detect a concurrent change.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// The schedule's `settled_at` as the leader saw it, used to detect a concurrent change.
    #[prost(uint64, tag = "3")]
    pub settled_at: u64,
    /// The latest due occurrence; 0 if none is due.
    #[prost(uint64, tag = "4")]
    pub occurrence: u64,
    /// The number of due occurrences before `occurrence`.
    #[prost(uint64, tag = "5")]
    pub missed: u64,
    /// The next occurrence. New time zone data may move it even if nothing is due.
    #[prost(uint64, tag = "6")]
    pub next_at: u64,
    /// The access policy's decision, if a policy is in force.
    #[prost(message, optional, boxed, tag = "7")]
    pub policy_decision: Option<Box<PolicyDecision>>,
    /// Why the schedule expression yields no occurrence, which pauses the schedule; normally empty.
    #[prost(string, tag = "8")]
    pub unreadable: String,
    /// For a job, see [`crate::dispatch::Submit::supersedes`]. Needs feature level 6.
    #[prost(message, repeated, tag = "9")]
    pub supersedes: Vec<crate::rollouts::Overlap>,
    /// Whether the job would replace a newer version on its node. Needs feature level 6.
    #[prost(bool, tag = "10")]
    pub is_downgrade: bool,
    /// Whether a deployment would undo the change of a bundle that the schedule makes. Needs feature level 6.
    #[prost(bool, tag = "11")]
    pub is_claimed: bool,
    /// For a job or a rollout, see [`crate::dispatch::Submit::parameters`]. Needs feature level 7.
    #[prost(string, tag = "12")]
    pub parameters: String,
}
