//! How a replica leaves its nodes: it takes no new sessions, sends those that it has to the others, a few at a time,
//! and waits until the state knows and what they reported is committed.
//!
//! What never lives here: leadership (the server hands it over first), and sockets. Invariants: every wait is
//! bounded; a node keeps its session until its own goodbye; an attach that comes later sees that this replica
//! stops; the state hears of a session's end before its node does. So nothing can be bound to the session behind the
//! goodbye, and the node is handed everything that was: it holds that when it attaches elsewhere, and no `once`
//! dispatch is given up that was never begun.

use std::sync::Arc;
use std::time::Duration;

use palyra_platform as platform;

use crate::base::error::Error;
use crate::base::limits::{COMMITS, GOODBYE_PAUSE, MOVE_SPREAD};
use crate::base::pace::{Pace, SessionRefusal};
use crate::components::outbox::End;
use crate::components::registry::Entry;
use crate::control::Control;

/// How long nodes may take to read what they are handed and the goodbye.
const LAST_READ: Duration = Duration::from_secs(1);

impl Control {
    /// Ends every session with `draining`, over [`crate::Timings::drain`] at most, begins no other, waits for a while
    /// until the ends and the results under way are committed, and stops the background work.
    pub async fn shutdown(&self) {
        // Before the sessions are listed: an attach that is not among them sees this.
        self.begin_drain();
        let deadline = platform::now() + self.timings().drain;
        self.leave_all().await;
        self.model_calls().drain(deadline).await;
        let patience = self.timings().call_timeout / 2;
        let mut changed = self.registry().watch();
        let known = async { while self.registry().unsettled() > 0 && changed.changed().await.is_ok() {} };
        if platform::timeout(patience, known).await.is_err() {
            // Nobody can write it down, perhaps because the others stop as well: the nodes go all the same.
            for entry in self.registry().all() {
                if entry.is_leaving() {
                    self.say_last(&entry, End::Draining);
                } else {
                    self.end_session(&entry, End::Draining);
                }
            }
        }
        let read = async { while self.registry().has_streams() && changed.changed().await.is_ok() {} };
        let _ = platform::timeout(LAST_READ, read).await;
        let told = async {
            while self.registry().unsettled() > 0 && changed.changed().await.is_ok() {}
            // All of them are back: nothing is being committed any more.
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
        let count = u32::try_from(entries.len()).unwrap_or(u32::MAX).max(1);
        let pause = GOODBYE_PAUSE.min(self.timings().drain / count);
        let begun = platform::now();
        for (at, entry) in (0..).zip(entries) {
            let due = begun + pause.saturating_mul(at);
            if due > platform::now() {
                platform::sleep_until(due).await;
            }
            self.send_away(&entry);
        }
    }

    /// Has the state told that a session ends; [`Control::say_last`] follows. One whose attach is under way leaves when
    /// that is done.
    fn send_away(&self, entry: &Arc<Entry>) {
        if entry.epoch() != 0 && entry.outbox.end().is_none() && entry.begin_leave() {
            self.ends().tell(Arc::clone(entry), End::Draining);
        }
    }

    /// A session that was being begun when this replica was told to stop may have work bound to it already.
    pub(crate) fn leave_if_draining(&self, entry: &Arc<Entry>) {
        if self.is_draining() {
            self.send_away(entry);
        }
    }

    /// The state gives a session nothing more: hands its node what was bound to it until then, and the goodbye.
    pub(crate) fn say_last(&self, entry: &Arc<Entry>, end: End) {
        self.deliver_bound(entry, &self.replica().view());
        if entry.outbox.finish(end) {
            tracing::info!(device = %entry.device_id, epoch = entry.epoch(), %end, "session ends");
            let unread_at = platform::now() + self.timings().stall_timeout;
            self.registry().look_again(entry, unread_at);
        }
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
