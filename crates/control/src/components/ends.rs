//! [`Ends`]: the queue of sessions that are closed here but still open in the replicated state.

use std::collections::VecDeque;
use std::sync::Arc;

use palyra_state::limits;
use tokio::sync::Notify;

use crate::base::sync::Mutex;
use crate::components::outbox::End;
use crate::components::registry::Entry;

/// Closed sessions that the `loops::ends` task has yet to record in the Raft log.
#[derive(Debug, Default)]
pub(crate) struct Ends {
    queue: Mutex<VecDeque<(Arc<Entry>, End)>>,
    pub(crate) arrived: Notify,
}

impl Ends {
    /// Queues a closed session, to be recorded in the Raft log. After the commit, its entry is marked as settled.
    pub(crate) fn tell(&self, entry: Arc<Entry>, end: End) {
        self.queue.lock().push_back((entry, end));
        self.arrived.notify_one();
    }

    pub(crate) fn take(&self) -> Vec<(Arc<Entry>, End)> {
        let mut queue = self.queue.lock();
        let batch = queue.len().min(limits::DETACH_BATCH);
        queue.drain(..batch).collect()
    }
}
