//! Renewals of leases that wait to be committed together.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use palyra_state::runs::LeaseRef;
use palyra_state::{Id, limits};
use tokio::sync::Notify;

use crate::base::limits::RENEW_WAITING;
use crate::components::registry::Entry;
use crate::components::worker_messages::LeaseName;

/// One wish.
#[derive(Debug)]
pub(crate) struct Wish {
    pub(crate) entry: Arc<Entry>,
    pub(crate) sequence: u64,
    pub(crate) named: LeaseName,
    pub(crate) wanted: LeaseRef,
}

/// By worker and lease, so that nobody's wish takes the place of another worker's.
type Wishes = BTreeMap<(Id, Id), Wish>;

/// Wishes that wait, and what came of those before.
#[derive(Debug, Default)]
pub(crate) struct Renewals {
    waiting: Mutex<Wishes>,
    pub(crate) arrived: Notify,
    pub(crate) full: Notify,
    pub(crate) entries: AtomicU64,
    pub(crate) renewed: AtomicU64,
    pub(crate) refused: AtomicU64,
}

/// Counters of renewals, since this replica started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RenewalCounts {
    /// Entries of the log that they cost.
    pub entries: u64,
    /// Leases that were renewed.
    pub renewed: u64,
    /// Leases that were not, because they are over, or not the worker's.
    pub refused: u64,
}

impl Renewals {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Wishes> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Puts a wish in the place of an older one. `false` when too many wait.
    pub(crate) fn put(&self, wish: Wish) -> bool {
        let mut waiting = self.lock();
        let key = (wish.wanted.worker_id, wish.wanted.lease_id);
        if waiting.len() >= RENEW_WAITING && !waiting.contains_key(&key) {
            return false;
        }
        waiting.insert(key, wish);
        let full = waiting.len() >= limits::RENEW_BATCH;
        drop(waiting);
        self.arrived.notify_one();
        if full {
            self.full.notify_one();
        }
        true
    }

    /// The next batch. Who has waited longest is not known; who is left comes next, for the keys go round.
    pub(crate) fn take(&self, after: &mut Option<(Id, Id)>) -> Vec<Wish> {
        let mut waiting = self.lock();
        let begin = after
            .take()
            .map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        let later = waiting
            .range((begin, std::ops::Bound::Unbounded))
            .map(|(key, _)| *key);
        let mut keys: Vec<(Id, Id)> = later.take(limits::RENEW_BATCH).collect();
        let room = limits::RENEW_BATCH - keys.len();
        let first = keys.first().copied();
        let around = waiting
            .keys()
            .copied()
            .take_while(|key| first.is_none_or(|first| *key < first));
        keys.extend(around.take(room).collect::<Vec<_>>());
        *after = keys.last().copied();
        keys.iter().filter_map(|key| waiting.remove(key)).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    pub(crate) fn has_batch(&self) -> bool {
        self.lock().len() >= limits::RENEW_BATCH
    }

    pub(crate) fn counts(&self) -> RenewalCounts {
        RenewalCounts {
            entries: self.entries.load(Ordering::Relaxed),
            renewed: self.renewed.load(Ordering::Relaxed),
            refused: self.refused.load(Ordering::Relaxed),
        }
    }
}
