//! Sessions of nodes that poll, between their polls.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use palyra_state::Id;

use crate::components::registry::Entry;

/// A session that ends when this is dropped. It must not own the control plane, which owns it.
#[derive(Debug)]
pub(crate) struct Parked {
    pub(crate) entry: Arc<Entry>,
    pub(crate) _hold: Box<dyn fmt::Debug + Send>,
}

/// Polled sessions between their polls.
#[derive(Debug, Default)]
pub(crate) struct Polled {
    sessions: Mutex<BTreeMap<Id, Parked>>,
}

impl Polled {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Id, Parked>> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn insert(&self, device_id: Id, session: Parked) {
        let old = self.lock().insert(device_id, session);
        // Dropped outside of the lock: its end may take others.
        drop(old);
    }

    pub(crate) fn remove(&self, device_id: Id, epoch: u64) {
        let mut sessions = self.lock();
        let same = sessions
            .get(&device_id)
            .is_some_and(|session| session.entry.epoch() == epoch);
        let old = if same { sessions.remove(&device_id) } else { None };
        drop(sessions);
        drop(old);
    }

    /// Lets go of every session that has ended.
    pub(crate) fn sweep(&self) {
        let mut sessions = self.lock();
        let ended: Vec<Id> = sessions
            .iter()
            .filter(|(_, session)| session.entry.outbox.is_over().is_some())
            .map(|(device, _)| *device)
            .collect();
        let dropped: Vec<Parked> = ended
            .iter()
            .filter_map(|device| sessions.remove(device))
            .collect();
        drop(sessions);
        drop(dropped);
    }
}
