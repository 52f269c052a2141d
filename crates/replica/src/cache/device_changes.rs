//! [`Changes`] lists recently changed devices, so that an in-memory copy of their records can update without a scan.
//!
//! Invariant: a change is recorded here before any view shows it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Mutex;

use palyra_state::{Id, Writes, tables};

use crate::MutexExt;

/// The number of changes kept. Reading this many devices one by one is about as slow as scanning 100,000.
const KEPT: usize = 16 * 1024;

/// A ring buffer of the latest changes to device, ban and node records.
#[derive(Default)]
pub(crate) struct Changes(Mutex<Ring>);

#[derive(Default)]
struct Ring {
    /// The log index of the newest change that was dropped.
    dropped: u64,
    changes: VecDeque<(u64, Id)>,
}

impl Changes {
    /// Records the devices written by the batch that ends at log index `index`.
    pub(crate) fn note(&self, index: u64, writes: &Writes) {
        let ids = writes.keys().filter_map(|key| match key.split_first() {
            Some((tag, id)) if tables::BY_DEVICE.contains(tag) => Id::from_slice(id),
            _ => None,
        });
        let mut ring = self.0.locked();
        for id in ids {
            if ring.changes.len() == KEPT
                && let Some((oldest, _)) = ring.changes.pop_front()
            {
                ring.dropped = oldest;
            }
            ring.changes.push_back((index, id));
        }
    }

    /// The devices that changed after `index`; `None` when some of those changes were dropped.
    pub(crate) fn after(&self, index: u64) -> Option<BTreeSet<Id>> {
        let ring = self.0.locked();
        let newer = ring.changes.iter().rev().take_while(|(at, _)| *at > index);
        (index >= ring.dropped).then(|| newer.map(|(_, id)| *id).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_change_list_is_either_complete_or_unavailable() {
        let id = |number: u64| Id::from_bytes(u128::from(number).to_be_bytes());
        let changes = Changes::default();
        let last = KEPT as u64 + 2;
        for index in 1..=last {
            let keys = [tables::NODES.key(id(index)), tables::RUNS.key(id(0))];
            changes.note(index, &keys.map(|key| (key, None)).into());
        }
        assert_eq!(changes.after(last - 1), Some([id(last)].into()));
        assert_eq!(changes.after(2).map(|ids| ids.len()), Some(KEPT));
        assert_eq!(changes.after(1), None);
    }
}
