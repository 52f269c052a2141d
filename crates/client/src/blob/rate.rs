//! [`Rate`], a limit as people type it, and the [`Limiter`] that divides it among transfers.

use std::str::FromStr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// The lowest limit in bytes per second. A lower one is a forgotten unit.
const SLOWEST: u64 = 1_000;
/// Unused time that transfers may catch up on. Without it, every late timer would lower the rate.
const CREDIT: Duration = Duration::from_millis(100);
/// The steps per second in which a limited transfer moves its bytes.
const STEPS: u64 = 20;
const FORM: &str = "write a rate such as 2MB/s, 2MiB/s, 500k or 10Mbit/s, or none";

/// A rate limit. The default is no limit.
///
/// `kB`, `MB`, `GB` and the units of bits (`Mbit`, `Mbps`) are powers of 1000. `KiB`, `MiB`, `GiB` and the bare `k`,
/// `M`, `G` are powers of 1024, as in curl and rsync. `/s` is optional.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rate(Option<u64>);

impl Rate {
    /// Returns the limit in bytes per second, if there is one.
    #[must_use]
    pub fn bytes_per_second(self) -> Option<u64> {
        self.0
    }
}

impl FromStr for Rate {
    /// A sentence that shows the right form.
    type Err = &'static str;

    fn from_str(typed: &str) -> Result<Rate, &'static str> {
        let text: String = typed.split_whitespace().collect();
        let lower = text.to_ascii_lowercase();
        if ["none", "off", "unlimited", "0"].contains(&lower.as_str()) {
            return Ok(Rate(None));
        }
        let digits = text.find(|c: char| !c.is_ascii_digit() && c != '.');
        let (number, unit) = text.split_at(digits.unwrap_or(text.len()));
        if matches!(unit.split('/').next(), Some("Kb" | "Mb" | "Gb")) {
            return Err("the unit could mean bits or bytes; write MB/s or Mbit/s");
        }
        let lower = &lower[number.len()..];
        let lower = ["/s", "/sec"]
            .iter()
            .find_map(|end| lower.strip_suffix(end))
            .unwrap_or(lower);
        let (power, rest) = match lower.as_bytes().first() {
            Some(b'k') => (1, &lower[1..]),
            Some(b'm') => (2, &lower[1..]),
            Some(b'g') => (3, &lower[1..]),
            _ => (0, lower),
        };
        let (base, bits): (u128, u128) = match rest {
            "" | "i" | "ib" => (1024, 8),
            "b" => (1000, 8),
            "bps" if unit.contains("Bps") => (1000, 8),
            "bps" | "bit" | "bits" => (1000, 1),
            _ => return Err(FORM),
        };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits: u64 = format!("{whole}{fraction}").parse().map_err(|_| FORM)?;
        let scale = u32::try_from(fraction.len())
            .ok()
            .and_then(|places| 10u128.checked_pow(places));
        let bytes = u128::from(digits) * base.pow(power) * bits / 8 / scale.ok_or(FORM)?;
        match u64::try_from(bytes) {
            Ok(bytes @ SLOWEST..) => Ok(Rate(Some(bytes))),
            Ok(_) => Err("the lowest rate is 1kB/s; write a unit, as in 2MB/s"),
            Err(_) => Err(FORM),
        }
    }
}

/// Gives each step of each transfer the next free span of time, so concurrent transfers take turns.
#[derive(Debug, Default)]
pub(super) struct Limiter(Mutex<Schedule>);

#[derive(Debug, Default)]
struct Schedule {
    rate: Rate,
    /// When all bytes so far have been paid for.
    free_at: Option<Instant>,
}

impl Limiter {
    fn schedule(&self) -> MutexGuard<'_, Schedule> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn rate(&self) -> Rate {
        self.schedule().rate
    }

    pub(super) fn set(&self, rate: Rate) {
        self.schedule().rate = rate;
    }

    /// Returns the most bytes that a transfer should move at once.
    pub(super) fn step(&self) -> usize {
        let step = self.schedule().rate.0.map(|rate| rate.max(20 * SLOWEST) / STEPS);
        step.and_then(|step| usize::try_from(step).ok())
            .unwrap_or(usize::MAX)
    }

    /// Waits until the time that `bytes` take at the limit has passed.
    pub(super) async fn pay(&self, bytes: usize) {
        let until = {
            let mut schedule = self.schedule();
            let Some(rate) = schedule.rate.0 else { return };
            let now = Instant::now();
            let earliest = now.checked_sub(CREDIT).unwrap_or(now);
            let start = schedule.free_at.map_or(now, |free_at| free_at.max(earliest));
            let cost = Duration::from_nanos((bytes as u64).saturating_mul(1_000_000_000) / rate);
            *schedule.free_at.insert(start + cost)
        };
        // A timer rounds up to the next millisecond even if it is already due.
        if until > Instant::now() {
            sleep_until(until).await;
        }
    }
}
