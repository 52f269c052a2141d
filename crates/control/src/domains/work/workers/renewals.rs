//! Batches lease renewals: all that arrive at one replica within [`RENEW_EVERY`] are committed as one log entry.
//!
//! Without batching, ten thousand leases would cost a thousand entries a second. Only the newest request per lease is
//! kept, and it is confirmed only by an entry proposed after it arrived. After an unknown outcome the batch is retried
//! with the same request id, and is never reported as refused. The queue is bounded, in total and per session.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use palyra_platform as platform;
use palyra_state::reply::Renewal;
use palyra_state::runs::{LeaseRef, Renew};
use palyra_state::{Id, Reply, limits};

use super::delivery::own_lease;
use super::session::is_undecided;
use crate::base::error::Error;
use crate::base::error::worker::WorkerRefusal;
use crate::base::limits::RENEW_EVERY;
use crate::components::registry::Entry;
use crate::components::renewals::{RenewalCounts, RenewalRequest};
use crate::components::worker_messages::{LeaseName, Renewed, ToWorker};
use crate::control::Control;

/// The first backoff after an entry with an unknown outcome. It doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

impl Control {
    /// Returns this replica's counters of lease renewals.
    #[must_use]
    pub fn renewal_counts(&self) -> RenewalCounts {
        self.workers().renewals.counts()
    }

    /// Returns the number of lease renewals that are queued on this replica.
    #[must_use]
    pub fn renewals_waiting(&self) -> usize {
        self.workers().renewals.lock().len()
    }

    /// Queues a worker's lease renewals for the next batch. A lease that has ended or belongs to another worker is
    /// refused at once, because that can never change.
    pub(super) fn request_renewal(&self, entry: &Arc<Entry>, sequence: u64, leases: Vec<LeaseName>) {
        let mut answers = Vec::new();
        let view = self.replica().view();
        let reported = entry.worker.lock().reconciled;
        for (number, named) in leases.into_iter().enumerate() {
            let found = if number >= limits::LEASES_HELD {
                Err(Error::Busy {
                    what: "leases in one renewal",
                })
            } else if reported {
                own_lease(&view, entry, &named)
            } else {
                Err(WorkerRefusal::NotReported.into())
            };
            let wanted = match found {
                Ok(found) => LeaseRef {
                    lease_id: found.id,
                    fence: found.fence,
                    worker_id: entry.device_id,
                    epoch: entry.epoch(),
                },
                Err(error) => {
                    answers.push(not_renewed(named, &error));
                    continue;
                }
            };
            let pending = RenewalRequest {
                entry: Arc::clone(entry),
                sequence,
                named: named.clone(),
                wanted,
            };
            if !self.workers().renewals.put(pending) {
                answers.push(not_renewed(named, &Error::Busy { what: "renewals" }));
            }
        }
        if !answers.is_empty() {
            self.send_to_worker(
                entry,
                ToWorker::Renewed {
                    sequence,
                    leases: answers,
                },
            );
        }
    }

    /// Commits batches of renewals until this replica stops.
    pub(crate) async fn renew_leases(self) {
        let mut stopping = self.stopping();
        let mut after = None;
        loop {
            if self.workers().renewals.is_empty() {
                tokio::select! {
                    biased;
                    _ = stopping.wait_for(|stop| *stop) => return,
                    () = self.workers().renewals.arrived.notified() => {}
                }
                continue;
            }
            if !self.workers().renewals.has_batch() {
                tokio::select! {
                    biased;
                    _ = stopping.wait_for(|stop| *stop) => return,
                    () = platform::sleep(RENEW_EVERY) => {}
                    () = self.workers().renewals.full.notified() => {}
                }
            }
            let batch = self.workers().renewals.take(&mut after);
            if !batch.is_empty() {
                self.commit_renewals(batch).await;
            }
        }
    }

    async fn commit_renewals(&self, mut batch: Vec<RenewalRequest>) {
        batch.retain(|pending| pending.entry.outbox.end().is_none());
        if batch.is_empty() {
            return;
        }
        let renew = Renew {
            leases: batch.iter().map(|pending| pending.wanted).collect(),
        };
        // Deliberate bug for the fault harness: confirm renewals to workers before they are committed.
        if palyra_fault::planted("renewal-before-commit") {
            let done = renew
                .leases
                .iter()
                .map(|pending| self.as_if_renewed(pending.lease_id));
            self.answer_renewals(std::mem::take(&mut batch), Ok(done.collect()));
        }
        let (request_id, until) = (self.fresh_id(), platform::now() + 2 * self.timings().call_timeout);
        let mut pause = PAUSE_MIN;
        let outcome = loop {
            let counters = &self.workers().renewals;
            counters.entries.fetch_add(1, Ordering::Relaxed);
            match self.propose(request_id, self.as_replica(), renew.clone()).await {
                Err(error) if error.is_unknown() && platform::now() < until && !self.is_stopping() => {
                    tracing::debug!(leases = batch.len(), "retrying a batch of renewals");
                    platform::sleep(pause).await;
                    pause = (pause * 2).min(PAUSE_MAX);
                }
                Ok(written) => match written.reply {
                    Reply::LeasesRenewed(renewed) => break Ok(renewed.renewals),
                    _ => break Err(self.unexpected_reply("leases.renew")),
                },
                Err(error) => break Err(error),
            }
        };
        if let Err(error) = &outcome {
            tracing::info!(leases = batch.len(), cause = %error, "renewals were not decided");
        }
        self.answer_renewals(batch, outcome);
    }

    /// Predicts the result of a renewal before it is committed. Used only by a deliberate bug for the fault harness.
    fn as_if_renewed(&self, lease_id: Id) -> Renewal {
        let view = self.replica().view();
        let ttl = palyra_state::runs::lease(&view, lease_id).map_or(0, |known| known.ttl);
        Renewal {
            lease_id,
            deadline_at: self.now_ms(&view) + ttl,
            refusal: None,
        }
    }

    fn answer_renewals(&self, batch: Vec<RenewalRequest>, outcome: Result<Vec<Renewal>, Error>) {
        let mut answers: BTreeMap<(u64, u64), (Arc<Entry>, Vec<Renewed>)> = BTreeMap::new();
        let now = self.now_ms(&self.replica().view());
        for (place, pending) in batch.into_iter().enumerate() {
            let renewed = match &outcome {
                Ok(renewals) => renewals.get(place).map_or_else(
                    || not_decided(pending.named.clone(), &self.unexpected_reply("leases.renew")),
                    |renewal| self.count_renewal(&pending, renewal, now),
                ),
                Err(error) => not_decided(pending.named, error),
            };
            let answer = answers
                .entry((pending.entry.key, pending.sequence))
                .or_insert_with(|| (pending.entry, Vec::new()));
            answer.1.push(renewed);
        }
        for ((_, sequence), (entry, leases)) in answers {
            self.send_to_worker(&entry, ToWorker::Renewed { sequence, leases });
        }
    }

    fn count_renewal(&self, pending: &RenewalRequest, renewal: &Renewal, now: u64) -> Renewed {
        let counters = &self.workers().renewals;
        match &renewal.refusal {
            Some(reject) => {
                counters.refused.fetch_add(1, Ordering::Relaxed);
                not_renewed(pending.named.clone(), &reject.clone().into())
            }
            None => {
                counters.renewed.fetch_add(1, Ordering::Relaxed);
                Renewed {
                    lease: pending.named.clone(),
                    renewed: true,
                    code: String::new(),
                    message: String::new(),
                    retry: false,
                    // At least 1, because 0 means "not set" on the wire.
                    remaining_ms: renewal.deadline_at.saturating_sub(now).max(1),
                }
            }
        }
    }
}

fn not_renewed(lease: LeaseName, error: &Error) -> Renewed {
    Renewed {
        lease,
        renewed: false,
        code: error.code(),
        message: error.to_string(),
        retry: is_undecided(error),
        remaining_ms: 0,
    }
}

/// Builds a response that tells the worker to retry. Used when the whole batch failed, so the lease may still be valid.
fn not_decided(lease: LeaseName, error: &Error) -> Renewed {
    Renewed {
        retry: true,
        ..not_renewed(lease, error)
    }
}
