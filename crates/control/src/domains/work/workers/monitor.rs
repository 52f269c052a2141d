//! Monitors the workers connected to this replica, and asks them to attest or to clean up again when needed.
//!
//! A worker is asked once per session for each reason, so that a failing worker is not asked forever. A request that
//! could not be sent is retried. The number of challenges being opened is bounded, however many workers a new policy
//! affects. `apply` verifies the statements.

use std::sync::Arc;
use std::time::Duration;

use palyra_platform as platform;
use palyra_state::workers::{self, OpenChallenge, Policy, Worker};
use palyra_state::{Digest, Feature, Id, Read, Reply, limits};

use crate::base::error::Error;
use crate::components::registry::Entry;
use crate::components::worker_messages::{Challenge, ToWorker};
use crate::components::worker_session::AttestReason;
use crate::control::Control;

/// The interval between two checks of the workers' attestation statements.
const LOOK: Duration = Duration::from_secs(1);
/// The minimum time between two challenges to a worker, in milliseconds. It is needed because a new challenge
/// invalidates the worker's response to the previous one.
const SHOWN_FOR: u64 = 10_000;

/// Returns the reason why a worker must attest now, if any, with a number used to avoid asking twice. After a rejected
/// attestation, the worker is asked again in the same session only if the policy changes.
fn cause(worker: &Worker, policy: &Policy, now: u64) -> Option<(AttestReason, u64)> {
    if worker.barred {
        return None;
    }
    if worker.reverify_at != 0 {
        return Some((AttestReason::Reverify, worker.reverify_at));
    }
    // Attesting cannot help a quarantined worker, because only an operator can lift the quarantine.
    if worker.quarantine.is_some() {
        return None;
    }
    let good = worker
        .attested
        .as_ref()
        .filter(|attested| attested.policy_version != 0 && now < attested.expires_at);
    match good {
        Some(attested) if is_expiring(worker.id, attested.accepted_at, attested.expires_at, now) => {
            Some((AttestReason::Expiring, attested.index))
        }
        Some(_) => None,
        None => {
            let refused = worker.refusal.as_ref();
            if refused.is_some_and(|refusal| refusal.at < policy.set_at) {
                return Some((AttestReason::Policy, policy.version));
            }
            Some((
                AttestReason::First,
                worker.attested.as_ref().map_or(0, |attested| attested.index),
            ))
        }
    }
}

/// Whether a statement is in the last quarter of its lifetime, with a per-worker jitter.
fn is_expiring(id: Id, from: u64, until: u64, now: u64) -> bool {
    let life = until.saturating_sub(from);
    let share = u64::from(id.to_bytes()[15]);
    now >= until.saturating_sub(life / 4 + life * share / 2048)
}

impl Control {
    /// Checks this replica's workers for expiring statements and unsent requests, until the replica stops.
    pub(crate) async fn monitor_workers(self) {
        let mut had_isolation = false;
        let mut set_back_ms = palyra_state::meta(&self.replica().view()).set_back_ms;
        while self.pause(LOOK).await {
            if self.check_fresh().is_err() {
                continue;
            }
            let now = self.now_ms(&self.replica().view());
            // The entry that raises the feature level to 5 asks all admitted workers to attest again.
            let has_risen = !had_isolation && self.replica().has(Feature::Isolation);
            had_isolation |= has_risen;
            let before = std::mem::replace(
                &mut set_back_ms,
                palyra_state::meta(&self.replica().view()).set_back_ms,
            );
            let set_back_by = set_back_ms.saturating_sub(before);
            for entry in self.registry().all() {
                let due = {
                    let mut worker_state = entry.worker.lock();
                    if set_back_by != 0 {
                        // The session's copies of log times go back too.
                        worker_state.cleanup = worker_state.cleanup.saturating_sub(set_back_by);
                        worker_state.statement = None;
                        worker_state.shown = None;
                    }
                    // Workers without a valid attestation are checked on every pass, which is cheap because they are
                    // few.
                    let runs_out = |(from, until)| is_expiring(entry.device_id, from, until, now);
                    worker_state.reconciled
                        && !worker_state.asking
                        && worker_state.statement.is_none_or(runs_out)
                };
                if due || has_risen {
                    self.look_after(&entry);
                }
            }
        }
    }

    /// Sends a worker any pending cleanup or attestation request that it has not been sent yet.
    pub(crate) fn look_after(&self, entry: &Arc<Entry>) {
        let why = {
            let mut worker_state = entry.worker.lock();
            if !worker_state.reconciled || entry.outbox.end().is_some() {
                return;
            }
            let view = self.replica().view();
            let Some(worker) = workers::worker(&view, entry.device_id) else {
                return;
            };
            if worker.cleanup_at > worker_state.cleanup {
                worker_state.cleanup = worker.cleanup_at;
                let reason = worker.failure.as_ref().map(|failure| failure.reason.clone());
                let message = ToWorker::Cleanup {
                    reason: reason.unwrap_or_default(),
                };
                drop(worker_state);
                self.send_to_worker(entry, message);
                worker_state = entry.worker.lock();
            }
            let good = worker
                .attested
                .as_ref()
                .filter(|attested| attested.policy_version != 0);
            worker_state.statement = good.map(|attested| (attested.accepted_at, attested.expires_at));
            let policy = workers::policy(&view).unwrap_or_default();
            let Some(cause) = cause(&worker, &policy, self.now_ms(&view)) else {
                return;
            };
            if worker_state.asking || !worker_state.asked.insert(cause) {
                return;
            }
            // Forget earlier attestation requests that had the same reason.
            worker_state
                .asked
                .retain(|known| known.0 != cause.0 || *known == cause);
            worker_state.asking = true;
            cause
        };
        let (control, entry) = (self.clone(), Arc::clone(entry));
        platform::spawn(async move {
            let asked = control.ask_to_attest(&entry, why.0).await;
            let mut worker_state = entry.worker.lock();
            worker_state.asking = false;
            if let Err(error) = asked {
                tracing::debug!(worker = %entry.device_id, cause = %error, "a challenge was not opened");
                if error.is_retryable() {
                    worker_state.asked.remove(&why);
                }
            }
        })
        .detach();
    }

    async fn ask_to_attest(&self, entry: &Arc<Entry>, why: AttestReason) -> Result<(), Error> {
        let busy = || Error::Busy { what: "challenges" };
        let _turn = self.workers().challenging.acquire().await.map_err(|_| busy())?;
        if entry.outbox.end().is_some() {
            return Ok(());
        }
        self.challenge(entry, self.fresh_id(), why).await
    }

    /// Commits a new attestation challenge on the worker's behalf and sends it, unless one was sent recently.
    pub(super) async fn challenge(
        &self,
        entry: &Arc<Entry>,
        request_id: Id,
        why: AttestReason,
    ) -> Result<(), Error> {
        // Hold the lock until the challenge is sent, so that a concurrent caller does not send a second one.
        let _one = entry.worker.opening.lock().await;
        let caller = self.admit_node(&entry.peer)?;
        let now = self.now_ms(&self.replica().view());
        let shown = entry.worker.lock().shown;
        if shown.is_some_and(|at| now < at.saturating_add(SHOWN_FOR)) {
            return Ok(());
        }
        let mut random = [0; 32];
        platform::fill_random(&mut random);
        let command = OpenChallenge {
            worker_id: entry.device_id,
            epoch: entry.epoch(),
            nonce: Digest::from_bytes(random),
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        let Reply::Challenged(opened) = written.reply else {
            return Err(self.unexpected_reply("fleet.open_challenge"));
        };
        if !self.replica().has(Feature::Isolation) {
            // The level may have risen just before this challenge, in an entry that this replica has not applied yet.
            self.applied(written.receipt).await?;
        }
        entry.worker.lock().shown = Some(self.now_ms(&self.replica().view()));
        let max_life_ms = self.longest_statement(&self.replica().view());
        self.send_to_worker(
            entry,
            ToWorker::Challenge(Challenge {
                nonce: Digest::from_bytes(opened.nonce.to_bytes()),
                expires_in_ms: opened.expires_at.saturating_sub(opened.now),
                reason: why.as_str(),
                now_ms: opened.now,
                cluster_id: self.cluster_id(),
                max_life_ms,
                isolation: self.replica().has(Feature::Isolation),
            }),
        );
        Ok(())
    }

    fn longest_statement(&self, view: &dyn Read) -> u64 {
        let asked = workers::policy(view).map_or(0, |policy| policy.max_attestation_life);
        if asked == 0 {
            limits::ATTESTATION_LIFE
        } else {
            asked
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use palyra_state::workers::{Attested, Hold, Refusal};

    fn worker() -> Worker {
        Worker {
            attested: Some(Attested {
                accepted_at: 1_000,
                expires_at: 9_000,
                policy_version: 3,
                index: 77,
                ..Attested::default()
            }),
            ..Worker::default()
        }
    }

    #[test]
    fn reason_for_requesting_attestation_depends_on_worker_state() {
        let policy = Policy {
            version: 3,
            set_at: 500,
            ..Policy::default()
        };
        let cause = |worker: &Worker, now| cause(worker, &policy, now);
        assert_eq!(cause(&worker(), 2_000), None);
        assert_eq!(cause(&worker(), 7_000), Some((AttestReason::Expiring, 77)));
        assert_eq!(cause(&worker(), 9_000), Some((AttestReason::First, 77)));
        assert_eq!(cause(&Worker::default(), 1), Some((AttestReason::First, 0)));
        let refused = |at| Worker {
            refusal: Some(Refusal {
                at,
                ..Refusal::default()
            }),
            ..Worker::default()
        };
        assert_eq!(cause(&refused(400), 501), Some((AttestReason::Policy, 3)));
        // The same policy would reject the statement again, so the worker is asked only once per session.
        assert_eq!(cause(&refused(501), 502), Some((AttestReason::First, 0)));
        let held = Worker {
            quarantine: Some(Hold::default()),
            ..worker()
        };
        assert_eq!(cause(&held, 8_999), None);
        let reverify = Worker {
            reverify_at: 5,
            ..held
        };
        assert_eq!(cause(&reverify, 6), Some((AttestReason::Reverify, 5)));
        let barred = Worker {
            barred: true,
            ..reverify
        };
        assert_eq!(cause(&barred, 6), None);
    }

    #[test]
    fn workers_renew_their_attestations_at_different_times() {
        let (early, late) = (Id::from_bytes([255; 16]), Id::ZERO);
        assert!(is_expiring(early, 0, 8_000, 5_100) && !is_expiring(late, 0, 8_000, 5_100));
        assert!(is_expiring(late, 0, 8_000, 6_000));
    }
}
