//! Computes a lease's local deadline, which is never later than the control plane's, whatever the network delay.
//!
//! A renewal sent at `s` is handled after `s`, so the control plane's deadline is at least `s + ttl`. The worker can
//! therefore use `s + ttl` however late the response arrives, and the clocks need not agree. An offer gives no such
//! guarantee, because it may have been buffered while the machine was suspended. So no tool starts before the first
//! renewal is confirmed. All times are milliseconds of `CLOCK_BOOTTIME`.

use std::time::Duration;

/// How long before the deadline a lease's processes are killed, to allow for the kernel and for clock drift. It is an
/// eighth of the TTL, between 100 ms and 2 s.
pub(crate) fn margin(ttl_ms: u64) -> u64 {
    (ttl_ms / 8).clamp(100, 2_000)
}

/// How far the boot clock may fall behind after a renewal, as in a VM pause, in ms. It is half of the safety margin.
pub(crate) fn uncounted(ttl_ms: u64) -> i64 {
    i64::try_from(margin(ttl_ms) / 2).unwrap_or(0)
}

/// The renewal interval: a third of the TTL, so that two renewals may fail.
pub(crate) fn renew_every(ttl_ms: u64) -> Duration {
    Duration::from_millis((ttl_ms / 3).max(100))
}

/// Returns when to kill the lease after a confirmed renewal that was sent at `sent_ms`. `remaining_ms` is the time left
/// according to the control plane, or 0 if unknown. `run_ends_ms` is the run's own deadline.
pub(crate) fn kill_at(sent_ms: u64, ttl_ms: u64, remaining_ms: u64, run_ends_ms: u64) -> u64 {
    let granted = if remaining_ms == 0 {
        ttl_ms
    } else {
        ttl_ms.min(remaining_ms)
    };
    (sent_ms + granted)
        .min(run_ends_ms)
        .saturating_sub(margin(ttl_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_kills_a_tool_before_its_lease_expires_in_the_cluster() {
        // Try different delays between sending a renewal and the control plane handling it.
        for ttl in [1_000, 30_000, 3_600_000] {
            for way in [0, 10, 900, 50_000] {
                let (sent, handled) = (1_000_000, 1_000_000 + way);
                assert!(kill_at(sent, ttl, ttl, u64::MAX) + margin(ttl) <= handled + ttl);
                assert!(kill_at(sent, ttl, 0, u64::MAX) + margin(ttl) <= handled + ttl);
                // The control plane may shorten the lease to the run's deadline.
                assert!(kill_at(sent, ttl, 400, u64::MAX) + margin(ttl) <= handled + 400);
            }
        }
        assert_eq!(
            kill_at(1_000, 30_000, 0, 5_000),
            3_000,
            "and by the run's deadline as it was told with the offer"
        );
        assert_eq!(kill_at(10, 1_000, 20, u64::MAX), 0, "too late is at once");
    }

    #[test]
    fn renewal_interval_allows_two_attempts_before_the_lease_expires() {
        for ttl in [1_000, 30_000, 3_600_000] {
            let every = u64::try_from(renew_every(ttl).as_millis()).unwrap();
            assert!(2 * every + margin(ttl) < ttl);
        }
    }
}
