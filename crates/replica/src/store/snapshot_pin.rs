//! [`SnapshotPins`] delays new snapshots while one is being sent to a follower.
//!
//! Each new snapshot lets Raft purge the log. A slow follower would finish receiving a snapshot, find the next entries
//! purged, and need another snapshot, for ever. So no snapshot is taken during a transfer, nor for the same duration
//! afterwards while the follower catches up. A transfer begins when the follower has responded, so an unreachable
//! follower causes no delay. A broken transfer counts as running for as long as `kept_view` holds its view.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use palyra_platform::{self as platform, Instant};
use palyra_storage::{Family, Result, Snapshot, Visit};

use crate::MutexExt;

/// Tracks the outgoing snapshot transfers.
#[derive(Default)]
pub(crate) struct SnapshotPins(Mutex<Transfers>);

#[derive(Default)]
struct Transfers {
    count: u32,
    /// The end of the catch-up period for finished transfers.
    until: Option<Instant>,
    /// Set when the log is too large to wait for followers.
    overridden: bool,
}

/// A storage snapshot that delays log compaction while it is being sent.
struct SnapshotPin {
    state: Arc<dyn Snapshot>,
    pins: Arc<SnapshotPins>,
    began: Instant,
    last_read: Mutex<Instant>,
}

impl SnapshotPins {
    /// Wraps a storage snapshot so that it counts as an active transfer until it is dropped.
    pub(crate) fn pin(self: &Arc<Self>, state: Arc<dyn Snapshot>) -> Arc<dyn Snapshot> {
        self.0.locked().count += 1;
        let now = platform::now();
        Arc::new(SnapshotPin {
            state,
            pins: Arc::clone(self),
            began: now,
            last_read: Mutex::new(now),
        })
    }

    /// Whether log compaction must wait for a follower.
    pub(crate) fn blocks_compaction(&self) -> bool {
        let mut open = self.0.locked();
        if std::mem::take(&mut open.overridden) {
            return false;
        }
        open.count > 0 || open.until.is_some_and(|until| platform::now() < until)
    }

    /// Allows the next snapshot despite active transfers.
    pub(crate) fn allow_next_snapshot(&self) {
        self.0.locked().overridden = true;
    }
}

impl Drop for SnapshotPin {
    fn drop(&mut self) {
        let read_for = self.last_read.locked().saturating_duration_since(self.began);
        let mut open = self.pins.0.locked();
        open.count -= 1;
        open.until = open.until.max(Some(platform::now() + read_for));
    }
}

impl Snapshot for SnapshotPin {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.state.get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()> {
        *self.last_read.locked() = platform::now();
        self.state.scan(family, from, to, visit)
    }

    fn scan_rev(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()> {
        self.state.scan_rev(family, from, to, visit)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::ops::ControlFlow;
    use std::time::Duration;

    use palyra_storage::{Disk, Engine as _, MemEngine};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn log_compaction_is_delayed_during_and_after_a_snapshot_transfer() {
        let (engine, pins) = (
            MemEngine::open(&Disk::new("loans")).unwrap(),
            Arc::new(SnapshotPins::default()),
        );
        let read = |state: &dyn Snapshot| {
            let all = state.scan(Family::State, &[0], &[9], &mut |_, _| ControlFlow::Continue(()));
            all.unwrap();
        };
        assert!(!pins.blocks_compaction());
        let pinned = pins.pin(engine.snapshot().unwrap());
        platform::sleep(Duration::from_secs(30)).await;
        read(&*pinned);
        assert!(pins.blocks_compaction());
        pins.allow_next_snapshot();
        assert!(
            !pins.blocks_compaction() && pins.blocks_compaction(),
            "the override applies once"
        );
        drop(pinned);
        platform::sleep(Duration::from_secs(29)).await;
        assert!(pins.blocks_compaction());
        platform::sleep(Duration::from_secs(2)).await;
        assert!(!pins.blocks_compaction());

        // A snapshot that was never read causes no delay.
        drop(pins.pin(engine.snapshot().unwrap()));
        assert!(!pins.blocks_compaction());
    }
}
