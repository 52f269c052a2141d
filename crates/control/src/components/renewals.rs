//! Renewals of leases that wait to be committed together.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};

use palyra_state::runs::LeaseRef;
use palyra_state::{Id, limits};
use tokio::sync::Notify;

use crate::base::limits::RENEW_WAITING;
use crate::base::sync::Mutex;
use crate::components::registry::Entry;
use crate::components::worker_messages::LeaseName;

/// A worker's request to renew one lease.
#[derive(Debug)]
pub(crate) struct RenewalRequest {
    pub(crate) entry: Arc<Entry>,
    pub(crate) sequence: u64,
    pub(crate) named: LeaseName,
    pub(crate) wanted: LeaseRef,
}

/// Keyed by worker and lease, so that one worker's request cannot replace another's.
type RenewalRequests = BTreeMap<(Id, Id), RenewalRequest>;

/// The queue of lease renewals, and counters of their outcomes.
#[derive(Debug, Default)]
pub(crate) struct Renewals {
    waiting: Mutex<RenewalRequests>,
    pub(crate) arrived: Notify,
    pub(crate) full: Notify,
    pub(crate) entries: AtomicU64,
    pub(crate) renewed: AtomicU64,
    pub(crate) refused: AtomicU64,
}

/// Counters of renewals, since this replica started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RenewalCounts {
    /// The number of log entries proposed for renewals.
    pub entries: u64,
    /// Leases that were renewed.
    pub renewed: u64,
    /// Renewals that were refused because the lease had ended or belonged to another worker.
    pub refused: u64,
}

impl Renewals {
    pub(crate) fn lock(&self) -> MutexGuard<'_, RenewalRequests> {
        self.waiting.lock()
    }

    /// Queues a renewal, replacing an older one for the same lease. Returns false if the queue is full.
    pub(crate) fn put(&self, pending: RenewalRequest) -> bool {
        let mut waiting = self.lock();
        let key = (pending.wanted.worker_id, pending.wanted.lease_id);
        if waiting.len() >= RENEW_WAITING && !waiting.contains_key(&key) {
            return false;
        }
        waiting.insert(key, pending);
        let full = waiting.len() >= limits::RENEW_BATCH;
        drop(waiting);
        self.arrived.notify_one();
        if full {
            self.full.notify_one();
        }
        true
    }

    /// Takes the next batch, in round-robin key order starting after `after`, so that no renewal starves.
    pub(crate) fn take(&self, after: &mut Option<(Id, Id)>) -> Vec<RenewalRequest> {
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
