//! [`KeptView`] keeps the view of an unfinished snapshot transfer, so that a retry sends the same state and can resume.
//!
//! openraft asks the state machine for a snapshot before each attempt, without naming the follower. So one view serves
//! all followers. It is pinned (see `snapshot_pin`), which delays log compaction for as long as it is kept.
//!
//! Invariant: the kept view is at least as new as the last snapshot that was built or installed here. Raft purges the
//! log only up to that snapshot, so a follower can always continue with the entries after the view.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_storage::Snapshot;

use crate::MutexExt;
use crate::raft::types::{LogId, SnapshotMeta};
use crate::store::snapshot::RESUME_WINDOW;

/// A view is released after this time even if transfers keep reading it, because the engine cannot free the space of
/// records that the view still shows. The slowest supported link carries 1 GB in that time.
const MAX_AGE: Duration = Duration::from_secs(6 * 3600);

/// The state at one log position, ready to be sent.
#[derive(Clone)]
pub(crate) struct SnapshotView {
    pub(crate) meta: SnapshotMeta,
    pub(crate) state: Arc<dyn Snapshot>,
    pub(crate) generation: u32,
}

impl SnapshotView {
    fn index(&self) -> u64 {
        self.meta.last_log_id.map_or(0, |id| id.index)
    }
}

/// Holds at most one view, for the followers that have received a part of it.
#[derive(Default)]
pub(crate) struct KeptView(Mutex<Slot>);

#[derive(Default)]
struct Slot {
    kept: Option<Kept>,
    /// Views before this log index are too old to be kept.
    min_index: u64,
}

struct Kept {
    view: SnapshotView,
    since: Instant,
    /// When each unfinished follower was last sent a chunk.
    followers: BTreeMap<u64, Instant>,
}

impl KeptView {
    /// The view that the next transfer must send, if one is kept.
    pub(crate) fn get(&self) -> Option<SnapshotView> {
        self.0.locked().kept.as_ref().map(|kept| kept.view.clone())
    }

    /// Records that a chunk of `view` was sent to `follower`. Does nothing if the view is too old or another is kept.
    pub(crate) fn keep(&self, follower: u64, view: &SnapshotView) {
        let mut slot = self.0.locked();
        if view.index() < slot.min_index {
            return;
        }
        let now = platform::now();
        let kept = slot.kept.get_or_insert_with(|| Kept {
            view: view.clone(),
            since: now,
            followers: BTreeMap::new(),
        });
        if kept.view.index() == view.index() {
            kept.followers.insert(follower, now);
        }
    }

    /// Records that `follower` has nothing left to resume.
    pub(crate) fn release(&self, follower: u64) {
        self.retain(|id, _| id != follower);
    }

    /// Releases a view from before `last`, because Raft may now purge the log up to there.
    pub(crate) fn release_before(&self, last: Option<LogId>) {
        let index = last.map_or(0, |id| id.index);
        let mut slot = self.0.locked();
        slot.min_index = slot.min_index.max(index);
        slot.kept.take_if(|kept| kept.view.index() < index);
    }

    /// Releases the view unless a follower may still resume it. `needs` receives a follower and the view's position.
    pub(crate) fn retain(&self, needs: impl Fn(u64, Option<LogId>) -> bool) {
        let now = platform::now();
        let mut slot = self.0.locked();
        let Some(kept) = &mut slot.kept else { return };
        let last = kept.view.meta.last_log_id;
        kept.followers
            .retain(|id, sent_at| now < *sent_at + RESUME_WINDOW && needs(*id, last));
        if now >= kept.since + MAX_AGE {
            // A running transfer would otherwise keep the same view again with its next chunk.
            slot.min_index = kept.view.index() + 1;
            slot.kept = None;
        } else if kept.followers.is_empty() {
            slot.kept = None;
        }
    }
}
