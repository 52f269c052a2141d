//! [`Polled`]: keeps the sessions of long-polling nodes alive between their polls.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use palyra_state::Id;

use crate::base::sync::Mutex;
use crate::components::registry::Entry;

/// A long-polling session, which closes when dropped. It must not own the control plane: that would be an `Arc` cycle.
#[derive(Debug)]
pub(crate) struct Parked {
    pub(crate) entry: Arc<Entry>,
    pub(crate) _hold: Box<dyn fmt::Debug + Send>,
}

/// Holds long-polling sessions open between polls.
#[derive(Debug, Default)]
pub(crate) struct Polled {
    sessions: Mutex<BTreeMap<Id, Parked>>,
}

impl Polled {
    pub(crate) fn insert(&self, device_id: Id, session: Parked) {
        let old = self.sessions.lock().insert(device_id, session);
        // Drop it outside the lock, because closing a session takes other locks.
        drop(old);
    }

    pub(crate) fn remove(&self, device_id: Id, epoch: u64) {
        let mut sessions = self.sessions.lock();
        let same = sessions
            .get(&device_id)
            .is_some_and(|session| session.entry.epoch() == epoch);
        let old = if same { sessions.remove(&device_id) } else { None };
        drop(sessions);
        drop(old);
    }

    /// Drops every session that is closed.
    pub(crate) fn sweep(&self) {
        let mut sessions = self.sessions.lock();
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
