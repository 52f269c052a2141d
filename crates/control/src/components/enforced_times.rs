//! [`EnforcedTimes`]: when this replica finished enforcing each log index on its sessions and connections.

use std::collections::VecDeque;
use std::time::Duration;

use palyra_platform::{self as platform, Instant};

use crate::base::sync::Mutex;

/// The resolution of the recorded enforcement times.
const MARK: Duration = Duration::from_millis(100);

const MARKS: usize = 4_096;

/// Maps each log index to the time when this replica enforced it. A recorded time can be late, but never early.
#[derive(Debug)]
pub(crate) struct EnforcedTimes(Mutex<VecDeque<Mark>>);

#[derive(Debug, Clone, Copy)]
struct Mark {
    index: u64,
    opened: Instant,
    at: Instant,
}

impl EnforcedTimes {
    pub(crate) fn new() -> EnforcedTimes {
        EnforcedTimes(Mutex::default())
    }

    /// Records that all entries up to `index` are enforced now.
    pub(crate) fn note(&self, index: u64) {
        let now = platform::now();
        let mut enforced_times = self.0.lock();
        match enforced_times.back_mut() {
            // Merging into the last entry makes its older indexes appear enforced up to `MARK` later, which is safe.
            Some(last) if now.saturating_duration_since(last.opened) < MARK => {
                last.index = last.index.max(index);
                last.at = now;
            }
            _ => {
                let (opened, at) = (now, now);
                enforced_times.push_back(Mark { index, opened, at });
            }
        }
        if enforced_times.len() > MARKS {
            enforced_times.pop_front();
        }
    }

    /// Returns a time at which `index` was already enforced, or the current time if none is recorded.
    pub(crate) fn since(&self, index: u64) -> Instant {
        let enforced_times = self.0.lock();
        let first = enforced_times.partition_point(|mark| mark.index < index);
        enforced_times
            .get(first)
            .map_or_else(platform::now, |mark| mark.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn recorded_enforcement_time_is_never_before_the_real_time() {
        let enforced_times = EnforcedTimes::new();
        let start = platform::now();
        enforced_times.note(5);
        platform::sleep(Duration::from_millis(60)).await;
        enforced_times.note(6);
        platform::sleep(Duration::from_secs(3)).await;
        enforced_times.note(9);
        assert!(enforced_times.since(6) >= start + Duration::from_millis(60));
        assert!(
            enforced_times.since(4) <= start + MARK,
            "but not much later either"
        );
        assert_eq!(enforced_times.since(7), start + Duration::from_millis(3_060));
        platform::sleep(Duration::from_secs(1)).await;
        assert_eq!(
            enforced_times.since(10),
            platform::now(),
            "what is not known was now"
        );
        for index in 10..10 + 2 * MARKS as u64 {
            platform::sleep(MARK).await;
            enforced_times.note(index);
        }
        assert!(
            enforced_times.since(1) > start + Duration::from_secs(4),
            "bounded, and late again"
        );
    }
}
