//! This process's measurements of its network link: the round trip, recent timeouts, and bytes.
//!
//! Timeouts are written for a fast network, and [`stretch`] and [`connect_timeout`] lengthen them for a slow one. The
//! measurements are process-wide, so that pairing, sessions, streams and calls all learn from each other. No timeout
//! becomes shorter than its base, and each has an upper bound.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::{ConnectOptions, QuicOptions};

/// A longer sample is an outage or a stalled peer, and counts as this much.
const LONGEST_ROUND_TRIP: Duration = Duration::from_secs(4);
/// The round trips that a timeout allows for: three for TCP and TLS, and the rest for retransmissions.
const ROUND_TRIPS: u32 = 8;
/// Each timeout adds half of the base to the next one, this many times at most.
const GROWTH_STEPS: u32 = 6;
/// The size of the IPv4 and UDP headers.
const UDP_HEADERS: usize = 28;
/// The size of the IPv4 and TCP headers, with timestamps.
const TCP_HEADERS: usize = 52;
/// The usual payload of a full TCP segment.
const TCP_SEGMENT: usize = 1_448;

static ESTIMATE: Mutex<Estimate> = Mutex::new(Estimate {
    samples: None,
    timeouts: 0,
});
static METERED: AtomicBool = AtomicBool::new(false);
static SENT: AtomicU64 = AtomicU64::new(0);
static RECEIVED: AtomicU64 = AtomicU64::new(0);
/// Whether the last TCP transfer was a read, which the kernel then acknowledges in a segment of its own.
static READ_LAST: AtomicBool = AtomicBool::new(false);
static SIGNS: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Default)]
struct Estimate {
    /// The last three round trips, oldest first.
    samples: Option<[Duration; 3]>,
    /// Timeouts since the last connection that worked.
    timeouts: u32,
}

impl Estimate {
    fn add(&mut self, sample: Duration) {
        let sample = sample.min(LONGEST_ROUND_TRIP);
        self.samples = Some(self.samples.map_or([sample; 3], |[_, b, c]| [b, c, sample]));
    }

    /// Returns the median, so that one retransmission changes nothing.
    fn round_trip(&self) -> Duration {
        let mut samples = self.samples.unwrap_or_default();
        samples.sort_unstable();
        samples[1]
    }

    fn stretch(&self, base: Duration) -> Duration {
        base.saturating_add(self.round_trip() * ROUND_TRIPS)
    }

    fn connect_timeout(&self, base: Duration) -> Duration {
        let grown = (base / 2).saturating_mul(self.timeouts.min(GROWTH_STEPS));
        self.stretch(base).saturating_add(grown)
    }
}

fn estimate() -> MutexGuard<'static, Estimate> {
    ESTIMATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records one round trip, such as the time of a TCP connect or of a heartbeat.
pub fn measured(round_trip: Duration) {
    SIGNS.fetch_add(1, Relaxed);
    estimate().add(round_trip);
}

/// Records that a connection attempt timed out, so that the next one may take longer.
pub fn timed_out() {
    let mut estimate = estimate();
    estimate.timeouts = estimate.timeouts.saturating_add(1);
}

/// Records that a connection was made, which undoes the effect of [`timed_out`].
pub fn connected() {
    estimate().timeouts = 0;
}

/// Returns the measured round trip, or zero if there is no measurement yet.
#[must_use]
pub fn round_trip() -> Duration {
    estimate().round_trip()
}

/// Returns the timeout on this link for a call that may take `base` on a fast one.
#[must_use]
pub fn stretch(base: Duration) -> Duration {
    estimate().stretch(base)
}

/// Like [`stretch`], but for a connection attempt: the result also grows after timeouts, by up to three times `base`.
#[must_use]
pub fn connect_timeout(base: Duration) -> Duration {
    estimate().connect_timeout(base)
}

/// Awaits a connection attempt for [`connect_timeout`]. A round trip that is measured meanwhile extends the wait, so
/// the first attempt on a slow link can succeed.
///
/// # Errors
/// Returns the time waited if the attempt timed out.
pub async fn connecting<T>(base: Duration, attempt: impl Future<Output = T>) -> Result<T, Duration> {
    let (since, mut attempt) = (Instant::now(), pin!(attempt));
    let mut limit = connect_timeout(base);
    // Timeouts of concurrent attempts must not extend this one.
    let grown = limit.saturating_sub(stretch(base));
    loop {
        let Some(deadline) = since.checked_add(limit) else {
            return Ok(attempt.await);
        };
        if let Ok(outcome) = timeout_at(deadline, &mut attempt).await {
            return Ok(outcome);
        }
        let now = stretch(base).saturating_add(grown);
        if now <= limit {
            timed_out();
            return Err(limit);
        }
        limit = now;
    }
}

/// Awaits `work` until `deadline`, which is read again when it passes. Returns `None` on timeout.
pub(crate) async fn before<T>(deadline: impl Fn() -> Instant, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    loop {
        let until = deadline();
        match timeout_at(until, &mut work).await {
            Ok(outcome) => return Some(outcome),
            Err(_) if deadline() <= until => return None,
            Err(_) => {}
        }
    }
}

/// Declares whether every byte on this link costs money.
pub fn set_metered(metered: bool) {
    METERED.store(metered, Relaxed);
}

/// Returns whether every byte on this link costs money, so that optional traffic must be left out.
#[must_use]
pub fn is_metered() -> bool {
    METERED.load(Relaxed)
}

/// Returns the gRPC options for a node's session. They send no pings, because the session's heartbeats detect failures.
#[must_use]
pub fn session_options() -> ConnectOptions {
    ConnectOptions {
        keepalive_interval: Duration::from_hours(24),
        keepalive_timeout: Duration::from_secs(60),
        ..ConnectOptions::default()
    }
}

/// Returns the QUIC options for a node's session. The connection outlasts an outage of a minute, and sends a keepalive
/// only if heartbeats are too rare to keep a NAT's mapping.
#[must_use]
pub fn session_quic_options() -> QuicOptions {
    QuicOptions {
        keepalive: Duration::from_secs(20),
        idle: palyra_quic::settings::SESSION_IDLE,
        ..QuicOptions::default()
    }
}

/// Returns the bytes that this process has (sent, received) on its connections to replicas. They include an estimate of
/// the IP headers and TCP acknowledgements, but no TCP retransmissions or name lookups.
#[must_use]
pub fn bytes() -> (u64, u64) {
    (SENT.load(Relaxed), RECEIVED.load(Relaxed))
}

/// Returns a number that changes whenever anything arrives from the network.
#[must_use]
pub fn signs_of_life() -> u64 {
    SIGNS.load(Relaxed).wrapping_add(RECEIVED.load(Relaxed))
}

/// The direction of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flow {
    Sent,
    Received,
}

fn count(flow: Flow, bytes: usize) {
    let counter = if flow == Flow::Sent { &SENT } else { &RECEIVED };
    counter.fetch_add(bytes as u64, Relaxed);
}

/// Counts `bytes` of UDP payload, in datagrams of `each` bytes.
pub(crate) fn count_udp(flow: Flow, bytes: usize, each: usize) {
    count(flow, bytes + bytes.div_ceil(each.max(1)) * UDP_HEADERS);
}

/// Counts one read or write of a TCP socket.
pub(crate) fn count_tcp(flow: Flow, bytes: usize) {
    count(flow, bytes + bytes.div_ceil(TCP_SEGMENT) * TCP_HEADERS);
    if !READ_LAST.swap(flow == Flow::Received, Relaxed) && flow == Flow::Received {
        count(Flow::Sent, TCP_HEADERS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: Duration = Duration::from_secs(2);

    #[test]
    fn timeouts_follow_the_round_trip_but_not_one_outlier() {
        let mut link = Estimate::default();
        assert_eq!(link.connect_timeout(BASE), BASE);
        link.add(Duration::from_millis(10));
        link.add(Duration::from_secs(20));
        assert_eq!(link.stretch(BASE), Duration::from_millis(2_080));
        link.add(Duration::from_millis(1_500));
        assert_eq!(link.stretch(BASE), Duration::from_secs(14));
        assert_eq!(link.stretch(Duration::MAX), Duration::MAX);
    }

    #[test]
    fn connect_timeout_grows_after_timeouts_up_to_a_bound() {
        let after = |timeouts| {
            let samples = None;
            Estimate { samples, timeouts }.connect_timeout(BASE).as_secs()
        };
        assert_eq!([0, 1, 2, 6, u32::MAX].map(after), [2, 3, 4, 8, 8]);
    }
}
