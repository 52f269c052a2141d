//! [`SnapshotPins`] delays new snapshots while one is being sent to a follower.
//!
//! Each new snapshot lets Raft purge the log. A slow follower would finish receiving a snapshot, find the next entries
//! purged, and need another snapshot, for ever. So no snapshot is taken during a transfer, nor for the same duration
//! afterwards while the follower catches up. An unreachable follower reads nothing and so causes no such delay.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use palyra_platform::{self as platform, Instant};
use palyra_storage::{Family, Result, Snapshot, Visit};

/// Tracks the outgoing snapshot transfers.
#[derive(Default)]
pub(crate) struct Loans(Mutex<Open>);

#[derive(Default)]
struct Open {
    count: u32,
    /// The end of the catch-up period for finished transfers.
    until: Option<Instant>,
    /// Set when the log is too large to wait for followers.
    recalled: bool,
}

/// A storage snapshot that delays log compaction while it is being sent.
struct Loan {
    state: Arc<dyn Snapshot>,
    loans: Arc<Loans>,
    began: Instant,
    last_read: Mutex<Instant>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Loans {
    /// Wraps a storage snapshot so that it counts as an active transfer until it is dropped.
    pub(crate) fn lend(self: &Arc<Self>, state: Arc<dyn Snapshot>) -> Arc<dyn Snapshot> {
        lock(&self.0).count += 1;
        let now = platform::now();
        Arc::new(Loan {
            state,
            loans: Arc::clone(self),
            began: now,
            last_read: Mutex::new(now),
        })
    }

    /// Whether log compaction must wait for a follower.
    pub(crate) fn hold_the_log(&self) -> bool {
        let mut open = lock(&self.0);
        if std::mem::take(&mut open.recalled) {
            return false;
        }
        open.count > 0 || open.until.is_some_and(|until| platform::now() < until)
    }

    /// Allows the next snapshot despite active transfers.
    pub(crate) fn recall(&self) {
        lock(&self.0).recalled = true;
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        let read_for = lock(&self.last_read).saturating_duration_since(self.began);
        let mut open = lock(&self.loans.0);
        open.count -= 1;
        open.until = open.until.max(Some(platform::now() + read_for));
    }
}

impl Snapshot for Loan {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.state.get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()> {
        *lock(&self.last_read) = platform::now();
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
    async fn log_is_kept_during_transfer_and_equally_long_afterwards() {
        let (engine, loans) = (
            MemEngine::open(&Disk::new("loans")).unwrap(),
            Arc::new(Loans::default()),
        );
        let read = |state: &dyn Snapshot| {
            let all = state.scan(Family::State, &[0], &[9], &mut |_, _| ControlFlow::Continue(()));
            all.unwrap();
        };
        assert!(!loans.hold_the_log());
        let lent = loans.lend(engine.snapshot().unwrap());
        platform::sleep(Duration::from_secs(30)).await;
        read(&*lent);
        assert!(loans.hold_the_log());
        loans.recall();
        assert!(
            !loans.hold_the_log() && loans.hold_the_log(),
            "a recall counts once"
        );
        drop(lent);
        platform::sleep(Duration::from_secs(29)).await;
        assert!(loans.hold_the_log());
        platform::sleep(Duration::from_secs(2)).await;
        assert!(!loans.hold_the_log());

        // A snapshot that was never read causes no delay.
        drop(loans.lend(engine.snapshot().unwrap()));
        assert!(!loans.hold_the_log());
    }
}
