//! A replica's in-memory state for rollouts: the [`News`] that wakes the leader's loop, and the nodes' results that
//! wait to be committed together ([`Reports`]). Both are bounded.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use palyra_state::rollouts::{NodeResult, limits};
use palyra_state::{Id, Row};
use prost::Message as _;
use tokio::sync::{Notify, OwnedSemaphorePermit, oneshot};

use crate::base::error::Error;
use crate::base::sync::Mutex;
use crate::components::registry::Entry;

/// The most changed nodes that are remembered one by one. Beyond it, the whole fleet is examined instead.
const CHANGED_MAX: usize = 16_384;
/// The most bytes of results in one log entry. A larger result is committed alone.
const BATCH_BYTES: usize = 256 * 1024;
/// The most results, and the most bytes of results, that wait at one replica.
const WAITING_MAX: (usize, usize) = (16_384, 32 << 20);

/// The in-memory state for rollouts.
#[derive(Default)]
pub(crate) struct Rollouts {
    pub(crate) news: News,
    pub(crate) reports: Reports,
}

/// The journal rows that the leader's loop waits for. Each level includes the ones before it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Interest {
    /// Changes of rollouts.
    #[default]
    Rollouts,
    /// Changes of nodes, which may make targets ready or match a followed selector.
    Nodes,
    /// Changes of single jobs, which may free a busy node.
    Jobs,
}

/// Nodes whose labels or facts may have changed.
#[derive(Default)]
pub(crate) struct Changed {
    pub(crate) nodes: BTreeSet<Id>,
    /// Whether `nodes` is incomplete, so that any node may have changed.
    pub(crate) is_any: bool,
}

impl Changed {
    pub(crate) fn is_empty(&self) -> bool {
        !self.is_any && self.nodes.is_empty()
    }

    pub(crate) fn add(&mut self, nodes: impl IntoIterator<Item = Id>) {
        self.nodes.extend(nodes);
        self.is_any |= self.nodes.len() > CHANGED_MAX;
        if self.is_any {
            self.nodes.clear();
        }
    }
}

/// Tells the leader's loop about the journal rows that it is interested in.
#[derive(Default)]
pub(crate) struct News {
    state: Mutex<(Interest, Changed)>,
    pub(crate) arrived: Notify,
}

impl News {
    /// Wakes the loop if one of the rows interests it.
    pub(crate) fn note(&self, rows: &[Arc<Row>]) {
        let (interest, changed) = &mut *self.state.lock();
        let mut has_news = false;
        for row in rows {
            let needed = match row.action.split_once('.') {
                Some(("rollout", _)) => Interest::Rollouts,
                Some(("node" | "identity", _)) => Interest::Nodes,
                Some(("dispatch", _)) => Interest::Jobs,
                _ => continue,
            };
            if *interest >= needed {
                has_news = true;
                if matches!(
                    row.action.as_str(),
                    "node.registered"
                        | "node.labelled"
                        | "node.facts_changed"
                        | "node.joined_team"
                        | "node.left_team"
                ) {
                    changed.add(Id::parse(&row.subject));
                }
            }
        }
        if has_news {
            self.arrived.notify_one();
        }
    }

    /// Wakes the loop after rows were missed.
    pub(crate) fn note_gap(&self) {
        self.state.lock().1.is_any = true;
        self.arrived.notify_one();
    }

    /// Returns the nodes that changed since the last call. Until [`News::wait_for`], every row wakes the loop, so that
    /// it misses no change that follows its view.
    pub(crate) fn take(&self) -> Changed {
        std::mem::replace(&mut *self.state.lock(), (Interest::Jobs, Changed::default())).1
    }

    pub(crate) fn wait_for(&self, interest: Interest) {
        self.state.lock().0 = interest;
    }
}

/// Where the answer to a result goes.
pub(crate) enum Sender {
    /// To a node's session. The permit makes a graceful shutdown wait for the commit.
    Session {
        entry: Arc<Entry>,
        _permit: Option<OwnedSemaphorePermit>,
    },
    /// To a unary call.
    Call(oneshot::Sender<Result<bool, Error>>),
}

#[derive(Default)]
struct Queue {
    results: VecDeque<(NodeResult, usize, Sender)>,
    bytes: usize,
    /// An estimate of the rollouts' jobs that were delivered here and have no result yet.
    awaited: u32,
}

impl Queue {
    fn is_complete(&self) -> bool {
        self.awaited == 0 || self.results.len() >= limits::JOB_BATCH || self.bytes >= BATCH_BYTES
    }
}

/// The results of rollouts' jobs that wait for their log entry.
#[derive(Default)]
pub(crate) struct Reports {
    queue: Mutex<Queue>,
    /// Signalled when the first result arrives, and when a batch is complete.
    pub(crate) arrived: Notify,
}

impl Reports {
    /// Counts a job that was delivered to a node.
    pub(crate) fn expect(&self) {
        let mut queue = self.queue.lock();
        queue.awaited = queue.awaited.saturating_add(1);
    }

    /// Queues a result. Returns false if the result is too large for a batch, or the queue is full.
    pub(crate) fn put(&self, result: NodeResult, sender: Sender) -> bool {
        let size = result.encoded_len();
        let mut queue = self.queue.lock();
        queue.awaited = queue.awaited.saturating_sub(1);
        if size > BATCH_BYTES || queue.results.len() >= WAITING_MAX.0 || queue.bytes + size > WAITING_MAX.1 {
            return false;
        }
        queue.results.push_back((result, size, sender));
        queue.bytes += size;
        if queue.results.len() == 1 || queue.is_complete() {
            self.arrived.notify_one();
        }
        true
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.lock().results.is_empty()
    }

    /// How many more results are worth waiting for; 0 if the next batch is complete.
    pub(crate) fn awaited(&self) -> u32 {
        let queue = self.queue.lock();
        if queue.is_complete() { 0 } else { queue.awaited }
    }

    /// Corrects the estimate, which also counts jobs that ended without a result here. `running` is the number of
    /// running targets in the cluster.
    pub(crate) fn expect_at_most(&self, running: u32) {
        let mut queue = self.queue.lock();
        queue.awaited = queue
            .awaited
            .min(running.saturating_sub(queue.results.len() as u32));
    }

    /// Takes the oldest results that fit into one log entry.
    pub(crate) fn take(&self) -> (Vec<NodeResult>, Vec<Sender>) {
        let mut queue = self.queue.lock();
        let (mut results, mut senders, mut bytes) = (Vec::new(), Vec::new(), 0);
        while results.len() < limits::JOB_BATCH
            && queue
                .results
                .front()
                .is_some_and(|(_, size, _)| bytes + size <= BATCH_BYTES)
            && let Some((result, size, sender)) = queue.results.pop_front()
        {
            bytes += size;
            results.push(result);
            senders.push(sender);
        }
        queue.bytes -= bytes;
        (results, senders)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(reports: &Reports, size: usize) -> bool {
        let mut result = NodeResult::default();
        result.complete.result = vec![b'1'; size].into();
        reports.put(result, Sender::Call(oneshot::channel().0))
    }

    #[test]
    fn batch_of_rollout_results_is_bounded_in_number_and_bytes() {
        let reports = Reports::default();
        assert!(!put(&reports, BATCH_BYTES));
        assert!((0..3).all(|_| put(&reports, BATCH_BYTES * 2 / 5)));
        assert!((0..300).all(|_| put(&reports, 1)));
        assert_eq!(
            [(); 4].map(|()| reports.take().0.len()),
            [2, limits::JOB_BATCH, 45, 0]
        );
        let accepted = (0..1_000).filter(|_| put(&reports, 100_000)).count();
        assert_eq!(accepted, WAITING_MAX.1 / 100_000);
    }

    #[test]
    fn rollout_results_are_awaited_only_while_their_jobs_run() {
        let reports = Reports::default();
        (0..10).for_each(|_| reports.expect());
        put(&reports, 1);
        assert_eq!(reports.awaited(), 9);
        reports.expect_at_most(2);
        assert_eq!(reports.awaited(), 1);
        put(&reports, 1);
        assert_eq!(reports.awaited(), 0);
    }
}
