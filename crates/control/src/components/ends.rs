//! Sessions that have ended here, until the state is told.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use palyra_state::limits;
use tokio::sync::Notify;

use crate::components::outbox::End;
use crate::components::registry::Entry;

/// Ends that the state does not know of yet.
#[derive(Debug, Default)]
pub(crate) struct Ends {
    queue: Mutex<VecDeque<(Arc<Entry>, End)>>,
    pub(crate) arrived: Notify,
}

impl Ends {
    /// Tells an end. The entry is settled when the state knows.
    pub(crate) fn tell(&self, entry: Arc<Entry>, end: End) {
        self.queue
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push_back((entry, end));
        self.arrived.notify_one();
    }

    pub(crate) fn take(&self) -> Vec<(Arc<Entry>, End)> {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let batch = queue.len().min(limits::DETACH_BATCH);
        queue.drain(..batch).collect()
    }
}
