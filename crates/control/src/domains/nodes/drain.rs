//! Graceful shutdown: the replica refuses new sessions, moves its nodes to other replicas a few at a time, and waits
//! until their results are committed. The server transfers leadership first.
//!
//! Every wait has a timeout. The end of a session is committed before the node gets its `Goodbye` message. So no job is
//! assigned after that message, the node receives every job assigned before it, and no at-most-once job fails without
//! having started.

use std::sync::Arc;
use std::time::Duration;

use palyra_platform as platform;

use crate::base::error::Error;
use crate::base::limits::{COMMITS, GOODBYE_PAUSE, MOVE_SPREAD};
use crate::base::pace::{Pace, SessionRefusal};
use crate::components::outbox::{End, Outbound};
use crate::components::registry::Entry;
use crate::control::Control;

/// How long shutdown waits for nodes to read their last jobs and the `Goodbye` message.
const LAST_READ: Duration = Duration::from_secs(1);

impl Control {
    /// Shuts down gracefully: closes all sessions with `draining`, spread over at most [`crate::Timings::drain`], waits
    /// a limited time for pending commits, and stops the background loops.
    pub async fn shutdown(&self) {
        // Set the draining flag before listing the sessions, so that any session opened later sees the flag.
        self.begin_drain();
        let deadline = platform::now() + self.timings().drain;
        self.leave_all().await;
        self.model_calls().drain(deadline).await;
        let patience = self.timings().call_timeout / 2;
        let mut changed = self.registry().watch();
        let known = async { while self.registry().unsettled() > 0 && changed.changed().await.is_ok() {} };
        if platform::timeout(patience, known).await.is_err() {
            // The session ends cannot be committed, perhaps because all replicas are stopping. Send the goodbyes
            // anyway.
            for entry in self.registry().all() {
                if entry.is_leaving() {
                    self.send_goodbye(&entry, End::Draining);
                } else {
                    self.end_session(&entry, End::Draining);
                }
            }
        }
        let read = async { while self.registry().has_streams() && changed.changed().await.is_ok() {} };
        let _ = platform::timeout(LAST_READ, read).await;
        let told = async {
            while self.registry().unsettled() > 0 && changed.changed().await.is_ok() {}
            // Acquiring all permits means that no commit is in progress.
            drop(self.committing().acquire_many(COMMITS).await);
        };
        if platform::timeout(patience, told).await.is_err() {
            let sessions = self.registry().unsettled();
            tracing::warn!(sessions, "stopping before everything was committed");
        }
        self.stop();
    }

    async fn leave_all(&self) {
        let entries = self.registry().all();
        if !entries.is_empty() {
            self.find_refuges().await;
        }
        let count = u32::try_from(entries.len()).unwrap_or(u32::MAX).max(1);
        let pause = GOODBYE_PAUSE.min(self.timings().drain / count);
        let begun = platform::now();
        for (at, entry) in (0..).zip(entries) {
            let due = begun + pause.saturating_mul(at);
            if due > platform::now() {
                platform::sleep_until(due).await;
            }
            self.send_away(&entry, End::Draining);
        }
    }

    /// Starts closing a session gracefully, by queueing its end for commit. A session that is still being opened is
    /// skipped; it closes itself once it is open.
    pub(crate) fn send_away(&self, entry: &Arc<Entry>, end: End) {
        if entry.epoch() != 0 && entry.outbox.end().is_none() && entry.begin_leave() {
            self.ends().tell(Arc::clone(entry), end);
        }
    }

    /// Gracefully closes a session that was opened during shutdown, because it may already have jobs assigned.
    pub(crate) fn leave_if_draining(&self, entry: &Arc<Entry>) {
        if self.is_draining() {
            self.send_away(entry, End::Draining);
        }
    }

    /// Once a session's end is committed, sends its node the remaining assigned jobs and then the goodbye.
    pub(crate) fn send_goodbye(&self, entry: &Arc<Entry>, end: End) {
        self.deliver_bound(entry, &self.replica().view());
        if entry.outbox.finish(end) {
            tracing::info!(device = %entry.device_id, epoch = entry.epoch(), %end, "session ends");
            let unread_at = platform::now() + self.timings().stall_timeout;
            self.registry().look_again(entry, unread_at);
        }
    }

    /// Builds a session's last message. Reasons that close many sessions at once get a moment of the schedule.
    pub(crate) fn goodbye(&self, entry: &Entry, end: End) -> Outbound {
        let is_working = entry.has_worked_within(Duration::ZERO) || entry.worker.lock().reconciled;
        let pace = match end {
            // Leases and jobs have deadlines, so their nodes go first.
            End::Draining | End::Stale | End::Lost if is_working => Pace::spread_over(MOVE_SPREAD),
            End::Draining | End::Stale | End::Lost => Pace {
                after: self.arrivals().book(),
                spread: MOVE_SPREAD,
            },
            _ => Pace::default(),
        };
        let to = match end {
            End::Draining => self.next_refuge(),
            End::Moved => entry.moves.lock().to,
            _ => 0,
        };
        Outbound::Goodbye { end, pace, to }
    }

    /// Refuses new sessions once this replica is about to stop.
    pub(crate) fn check_not_draining(&self) -> Result<(), Error> {
        if !self.is_draining() {
            return Ok(());
        }
        let pace = Pace::spread_over(MOVE_SPREAD);
        Err(SessionRefusal::Draining { pace }.into())
    }
}
