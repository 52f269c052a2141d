//! The leader's sweeper for workers: expires leases, runs and workers, and rechecks attestations after a policy change.
//!
//! The state machine checks each deadline again by log time. An idle pass proposes nothing, and every batch is bounded.
//! A leader change does not extend deadlines. However, a disconnected worker does not expire while it is reconnecting,
//! or before the leader has been in place long enough for it to reconnect.

use std::collections::BTreeSet;
use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_state::{Id, Read, limits, runs, workers};

use crate::base::error::Error;
use crate::base::limits::DIGEST_ATTACHING;
use crate::control::Control;
use crate::control::background::{PAUSE_MIN, log_failure};
use crate::loops::reconcile::PASS;

/// The maximum number of batches of one kind in a pass. The next pass continues.
const BATCHES: u32 = 16;

impl Control {
    /// Runs the sweeper while this replica is the leader, until it stops.
    pub(crate) async fn sweep_leases(self) {
        let mut since: Option<Instant> = None;
        loop {
            let pause = if since.is_some() {
                self.until_next_lease().clamp(PAUSE_MIN, PASS)
            } else {
                PASS
            };
            if !self.pause(pause).await {
                return;
            }
            if !self.acts_as_leader() {
                since = None;
                continue;
            }
            let since = *since.get_or_insert_with(platform::now);
            self.permit_waiting_runs();
            log_failure("statements", self.recheck_workers().await);
            log_failure("leases", self.expire_leases().await);
            log_failure("workers", self.lapse_workers(since).await);
        }
    }

    fn until_next_lease(&self) -> Duration {
        let view = self.replica().view();
        if !self.held_over(&view).is_empty() {
            return PASS;
        }
        let nexts = [runs::next_due(&view), workers::next_due(&view)];
        let next = nexts.into_iter().flatten().min().unwrap_or(u64::MAX);
        Duration::from_millis(next.saturating_sub(self.now_ms(&view)))
    }

    /// Expires leases and runs whose deadline has passed, and returns how many.
    pub(crate) async fn expire_leases(&self) -> Result<usize, Error> {
        let mut ended = 0;
        for _ in 0..BATCHES {
            let due = {
                let view = self.replica().view();
                // Deliberate bug for the fault harness: also expire leases that are not due yet.
                let ahead = 1_000 * u64::from(palyra_fault::planted("sweeper-decides"));
                let mut due = runs::due(&view, self.now_ms(&view) + ahead);
                let held = self.held_over(&view);
                due.leases.retain(|id| held.iter().all(|lease| lease.id != *id));
                due
            };
            if due.leases.is_empty() && due.runs.is_empty() {
                break;
            }
            ended += self.as_system(due).await?;
        }
        Ok(ended)
    }

    /// Returns the leases that are overdue, but perhaps only because log time has jumped.
    fn held_over(&self, view: &dyn Read) -> Vec<runs::Lease> {
        let now = self.now_ms(view);
        let steady_for_ms = Some(self.replica().steady_for_ms());
        let overdue = runs::due(view, now)
            .leases
            .into_iter()
            .filter_map(|id| runs::lease(view, id));
        overdue
            .filter(|lease| lease.may_be_held(now, steady_for_ms))
            .collect()
    }

    /// Rechecks the workers' attestation statements against the current worker policy.
    async fn recheck_workers(&self) -> Result<usize, Error> {
        let mut checked = 0;
        for _ in 0..BATCHES {
            let ids = workers::unchecked(&self.replica().view(), limits::RECHECK_BATCH);
            if ids.is_empty() {
                break;
            }
            checked += self.as_system(workers::Recheck { ids }).await?;
        }
        Ok(checked)
    }

    /// Commits the time-based status changes of workers, and returns how many changed.
    async fn lapse_workers(&self, since: Instant) -> Result<usize, Error> {
        let mut lapsed = 0;
        for _ in 0..BATCHES {
            let ids = self.late_workers(since);
            if ids.is_empty() {
                break;
            }
            let count = self.as_system(workers::Lapse { ids }).await?;
            lapsed += count;
            if count == 0 {
                break;
            }
        }
        Ok(lapsed)
    }

    /// Returns the workers that are due for a status change, except absent ones that may be reconnecting.
    fn late_workers(&self, since: Instant) -> Vec<Id> {
        let view = self.replica().view();
        let (attaching, more) = self.admission().attaching(DIGEST_ATTACHING);
        let elsewhere = self
            .liveness()
            .attaching(since, self.timings().replica_lost_after);
        let none_can_be_given_up =
            more || elsewhere.is_none() || since.elapsed() < self.timings().suspect_for;
        let attaching: BTreeSet<Id> = attaching
            .into_iter()
            .chain(elsewhere.unwrap_or_default())
            .collect();
        let may = |id: &Id| {
            let away = workers::worker(&view, *id).is_some_and(|worker| worker.away_since != 0);
            !away || !(none_can_be_given_up || attaching.contains(id))
        };
        let mut ids = workers::due(&view, self.now_ms(&view), limits::LAPSE_BATCH * 4);
        ids.retain(may);
        // Giving up a worker ends its leases, and below feature level 7 apply would close them at once.
        let held = self.held_over(&view);
        ids.retain(|id| held.iter().all(|lease| lease.worker_id != *id));
        ids.truncate(limits::LAPSE_BATCH);
        ids
    }
}
