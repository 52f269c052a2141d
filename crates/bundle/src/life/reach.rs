//! Checks that a change has not cut the machine off, by making a new connection to the cluster.
//!
//! A session that is already open proves nothing, because a firewall may drop only new connections. If none can be
//! made, the machine goes back and dials again. Only a connection that works then shows that the change was the cause.
//!
//! A change that takes system files away has no trial of its own: a removal, a version without such files, or the
//! withdrawal of a secret. It gets a rehearsal, in which the root runner restores the originals until the next request.

use std::collections::BTreeSet;

use super::change::{Next, Phase};
use super::chores::Chore;
use super::watch::Watch;
use super::{Action, Answer, Effect, JobError, Life, Millis, Observation};
use crate::{Error, Failure, Result, Trial, code};

/// The pause between two attempts to connect.
const PAUSE: Millis = 2_000;
/// The least time for the attempts, so that one lost packet does not fail a trial.
const PATIENCE_MIN: Millis = 10_000;
/// The most time for the attempts after going back. The longer they take, the more likely it is that a cluster which
/// was down has returned, and that the change gets the blame.
const WAY_BACK_MAX: Millis = 30_000;
/// How long a secret that the machine needs for its connection stays before another withdrawal is rehearsed.
const REHEARSE_EVERY: Millis = 3_600_000;

/// The change that is being checked.
#[derive(Debug, Clone)]
pub(super) enum Subject {
    /// The version on trial, which has been healthy up to this observation.
    Trial(Observation),
    Removal,
    Replacement(Box<Next>),
    Withdrawal(BTreeSet<String>),
}

#[derive(Debug, Clone)]
enum Stage {
    Rehearsing,
    Dialling,
    /// The root runner says whether the trial is still open, and whether the reloaded units run.
    Confirming,
    /// The machine has gone back, because dialling had failed with this cause.
    DiallingAgain(String),
}

/// The progress of one check.
#[derive(Debug, Clone)]
pub(super) struct Reach {
    subject: Subject,
    stage: Stage,
    dial_at: Millis,
    /// `None` until the chores have gone back.
    deadline: Option<Millis>,
}

/// The withdrawn secrets that stay, because the machine could not connect without them.
#[derive(Debug, Clone)]
pub(super) struct NeededSecrets {
    sources: BTreeSet<String>,
    until: Millis,
    pub(super) problem: String,
}

impl Reach {
    /// A retried switch would end a rehearsal.
    pub(super) fn allows_retries(&self) -> bool {
        matches!(self.stage, Stage::DiallingAgain(_))
    }
}

impl Life {
    /// The trial of the running version, if that needs a new connection.
    fn dialling_trial(&self) -> Option<Trial> {
        let trial = self.running_profile()?.trial.clone()?;
        // Planted: the open session counts as a connection.
        (trial.reaches_cluster && !palyra_fault::planted("life-cut-off-unnoticed")).then_some(trial)
    }

    fn has_system_files(&self) -> bool {
        self.running_profile()
            .is_some_and(|profile| profile.has_system_files)
    }

    /// Whether a change that takes the running version's system files away must be rehearsed.
    pub(super) fn needs_rehearsal(&self) -> bool {
        self.has_system_files() && self.dialling_trial().is_some()
    }

    /// Goes on with a trial whose services and check have passed. It may take until `deadline` to connect.
    pub(super) fn conclude_trial(&mut self, observation: &Observation, deadline: Millis) {
        let stage = if self.dialling_trial().is_some() {
            Stage::Dialling
        } else if self.has_system_files() {
            Stage::Confirming
        } else {
            return self.accept(observation.clone());
        };
        self.phase = Phase::Reaching(Reach {
            subject: Subject::Trial(observation.clone()),
            stage,
            dial_at: self.now,
            deadline: Some(deadline.max(self.now + PATIENCE_MIN)),
        });
    }

    pub(super) fn rehearse(&mut self, subject: Subject) {
        self.progress("checking that the machine can connect with its original system files".to_owned());
        self.watch = Watch::changing(self.now);
        self.phase = Phase::Reaching(Reach {
            subject,
            stage: Stage::Rehearsing,
            dial_at: self.now,
            deadline: None,
        });
    }

    /// Returns those of the withdrawn secrets that may be deleted at once. The withdrawal of the others is rehearsed.
    pub(super) fn set_file_secrets_aside(&mut self, withdrawn: &BTreeSet<String>) -> BTreeSet<String> {
        let in_files = withdrawn & &self.secrets_in_files();
        let others = withdrawn - &in_files;
        let is_known_to_fail = self
            .needed_secrets
            .as_ref()
            .is_some_and(|needed| self.now < needed.until && needed.sources == in_files);
        if !others.is_subset(&self.state.withdrawn) {
            self.to_withdraw.extend(in_files);
        } else if !in_files.is_empty() && !is_known_to_fail {
            self.rehearse(Subject::Withdrawal(in_files));
        }
        others
    }

    /// The sources of the secrets whose withdrawal needs a rehearsal.
    fn secrets_in_files(&self) -> BTreeSet<String> {
        let running = self.running_profile().zip(self.state.running());
        let Some((profile, copy)) = running.filter(|_| self.needs_rehearsal()) else {
            return BTreeSet::new();
        };
        let sources = profile
            .file_secrets
            .iter()
            .filter_map(|name| copy.config.secrets.get(name));
        sources
            .filter(|source| !self.state.withdrawn.contains(*source))
            .cloned()
            .collect()
    }

    /// The effect that the check waits for. `None` if it has passed to another phase.
    pub(super) fn advance_reach(&mut self, mut reach: Reach, is_cancelled: bool) -> Option<Effect> {
        if is_cancelled && !reach.allows_retries() {
            self.cancel_reach(&reach.subject);
            return None;
        }
        let action = match (&reach.stage, &reach.subject) {
            (Stage::Rehearsing, Subject::Withdrawal(sources)) => Action::Rehearse(Some(sources.clone())),
            (Stage::Rehearsing, _) => Action::Rehearse(None),
            (Stage::Confirming, _) => Action::Confirm,
            _ if self.now < reach.dial_at => return Some(self.sleep_until(reach.dial_at)),
            (Stage::Dialling, _) => Action::Dial,
            (Stage::DiallingAgain(_), _) => {
                let patience = self.start_within().clamp(PATIENCE_MIN, WAY_BACK_MAX);
                reach.deadline.get_or_insert(self.now + patience);
                self.phase = Phase::Reaching(reach);
                Action::Dial
            }
        };
        Some(Effect::Run(action))
    }

    fn cancel_reach(&mut self, subject: &Subject) {
        if matches!(subject, Subject::Trial(_)) {
            return self.undo_cancelled();
        }
        self.go_back(subject, Failure::cancelled());
    }

    /// Takes the result of the check's action.
    pub(super) fn on_reach_done(&mut self, mut reach: Reach, result: Result<Answer>) {
        let has_time = reach.deadline.is_some_and(|deadline| self.now < deadline);
        match (reach.stage.clone(), result) {
            (Stage::Rehearsing, Ok(_)) => {
                // A network may take a moment to go down after its file has changed.
                let settling = self.dialling_trial().map_or(0, |trial| trial.healthy_for_ms);
                reach.stage = Stage::Dialling;
                reach.dial_at = self.now + settling;
                reach.deadline = Some(reach.dial_at + self.start_within().max(PATIENCE_MIN));
            }
            // The root runner has no version whose files it could put back, so the change cannot be undone.
            (Stage::Rehearsing, Err(error)) if error.code == code::NOT_STARTED => {
                return self.pass(reach.subject);
            }
            (Stage::Rehearsing, Err(error)) => {
                return self.go_back(&reach.subject, Failure::unrehearsed(&error.message));
            }
            (Stage::Dialling, Ok(_)) => reach.stage = Stage::Confirming,
            (Stage::Dialling | Stage::DiallingAgain(_), Err(_)) if has_time => {
                reach.dial_at = self.now + PAUSE
            }
            (Stage::Dialling, Err(error)) => {
                self.go_back(&reach.subject, Failure::unchecked(&error.message));
                reach.stage = Stage::DiallingAgain(error.message);
                reach.deadline = None;
            }
            (Stage::Confirming, Ok(_)) => return self.pass(reach.subject),
            (Stage::Confirming, Err(error)) => return self.on_unconfirmed(reach.subject, &error),
            (Stage::DiallingAgain(cause), result) => {
                if result.is_ok() {
                    self.record_failure(&reach.subject, Failure::cut_off(&cause));
                }
                self.phase = Phase::Verifying(None);
                return;
            }
        }
        self.phase = Phase::Reaching(reach);
    }

    fn on_unconfirmed(&mut self, subject: Subject, error: &Error) {
        let failure = match error.code {
            code::UNDONE => Failure::unconfirmed(),
            // The originals are not the bundle's, so a unit that fails with them must not keep it installed.
            _ if !matches!(subject, Subject::Trial(_)) => return self.pass(subject),
            _ => Failure::unhealthy(format!("did not stay healthy: {}", error.message)),
        };
        self.go_back(&subject, failure);
    }

    fn pass(&mut self, subject: Subject) {
        match subject {
            Subject::Trial(observation) => self.accept(observation),
            Subject::Removal => self.remove(),
            Subject::Replacement(next) => self.phase = Phase::Importing(next),
            Subject::Withdrawal(sources) => {
                self.needed_secrets = None;
                self.begin_withdrawal(sources);
                self.phase = Phase::Idle;
            }
        }
    }

    fn go_back(&mut self, subject: &Subject, failure: Failure) {
        if matches!(subject, Subject::Trial(_)) {
            return self.undo(failure, String::new());
        }
        self.start_current();
        self.record_failure(subject, failure);
    }

    /// Stores why a change was undone, or replaces the cause that was stored first.
    fn record_failure(&mut self, subject: &Subject, failure: Failure) {
        let reason = &failure.reason;
        match subject {
            Subject::Trial(_) => {
                if let Some(verdict) = &mut self.state.last {
                    verdict.failure = Some(failure);
                }
                self.chores.add([Chore::Save]);
            }
            Subject::Withdrawal(sources) => {
                self.needed_secrets = Some(NeededSecrets {
                    sources: sources.clone(),
                    until: self.now + REHEARSE_EVERY,
                    problem: format!(
                        "keeps a withdrawn secret, because taking its system file away {reason}"
                    ),
                });
            }
            Subject::Removal | Subject::Replacement(_) => {
                let message =
                    format!("nothing was changed, because restoring the original system files {reason}");
                self.fail_job(JobError::Unhealthy {
                    code: failure.code,
                    message,
                });
            }
        }
    }
}
