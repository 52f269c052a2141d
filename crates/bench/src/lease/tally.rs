//! Event counters for the simulated workers of the lease benchmark.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, PoisonError};

/// Counters and lists that workers add to.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// Leases that were offered.
    pub(crate) offers: AtomicU64,
    /// Renewals requested, counted per lease.
    pub(crate) wishes: AtomicU64,
    /// Renewals that the cluster confirmed.
    pub(crate) renewals: AtomicU64,
    /// Number of messages to which the cluster replied that it had made no decision.
    pub(crate) retries: AtomicU64,
    /// Number of times that a worker paused for longer than its lease TTL.
    pub(crate) pauses: AtomicU64,
    /// Results reported under expired leases.
    pub(crate) stale: AtomicU64,
    words: Mutex<Words>,
}

#[derive(Debug, Default)]
struct Words {
    troubles: BTreeMap<String, u64>,
    refusals: BTreeMap<(String, String), u64>,
    ends: BTreeMap<String, u64>,
    /// Leases whose result was accepted, and whether it was reported after the local deadline.
    finished: Vec<(String, bool)>,
}

impl Tally {
    fn words(&self) -> std::sync::MutexGuard<'_, Words> {
        self.words.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a session failure.
    pub(crate) fn trouble(&self, kind: &str) {
        *self.words().troubles.entry(kind.to_owned()).or_default() += 1;
    }

    /// Counts a request that the cluster rejected.
    pub(crate) fn refused(&self, what: &str, code: &str) {
        let key = (what.to_owned(), code.to_owned());
        *self.words().refusals.entry(key).or_default() += 1;
    }

    /// Counts a lease that the control plane ended, by reason.
    pub(crate) fn ended(&self, reason: &str) {
        *self.words().ends.entry(reason.to_owned()).or_default() += 1;
    }

    /// Records that the cluster accepted a result.
    pub(crate) fn finished(&self, lease_id: &str, stale: bool) {
        self.words().finished.push((lease_id.to_owned(), stale));
    }

    /// Returns the rejection counts, by message type and error code.
    pub(crate) fn refusals(&self) -> BTreeMap<(String, String), u64> {
        self.words().refusals.clone()
    }

    /// Returns the session failure counts, by kind.
    pub(crate) fn troubles(&self) -> BTreeMap<String, u64> {
        self.words().troubles.clone()
    }

    /// Returns the leases whose result was accepted, and whether each result was stale.
    pub(crate) fn taken(&self) -> Vec<(String, bool)> {
        self.words().finished.clone()
    }
}
