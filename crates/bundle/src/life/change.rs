//! The [`Phase`]s of a change, from a job's order to its [`super::Conclusion`].
//!
//! ```text
//! Admitting ─ Staging ─ Importing ─ Committing ─┬─ Starting ─ Trying ─┬─ Accepting ─┬─ Verifying ─ Finishing
//!                                               │                     └─ Failing ───┤
//!                                               └─ without a trial ─────────────────┘
//! ```
//!
//! `Reaching` may come before `Accepting`, and as a rehearsal before `Importing` or a removal.
//!
//! Nothing has changed before the commit. An agent that finds a trial in the stored state commits and starts it again.

mod conclusion;

use super::chores::{AFTER_CHANGE, Chore};
use super::finding::{Finding, SETTLED_AFTER};
use super::proof::{self, Judgement, Proof};
use super::reach::{Reach, Subject};
use super::watch::{self, Watch};
use super::{Action, Answer, Effect, JobError, Life, Millis, Observation, Order, Profile};
use crate::state::Unfinished;
use crate::{Error, Failure, Result, State, Unpacked, Version, code};

/// The time between a failure and the undo. A shutdown stops the services and the agent together, which says nothing
/// about the version. The service's last lines also need a moment to reach the system's log.
const BEFORE_UNDO: Millis = 1_000;

#[derive(Debug, Clone, Default)]
pub(super) enum Phase {
    #[default]
    Idle,
    Admitting,
    /// With the kept copy, for a rollback.
    Staging(Option<Unpacked>),
    Importing(Box<Next>),
    Committing(Box<Next>),
    /// The root runner starts the version that is on trial.
    Starting,
    Trying(Proof),
    /// Looks whether the machine can still connect to the cluster.
    Reaching(Reach),
    /// The trial has passed with this observation, and the state that says so is being stored.
    Accepting(Box<State>, Observation),
    /// The trial has failed. The output of these services is read first, while their secrets can still be masked.
    Failing {
        failure: Failure,
        services: Vec<String>,
        undo_at: Millis,
    },
    /// Looks whether the current version works. The proof begins once the chores have started that version.
    Verifying(Option<Proof>),
    /// The current version does not work, and the output of these services is being read.
    Explaining(Vec<String>),
    Finishing,
}

impl Phase {
    pub(super) fn allows_retries(&self) -> bool {
        match self {
            Phase::Idle | Phase::Trying(_) | Phase::Failing { .. } | Phase::Verifying(_) => true,
            Phase::Reaching(reach) => reach.allows_retries(),
            _ => false,
        }
    }
}

/// The state after the commit, and the profile of its running version.
#[derive(Debug, Clone)]
pub(super) struct Next {
    state: State,
    profile: Profile,
}

/// A job, and what is known of its result.
#[derive(Debug, Clone)]
pub(super) struct Job {
    /// Empty for a retried rollback, whose result nobody waits for.
    id: String,
    order: Order,
    postpone_until: Millis,
    is_cancelled: bool,
    /// Whether the job ends without waiting for the current version to work. The watch then reports that.
    skips_verification: bool,
    is_changed: bool,
    removed: Option<Version>,
    error: Option<JobError>,
    /// The last output of the current version, if that does not work.
    output: String,
}

impl Job {
    pub(super) fn new(id: String, order: Order, postpone_until: Millis) -> Job {
        Job {
            id,
            order,
            postpone_until,
            is_cancelled: false,
            skips_verification: false,
            is_changed: false,
            removed: None,
            error: None,
            output: String::new(),
        }
    }

    pub(super) fn retried_rollback(postpone_until: Millis) -> Job {
        Job {
            skips_verification: true,
            ..Job::new(String::new(), Order::Rollback, postpone_until)
        }
    }
}

impl Life {
    pub(super) fn begin_job(&mut self, mut job: Job) {
        if job.order != Order::Rollback && !job.is_cancelled && self.verdict_of(&job).is_none() {
            self.drop_due_rollback();
        }
        // An earlier agent has begun this job, and its trial has ended.
        if self.verdict_of(&job).is_some() {
            self.phase = Phase::Verifying(None);
        } else if job.is_cancelled {
            job.error = Some(JobError::NotBegun);
            self.phase = Phase::Finishing;
        } else if job.order == Order::Install {
            self.effects.push(Effect::Fetch(job.id));
            return;
        } else {
            self.chores.retry_now();
            self.chores.add([Chore::Load]);
            self.phase = Phase::Admitting;
        }
        self.job = Some(job);
    }

    pub(super) fn cancel(&mut self, id: &str, postpone_ms: Millis) {
        let postpone_until = self.now + postpone_ms;
        for job in self.jobs_with(id) {
            job.is_cancelled = true;
            job.postpone_until = postpone_until;
        }
    }

    pub(super) fn skip_verification(&mut self, id: &str) {
        for job in self.jobs_with(id) {
            job.skips_verification = true;
        }
    }

    fn jobs_with(&mut self, id: &str) -> impl Iterator<Item = &mut Job> {
        let all = self.job.iter_mut().chain(&mut self.queue);
        all.filter(move |job| job.id == id)
    }

    /// The effect that the phase waits for. `None` if it has passed to another phase or added a chore.
    pub(super) fn advance(&mut self) -> Option<Effect> {
        let job = self.job.as_ref().map_or(String::new(), |job| job.id.clone());
        let is_cancelled = self.job.as_ref().is_some_and(|job| job.is_cancelled);
        let skips_verification = self.job.as_ref().is_some_and(|job| job.skips_verification);
        match self.phase.clone() {
            Phase::Idle => return self.advance_idle(),
            Phase::Admitting => self.admit(),
            Phase::Staging(kept) => return Some(Effect::Run(Action::Stage { job, kept })),
            Phase::Importing(next) => match next.state.running().cloned() {
                Some(copy) => return Some(Effect::Run(Action::Import { job, copy })),
                None => self.phase = Phase::Committing(next),
            },
            Phase::Committing(next) => return Some(Effect::Run(Action::Save(Box::new(next.state)))),
            Phase::Starting | Phase::Trying(_) if is_cancelled => self.undo_cancelled(),
            Phase::Starting => return Some(Effect::Run(self.activation())),
            Phase::Trying(_) => match self.running_profile() {
                Some(profile) => return Some(self.observe(Proof::look(profile, true))),
                None => self.undo(Failure::not_started("its manifest is damaged"), String::new()),
            },
            Phase::Reaching(reach) => return self.advance_reach(reach, is_cancelled),
            Phase::Accepting(state, _) => return Some(Effect::Run(Action::Save(state))),
            Phase::Failing { undo_at, .. } if self.now < undo_at => return Some(self.sleep_until(undo_at)),
            Phase::Failing { services, .. } | Phase::Explaining(services) => {
                return Some(Effect::Run(Action::ReadOutput(services)));
            }
            Phase::Verifying(None) => self.begin_verification(),
            Phase::Verifying(Some(_)) if is_cancelled => self.phase = Phase::Finishing,
            Phase::Verifying(Some(_)) if skips_verification => {
                self.phase = match self.watch.failure() {
                    Some(failure) => Phase::Explaining(self.services_behind(Some(failure))),
                    None => Phase::Finishing,
                };
            }
            Phase::Verifying(Some(_)) => match self.watched_profile() {
                Some(profile) => return Some(self.observe(Proof::look(profile, false))),
                None => self.phase = Phase::Finishing,
            },
            Phase::Finishing => self.finish(),
        }
        None
    }

    /// Takes the result of the phase's action.
    pub(super) fn on_phase_done(&mut self, result: Result<Answer>) {
        let saved = match &self.phase {
            Phase::Committing(next) => Some(&next.state),
            Phase::Accepting(state, _) => Some(&**state),
            _ => None,
        };
        if result.is_err() && saved.is_some_and(|saved| saved.current() != self.state.current()) {
            self.is_disk_in_doubt = true;
        }
        match (std::mem::take(&mut self.phase), result) {
            (
                Phase::Staging(kept),
                Ok(Answer::Staged {
                    copy,
                    profile,
                    is_rewritten,
                }),
            ) => {
                self.on_staged(*copy, profile, kept.is_some(), is_rewritten);
            }
            (Phase::Staging(_), Err(error)) if error.code == code::IO || self.state.is_rollback_due => {
                self.fail_before_commit(error, &[]);
            }
            (Phase::Staging(_), Err(refusal)) => self.abandon(refusal, &[Chore::Collect]),
            (Phase::Importing(next), Ok(_)) => self.phase = Phase::Committing(next),
            (Phase::Importing(_), Err(error)) => self.fail_before_commit(error, &[Chore::Switch]),
            (Phase::Committing(next), Ok(_)) => self.on_committed(*next),
            // A trial that cannot be counted could begin without end, and one that cannot be stored has not passed.
            (Phase::Committing(_) | Phase::Accepting(..), Err(error)) if self.state.tried().is_some() => {
                self.undo(Failure::unrecorded(&error.message), String::new());
            }
            // The new state is on the disk if only its sync has failed.
            (Phase::Committing(_), Err(error)) => {
                self.fail_before_commit(error, &[Chore::Save, Chore::Switch]);
            }
            (Phase::Starting, Ok(_)) => {
                self.observe_at = self.now;
                self.phase = Phase::Trying(Proof::until(self.now + self.start_within()));
            }
            (Phase::Starting, Err(error)) if error.code == code::UNDONE => {
                self.undo(Failure::unconfirmed(), String::new());
            }
            (Phase::Reaching(reach), result) => self.on_reach_done(reach, result),
            (Phase::Starting, Err(error)) => self.fail_trial(Failure::not_started(&error.message), None),
            (Phase::Accepting(state, observation), Ok(_)) => self.on_accepted(*state, &observation),
            (Phase::Failing { failure, .. }, result) => self.undo(failure, output_of(result)),
            (Phase::Explaining(_), result) => {
                if let Some(job) = &mut self.job {
                    job.output = output_of(result);
                }
                self.phase = Phase::Finishing;
            }
            (phase, _) => self.phase = phase,
        }
    }

    pub(super) fn on_observation(&mut self, observation: &Observation) {
        let Some(profile) = self.running_profile().cloned() else {
            return;
        };
        self.observe_at = self.now + proof::PAUSE;
        match (&mut self.phase, &profile.trial) {
            (Phase::Trying(proof), Some(trial)) => {
                match proof.judge_trial(self.now, &profile, trial, observation) {
                    Judgement::Open => {}
                    Judgement::Passed => {
                        let deadline = proof.deadline();
                        self.conclude_trial(observation, deadline);
                    }
                    Judgement::Failed((failure, finding)) => self.fail_trial(failure, Some(&finding)),
                }
            }
            (Phase::Verifying(Some(proof)), _) => match proof.judge_start(self.now, &profile, observation) {
                // Planted: the version that the machine goes back to is taken to work.
                _ if palyra_fault::planted("life-way-back-unchecked") => self.on_verified(observation),
                _ if self.watch.is_still_working(&profile, observation) => self.on_verified(observation),
                Judgement::Open => self.watch.observe(self.now, &profile, observation),
                Judgement::Passed => self.on_verified(observation),
                Judgement::Failed(finding) => {
                    self.phase = Phase::Explaining(self.services_behind(Some(&finding)));
                    self.watch = Watch::not_working(self.now, finding);
                }
            },
            _ => {
                self.observe_at = self.now + watch::PAUSE;
                self.watch.observe(self.now, &profile, observation);
            }
        }
    }

    fn admit(&mut self) {
        let Some(job) = &self.job else {
            self.phase = Phase::Idle;
            return;
        };
        let order = job.order;
        self.postpone_until = job.postpone_until;
        let is_blocked = match order {
            Order::Remove => self.is_verdict_undelivered(),
            _ => self.has_blocking_chore(),
        };
        if let Some(error) = self.damage.clone() {
            self.abandon(error, &[]);
        } else if self.state.tried().is_some() {
            // The stored state has only now become readable. Its trial comes first.
            self.queue.extend(self.job.take());
            self.phase = Phase::Idle;
        } else if let Some(pending) = self.pending().filter(|_| is_blocked) {
            let error = unfinished(&format!("nothing was changed, because the machine {pending}"));
            self.fail_before_commit(error, &[]);
        } else if order == Order::Remove && self.needs_rehearsal() {
            self.rehearse(Subject::Removal);
        } else if order == Order::Remove {
            self.remove();
        } else if order == Order::Rollback {
            match self.state.rollback_target(&self.name) {
                Ok(Some(kept)) => self.phase = Phase::Staging(Some(kept.clone())),
                Ok(None) => self.start_current(),
                Err(error) => self.abandon(error, &[]),
            }
        } else {
            self.phase = Phase::Staging(None);
        }
    }

    pub(super) fn remove(&mut self) {
        self.needed_secrets = None;
        if let Some(job) = &mut self.job {
            job.removed = self.state.current().map(|copy| copy.release.version.clone());
            job.is_changed = job.removed.is_some();
        }
        let secrets = self.state.secrets();
        self.state.withdrawn.extend(secrets);
        self.state.remove();
        self.state.unfinished = Some(Unfinished::Removal);
        self.difference = None;
        self.chores.add([Chore::Save]);
        self.chores.add(AFTER_CHANGE);
        self.phase = Phase::Finishing;
    }

    fn on_staged(&mut self, copy: Unpacked, profile: Profile, is_rollback: bool, is_rewritten: bool) {
        let mut state = self.state.clone();
        state.is_rollback_due = false;
        // The kept version may no longer fit the machine's network.
        let has_trial = profile
            .trial
            .as_ref()
            .is_some_and(|trial| !is_rollback || trial.reaches_cluster);
        state.install(copy, has_trial);
        if let Some(job) = &mut self.job {
            job.is_changed = state != self.state || is_rewritten || self.difference.is_some();
            state.begin_trial(Some(&job.id));
        }
        state.unfinished = state.tried().is_none().then_some(Unfinished::Start);
        let is_unchecked =
            !profile.has_system_files && !profile.trial.as_ref().is_some_and(|trial| trial.reaches_cluster);
        let next = Box::new(Next { state, profile });
        if is_unchecked && self.needs_rehearsal() {
            self.rehearse(Subject::Replacement(next));
        } else {
            self.phase = Phase::Importing(next);
        }
    }

    /// Begins a trial again that the stop of an earlier agent has interrupted.
    pub(super) fn resume_trial(&mut self) {
        let mut state = self.state.clone();
        match (state.begin_trial(None), self.running_profile().cloned()) {
            (Some(exhausted), _) => self.undo(exhausted, String::new()),
            (None, None) => self.undo(Failure::not_started("its manifest is damaged"), String::new()),
            (None, Some(profile)) => self.phase = Phase::Committing(Box::new(Next { state, profile })),
        }
    }

    fn on_committed(&mut self, next: Next) {
        if next.state.running() != self.state.current() {
            self.watch = Watch::changing(self.now);
        }
        self.state = next.state;
        self.profile = Some(next.profile);
        self.needed_secrets = None;
        if let Some(tried) = self.state.tried() {
            self.progress(format!("trying version {}", tried.release.version));
            self.chores.add([Chore::Offer]);
            self.phase = Phase::Starting;
        } else {
            self.chores.add(AFTER_CHANGE);
            self.phase = Phase::Verifying(None);
        }
    }

    /// Stores that the version on trial has passed.
    pub(super) fn accept(&mut self, observation: Observation) {
        let mut accepted = self.state.clone();
        accepted.end_trial(None);
        accepted.unfinished = Some(Unfinished::Start);
        self.phase = Phase::Accepting(Box::new(accepted), observation);
    }

    fn on_accepted(&mut self, state: State, observation: &Observation) {
        self.state = state;
        self.difference = None;
        self.chores.add(AFTER_CHANGE);
        let has_untried_checks = self
            .running_profile()
            .is_some_and(|profile| !profile.checks.is_empty() && !profile.has_trial_check());
        if !has_untried_checks {
            self.watch = Watch::working(observation);
        }
        // The switch restarts a service whose unit was edited during the trial.
        self.phase = Phase::Verifying(None);
    }

    fn fail_trial(&mut self, failure: Failure, finding: Option<&Finding>) {
        self.phase = Phase::Failing {
            failure,
            services: self.services_behind(finding),
            undo_at: self.now + BEFORE_UNDO,
        };
    }

    /// Ends the trial, and goes back. A version that has failed cannot postpone that.
    pub(super) fn undo(&mut self, failure: Failure, output: String) {
        self.progress(format!("going back, because the new version {}", failure.reason));
        self.state.end_trial(Some(failure));
        if let Some(verdict) = &mut self.state.last {
            verdict.output = output;
        }
        self.postpone_until = self.now;
        self.watch = Watch::changing(self.now);
        self.start_current();
    }

    pub(super) fn undo_cancelled(&mut self) {
        self.undo(Failure::cancelled(), String::new());
        if let Some(job) = &self.job {
            self.postpone_until = job.postpone_until;
        }
    }

    pub(super) fn start_current(&mut self) {
        self.state.unfinished = Some(Unfinished::Start);
        self.chores.add([Chore::Save]);
        self.chores.add(AFTER_CHANGE);
        self.phase = Phase::Verifying(None);
    }

    fn begin_verification(&mut self) {
        // A job that has changed nothing need not wait for a slow start of a version that is known to fail.
        let is_unchanged = self.job.as_ref().is_some_and(|job| !job.is_changed);
        let mut limit = self.start_within();
        if is_unchanged && self.watch.failure().is_some() {
            limit = limit.min(SETTLED_AFTER);
        }
        self.observe_at = self.now;
        self.phase = Phase::Verifying(Some(Proof::until(self.now + limit)));
    }

    fn on_verified(&mut self, observation: &Observation) {
        self.watch = Watch::working(observation);
        self.phase = Phase::Finishing;
    }

    /// Fails a job for a cause that may pass. A rollback is then retried.
    fn fail_before_commit(&mut self, error: Error, chores: &[Chore]) {
        let is_rollback = self
            .job
            .as_ref()
            .is_some_and(|job| job.order == Order::Rollback && !job.is_cancelled);
        if is_rollback && let Some(deferred) = self.defer_rollback(&error) {
            // The staged settings stay. On a full disk, writing them for each retry would use up the reserve.
            self.abandon(deferred, chores);
        } else {
            self.chores.add([Chore::Collect]);
            self.abandon(error, chores);
        }
    }

    /// Fails a job that has changed nothing. The chores delete what it has prepared.
    fn abandon(&mut self, error: Error, chores: &[Chore]) {
        self.fail_job(JobError::Step(error));
        self.chores.add(chores.iter().copied());
        self.phase = Phase::Finishing;
    }

    pub(super) fn fail_job(&mut self, error: JobError) {
        if let Some(job) = &mut self.job {
            job.error = Some(error);
        }
    }

    pub(super) fn start_within(&self) -> Millis {
        let trial = self.running_profile().and_then(|profile| profile.trial.as_ref());
        trial.map_or(0, |trial| trial.start_within_ms)
    }

    /// The services whose output may explain a finding.
    fn services_behind(&self, finding: Option<&Finding>) -> Vec<String> {
        match finding.and_then(|finding| finding.service.clone()) {
            Some(service) => vec![service],
            None => self
                .running_profile()
                .map_or(Vec::new(), |profile| profile.services.clone()),
        }
    }

    pub(super) fn progress(&mut self, message: String) {
        let job = self.job.as_ref().map_or(String::new(), |job| job.id.clone());
        self.effects.push(Effect::Progress(job, message));
    }
}

/// The output is a side step, so a failure to read it changes nothing.
fn output_of(result: Result<Answer>) -> String {
    match result {
        Ok(Answer::Output(text)) => text,
        _ => String::new(),
    }
}

fn unfinished(message: &str) -> Error {
    Error {
        code: code::UNFINISHED,
        message: message.to_owned(),
        next: "remove the cause; the machine then finishes the step by itself".to_owned(),
    }
}
