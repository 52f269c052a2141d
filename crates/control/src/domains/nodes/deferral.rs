//! Decides before its handshake whether this replica can take a node, and tells the leader when nodes are waiting.

use std::sync::atomic::Ordering::Relaxed;

use palyra_pki::deferral::{Cause, Deferral, LONGEST};
use palyra_platform::Instant;
use palyra_state::{cluster, nodes};

use crate::base::limits::MOVE_SPREAD;
use crate::control::Control;

/// No further node gets a handshake while this many times [`crate::Limits::attaches`] wait for their attach. A longer
/// queue would not attach them sooner, and their calls would time out.
const QUEUED_ROUNDS: usize = 4;

impl Control {
    /// Returns what to tell a connecting node, or `None` if it should get its handshake. `listener` is the listener's
    /// own reason for not taking it.
    #[must_use]
    pub fn defer_node(&self, listener: Option<Cause>) -> Option<Deferral> {
        let cause = if self.is_draining() {
            Cause::Draining
        } else if self.check_fresh().is_err() {
            Cause::Stale
        } else if self.registry().count() >= self.limits().sessions {
            Cause::Full
        } else {
            let is_busy = self.admission().waiting() >= self.limits().attaches * QUEUED_ROUNDS;
            listener.or(is_busy.then_some(Cause::Busy))?
        };
        if cause == Cause::Full && self.arrivals().found_full() {
            let sessions = self.registry().count();
            let limit = self.limits().sessions;
            tracing::warn!(
                code = "E1535",
                sessions,
                limit,
                "a limit on sessions or connections keeps nodes out"
            );
        }
        self.arrivals().deferred.fetch_add(1, Relaxed);
        let after = (self.arrivals().book() + MOVE_SPREAD).min(LONGEST);
        Some(Deferral { cause, after })
    }

    /// Counts a handshake with a node.
    pub fn count_handshake(&self) {
        self.arrivals().handshakes.fetch_add(1, Relaxed);
    }

    /// Returns how many nodes this replica has (shaken hands with, deferred, moved for balance) since it started.
    #[must_use]
    pub fn arrival_counts(&self) -> (u64, u64, u64) {
        let arrivals = self.arrivals();
        let moved = self.registry().moved.load(Relaxed);
        (
            arrivals.handshakes.load(Relaxed),
            arrivals.deferred.load(Relaxed),
            moved,
        )
    }

    /// On the leader: notes whether many nodes are still on their way back. It has led `since` then, and had a
    /// quorum since `steady`. `is_any_late` says whether any disconnected node has not returned in time.
    pub(crate) fn observe_arrivals(&self, since: Instant, steady: Instant, is_any_late: bool) {
        let view = self.replica().view();
        let replicas = cluster::replicas(&view).into_iter();
        let sessions = replicas
            .map(|replica| nodes::session_count(&view, replica.id))
            .sum();
        let lost_after = self.timings().replica_lost_after;
        // Replicas that stopped may have told a crowd to wait, and no running replica knows for how long.
        let crowd = self.limits().connect_rate as usize;
        let is_crowd_late = || nodes::due(&view, self.now_ms(&view), crowd).len() >= crowd;
        let has_backlog = self.arrivals().keeps_waiting()
            || self.liveness().has_backlog(since, lost_after)
            || (is_any_late && steady.elapsed() < LONGEST && is_crowd_late());
        self.arrivals()
            .observe(sessions, has_backlog, self.timings().suspect_for);
    }
}
