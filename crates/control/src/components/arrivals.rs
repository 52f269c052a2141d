//! [`Arrivals`]: spreads the nodes that must connect again over time, and tells whether many are still on their way.
//!
//! Every node that this replica defers or sends away gets the next free moment of one schedule, which has
//! [`Limits::connect_rate`] moments a second. So the more nodes wait, the longer each waits, and the rate at which they
//! come back does not depend on their number.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use palyra_pki::deferral::LONGEST;
use palyra_platform::{self as platform, Instant};

use crate::base::limits::Limits;
use crate::base::sync::Mutex;

/// A schedule that is booked this far ahead has a backlog.
const BACKLOG: Duration = Duration::from_millis(500);
/// The fleet is returning while the number of sessions exceeds its recent peak by this much in a pass of the leader.
const GROWTH: u64 = 10;
/// A fall of the sessions by more than this is a new storm. Smaller ones come from moves, renewals and reboots.
const DIP: u64 = 250;
/// A replica counts as full for this long after it has turned a node away. Agents try again within 5 s.
const FULL_FOR: Duration = Duration::from_secs(10);
/// The longest time for which waiting nodes delay the verdict on missing ones, and likewise while the sessions grow.
const LONGEST_WAIT: Duration = Duration::from_secs(300);
const LONGEST_GROWTH: Duration = Duration::from_secs(900);

/// The schedule, and the counters for the metrics.
#[derive(Debug)]
pub(crate) struct Arrivals {
    step: Duration,
    /// The last moment that was given out, and the number of nodes that found the schedule full.
    booked: Mutex<(Instant, u32)>,
    returning: Mutex<Returning>,
    /// When a node was last deferred because of a limit.
    full_at: Mutex<Option<Instant>>,
    pub(crate) handshakes: AtomicU64,
    pub(crate) deferred: AtomicU64,
}

/// The leader's observations of a returning fleet.
#[derive(Debug, Default)]
struct Returning {
    /// The most sessions since they last fell by more than [`DIP`].
    peak: Option<u64>,
    /// The first and the last pass of the latest return.
    span: Option<(Instant, Instant)>,
    /// The last pass that delayed the verdict.
    held_at: Option<Instant>,
}

impl Arrivals {
    pub(crate) fn new(limits: &Limits) -> Arrivals {
        Arrivals {
            step: Duration::from_secs(1) / limits.connect_rate.max(1),
            booked: Mutex::new((platform::now(), 0)),
            returning: Mutex::default(),
            full_at: Mutex::default(),
            handshakes: AtomicU64::new(0),
            deferred: AtomicU64::new(0),
        }
    }

    /// Books the next free moment, and returns the time until then. If the schedule is full, nodes are spread over its
    /// second half.
    pub(crate) fn book(&self) -> Duration {
        let now = platform::now();
        let mut booked = self.booked.lock();
        let wait = booked.0.saturating_duration_since(now);
        if wait < LONGEST {
            booked.0 = now + wait + self.step;
            return wait;
        }
        booked.1 = (booked.1 + 1) % 30_000;
        LONGEST.saturating_sub(Duration::from_millis(booked.1.into()))
    }

    /// Whether many nodes wait for their moment.
    pub(crate) fn has_backlog(&self) -> bool {
        self.booked.lock().0.saturating_duration_since(platform::now()) > BACKLOG
    }

    /// Records that a node was deferred because of a limit. Returns false if the replica counted as full already.
    pub(crate) fn found_full(&self) -> bool {
        let last = self.full_at.lock().replace(platform::now());
        last.is_none_or(|at| at.elapsed() >= FULL_FOR)
    }

    /// Whether a limit has recently kept a node out.
    pub(crate) fn is_full(&self) -> bool {
        self.full_at.lock().is_some_and(|at| at.elapsed() < FULL_FOR)
    }

    /// Whether nodes that have no session may be waiting for this replica.
    pub(crate) fn keeps_waiting(&self) -> bool {
        self.has_backlog() || self.is_full()
    }

    /// Takes the leader's count of all sessions, and whether any replica has a backlog. A return ends after `quiet`.
    pub(crate) fn observe(&self, sessions: u64, has_backlog: bool, quiet: Duration) {
        let now = platform::now();
        let mut returning = self.returning.lock();
        let peak = returning.peak.unwrap_or(sessions);
        let has_fallen = sessions + DIP < peak;
        returning.peak = Some(if has_fallen { sessions } else { sessions.max(peak) });
        let ongoing = returning.span.filter(|(_, last)| last.elapsed() < quiet);
        let has_grown = sessions >= peak + GROWTH;
        let first = match ongoing {
            Some(_) if has_fallen => now,
            _ if !has_backlog && !has_grown => return,
            Some((first, _)) => first,
            None => now,
        };
        returning.span = Some((first, now));
        let longest = if has_grown { LONGEST_GROWTH } else { LONGEST_WAIT };
        if now <= first + longest {
            returning.held_at = Some(now);
        }
    }

    /// Returns since when missing nodes could have connected, given that the leader has had a quorum since `steady`.
    pub(crate) fn open_since(&self, steady: Instant) -> Instant {
        self.returning.lock().held_at.map_or(steady, |at| at.max(steady))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const QUIET: Duration = Duration::from_secs(15);

    #[tokio::test(start_paused = true)]
    async fn nodes_wait_longer_the_more_of_them_wait() {
        let arrivals = Arrivals::new(&Limits::default());
        assert_eq!((arrivals.book(), arrivals.has_backlog()), (Duration::ZERO, false));
        let waits = Vec::from_iter((0..100_000).map(|_| arrivals.book().as_millis()));
        assert_eq!((waits[0], waits[9_999]), (1, 10_000));
        assert!(
            waits[60_000..]
                .iter()
                .all(|wait| (30_000..=60_000).contains(wait))
        );
        assert!(arrivals.has_backlog());
        advance(LONGEST).await;
        assert_eq!((arrivals.has_backlog(), arrivals.book()), (false, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn returning_fleet_delays_the_verdict_for_a_bounded_time() {
        let arrivals = Arrivals::new(&Limits::default());
        let start = platform::now();
        let pass = async |sessions, has_backlog| {
            advance(Duration::from_secs(1)).await;
            arrivals.observe(sessions, has_backlog, QUIET);
            arrivals
                .open_since(start)
                .saturating_duration_since(start)
                .as_secs()
        };
        assert_eq!(pass(5_000, false).await, 0, "the first count shows no growth");
        assert_eq!(pass(5_009, false).await, 0);
        assert_eq!(pass(5_100, false).await, 3);
        assert_eq!(pass(5_000, false).await, 3);
        assert_eq!(pass(5_100, false).await, 3, "those nodes only moved");
        for _ in 0..1_000 {
            pass(5_100, true).await;
        }
        assert_eq!(pass(5_100, true).await, 303);
        assert_eq!(pass(3_000, false).await, 1_007, "a new storm has its own time");
        for second in 1..1_000 {
            assert_eq!(pass(3_000 + second * 100, false).await, 1_007 + second.min(900));
        }
    }
}
