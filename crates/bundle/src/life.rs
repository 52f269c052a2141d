//! The life of one bundle on a machine, as one pure function: [`step`] takes a [`Life`] and an [`Event`], and returns
//! the next `Life` and the [`Effect`]s to perform. It reads no clock, disk or socket, so the agent and the simulator
//! drive the same code.
//!
//! | module | decides |
//! |---|---|
//! | `change` | the phases of a job: stage, import, commit, trial, undo, verification, result |
//! | `chores` | the steps that bring the disk and the root runner in line with the [`State`], and their retries |
//! | `rollback` | the retries of a rollback that has failed before its commit |
//! | `proof` | whether a version passes its trial, and whether the way back works |
//! | `reach` | whether a change has cut the machine off |
//! | `watch` | the condition that the machine reports between changes |
//! | [`switch`] | the root runner's half, which cannot trust the agent's: the order of stops, data copies and starts |
//!
//! Invariants: only the `State` survives a restart. A step forwards is stored before it takes effect. A step back
//! takes effect even if it cannot be stored, and is retried until it is complete; it waits only while the disk may
//! name the new version as accepted. A bundle is reported as working only after an observation, and before the result
//! of the job that changed it.

mod backoff;
mod change;
mod chores;
mod finding;
mod messages;
mod proof;
mod reach;
mod rollback;
pub mod switch;
mod watch;

use std::collections::{BTreeSet, VecDeque};

use self::change::{Job, Phase};
use self::chores::{Chore, Chores};
pub use self::messages::{
    Action, Activation, Answer, CheckEnd, CheckResult, Conclusion, Effect, Event, Exit, Health, JobError,
    Look, Observation, Order, Profile, ServiceState, Status,
};
use self::watch::Watch;
use crate::{Condition, Error, State};

/// A time in milliseconds, on any clock that never goes back.
pub type Millis = u64;

/// The shortest time between two inspections of the files.
const INSPECT_EVERY: Millis = 10_000;

/// Everything that the agent knows about one bundle.
#[derive(Debug, Clone, Default)]
pub struct Life {
    name: String,
    /// It is ahead of the disk while [`Chore::Save`] is due.
    state: State,
    /// Whether a failed save of a step forwards may have reached the disk, where the next agent would find it.
    is_disk_in_doubt: bool,
    /// Why the stored state cannot be read.
    damage: Option<Error>,
    /// Describes the running version, once its manifest has been read.
    profile: Option<Profile>,
    /// The file or unit of the current version that is not as it was installed.
    difference: Option<String>,
    phase: Phase,
    chores: Chores,
    rollback: rollback::Retries,
    watch: Watch,
    job: Option<Job>,
    /// The jobs that have not begun.
    queue: VecDeque<Job>,
    /// The withdrawn secrets that wait for the end of a job.
    to_withdraw: BTreeSet<String>,
    needed_secrets: Option<reach::NeededSecrets>,
    /// The secrets that the root runner still has after the loss of the agent's state.
    orphaned_secrets: BTreeSet<String>,
    /// Whether an [`Effect::Run`] has not been answered.
    is_awaiting_answer: bool,
    /// Until when the applications may postpone their stop.
    postpone_until: Millis,
    /// How long they may postpone it for a retried rollback.
    postpone_limit_ms: Millis,
    inspect_at: Millis,
    observe_at: Millis,
    reported: Option<Status>,
    /// The time and the effects of the step in progress.
    now: Millis,
    effects: Vec<Effect>,
}

/// Applies one event. The caller performs the effects in their order. The last is an [`Effect::Run`], an
/// [`Effect::Observe`] or an [`Effect::SleepUntil`], unless an earlier action still awaits its answer.
#[must_use]
pub fn step(mut life: Life, now: Millis, event: Event) -> (Life, Vec<Effect>) {
    life.now = now;
    life.apply(event);
    if !life.is_awaiting_answer {
        let next = life.next_effect();
        life.is_awaiting_answer = matches!(next, Effect::Run(_));
        if life.is_worth_reporting(&next) {
            life.report();
        }
        life.effects.push(next);
    }
    let effects = std::mem::take(&mut life.effects);
    (life, effects)
}

impl Life {
    /// The life of the bundle `name` in an agent that has just started. Its first action loads the stored state.
    #[must_use]
    pub fn new(name: &str) -> Life {
        let mut life = Life {
            name: name.to_owned(),
            ..Life::default()
        };
        life.chores.add([Chore::Load, Chore::Inspect]);
        life
    }

    /// Whether the machine has nothing of the bundle and nothing to do, so that this value may be dropped.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let has_work = self.job.is_some() || !self.queue.is_empty() || !self.chores.are_done();
        self.state == State::default()
            && self.damage.is_none()
            && self.orphaned_secrets.is_empty()
            && !has_work
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::AgentStarted { postpone_ms } => {
                self.postpone_limit_ms = postpone_ms;
                self.postpone_until = self.now + postpone_ms;
                // The last agent may have stopped after the root runner had taken a version, and before the commit.
                self.chores.add([Chore::Switch, Chore::Offer]);
            }
            Event::Ordered {
                job,
                order,
                postpone_ms,
                postpone_limit_ms,
            } => {
                self.postpone_limit_ms = postpone_limit_ms;
                self.queue.push_back(Job::new(job, order, self.now + postpone_ms));
            }
            Event::Cancelled { job, postpone_ms } => self.cancel(&job, postpone_ms),
            Event::DeadlineNear(job) => self.skip_verification(&job),
            Event::SecretsWithdrawn(sources) => self.to_withdraw.extend(sources),
            Event::Reloaded => self.inspect_at = self.now,
            Event::Woke => {}
            Event::Observed(observation) => self.on_observation(&observation),
            Event::Done(result) => {
                self.is_awaiting_answer = false;
                match self.chores.take_running() {
                    Some(chore) => self.on_chore_done(chore, result),
                    None => self.on_phase_done(result),
                }
            }
        }
    }

    /// Chores come first, so that each phase finds the disk and the root runner as the state says.
    fn next_effect(&mut self) -> Effect {
        loop {
            if let Some(action) = self.next_chore() {
                return Effect::Run(action);
            }
            if let Some(effect) = self.advance() {
                return effect;
            }
        }
    }

    /// Begins the most urgent work between two changes. Returns `None` if that has added a chore or changed the phase.
    fn advance_idle(&mut self) -> Option<Effect> {
        if self.state.tried().is_some() {
            self.resume_trial();
        } else if !self.to_withdraw.is_empty() {
            self.withdraw_secrets();
        } else if let Some(job) = self.queue.pop_front() {
            self.begin_job(job);
        } else if self.rollback_at().is_some_and(|at| self.now >= at) {
            self.retry_rollback();
        } else if self.now >= self.inspect_at {
            self.inspect_at = self.now + INSPECT_EVERY;
            self.chores.add([Chore::Load, Chore::Inspect]);
        } else {
            return Some(match self.watched_profile() {
                Some(profile) => self.observe(self.watch.look(self.now, profile)),
                None => self.sleep_until(self.inspect_at),
            });
        }
        None
    }

    /// The profile of the running version, unless its manifest cannot be read.
    fn running_profile(&self) -> Option<&Profile> {
        let running = self.state.running()?;
        self.profile
            .as_ref()
            .filter(|profile| profile.digest == running.release.digest)
    }

    /// Likewise, if that version has a trial.
    fn watched_profile(&self) -> Option<&Profile> {
        self.running_profile().filter(|profile| profile.trial.is_some())
    }

    /// Asks for an observation as soon as one is due.
    fn observe(&self, look: Look) -> Effect {
        if self.now >= self.observe_at {
            Effect::Observe(look)
        } else {
            self.sleep_until(self.observe_at)
        }
    }

    fn sleep_until(&self, time: Millis) -> Effect {
        let rollback_at = self.rollback_at().filter(|_| matches!(self.phase, Phase::Idle));
        let retries = [self.chores.retry_at(), rollback_at];
        Effect::SleepUntil(retries.into_iter().flatten().fold(time, Millis::min))
    }

    /// Whether the current version works. `None` if there is none, or if this agent has not looked yet.
    fn health(&self) -> Option<Health> {
        self.state.current()?;
        let observed = if self.state.tried().is_some() || self.watched_profile().is_some() {
            self.watch.health()?
        } else if self.running_profile().is_some() {
            Health::working()
        } else {
            Health::unknown(self.difference.as_deref().unwrap_or(watch::CHANGING))
        };
        // Each retry of a withdrawal restarts the services, which must not cause two reports each time.
        let is_in_flux = matches!(observed.condition, Condition::Working | Condition::Unknown);
        if is_in_flux && !self.state.withdrawn.is_empty() {
            return Some(Health::unknown(watch::CHANGING));
        }
        // The services that were observed may not be those of the current version.
        let doubt = self.unfinished_switch().or(self.difference.clone());
        match doubt {
            Some(doubt) if observed.condition == Condition::Working => Some(Health::unknown(&doubt)),
            _ => Some(observed),
        }
    }

    /// Each report is an entry in the cluster's log, so the quick steps of a change share one.
    fn is_worth_reporting(&self, next: &Effect) -> bool {
        let changes_system = self
            .profile
            .as_ref()
            .is_some_and(|profile| !profile.services.is_empty() || profile.has_system_files);
        match next {
            Effect::Run(Action::Activate(_) | Action::Rehearse(_)) => changes_system,
            Effect::Run(_) => false,
            _ => true,
        }
    }

    fn report(&mut self) {
        let health = self.health();
        if health.is_none() && self.state.current().is_some() {
            return;
        }
        let pending = self.pending();
        let mut report = self.state.report();
        report.secrets.extend(self.orphaned_secrets.iter().cloned());
        report.is_altered = self.difference.is_some();
        let damage = self.damage.as_ref().map(|error| error.message.clone());
        report.problem = pending
            .clone()
            .or(damage)
            .or(self.difference.clone())
            .or_else(|| self.failed_cleanup())
            .or_else(|| Some(self.needed_secrets.as_ref()?.problem.clone()))
            .unwrap_or_default();
        if let Some(health) = health {
            report.condition = Some(health.condition);
            report.cause = health.cause;
        }
        let status = Status {
            version: self.state.current().map(|copy| copy.release.version.clone()),
            report,
            pending,
        };
        if self.reported.as_ref() != Some(&status) {
            self.reported = Some(status.clone());
            self.effects.push(Effect::Report(Box::new(status)));
        }
    }
}
