//! Three clocks that are not interchangeable, and timers.
//!
//! - [`now`] is for timeouts within one process. It is virtual on a paused runtime and may stop during suspend.
//! - [`boot_ms`] is for permissions that must expire (quorum age, sessions). It is monotonic and counts suspend.
//! - [`wall_ms`] is for display and for the timestamps of log entries. It may jump in either direction, so safety must
//!   not depend on it.
//!
//! Invariant: all timers are Tokio's, so a paused runtime controls them.

use std::future::Future;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

use crate::hooks::{self, abort, hooks};

pub use tokio::time::error::Elapsed;
pub use tokio::time::{Instant, Interval, Sleep, Timeout};

/// The current time on the monotonic clock. It is virtual on a paused runtime. In a simulation it is the running
/// replica's clock, which may be fast or slow.
pub fn now() -> Instant {
    match hooks() {
        Some(hooks) => hooks.to_local(hooks::tag(), Instant::now()),
        None => Instant::now(),
    }
}

/// Waits for `duration`.
pub fn sleep(duration: Duration) -> Sleep {
    match hooks() {
        Some(_) => sleep_until(later(duration)),
        None => tokio::time::sleep(duration),
    }
}

/// Waits until `deadline`, or returns immediately if it has passed.
pub fn sleep_until(deadline: Instant) -> Sleep {
    tokio::time::sleep_until(to_true(deadline))
}

/// Runs `future` with a timeout. After `duration` it drops the future and returns `Err(Elapsed)`, so the future must be
/// cancel safe.
pub fn timeout<F: Future>(duration: Duration, future: F) -> Timeout<F> {
    match hooks() {
        Some(_) => timeout_at(later(duration), future),
        None => tokio::time::timeout(duration, future),
    }
}

/// Like [`timeout`], with an absolute deadline.
pub fn timeout_at<F: Future>(deadline: Instant, future: F) -> Timeout<F> {
    tokio::time::timeout_at(to_true(deadline), future)
}

/// Converts a deadline from the replica's simulated clock to the runtime's clock.
fn to_true(deadline: Instant) -> Instant {
    match hooks() {
        Some(hooks) => hooks.to_true(hooks::tag(), deadline),
        None => deadline,
    }
}

/// Returns [`now`] plus `duration`, capped at 30 years to avoid overflow.
fn later(duration: Duration) -> Instant {
    const SOME_DAY: Duration = Duration::from_secs(30 * 365 * 24 * 3600);
    now() + duration.min(SOME_DAY)
}

/// Ticks immediately and then every `period`. After a stall it ticks once instead of catching up in a burst.
///
/// # Panics
/// When `period` is zero.
pub fn interval(period: Duration) -> Interval {
    let period = match hooks() {
        Some(_) => to_true(later(period)).saturating_duration_since(Instant::now()),
        None => period,
    };
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    interval
}

/// Milliseconds since the Unix epoch, or 0 if the system clock is before 1970. In a simulation, this is the running
/// replica's skewed clock.
pub fn wall_ms() -> u64 {
    match hooks() {
        Some(hooks) => hooks.wall_ms(hooks::tag()),
        None => std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX)),
    }
}

/// Milliseconds since the machine booted, including time spent suspended. Compare values only within one boot of one
/// machine.
pub fn boot_ms() -> u64 {
    match hooks() {
        Some(hooks) => hooks.boot_ms(hooks::tag()),
        None => os_boot_ms(),
    }
}

// On Linux, CLOCK_MONOTONIC stops during suspend, so a laptop that slept for an hour would think that its permissions
// are seconds old. Other systems have nothing closer than CLOCK_MONOTONIC.
#[cfg(target_os = "linux")]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;

fn os_boot_ms() -> u64 {
    match clock_gettime(BOOT_CLOCK) {
        Ok(time) => u64::try_from(Duration::from(time).as_millis()).unwrap_or(u64::MAX),
        Err(error) => abort(&format!("the boot-time clock cannot be read: {error}")),
    }
}

/// Measures how long something took, on the clock of [`now`].
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch {
    started: Instant,
}

impl Stopwatch {
    /// Starts now.
    pub fn start() -> Self {
        Stopwatch { started: now() }
    }

    /// Time since the start.
    pub fn elapsed(&self) -> Duration {
        now().saturating_duration_since(self.started)
    }

    /// Whole milliseconds since the start.
    pub fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timers_follow_virtual_time() {
        let watch = Stopwatch::start();
        let deadline = now() + Duration::from_secs(3600);
        sleep_until(deadline).await;
        assert_eq!(watch.elapsed(), Duration::from_secs(3600));
        assert_eq!(watch.elapsed_ms(), 3_600_000);
        let bounded = timeout(Duration::from_millis(5), std::future::pending::<()>()).await;
        assert!(bounded.is_err());
        assert_eq!(watch.elapsed_ms(), 3_600_005);
    }

    #[tokio::test(start_paused = true)]
    async fn interval_timer_does_not_fire_a_burst_of_ticks_after_a_stall() {
        let mut ticks = interval(Duration::from_secs(1));
        ticks.tick().await;
        sleep(Duration::from_secs(10)).await;
        let stalled = now();
        ticks.tick().await;
        assert_eq!(now(), stalled, "the first tick after a stall is due at once");
        ticks.tick().await;
        assert_eq!(
            now() - stalled,
            Duration::from_secs(1),
            "and the next one a full period later"
        );
    }

    #[test]
    fn system_clocks_return_plausible_values() {
        assert!(wall_ms() > 1_700_000_000_000, "wall clock is after 2023");
        let earlier = boot_ms();
        assert!(earlier > 0);
        assert!(boot_ms() >= earlier);
    }
}
