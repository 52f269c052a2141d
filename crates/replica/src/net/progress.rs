//! Deadlines for sending entries and snapshots. They grow with the bytes that are under way and restart with each
//! response, so a transfer over a slow link may take any time as long as it advances.

use std::sync::Mutex;
use std::time::Duration;

use palyra_platform::{self as platform, Instant};

use crate::MutexExt;

/// The slowest link that is supported: 400 kbit/s.
const MIN_BYTES_PER_MS: u64 = 50;
/// The most that a transport accepts before it has arrived: the peer's flow-control window and the sender's buffer.
const BUFFERED_BYTES: usize = 10 << 20;

/// The time that the slowest supported link needs for `bytes`.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 / MIN_BYTES_PER_MS)
}

/// The time by which all frames of a snapshot that the transport has accepted should have arrived.
pub(crate) struct SnapshotProgress(Mutex<Instant>);

impl SnapshotProgress {
    pub(crate) fn new() -> SnapshotProgress {
        SnapshotProgress(Mutex::new(platform::now()))
    }

    /// Records that the transport has accepted a frame.
    pub(crate) fn accepted(&self, bytes: usize) {
        let now = platform::now();
        let mut arrival = self.0.locked();
        let after_earlier_frames = now.max(*arrival) + transfer_time(bytes);
        *arrival = after_earlier_frames.min(now + transfer_time(BUFFERED_BYTES));
    }

    /// Returns once the transfer is overdue by `limit`.
    pub(crate) async fn stalled(&self, limit: Duration) {
        loop {
            let end = *self.0.locked() + limit;
            if end <= platform::now() {
                return;
            }
            platform::sleep_until(end).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn snapshot_gets_time_for_its_buffered_frames_but_not_for_all_that_were_ever_sent() {
        for (frames, seconds) in [(0, 10), (4, 50), (1000, 219)] {
            let began = platform::now();
            let progress = SnapshotProgress::new();
            for _ in 0..frames {
                progress.accepted(500_000);
            }
            progress.stalled(Duration::from_secs(10)).await;
            assert_eq!((platform::now() - began).as_secs(), seconds);
        }
    }
}
