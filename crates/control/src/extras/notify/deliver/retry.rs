//! [`Retries`]: when a message is sent again, when its receiver counts as failing, and when it is given up.

use std::time::Duration;

use super::request::Failure;

const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The longest backoff, and so the longest time until a receiver that is back gets its messages.
const BACKOFF_MAX: Duration = Duration::from_secs(180);
/// The longest wait that a receiver can ask for with `Retry-After`.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
/// The wait after a response that says the URL is gone. A change by an admin ends it.
const GONE_WAIT: Duration = Duration::from_secs(24 * 3600);
/// A receiver is reported as failing after this many failures in a row, so that a restart or a rate limit is not.
const FAILURES_REPORTED: u32 = 3;
/// A receiver is also reported as failing before a wait of this length.
const WAIT_REPORTED: Duration = Duration::from_secs(30);
/// The number of rejections in a row after which a notice may replace a message.
const REJECTIONS: u32 = 4;

/// The failed attempts to deliver one message.
#[derive(Default)]
pub(super) struct Retries {
    failures: u32,
    /// How many of the last failures were rejections of the content.
    rejections: u32,
}

impl Retries {
    /// Counts a failure, and returns how long to wait. `random` spreads the backoff over its upper half.
    pub(super) fn after(&mut self, failure: &Failure, random: u64) -> Duration {
        let half = (BACKOFF_MIN * (1 << self.failures.min(16))).min(BACKOFF_MAX) / 2;
        let backoff = half + half * (random % 1000) as u32 / 1000;
        self.failures = self.failures.saturating_add(1);
        self.rejections = if failure.is_about_content() {
            self.rejections.saturating_add(1)
        } else {
            0
        };
        match failure.is_gone {
            true => GONE_WAIT,
            false => backoff.max(failure.retry_after.min(RETRY_AFTER_MAX)),
        }
    }

    /// Whether the receiver counts as failing, if the next attempt follows after `wait`.
    pub(super) fn is_failing(&self, wait: Duration) -> bool {
        self.failures >= FAILURES_REPORTED || wait >= WAIT_REPORTED
    }

    /// Whether `failure`, which is not counted yet, is one rejection too many.
    pub(super) fn is_rejected_for_good(&self, failure: &Failure) -> bool {
        failure.is_about_content() && self.rejections >= REJECTIONS - 1
    }
}
