//! [`Chores`]: the steps that bring the disk and the root runner in line with a bundle's state.
//!
//! A chore takes its content from the state at the moment when it runs, so it can be repeated at any time. One that
//! fails does not hold up the others: an undo goes on although the disk refuses to record it.

use std::collections::{BTreeMap, BTreeSet};

use super::backoff::Backoff;
use super::watch::Watch;
use super::{Action, Activation, Answer, INSPECT_EVERY, Life, Millis};
use crate::state::Unfinished;
use crate::{Error, Result, State, code};

/// The chores, in the order in which they run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Chore {
    Save,
    Load,
    Forget,
    /// Has the root runner run the current version, or remove the bundle.
    Switch,
    Offer,
    /// It follows `Offer`, after which no new job can use the files that it deletes.
    Collect,
    Inspect,
}

/// The chores after every change of the current version.
pub(super) const AFTER_CHANGE: [Chore; 4] = [Chore::Switch, Chore::Offer, Chore::Collect, Chore::Inspect];

#[derive(Debug, Clone, Default)]
pub(super) struct Chores {
    due: BTreeSet<Chore>,
    running: Option<Chore>,
    /// The first error of each chore that has not succeeded since.
    failed: BTreeMap<Chore, Error>,
    backoff: Backoff,
}

impl Chores {
    pub(super) fn add(&mut self, chores: impl IntoIterator<Item = Chore>) {
        self.due.extend(chores);
    }

    pub(super) fn are_done(&self) -> bool {
        self.due.is_empty() && self.running.is_none() && self.failed.is_empty()
    }

    pub(super) fn take_running(&mut self) -> Option<Chore> {
        self.running.take()
    }

    pub(super) fn retry_at(&self) -> Option<Millis> {
        (!self.failed.is_empty()).then_some(self.backoff.retry_at)
    }

    pub(super) fn retry_now(&mut self) {
        self.due.extend(self.failed.keys());
    }

    fn fail(&mut self, now: Millis, chore: Chore, error: Error) {
        if self.failed.is_empty() {
            self.backoff = Backoff::default();
        }
        self.backoff.extend(now);
        // The text is reported, so it must not change with each try.
        if self
            .failed
            .get(&chore)
            .is_none_or(|first| first.code != error.code)
        {
            self.failed.insert(chore, error);
        }
    }
}

impl Life {
    pub(super) fn next_chore(&mut self) -> Option<Action> {
        // A retry between two steps of a job could end the root runner's trial before it has begun.
        if self.phase.allows_retries() && self.chores.retry_at().is_some_and(|at| self.now >= at) {
            self.chores.retry_now();
        }
        while let Some(chore) = self.chores.due.pop_first() {
            if let Some(action) = self.action_of(chore) {
                if let Some(obstacle) = self.obstacle_to(&action) {
                    self.chores.fail(self.now, chore, obstacle);
                    continue;
                }
                self.chores.running = Some(chore);
                return Some(action);
            }
            self.chores.failed.remove(&chore);
        }
        None
    }

    /// The error of another chore that must succeed before this action.
    fn obstacle_to(&self, action: &Action) -> Option<Error> {
        let failed = &self.chores.failed;
        match action {
            // The root runner would discard the version and the data that the next agent takes for the current ones.
            Action::Activate(_) | Action::Collect if self.is_disk_in_doubt => {
                failed.get(&Chore::Save).cloned()
            }
            _ => None,
        }
    }

    /// `None` if the chore has nothing to do.
    fn action_of(&self, chore: Chore) -> Option<Action> {
        let is_removing = self.state.unfinished == Some(Unfinished::Removal);
        let is_state_unknown = self.damage.is_some() && self.state == State::default();
        match chore {
            Chore::Save => Some(Action::Save(Box::new(self.state.clone()))),
            Chore::Load if self.chores.failed.contains_key(&Chore::Save) && !self.is_disk_in_doubt => None,
            Chore::Load => Some(Action::Load),
            Chore::Forget if self.state.withdrawn.is_empty() || is_removing => None,
            Chore::Forget => Some(Action::Forget(self.state.withdrawn.clone())),
            Chore::Switch if is_state_unknown || self.state.tried().is_some() => None,
            Chore::Switch if is_removing => Some(Action::Remove {
                postpone_ms: self.postpone_until.saturating_sub(self.now),
            }),
            Chore::Switch => Some(self.activation()),
            Chore::Offer => Some(Action::Offer),
            Chore::Collect => Some(Action::Collect),
            Chore::Inspect => self.state.running().cloned().map(Action::Inspect),
        }
    }

    /// Tells the root runner which version should run. Only a job overrides an owner who has stopped a service.
    pub(super) fn activation(&self) -> Action {
        let is_on_trial = self.state.tried().is_some();
        Action::Activate(Activation {
            copy: self.state.running().cloned(),
            is_accepted: !is_on_trial,
            repairs: is_on_trial || self.state.unfinished.is_some(),
            postpone_ms: self.postpone_until.saturating_sub(self.now),
        })
    }

    pub(super) fn on_chore_done(&mut self, chore: Chore, result: Result<Answer>) {
        let answer = match result {
            Ok(answer) => answer,
            Err(error) => return self.on_chore_failed(chore, error),
        };
        if matches!(chore, Chore::Switch | Chore::Forget) && !self.orphaned_secrets.is_empty() {
            self.chores.add([Chore::Load]);
        }
        // The observations so far were of the services before the switch.
        if chore == Chore::Switch && self.switch_error().is_some() {
            self.watch = Watch::changing(self.now);
        }
        if self.chores.failed.remove(&chore).is_some() {
            self.chores.add([Chore::Offer, Chore::Collect, Chore::Inspect]);
        }
        match (chore, answer) {
            (Chore::Save, _) => self.is_disk_in_doubt = false,
            (_, Answer::Loaded(stored, _)) if self.is_disk_in_doubt => {
                self.is_disk_in_doubt = stored.current() != self.state.current();
            }
            (_, Answer::Loaded(stored, secrets_of_runner)) => {
                self.adopt(*stored);
                self.orphaned_secrets = secrets_of_runner;
                if self.state.running().is_some() {
                    self.orphaned_secrets.clear();
                }
            }
            (
                _,
                Answer::Inspected {
                    profile,
                    difference,
                    rest_ms,
                },
            ) => {
                self.profile = profile.or(self.profile.take());
                self.inspect_at = self.now + rest_ms.max(INSPECT_EVERY);
                if self.state.tried().is_none() {
                    self.difference = difference;
                }
            }
            (Chore::Forget, _) => {
                let deleted = std::mem::take(&mut self.state.withdrawn);
                self.state.forget(&deleted);
                self.watch = Watch::changing(self.now);
                self.chores
                    .add([Chore::Save, Chore::Offer, Chore::Collect, Chore::Inspect]);
            }
            (Chore::Switch, _) if self.state.unfinished.is_some() => {
                if self.state.unfinished.take() == Some(Unfinished::Removal) {
                    self.state.withdrawn.clear();
                }
                self.chores.add([Chore::Save]);
            }
            _ => {}
        }
    }

    fn on_chore_failed(&mut self, chore: Chore, error: Error) {
        if chore == Chore::Save && self.is_disk_in_doubt {
            self.chores.add([Chore::Load]);
        }
        match chore {
            Chore::Load if self.is_disk_in_doubt => {}
            // Each inspection tries again.
            Chore::Load => {
                // An I/O error says nothing about the contents, so the last known state stays.
                if error.code != code::IO {
                    self.adopt(State::default());
                }
                self.damage = Some(error);
            }
            // A difference describes the current version, and this inspection was of the tried one.
            Chore::Inspect if self.state.tried().is_some() => {}
            Chore::Inspect => self.difference = Some(error.message),
            // Planted: a step back is tried once.
            _ if palyra_fault::planted("life-undo-not-retried") => {}
            _ => self.chores.fail(self.now, chore, error),
        }
    }

    /// Takes the stored state. It differs at the agent's start, and after the owner has deleted the bundle's directory.
    fn adopt(&mut self, stored: State) {
        let damage = self.damage.take();
        let had_state =
            self.state != State::default() || damage.as_ref().is_some_and(|error| error.code != code::IO);
        if had_state && stored == State::default() {
            // Nobody has asked to stop the services, and a machine without a network could not get them back.
            self.chores.add([Chore::Offer]);
        } else if damage.is_some() || stored != self.state {
            // The root runner may have services and secrets that this state does not name, and so would not report.
            self.chores.add([Chore::Switch, Chore::Offer]);
        }
        if stored == self.state {
            return;
        }
        self.state = stored;
        self.difference = None;
        self.watch = Watch::default();
        self.chores.add([Chore::Forget, Chore::Inspect]);
        if self.state.unfinished.is_some() {
            self.watch = Watch::changing(self.now);
        }
    }

    /// Records the withdrawn secrets. The configuration names them until the root runner has deleted them, because the
    /// runner recognises the verdict of a trial by the configuration's digest.
    pub(super) fn withdraw_secrets(&mut self) {
        let held = &std::mem::take(&mut self.to_withdraw) & &(&self.state.secrets() | &self.orphaned_secrets);
        let held = self.set_file_secrets_aside(&held);
        if !held.is_subset(&self.state.withdrawn) {
            self.begin_withdrawal(held);
        }
    }

    pub(super) fn begin_withdrawal(&mut self, sources: BTreeSet<String>) {
        self.state.withdrawn.extend(sources);
        self.watch = Watch::changing(self.now);
        self.chores.add([Chore::Save, Chore::Forget]);
    }

    /// The error of a switch that the state depends on. Any other switch is only a precaution.
    fn switch_error(&self) -> Option<&Error> {
        self.state.unfinished.and(self.chores.failed.get(&Chore::Switch))
    }

    pub(super) fn unfinished_switch(&self) -> Option<String> {
        let cause = &self.switch_error()?.message;
        Some(match self.state.current() {
            Some(copy) => format!(
                "cannot start version {}, and keeps trying: {cause}",
                copy.release.version
            ),
            None => format!("cannot remove the services, and keeps trying: {cause}"),
        })
    }

    /// While a precautionary switch fails, the root runner may have the secrets of an abandoned installation.
    pub(super) fn failed_cleanup(&self) -> Option<String> {
        let cause = &self.chores.failed.get(&Chore::Switch)?.message;
        Some(format!(
            "cannot clean up the root runner, and keeps trying: {cause}"
        ))
    }

    /// Describes the most important step that keeps failing.
    pub(super) fn pending(&self) -> Option<String> {
        if let Some(error) = self.chores.failed.get(&Chore::Forget) {
            return Some(format!(
                "cannot delete a withdrawn secret, and keeps trying: {}",
                error.message
            ));
        }
        self.unfinished_switch()
            .or_else(|| self.unfinished_save())
            .or_else(|| self.unfinished_rollback())
    }

    fn unfinished_save(&self) -> Option<String> {
        let cause = &self.chores.failed.get(&Chore::Save)?.message;
        Some(format!(
            "cannot record its last change, and keeps trying: {cause}"
        ))
    }

    /// Whether the root runner may not know how the last trial has ended. No other change may reach it before that,
    /// because it could keep or restore the wrong data.
    pub(super) fn is_verdict_undelivered(&self) -> bool {
        let is_undelivered = self
            .switch_error()
            .is_some_and(|error| error.code != code::NOT_STARTED);
        is_undelivered && self.state.unfinished == Some(Unfinished::Start)
    }

    /// Whether a chore must succeed before a version can be installed. A new version may cure one that does not start.
    pub(super) fn has_blocking_chore(&self) -> bool {
        let failed = &self.chores.failed;
        failed.contains_key(&Chore::Save)
            || failed.contains_key(&Chore::Forget)
            || self.state.unfinished == Some(Unfinished::Removal)
            || self.is_verdict_undelivered()
    }
}
