//! [`Rate`]: a limit on events per period, and its token bucket.

use std::fmt;

use crate::limits;

/// A rate limit: `count` events per period, with bursts of up to `count`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Rate {
    /// The number of events per period; at least 1.
    #[prost(uint32, tag = "1")]
    pub count: u32,
    /// The period in milliseconds, from one second to one day.
    #[prost(uint64, tag = "2")]
    pub per_ms: u64,
}

impl Rate {
    /// Takes a token from a bucket that is full again at `full_at_us`, and returns the new `full_at_us`.
    ///
    /// # Errors
    /// If the bucket is empty, the milliseconds until it has a token.
    pub fn take(self, full_at_us: u64, now_ms: u64) -> Result<u64, u64> {
        let now = now_ms * 1_000;
        let count = u64::from(self.count.max(1));
        let interval = self.per_ms * 1_000 / count;
        let next = full_at_us.max(now) + interval;
        match (next - now).saturating_sub(interval * count) {
            0 => Ok(next),
            early => Err(early.div_ceil(1_000)),
        }
    }
}

impl fmt::Display for Rate {
    /// Formats the rate in command-line syntax: `100/s`, `120/20m`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [
            (limits::DAY, "d"),
            (limits::HOUR, "h"),
            (limits::MINUTE, "m"),
            (limits::SECOND, "s"),
        ];
        let whole = units.into_iter().find(|(ms, _)| self.per_ms.is_multiple_of(*ms));
        let (ms, unit) = whole.unwrap_or((1, "ms"));
        match self.per_ms / ms {
            1 => write!(f, "{}/{unit}", self.count),
            several => write!(f, "{}/{several}{unit}", self.count),
        }
    }
}
