//! [`Backoff`]: the time of the next retry of a step that keeps failing.

use super::Millis;

/// The first and the longest delay.
const DELAY_MIN: Millis = 2_000;
const DELAY_MAX: Millis = 30_000;

/// The default value allows a try at once.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Backoff {
    pub(super) retry_at: Millis,
    delay: Millis,
}

impl Backoff {
    /// Schedules the next try, after twice the last delay.
    pub(super) fn extend(&mut self, now: Millis) {
        self.delay = (2 * self.delay).clamp(DELAY_MIN, DELAY_MAX);
        self.retry_at = now + self.delay;
    }
}
