//! When this replica had carried out which log index.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use palyra_platform::{self as platform, Instant};

/// How finely it is remembered when an index was carried out, and for how many moments.
const MARK: Duration = Duration::from_millis(100);

const MARKS: usize = 4_096;

/// When this replica had carried out which index: never earlier than it had.
#[derive(Debug)]
pub(crate) struct Marks(Mutex<VecDeque<Mark>>);

#[derive(Debug, Clone, Copy)]
struct Mark {
    index: u64,
    opened: Instant,
    at: Instant,
}

impl Marks {
    pub(crate) fn new() -> Marks {
        Marks(Mutex::default())
    }

    /// Everything up to `index` is carried out by now.
    pub(crate) fn note(&self, index: u64) {
        let now = platform::now();
        let mut marks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match marks.back_mut() {
            // Later than the truth for what it held before, and so on the safe side, by no more than its width.
            Some(last) if now.saturating_duration_since(last.opened) < MARK => {
                last.index = last.index.max(index);
                last.at = now;
            }
            _ => {
                let (opened, at) = (now, now);
                marks.push_back(Mark { index, opened, at });
            }
        }
        if marks.len() > MARKS {
            marks.pop_front();
        }
    }

    /// A moment at which `index` had been carried out; now, when none is known.
    pub(crate) fn since(&self, index: u64) -> Instant {
        let marks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let first = marks.partition_point(|mark| mark.index < index);
        marks.get(first).map_or_else(platform::now, |mark| mark.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_was_carried_out_when_is_never_told_too_early() {
        let marks = Marks::new();
        let start = platform::now();
        marks.note(5);
        platform::sleep(Duration::from_millis(60)).await;
        marks.note(6);
        platform::sleep(Duration::from_secs(3)).await;
        marks.note(9);
        assert!(marks.since(6) >= start + Duration::from_millis(60));
        assert!(marks.since(4) <= start + MARK, "but not much later either");
        assert_eq!(marks.since(7), start + Duration::from_millis(3_060));
        platform::sleep(Duration::from_secs(1)).await;
        assert_eq!(marks.since(10), platform::now(), "what is not known was now");
        for index in 10..10 + 2 * MARKS as u64 {
            platform::sleep(MARK).await;
            marks.note(index);
        }
        assert!(
            marks.since(1) > start + Duration::from_secs(4),
            "bounded, and late again"
        );
    }
}
