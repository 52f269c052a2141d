//! [`Link`]: the heartbeat interval of one session, how long its node may be silent, and what the node has measured.
//!
//! A node that states no link gets the replica's fixed timings. An idle standard or metered node may miss heartbeats
//! for [`OUTAGE`], so that a short loss of signal makes no log entry. Nothing here is replicated, and a node's own
//! figures can lengthen its timeout only up to a bound.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use palyra_platform::Instant;
use palyra_proto::node::v1::{LinkInfo, LinkUsage};
use palyra_state::Id;

use crate::base::convert::millis;
use crate::base::limits::Timings;

/// How late a message from an idle or metered node may be. TCP may resend only 20 s after an outage of 20 s.
const OUTAGE: Duration = Duration::from_secs(40);
/// How long the fixed timeout applies after a job's start or end, because the job may have cut its machine off.
/// A query cannot do that, so it is watched only until its result arrives.
const WATCHED: Duration = Duration::from_secs(60);
/// The most queries that a link tracks. Further ones count as changes.
const OPEN_QUERIES: usize = 64;
/// The round trips that every timeout allows for retransmissions.
const ROUND_TRIPS: u32 = 8;
/// The longest round trip that lengthens a timeout, in milliseconds.
const LONGEST_ROUND_TRIP_MS: u32 = 4_000;
/// The most bytes that one report adds to the totals, so that one faulty node cannot overflow them.
const LARGEST_STEP: u64 = 1 << 36;

/// The kind of a node's link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
enum Kind {
    Standard,
    Metered,
}

/// A message that makes the replica watch a node more closely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobEvent {
    /// A job that may change the machine is being sent.
    ChangeSent,
    /// A job that only reads is being sent.
    QuerySent(Id),
    ResultArrived(Id),
}

/// The link of one session.
#[derive(Debug)]
pub(crate) struct Link {
    kind: Kind,
    interval: Duration,
    /// Whether [`OUTAGE`] applies. Otherwise the fixed timeout always does.
    is_lenient: bool,
    usage: LinkUsage,
    /// When a job last started or ended. On a metered link: when the oldest unacknowledged job was sent.
    pub(crate) job_at: Option<Instant>,
    /// When a job that is not a query last started or ended.
    change_at: Option<Instant>,
    /// When the result of such a job last arrived.
    change_ended_at: Option<Instant>,
    /// The queries that were sent, and have no result yet.
    open_queries: Vec<Id>,
}

impl Link {
    /// Grants a link to a node that asks for `kind` with heartbeats at most `wanted` apart. Returns `None` if the node
    /// states no kind. An unknown kind, from a later release, counts as standard.
    pub(crate) fn grant(timings: &Timings, kind: &str, wanted: Duration, usage: LinkUsage) -> Option<Link> {
        let (kind, longest) = match kind {
            "" => return None,
            "metered" => (Kind::Metered, Some(timings.metered_heartbeat)),
            _ => (Kind::Standard, timings.idle_heartbeat),
        };
        let longest = longest.filter(|_| !wanted.is_zero());
        let fixed = timings.heartbeat_interval;
        Some(Link {
            kind,
            interval: longest.map_or(fixed, |longest| wanted.max(fixed).min(longest)),
            is_lenient: longest.is_some(),
            usage,
            job_at: None,
            change_at: None,
            change_ended_at: None,
            open_queries: Vec::new(),
        })
    }

    /// Returns the longest silence that does not end the session, for a node that has been silent for `silence`.
    pub(crate) fn patience(&self, timings: &Timings, silence: Duration, now: Instant) -> Duration {
        let since_job = self.job_at.map(|at| now.saturating_duration_since(at));
        let base = match (self.kind, since_job) {
            _ if !self.is_lenient => timings.heartbeat_timeout,
            (Kind::Standard, _) if self.is_watched(now) => timings.heartbeat_timeout,
            (Kind::Metered, Some(since)) if since <= silence => {
                silence.saturating_sub(since).min(self.interval) + OUTAGE
            }
            _ => self.interval + OUTAGE,
        };
        self.stretch(base)
    }

    /// Returns the timeout on this link for an exchange that may take `base` on a fast one.
    pub(crate) fn stretch(&self, base: Duration) -> Duration {
        let round_trip_ms = self.usage.round_trip_ms.min(LONGEST_ROUND_TRIP_MS);
        base + Duration::from_millis(round_trip_ms.into()) * ROUND_TRIPS
    }

    /// Records that a job was sent or its result accepted. Returns whether that shortens [`Link::patience`].
    pub(crate) fn job(&mut self, event: JobEvent, silence: Duration, now: Instant) -> bool {
        let is_sent = !matches!(event, JobEvent::ResultArrived(_));
        let since_job = self.job_at.map(|at| now.saturating_duration_since(at));
        let shortens = match self.kind {
            Kind::Standard => !self.is_watched(now),
            Kind::Metered => is_sent && since_job.is_none_or(|since| since > silence),
        };
        self.track_queries(event, now);
        if shortens || self.kind == Kind::Standard {
            self.job_at = Some(now);
        }
        shortens && self.is_lenient
    }

    fn track_queries(&mut self, event: JobEvent, now: Instant) {
        match event {
            JobEvent::QuerySent(id) if self.open_queries.len() < OPEN_QUERIES => self.open_queries.push(id),
            JobEvent::ResultArrived(id) if self.open_queries.contains(&id) => {
                self.open_queries.retain(|open| *open != id);
            }
            JobEvent::ResultArrived(_) => {
                self.change_at = Some(now);
                self.change_ended_at = Some(now);
            }
            _ => self.change_at = Some(now),
        }
    }

    /// Whether the node has just finished a change. A rollout then relies on learning in time that it is cut off.
    pub(crate) fn is_settling(&self, now: Instant) -> bool {
        self.change_ended_at
            .is_some_and(|at| now.saturating_duration_since(at) < WATCHED)
    }

    /// Whether a job is so recent that a standard link has the fixed timeout.
    fn is_watched(&self, now: Instant) -> bool {
        let job_at = if self.open_queries.is_empty() {
            self.change_at
        } else {
            self.job_at
        };
        job_at.is_some_and(|at| now.saturating_duration_since(at) < WATCHED)
    }

    /// Whether the node may return to its idle heartbeat interval.
    pub(crate) fn may_rest(&self, now: Instant) -> bool {
        self.kind == Kind::Standard && self.is_lenient && !self.is_watched(now)
    }

    /// Stores the node's new figures, and adds the bytes since its last report to `totals`.
    pub(crate) fn report(&mut self, usage: LinkUsage, totals: &Totals) {
        let before = std::mem::replace(&mut self.usage, usage);
        let [sent, received] = &totals.0[self.kind as usize];
        let step = |now: u64, before: u64| now.saturating_sub(before).min(LARGEST_STEP);
        sent.fetch_add(step(usage.sent_bytes, before.sent_bytes), Ordering::Relaxed);
        received.fetch_add(
            step(usage.received_bytes, before.received_bytes),
            Ordering::Relaxed,
        );
    }

    pub(crate) fn info(&self) -> LinkInfo {
        LinkInfo {
            kind: <&str>::from(self.kind).to_owned(),
            heartbeat_interval_ms: millis(self.interval),
            round_trip_ms: self.usage.round_trip_ms,
            sent_bytes: self.usage.sent_bytes,
            received_bytes: self.usage.received_bytes,
            memory_percent: self.usage.memory_percent.min(100),
            disk_percent: self.usage.disk_percent.min(100),
        }
    }
}

/// The bytes that nodes have sent and received during their sessions at this replica, by kind of link.
#[derive(Debug, Default)]
pub(crate) struct Totals([[AtomicU64; 2]; 2]);

impl Totals {
    /// Returns (kind, sent by nodes, received by nodes).
    pub(crate) fn read(&self) -> [(&'static str, u64, u64); 2] {
        [Kind::Standard, Kind::Metered].map(|kind| {
            let [sent, received] = &self.0[kind as usize];
            let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
            (kind.into(), read(sent), read(received))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Returns the interval and the patience of an idle node, in seconds.
    fn granted(timings: &Timings, kind: &str, wanted: u64, round_trip_ms: u32) -> Option<(u64, u64)> {
        let usage = LinkUsage {
            round_trip_ms,
            ..LinkUsage::default()
        };
        let link = Link::grant(timings, kind, secs(wanted), usage)?;
        let patience = link.patience(timings, Duration::ZERO, palyra_platform::now());
        Some((link.interval.as_secs(), patience.as_secs()))
    }

    #[tokio::test]
    async fn replica_grants_intervals_within_its_bounds() {
        let usual = Timings::default();
        assert_eq!(granted(&usual, "", 600, 0), None, "a released agent");
        assert_eq!(granted(&usual, "standard", 0, 0), Some((2, 7)), "a worker");
        assert_eq!(granted(&usual, "standard", 600, 0), Some((5, 45)));
        assert_eq!(granted(&usual, "standard", 600, 1_500), Some((5, 57)));
        assert_eq!(granted(&usual, "later", u64::MAX, u32::MAX), Some((5, 77)));
        assert_eq!(granted(&usual, "metered", u64::MAX, 0), Some((150, 190)));
        assert_eq!(granted(&usual, "metered", 1, 0), Some((2, 42)));
        let explicit = Timings {
            idle_heartbeat: None,
            ..usual
        };
        assert_eq!(granted(&explicit, "standard", 600, 0), Some((2, 7)));
        assert_eq!(granted(&explicit, "metered", 600, 0), Some((150, 190)));
    }

    #[tokio::test]
    async fn query_is_watched_until_its_result_and_ends_no_other_watch() {
        let timings = Timings::default();
        let start = palyra_platform::now();
        let mut link = Link::grant(&timings, "standard", secs(600), LinkUsage::default()).unwrap();
        let mut after = |event, seconds| {
            let now = start + secs(seconds);
            link.job(event, Duration::ZERO, now);
            (
                link.patience(&timings, Duration::ZERO, now).as_secs(),
                link.may_rest(now),
            )
        };
        let [first, second, unknown] = [1, 2, 3].map(|number| Id::from_bytes([number; 16]));
        assert_eq!(after(JobEvent::QuerySent(first), 0), (7, false));
        assert_eq!(after(JobEvent::QuerySent(second), 0), (7, false));
        assert_eq!(after(JobEvent::ResultArrived(first), 1), (7, false));
        assert_eq!(after(JobEvent::ResultArrived(second), 1), (45, true));

        assert_eq!(after(JobEvent::ResultArrived(unknown), 2), (7, false));
        after(JobEvent::QuerySent(first), 3);
        assert_eq!(after(JobEvent::ResultArrived(first), 61), (7, false));
        after(JobEvent::QuerySent(second), 61);
        assert_eq!(after(JobEvent::ResultArrived(second), 62), (45, true));
    }

    #[tokio::test]
    async fn link_settles_only_after_the_result_of_a_change() {
        let (timings, now) = (Timings::default(), palyra_platform::now());
        let mut link = Link::grant(&timings, "standard", secs(600), LinkUsage::default()).unwrap();
        let query = Id::from_bytes([1; 16]);
        for event in [
            JobEvent::ChangeSent,
            JobEvent::QuerySent(query),
            JobEvent::ResultArrived(query),
        ] {
            link.job(event, Duration::ZERO, now);
            assert!(!link.is_settling(now));
        }
        link.job(JobEvent::ResultArrived(Id::ZERO), Duration::ZERO, now);
        assert!(link.is_settling(now + secs(59)) && !link.is_settling(now + WATCHED));
    }

    #[tokio::test]
    async fn job_shortens_the_silence_that_is_allowed() {
        let (timings, now) = (Timings::default(), palyra_platform::now());
        let link = |kind| Link::grant(&timings, kind, secs(600), LinkUsage::default()).unwrap();
        let mut standard = link("standard");
        assert!(standard.job(JobEvent::ChangeSent, secs(1), now));
        assert!(!standard.job(JobEvent::ResultArrived(Id::ZERO), secs(0), now + secs(10)));
        assert_eq!(standard.patience(&timings, secs(1), now + secs(69)), secs(7));
        assert_eq!(standard.patience(&timings, secs(1), now + secs(70)), secs(45));

        let mut metered = link("metered");
        assert!(
            !metered.job(JobEvent::ResultArrived(Id::ZERO), secs(40), now),
            "a result needs no answer"
        );
        assert!(metered.job(JobEvent::ChangeSent, secs(40), now));
        assert!(
            !metered.job(JobEvent::ChangeSent, secs(45), now + secs(5)),
            "the oldest counts"
        );
        assert_eq!(metered.patience(&timings, secs(50), now + secs(10)), secs(80));
        assert_eq!(
            metered.patience(&timings, secs(9), now + secs(10)),
            secs(190),
            "it answered"
        );
    }
}
