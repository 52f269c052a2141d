//! The session watchdog. It closes sessions when the node is silent or stalled, its certificate expires, or this
//! replica is stale. It also ends orphans: sessions that the state records here but that this replica does not hold.
//!
//! A session is checked only when one of its timeouts may be due, so ten thousand idle sessions cost almost nothing.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_state::nodes::{self, SessionEnd};
use palyra_state::{Id, limits};

use crate::base::limits::{ORPHANS_PAUSE, WATCH_PAUSE};
use crate::components::outbox::End;
use crate::components::registry::Entry;
use crate::control::Control;

/// A timer that fires this late shows that the replica is behind with its work.
const BEHIND: Duration = Duration::from_millis(50);

/// The times at which the watchdog woke late, each with its delay. A replica that is overloaded or paused is as late
/// with sending jobs and reading its nodes' messages, so that time does not count as their silence.
#[derive(Default)]
struct Lag(VecDeque<(Instant, Duration)>);

impl Lag {
    /// Records a delay, and returns the sum of those within `window`, at most `window`.
    fn note(&mut self, now: Instant, delay: Duration, window: Duration) -> Duration {
        if delay >= BEHIND {
            self.0.push_back((now, delay));
        }
        self.0.retain(|(at, _)| now - *at < window);
        let sum: Duration = self.0.iter().map(|(_, delay)| *delay).sum();
        sum.min(window)
    }
}

impl Control {
    /// Checks this replica's sessions until it stops.
    pub(crate) async fn watch_sessions(self) {
        let timings = *self.timings();
        let pause = (timings.heartbeat_interval / 2).min(WATCH_PAUSE);
        let mut lag = Lag::default();
        let mut wake_at = platform::now() + pause;
        while self.pause(pause).await {
            self.polled().sweep();
            for connection in self.readers().reap(timings.stall_timeout) {
                self.connections().close(connection, End::SlowReader);
            }
            self.note_own_kind();
            let stale = self.check_fresh().is_err();
            if stale {
                // Wake the feed readers, so that they move to a replica with a quorum.
                self.readers().wake_all();
                for entry in self.registry().all() {
                    self.end_session(&entry, End::Stale);
                }
                // Wake the waiting calls too, because this replica would miss the changes that they wait for.
                self.waiters().wake_all();
            }
            let now = platform::now();
            let delay = now.saturating_duration_since(wake_at);
            let own_lag = lag.note(now, delay, timings.heartbeat_timeout);
            for entry in self.registry().due(now) {
                if let Some(next) = self.look_at(&entry, stale, own_lag, now) {
                    self.registry().look_again(&entry, next);
                }
            }
            wake_at = platform::now() + pause;
        }
    }

    /// Checks one session, and returns when to check it again.
    fn look_at(&self, entry: &Arc<Entry>, stale: bool, own_lag: Duration, now: Instant) -> Option<Instant> {
        let timings = self.timings();
        if let Some(since) = entry.outbox.ended_for() {
            if entry.is_released() {
                return None;
            }
            // The session was closed a while ago, and the node still has not read the goodbye.
            if since > timings.stall_timeout {
                self.connections().close(entry.connection, End::SlowReader);
            }
            return Some(
                now + timings
                    .stall_timeout
                    .saturating_sub(since)
                    .max(timings.heartbeat_interval),
            );
        }
        // An attach in progress has its own timeout.
        let silence = if entry.epoch() == 0 || stale {
            Duration::ZERO
        } else {
            entry.silence()
        };
        let patience = self.patience(entry, silence);
        let may_wait = (entry.link.lock().as_ref()).is_some_and(|link| !link.is_settling(now));
        let excused = if may_wait { own_lag } else { Duration::ZERO };
        let stalled = entry.outbox.stalled();
        // Deliberate bug for the fault harness: a stream stays open after its certificate expires.
        let unwatched = palyra_fault::planted("expiry-unwatched");
        let expires = if unwatched {
            u64::MAX
        } else {
            entry.peer.not_after_ms
        };
        let left = expires.saturating_sub(platform::wall_ms());
        let end = if silence > patience + excused {
            Some(End::Silent)
        } else if stalled > timings.stall_timeout {
            Some(End::SlowReader)
        } else {
            (left == 0).then_some(End::Expired)
        };
        match end {
            // `end_session` schedules the next check.
            Some(end) => {
                self.end_session(entry, end);
                None
            }
            None => {
                let next = patience
                    .saturating_sub(silence)
                    .min(timings.stall_timeout.saturating_sub(stalled))
                    .min(Duration::from_millis(left));
                Some(now + next.max(Duration::from_millis(1)))
            }
        }
    }

    /// Periodically ends orphaned sessions. This is a separate loop, because the watchdog must not wait for commits.
    pub(crate) async fn sweep_orphans(self) {
        loop {
            if self.check_quorum_contact().is_ok() {
                self.detach_orphans().await;
            }
            if !self
                .pause(self.timings().heartbeat_interval.min(ORPHANS_PAUSE))
                .await
            {
                return;
            }
        }
    }

    /// Ends orphaned sessions, which the state assigns to this replica but which are not open here. They are left by a
    /// restart, or by a session being committed after its caller gave up.
    pub(crate) async fn detach_orphans(&self) {
        let orphans = self.orphans();
        for batch in orphans.chunks(limits::DETACH_BATCH) {
            let still = batch.iter().filter(|end| !self.is_looked_after(end.device_id));
            self.detach_all(still.cloned().collect()).await;
        }
    }

    fn orphans(&self) -> Vec<SessionEnd> {
        let view = self.replica().view();
        // There is an orphan only if the state counts more sessions than the registry, which is rare.
        if nodes::session_count(&view, self.replica_id()) <= self.registry().attached() as u64 {
            return Vec::new();
        }
        let mut orphans = Vec::new();
        let mut after = None;
        loop {
            let page = nodes::sessions_of(&view, self.replica_id(), after, limits::PAGE);
            let Some(last) = page.last() else { break };
            after = Some(*last);
            for device_id in page.into_iter().filter(|id| !self.is_looked_after(*id)) {
                let session = nodes::node(&view, device_id).and_then(|node| node.session);
                let attached_at = session.as_ref().map_or(0, |session| session.attached_at);
                orphans.extend(session.map(|session| SessionEnd {
                    device_id,
                    epoch: session.epoch,
                    reason: End::Disconnected.as_str().to_owned(),
                    how: nodes::How::Lost as i32,
                    // The time of the last message is unknown, so use the time of the attach.
                    silent_for: self.now_ms(&view).saturating_sub(attached_at),
                }));
            }
        }
        orphans
    }

    /// Whether a session of this device is live here, is being attached, or is being detached.
    fn is_looked_after(&self, device_id: Id) -> bool {
        let here = self.registry().of_device(device_id);
        here.iter().any(|entry| !entry.is_settled())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_counts_only_recent_and_large_delays_up_to_the_window() {
        let (mut lag, start, second) = (Lag::default(), platform::now(), Duration::from_secs(1));
        let mut note = |at: u32, delay| lag.note(start + at * second, delay, 7 * second);
        assert_eq!(note(0, BEHIND / 2), Duration::ZERO);
        assert_eq!(note(2, second), second);
        assert_eq!(note(5, 2 * second), 3 * second);
        assert_eq!(note(9, Duration::ZERO), 2 * second);
        assert_eq!(note(70, 60 * second), 7 * second);
        assert_eq!(note(77, Duration::ZERO), Duration::ZERO);
    }
}
