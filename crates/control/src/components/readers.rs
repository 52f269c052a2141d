//! [`Readers`]: the subscriptions to this replica's event feed.
//!
//! The feed loop examines each row once, and stores a cursor in each subscription that matches it. So idle readers cost
//! nothing, and readers need not scan rows that they do not want. A subscription is registered before its first read,
//! so it misses no row. It holds one cursor and no rows. A subscription whose reader stalls is closed.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_state::journal::audience::{Concerns, concerns};
use palyra_state::journal::has_prefix;
use palyra_state::{Cursor, Id, Row};
use tokio::sync::Notify;

use crate::base::error::Error;
use crate::base::sync::Mutex;

/// Selects the rows that a reader wants.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Filter {
    /// Actions that begin with one of these comma-separated prefixes.
    pub(crate) action_prefix: String,
    /// Only rows with this subject. Empty matches all.
    pub(crate) subject: String,
    /// Rows about this device and its dispatches.
    pub(crate) device: Option<Id>,
}

impl Filter {
    pub(crate) fn wants(&self, row: &Row) -> bool {
        let about = |id: Id| {
            let id = id.to_string();
            row.subject == id || row.detail("device") == id
        };
        has_prefix(&row.action, &self.action_prefix)
            && (self.subject.is_empty() || row.subject == self.subject)
            && self.device.is_none_or(about)
    }
}

/// One reader's subscription to the feed.
#[derive(Debug)]
pub(crate) struct Subscription {
    key: u64,
    identity: String,
    /// The node that reads, or `None` for an operator.
    node: Option<Id>,
    filter: Filter,
    /// The connection that carries the stream; 0 when it is not known.
    connection: u64,
    /// If set, there may be unread matching rows after this cursor.
    waiting: Mutex<Option<Cursor>>,
    /// When the reader got its last event, if it has not asked for the next one yet.
    handed: Mutex<Option<Instant>>,
    stalled: AtomicBool,
    woken: Notify,
}

impl Subscription {
    /// Marks that a matching row follows the cursor `before`, and wakes the reader.
    fn flag(&self, before: Cursor) {
        self.waiting.lock().get_or_insert(before);
        self.woken.notify_one();
    }

    /// Waits until a row matches, or until the reader should check its authorisation again.
    pub(crate) async fn woken(&self) {
        self.woken.notified().await;
    }

    /// Records that the reader was given an event.
    pub(crate) fn handed(&self) {
        *self.handed.lock() = Some(platform::now());
    }

    /// Records that the reader has asked for the next event.
    pub(crate) fn asks(&self) {
        *self.handed.lock() = None;
    }

    /// Whether the reader has stopped reading for too long.
    pub(crate) fn has_stalled(&self) -> bool {
        self.stalled.load(Ordering::Acquire)
    }

    fn handed_for(&self) -> Option<Duration> {
        self.handed.lock().map(|at| at.elapsed())
    }
}

#[derive(Debug, Default)]
struct Subscriptions {
    subscriptions: BTreeMap<u64, Arc<Subscription>>,
    of_node: BTreeMap<Id, BTreeSet<u64>>,
    operators: BTreeSet<u64>,
    of_identity: BTreeMap<String, usize>,
    /// The last row that was published.
    at: Cursor,
    next: u64,
}

impl Subscriptions {
    fn flag(&self, keys: impl IntoIterator<Item = u64>, row: &Row, before: Cursor) {
        for key in keys {
            if let Some(subscription) = self.subscriptions.get(&key)
                && subscription.filter.wants(row)
            {
                subscription.flag(before);
            }
        }
    }
}

/// All subscriptions to this replica's feed.
#[derive(Debug)]
pub(crate) struct Readers {
    inside: Mutex<Subscriptions>,
    limit: usize,
    per_identity: usize,
}

/// Keeps a subscription registered until it is dropped.
#[derive(Debug)]
pub(crate) struct SubscriptionGuard {
    pub(crate) subscription: Arc<Subscription>,
    readers: Arc<Readers>,
}

impl Drop for SubscriptionGuard {
    fn drop(&mut self) {
        self.readers.leave(&self.subscription);
    }
}

impl Readers {
    pub(crate) fn new(limit: usize, per_identity: usize) -> Arc<Readers> {
        Arc::new(Readers {
            inside: Mutex::default(),
            limit,
            per_identity,
        })
    }

    /// Sets the start of the feed to just after the rows of log entry `index`.
    pub(crate) fn begin(&self, index: u64) {
        let ordinal = u32::MAX;
        self.inside.lock().at = Cursor { index, ordinal };
    }

    /// Registers a subscription. Fails with [`Error::Busy`] at the total limit or the limit per identity.
    pub(crate) fn enter(
        self: &Arc<Self>,
        identity: String,
        node: Option<Id>,
        filter: Filter,
        connection: u64,
    ) -> Result<SubscriptionGuard, Error> {
        let mut inside = self.inside.lock();
        if inside.subscriptions.len() >= self.limit {
            let what = "readers of the feed";
            return Err(Error::Busy { what });
        }
        if inside.of_identity.get(&identity).copied().unwrap_or_default() >= self.per_identity {
            let what = "readers of the feed under this identity";
            return Err(Error::Busy { what });
        }
        inside.next += 1;
        let subscription = Arc::new(Subscription {
            key: inside.next,
            identity,
            node,
            filter,
            connection,
            waiting: Mutex::default(),
            handed: Mutex::default(),
            stalled: AtomicBool::new(false),
            woken: Notify::new(),
        });
        match node {
            Some(id) => inside.of_node.entry(id).or_default().insert(subscription.key),
            None => inside.operators.insert(subscription.key),
        };
        *inside
            .of_identity
            .entry(subscription.identity.clone())
            .or_default() += 1;
        inside
            .subscriptions
            .insert(subscription.key, Arc::clone(&subscription));
        Ok(SubscriptionGuard {
            subscription,
            readers: Arc::clone(self),
        })
    }

    fn leave(&self, subscription: &Subscription) {
        let mut inside = self.inside.lock();
        inside.subscriptions.remove(&subscription.key);
        inside.operators.remove(&subscription.key);
        if let Some(id) = subscription.node
            && let Some(keys) = inside.of_node.get_mut(&id)
        {
            keys.remove(&subscription.key);
            if keys.is_empty() {
                inside.of_node.remove(&id);
            }
        }
        if let Some(count) = inside.of_identity.get_mut(&subscription.identity) {
            *count -= 1;
            if *count == 0 {
                inside.of_identity.remove(&subscription.identity);
            }
        }
    }

    /// Publishes new rows: marks and wakes each subscription that they match.
    pub(crate) fn publish(&self, rows: &[impl Borrow<Row>]) {
        let mut inside = self.inside.lock();
        for row in rows.iter().map(Borrow::borrow) {
            let before = inside.at;
            inside.at = before.max(row.cursor());
            if inside.subscriptions.is_empty() {
                continue;
            }
            match concerns(row) {
                Concerns::Nobody => {}
                Concerns::Node(id) => {
                    let keys = inside.of_node.get(&id).into_iter().flatten().copied();
                    inside.flag(keys, row, before);
                }
                Concerns::All => inside.flag(inside.of_node.values().flatten().copied(), row, before),
            }
            inside.flag(inside.operators.iter().copied(), row, before);
        }
    }

    /// Wakes all readers and makes them scan the journal themselves, because rows were trimmed before being published.
    pub(crate) fn publish_gap(&self, index: u64) {
        let mut inside = self.inside.lock();
        let ordinal = u32::MAX;
        inside.at = inside.at.max(Cursor { index, ordinal });
        for subscription in inside.subscriptions.values() {
            *subscription.waiting.lock() = Some(Cursor::default());
            subscription.woken.notify_one();
        }
    }

    /// Returns the cursor before the reader's next matching row, if there is one, and the last published cursor.
    pub(crate) fn take(&self, subscription: &Subscription) -> (Option<Cursor>, Cursor) {
        let inside = self.inside.lock();
        (subscription.waiting.lock().take(), inside.at)
    }

    /// Wakes every reader, so that it checks its authorisation again.
    pub(crate) fn wake_all(&self) {
        for subscription in self.inside.lock().subscriptions.values() {
            subscription.woken.notify_one();
        }
    }

    /// Wakes the readers of one identity, so that they check their authorisation again.
    pub(crate) fn wake(&self, identity: &str) {
        for subscription in self.inside.lock().subscriptions.values() {
            if subscription.identity == identity {
                subscription.woken.notify_one();
            }
        }
    }

    /// Marks a reader as stalled if it has not asked for an event for longer than `patience`. After twice that time,
    /// returns the reader's connection id, so that the caller can close the connection.
    pub(crate) fn reap(&self, patience: Duration) -> Vec<u64> {
        let inside = self.inside.lock();
        let mut hopeless = Vec::new();
        for subscription in inside.subscriptions.values() {
            let Some(since) = subscription.handed_for().filter(|since| *since > patience) else {
                continue;
            };
            if !subscription.stalled.swap(true, Ordering::AcqRel) {
                tracing::info!(reader = subscription.identity, "a reader of the feed has stalled");
            }
            if since > patience * 2 && subscription.connection != 0 {
                hopeless.push(subscription.connection);
            }
        }
        hopeless
    }

    pub(crate) fn count(&self) -> usize {
        self.inside.lock().subscriptions.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(index: u64, action: &str, subject: &str) -> Row {
        Row {
            index,
            action: action.to_owned(),
            subject: subject.to_owned(),
            ..Row::default()
        }
    }

    fn at(index: u64) -> Cursor {
        Cursor { index, ordinal: 0 }
    }

    #[test]
    fn new_journal_row_notifies_only_matching_subscriptions() {
        let readers = Readers::new(8, 8);
        let (own, other) = (Id::from_bytes([1; 16]), Id::from_bytes([2; 16]));
        let node = |id: Id| {
            readers
                .enter(id.to_string(), Some(id), Filter::default(), 0)
                .unwrap()
        };
        let (mine, theirs) = (node(own), node(other));
        let filter = Filter {
            action_prefix: "dispatch.".to_owned(),
            ..Filter::default()
        };
        let operator = readers.enter("anna".to_owned(), None, filter, 0).unwrap();
        readers.publish(&[
            row(1, "access.role_changed", "bob"),
            row(2, "node.attached", &own.to_string()),
            row(3, "node.detached", &own.to_string()),
        ]);
        assert_eq!(
            readers.take(&mine.subscription),
            (Some(at(1)), at(3)),
            "the first of two, and what lies before it is passed over"
        );
        assert_eq!(readers.take(&mine.subscription), (None, at(3)));
        assert_eq!(readers.take(&theirs.subscription), (None, at(3)));
        assert_eq!(readers.take(&operator.subscription), (None, at(3)));
        readers.publish(&[row(4, "cluster.replica_removed", "2")]);
        assert_eq!(
            readers.take(&theirs.subscription).0,
            Some(at(3)),
            "everybody's business"
        );
        readers.publish_gap(9);
        assert_eq!(readers.take(&operator.subscription).0, Some(Cursor::default()));
    }

    #[test]
    fn subscriptions_are_bounded_and_released_on_drop() {
        let readers = Readers::new(2, 1);
        let enter = |name: &str| readers.enter(name.to_owned(), None, Filter::default(), 0);
        let first = enter("anna").unwrap();
        assert!(enter("anna").is_err(), "one for each");
        let _second = enter("bob").unwrap();
        assert!(enter("carl").is_err(), "two in all");
        drop(first);
        assert!(enter("anna").is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_feed_reader_loses_its_stream_and_later_its_connection() {
        let readers = Readers::new(2, 2);
        let patience = Duration::from_secs(30);
        let slow = readers
            .enter("slow".to_owned(), None, Filter::default(), 7)
            .unwrap();
        let quick = readers
            .enter("quick".to_owned(), None, Filter::default(), 8)
            .unwrap();
        slow.subscription.handed();
        quick.subscription.handed();
        quick.subscription.asks();
        platform::sleep(patience + Duration::from_secs(1)).await;
        assert!(readers.reap(patience).is_empty());
        assert!(slow.subscription.has_stalled() && !quick.subscription.has_stalled());
        platform::sleep(patience).await;
        assert_eq!(readers.reap(patience), [7]);
    }
}
