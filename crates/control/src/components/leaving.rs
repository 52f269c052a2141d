//! Replicas that have lost their vote and are about to be removed.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use palyra_platform::{self as platform, Instant};

/// A replica that lost its vote and whose record does not end within this is to be a voter again.
const PATIENCE: Duration = Duration::from_secs(30);

/// Replicas whose vote was taken for their removal, as the leader remembers it.
#[derive(Debug, Default)]
pub(crate) struct Leaving(Mutex<BTreeMap<u64, Instant>>);

impl Leaving {
    pub(crate) fn note(&self, id: u64) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, since| since.elapsed() < PATIENCE);
        all.insert(id, platform::now());
    }

    pub(crate) fn forget(&self, id: u64) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&id);
    }

    /// Whether it is on its way out and must not get its vote back.
    pub(crate) fn has(&self, id: u64) -> bool {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.get(&id).is_some_and(|since| since.elapsed() < PATIENCE)
    }
}
