//! [`Route`]: chooses the next replica to try and the backoff before trying it.
//!
//! Replicas named by the user come first, then the last one that worked; a failed replica moves to the end. The backoff
//! is random, up to a ceiling that doubles from 100 ms to 5 s, so nodes that lost the same replica do not reconnect
//! together. A replica that defers a node states the delay itself. A session that is lost right away counts as a
//! failure, because every attach costs a log entry.

use std::time::Duration;

use palyra_pki::deferral::{Cause, Deferral, LONGEST as LONGEST_TOLD};
use tokio::time::Instant;

use crate::base::random_below;
use crate::data_dir::KnownReplica;

const FIRST_MS: u64 = 100;
const LAST_MS: u64 = 5_000;
/// The first and the longest ceiling on a metered link, where each try can cost as much as an idle hour.
const METERED_MS: (u64, u64) = (4_000, 900_000);
/// A session that lasts this long resets the count of consecutive failures.
const STEADY: Duration = Duration::from_secs(5);
/// The longest retry interval for errors that only an operator can fix. It is short enough for the node to reconnect
/// within an hour of the fix, and long enough that a thousand such nodes add little load.
const REST: Duration = Duration::from_mins(20);
/// A node tries the next replica once it has been deferred this many times in a row by a busy one.
const BUSY_TRIES: u32 = 16;

/// The known replicas, in the order in which they will be tried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Route {
    replicas: Vec<KnownReplica>,
    failures: u32,
    served_at: Option<Instant>,
    /// The number of consecutive sessions that were lost right after they started.
    flaps: u32,
    /// The number of consecutive deferrals by the current replica.
    deferrals: u32,
    /// The retry delay that a replica requested.
    told: Option<Pace>,
    /// Whether to retry slowly, because the error will persist until an operator fixes it.
    rests: bool,
}

/// The retry delay and jitter that a replica requests when it rejects or disconnects a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pace {
    after: Duration,
    spread: Duration,
    /// The replica to try first; 0 for the next one.
    pub(crate) to: u64,
}

impl Pace {
    /// Takes the values sent by a replica, capped at [`LONGEST_TOLD`].
    pub(crate) fn told(after_ms: u64, spread_ms: u64) -> Pace {
        let bounded = |ms| Duration::from_millis(ms).min(LONGEST_TOLD);
        Pace {
            after: bounded(after_ms),
            spread: bounded(spread_ms),
            to: 0,
        }
    }

    /// Names the replica to try first.
    pub(crate) fn towards(self, to: u64) -> Pace {
        Pace { to, ..self }
    }
}

impl Route {
    /// Shuffles the replicas. Those without an id come first, because the user named them explicitly.
    pub(crate) fn new(mut replicas: Vec<KnownReplica>) -> Self {
        replicas.retain(|replica| !replica.node_addr.is_empty());
        shuffle(&mut replicas);
        replicas.sort_by_key(|replica| replica.replica_id != 0);
        Self {
            replicas,
            failures: 0,
            served_at: None,
            flaps: 0,
            deferrals: 0,
            told: None,
            rests: false,
        }
    }

    /// The replica to try; `None` when none is known.
    pub(crate) fn replica(&self) -> Option<KnownReplica> {
        self.replicas.first().cloned()
    }

    /// Returns the backoff before the next attempt.
    pub(crate) fn pause(&self) -> Duration {
        if self.rests {
            let half = REST / 2;
            return half
                + Duration::from_millis(random_below(u64::try_from(half.as_millis()).unwrap_or(u64::MAX)));
        }
        if self.failures == 0 || self.served_at.is_some() {
            return Duration::ZERO;
        }
        if palyra_client::link::is_metered() {
            let half = (METERED_MS.0 << (self.failures - 1).min(10)).min(METERED_MS.1) / 2;
            let told = self.told.map_or(Duration::ZERO, |pace| pace.after);
            return told.max(Duration::from_millis(half + random_below(half)));
        }
        if let Some(pace) = self.told {
            let spread = u64::try_from(pace.spread.as_millis()).unwrap_or(u64::MAX);
            return pace.after + Duration::from_millis(random_below(spread.saturating_add(1)));
        }
        self.backoff()
    }

    fn backoff(&self) -> Duration {
        let ceiling = FIRST_MS
            .saturating_mul(1 << (self.failures - 1).min(10))
            .min(LAST_MS);
        Duration::from_millis(random_below(ceiling + 1))
    }

    /// Switches slow retries on or off. They are used while only an operator can fix the problem.
    pub(crate) fn rest(&mut self, rests: bool) {
        self.rests = rests;
    }

    /// Records that the current replica rejected or disconnected the node, and requested a retry delay.
    pub(crate) fn sent_away(&mut self, now: Instant, pace: Pace) {
        self.failed(now);
        self.told = Some(pace);
        let named = |it: &KnownReplica| pace.to != 0 && it.replica_id == pace.to;
        if let Some(place) = self.replicas.iter().position(named) {
            self.replicas.rotate_left(place);
        }
    }

    /// Records that the current replica asked for a later connection. A busy one expects the node back at that time.
    pub(crate) fn deferred(&mut self, now: Instant, deferral: Deferral) {
        let mut after = deferral.after;
        self.deferrals += 1;
        if deferral.cause != Cause::Busy || self.deferrals >= BUSY_TRIES {
            self.failed(now);
        }
        if deferral.cause != Cause::Busy {
            // Another replica may have room now, so the delay applies only once each of them has failed.
            let has_tried_all = self.failures as usize >= self.replicas.len();
            after = self
                .backoff()
                .max(if has_tried_all { after } else { Duration::ZERO });
        }
        (self.served_at, self.failures) = (None, self.failures.max(1));
        self.told = Some(Pace {
            after,
            ..Pace::told(0, 0)
        });
    }

    /// Records that a session with the current replica has started.
    pub(crate) fn served(&mut self, now: Instant) {
        (self.told, self.deferrals) = (None, 0);
        self.served_at = Some(now);
    }

    /// Records that the current replica failed or asked the node to leave, and moves it to the end.
    pub(crate) fn failed(&mut self, now: Instant) {
        (self.told, self.deferrals) = (None, 0);
        match self.served_at.take() {
            Some(at) if now >= at + STEADY => (self.flaps, self.failures) = (0, 1),
            Some(_) => {
                self.flaps = self.flaps.saturating_add(1);
                self.failures = self.flaps;
            }
            None => self.failures = self.failures.saturating_add(1),
        }
        if self.replicas.len() > 1 {
            self.replicas.rotate_left(1);
        }
    }

    /// Replaces the list of replicas, keeping the order of those already known. Returns whether it changed.
    pub(crate) fn learn(&mut self, now: Vec<KnownReplica>) -> bool {
        let mut now: Vec<KnownReplica> = now
            .into_iter()
            .filter(|replica| !replica.node_addr.is_empty())
            .collect();
        let unchanged =
            now.len() == self.replicas.len() && now.iter().all(|replica| self.replicas.contains(replica));
        if now.is_empty() || unchanged {
            return false;
        }
        shuffle(&mut now);
        let place = |replica: &KnownReplica| {
            let known = self
                .replicas
                .iter()
                .position(|known| known.node_addr == replica.node_addr);
            known.unwrap_or(self.replicas.len())
        };
        now.sort_by_key(place);
        self.replicas = now;
        true
    }

    /// Makes `replica` the one to try, if it is known.
    pub(crate) fn prefer(&mut self, replica: &KnownReplica) {
        if let Some(place) = self.replicas.iter().position(|known| known == replica) {
            self.replicas.rotate_left(place);
        }
    }

    /// Returns all known replicas.
    pub(crate) fn replicas(&self) -> &[KnownReplica] {
        &self.replicas
    }
}

fn shuffle(replicas: &mut [KnownReplica]) {
    for end in (1..replicas.len()).rev() {
        replicas.swap(end, usize::try_from(random_below(end as u64 + 1)).unwrap_or(0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(number: u64) -> KnownReplica {
        KnownReplica {
            replica_id: number,
            node_addr: format!("r{number}:7441"),
            enrol_addr: String::new(),
            quic_addr: String::new(),
            public_addr: String::new(),
            passive: false,
        }
    }

    #[test]
    fn node_switches_to_the_next_replica_only_after_a_failure() {
        let mut route = Route::new((1..=3).map(replica).collect());
        let now = Instant::now();
        let first = route.replica().unwrap().node_addr;
        assert_eq!(route.pause(), Duration::ZERO);
        route.failed(now);
        let second = route.replica().unwrap().node_addr;
        route.failed(now);
        let third = route.replica().unwrap().node_addr;
        assert!(first != second && second != third && third != first);
        route.failed(now);
        assert_eq!(route.replica().unwrap().node_addr, first);
        route.served(now);
        assert_eq!(
            (route.replica().unwrap().node_addr, route.pause()),
            (first, Duration::ZERO)
        );
    }

    #[test]
    fn replica_named_by_user_is_tried_first() {
        let route = Route::new((0..=9).map(replica).collect());
        assert_eq!(route.replica().unwrap().node_addr, "r0:7441");
    }

    #[test]
    fn only_a_long_session_resets_the_reconnect_backoff() {
        let mut route = Route::new(vec![replica(1)]);
        let now = Instant::now();
        for _ in 0..20 {
            route.failed(now);
        }
        for failures in 1..5 {
            route.served(now);
            route.failed(now + STEADY / 2);
            assert_eq!(
                route.failures, failures,
                "of its own, not on top of an outage before"
            );
        }
        route.served(now);
        route.failed(now + STEADY);
        assert_eq!(route.failures, 1);
        route.failed(now + STEADY);
        assert_eq!(route.failures, 2, "it failed without having served");
    }

    #[test]
    fn reconnect_backoff_is_random_and_capped() {
        let mut route = Route::new(vec![replica(1)]);
        for failures in 1..40 {
            route.failed(Instant::now());
            let ceiling = (100u64 << (failures - 1).min(10)).min(5_000);
            assert!(route.pause() <= Duration::from_millis(ceiling));
        }
        let pauses: std::collections::BTreeSet<Duration> = (0..50).map(|_| route.pause()).collect();
        assert!(pauses.len() > 10);
    }

    #[test]
    fn redirected_node_tries_another_replica_after_requested_delay() {
        let mut route = Route::new((1..=3).map(replica).collect());
        let now = Instant::now();
        let first = route.replica().unwrap().node_addr;
        route.served(now);
        route.sent_away(now + STEADY, Pace::told(3_000, 500));
        assert_ne!(route.replica().unwrap().node_addr, first);
        let pauses: Vec<u64> = (0..50)
            .map(|_| u64::try_from(route.pause().as_millis()).unwrap())
            .collect();
        assert!(
            pauses.iter().all(|pause| (3_000..=3_500).contains(pause)),
            "{pauses:?}"
        );
        route.failed(now + STEADY);
        assert!(route.pause() <= Duration::from_millis(200), "its own pace again");
        route.sent_away(now, Pace::told(u64::MAX, u64::MAX));
        assert!(route.pause() <= 2 * LONGEST_TOLD);
        route.rest(true);
        assert!((REST / 2..=REST).contains(&route.pause()));
        route.rest(false);
        assert!(route.pause() <= 2 * LONGEST_TOLD);
    }

    #[test]
    fn deferred_node_returns_to_a_busy_replica_and_leaves_any_other() {
        let (mut route, now) = (Route::new((1..=3).map(replica).collect()), Instant::now());
        let (first, after) = (route.replica(), Duration::from_secs(20));
        let mut defer = |cause| {
            route.deferred(now, Deferral { cause, after });
            (route.replica(), route.pause() == after)
        };
        assert!((1..BUSY_TRIES).all(|_| defer(Cause::Busy) == (first.clone(), true)));
        let second = defer(Cause::Busy);
        assert!(second.0 != first && defer(Cause::Busy) == second);

        let mut route = Route::new((1..=3).map(replica).collect());
        let stale = |_| {
            route.deferred(
                now,
                Deferral {
                    cause: Cause::Stale,
                    after,
                },
            );
            route.pause() == after
        };
        assert_eq!([0; 4].map(stale), [false, false, true, true]);
    }

    #[test]
    fn node_that_is_sent_away_tries_the_named_replica_first() {
        let mut route = Route::new((1..=5).map(replica).collect());
        for to in 1..=5 {
            route.sent_away(Instant::now(), Pace::told(0, 0).towards(to));
            assert_eq!(route.replica(), Some(replica(to)));
        }
    }

    #[test]
    fn updating_the_replica_list_keeps_the_current_replica_first() {
        let mut route = Route::new(vec![replica(2)]);
        assert!(!route.learn(vec![]));
        assert!(!route.learn(vec![replica(2)]));
        assert!(route.learn(vec![replica(1), replica(2), replica(3)]));
        assert_eq!(route.replica().unwrap().node_addr, "r2:7441");
        assert!(route.learn(vec![replica(1), replica(3)]));
        assert_eq!(route.replicas().len(), 2);
    }
}
