//! Tracks replicas that were demoted from voter and are about to be removed.

use std::collections::BTreeMap;
use std::time::Duration;

use palyra_platform::{self as platform, Instant};

use crate::base::sync::Mutex;

/// A demoted replica that is not removed within this time is promoted again.
const PATIENCE: Duration = Duration::from_secs(30);

/// The leader's list of replicas that it has demoted in order to remove them.
#[derive(Debug, Default)]
pub(crate) struct Leaving(Mutex<BTreeMap<u64, Instant>>);

impl Leaving {
    pub(crate) fn note(&self, id: u64) {
        let mut all = self.0.lock();
        all.retain(|_, since| since.elapsed() < PATIENCE);
        all.insert(id, platform::now());
    }

    pub(crate) fn forget(&self, id: u64) {
        self.0.lock().remove(&id);
    }

    /// Whether the replica is being removed, and so must not be promoted again.
    pub(crate) fn has(&self, id: u64) -> bool {
        let all = self.0.lock();
        all.get(&id).is_some_and(|since| since.elapsed() < PATIENCE)
    }
}
