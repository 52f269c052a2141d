//! [`Connections`]: the open mTLS connections of this replica, including idle ones, so that a revocation can close
//! them.
//!
//! The listener owns the socket. It waits for the close signal, closes the socket, and then drops its
//! [`ConnectionGuard`]. A connection is registered before its certificate is checked, so either the check sees a
//! revocation or the revocation sees the connection. A refused connection stays registered too, for the short time that
//! the client gets to learn the reason.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use palyra_pki::{PeerIdentity, Role};
use palyra_platform::{self as platform, Instant};
use tokio::sync::watch;

use crate::base::error::Error;
use crate::base::limits::REFUSED_STAY;
use crate::base::sync::Mutex;
use crate::components::outbox::End;

/// Registers an accepted connection. The listener holds it until the socket is closed.
#[derive(Debug)]
pub struct ConnectionGuard {
    id: u64,
    close: watch::Receiver<Option<End>>,
    /// For a refused connection: when it must be closed, and with which reason.
    leaves: Option<(Instant, End)>,
    registry: Arc<Connections>,
}

/// A connection whose certificate is not accepted.
#[derive(Debug)]
pub struct Unwelcome {
    /// Why the connection is refused.
    pub error: Error,
    /// If set, the connection may stay open until [`ConnectionGuard::closed`] resolves, only so that the client can
    /// read the error. If `None`, the connection must be closed now.
    pub stays: Option<ConnectionGuard>,
}

impl ConnectionGuard {
    /// Returns the connection's id, which is unique on this replica.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Keeps the connection open when a renewal replaces its certificate.
    pub(crate) fn follow_renewals(&self) {
        if let Some(connection) = self.registry.live.lock().by_id.get_mut(&self.id) {
            connection.follows_renewals = true;
        }
    }

    /// Resolves when the connection must be closed, with the reason. Close the socket, then drop the guard.
    pub async fn closed(&self) -> End {
        let Some((at, end)) = self.leaves else {
            return self.ordered().await;
        };
        let stay = at.saturating_duration_since(platform::now());
        platform::timeout(stay, self.ordered()).await.unwrap_or(end)
    }

    async fn ordered(&self) -> End {
        let mut close = self.close.clone();
        loop {
            if let Some(end) = *close.borrow_and_update() {
                return end;
            }
            if close.changed().await.is_err() {
                return End::Draining;
            }
        }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.registry.live.lock().remove(self.id);
        self.registry.changed.send_modify(|count| *count += 1);
    }
}

#[derive(Debug)]
struct Connection {
    peer: PeerIdentity,
    source: String,
    close: watch::Sender<Option<End>>,
    /// The certificate was refused, so the connection carries no session or stream.
    refused: bool,
    /// The connection carries a byte stream. These have their own limits, and must not evict a node's session.
    is_stream: bool,
    /// The connection stays open when a renewal replaces its certificate.
    follows_renewals: bool,
}

impl Connection {
    /// Whether a revocation must wait for this connection to close. Connections that arrived later and were refused do
    /// not count, because a client could otherwise delay the revocation forever by reconnecting.
    fn is_awaited(&self) -> bool {
        !self.refused || self.close.borrow().is_some()
    }
}

/// The maximum number of connections per node; beyond it, the oldest is closed. It allows for dead connections that
/// have not been detected yet.
const PER_NODE: usize = 16;

#[derive(Debug, Default)]
struct Live {
    by_id: BTreeMap<u64, Connection>,
    /// Ids of the connections of each device id or operator name, oldest first.
    by_subject: HashMap<String, Vec<u64>>,
    /// The connections that were ordered to close because of a revocation.
    revoked: BTreeSet<u64>,
}

impl Live {
    fn of_subject(&self, subject: &str) -> impl Iterator<Item = (u64, &Connection)> {
        let ids = self.by_subject.get(subject).into_iter().flatten();
        ids.filter_map(|id| Some((*id, self.by_id.get(id)?)))
    }

    fn remove(&mut self, id: u64) {
        let Some(gone) = self.by_id.remove(&id) else {
            return;
        };
        self.revoked.remove(&id);
        let subject = gone.peer.id.id();
        if let Some(same) = self.by_subject.get_mut(subject) {
            same.retain(|other| *other != id);
            if same.is_empty() {
                self.by_subject.remove(subject);
            }
        }
    }
}

/// The registry of open connections.
#[derive(Debug)]
pub(crate) struct Connections {
    live: Mutex<Live>,
    next: std::sync::atomic::AtomicU64,
    changed: watch::Sender<u64>,
    limit: usize,
}

impl Connections {
    pub(crate) fn new(limit: usize) -> Arc<Connections> {
        Arc::new(Connections {
            live: Mutex::default(),
            next: std::sync::atomic::AtomicU64::new(1),
            changed: watch::Sender::new(0),
            limit,
        })
    }

    pub(crate) fn enter(
        self: &Arc<Self>,
        peer: PeerIdentity,
        source: String,
    ) -> Result<ConnectionGuard, Error> {
        let id = self.next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let close = watch::Sender::new(None);
        let receiver = close.subscribe();
        let mut live = self.live.lock();
        if live.by_id.len() >= self.limit {
            return Err(Error::Busy { what: "connections" });
        }
        let same = live.by_subject.entry(peer.id.id().to_owned()).or_default();
        same.push(id);
        let connection = Connection {
            peer,
            source,
            close,
            refused: false,
            is_stream: false,
            follows_renewals: false,
        };
        live.by_id.insert(id, connection);
        Ok(ConnectionGuard {
            id,
            close: receiver,
            leaves: None,
            registry: Arc::clone(self),
        })
    }

    /// Registers one end of a byte stream.
    pub(crate) fn enter_stream(
        self: &Arc<Self>,
        peer: PeerIdentity,
        source: String,
    ) -> Result<ConnectionGuard, Error> {
        let guard = self.enter(peer, source)?;
        if let Some(connection) = self.live.lock().by_id.get_mut(&guard.id) {
            connection.is_stream = true;
        }
        Ok(guard)
    }

    /// Closes a node's oldest connection if it has more than [`PER_NODE`]. Refused connections do not count, so that a
    /// revoked certificate cannot evict the valid one.
    pub(crate) fn limit_node_connections(&self, peer: &PeerIdentity) {
        if peer.id.role() != Role::Node {
            return;
        }
        let live = self.live.lock();
        let stays = |it: &&Connection| !it.refused && !it.is_stream && it.close.borrow().is_none();
        let all: Vec<&Connection> = live
            .of_subject(peer.id.id())
            .map(|(_, it)| it)
            .filter(|it| it.peer.id == peer.id)
            .filter(stays)
            .collect();
        if all.len() > PER_NODE {
            all[0].close.send_replace(Some(End::Superseded));
        }
    }

    /// Gives a connection its peer's renewed certificate. Returns false if the connection does not follow renewals.
    pub(crate) fn renew(&self, id: u64, peer: PeerIdentity) -> bool {
        let mut live = self.live.lock();
        let following = live.by_id.get_mut(&id).filter(|it| it.follows_renewals);
        following.map(|it| it.peer = peer).is_some()
    }

    /// Closes one connection.
    pub(crate) fn close(&self, id: u64, end: End) {
        let mut live = self.live.lock();
        if let Some(connection) = live.by_id.get(&id) {
            connection.close.send_replace(Some(end));
            live.revoked.extend((end == End::Revoked).then_some(id));
        }
    }

    pub(crate) fn refuse(&self, guard: &mut ConnectionGuard, end: End) {
        if let Some(connection) = self.live.lock().by_id.get_mut(&guard.id) {
            connection.refused = true;
        }
        guard.leaves = Some((platform::now() + REFUSED_STAY, end));
    }

    /// Returns the id and peer identity of each connection from `subject`.
    pub(crate) fn of_subject(&self, subject: &str) -> Vec<(u64, PeerIdentity)> {
        let live = self.live.lock();
        let matching = live.of_subject(subject);
        matching.map(|(id, it)| (id, it.peer.clone())).collect()
    }

    /// The identities of all connections, with their ids.
    pub(crate) fn all(&self) -> Vec<(u64, PeerIdentity)> {
        self.live
            .lock()
            .by_id
            .iter()
            .map(|(id, connection)| (*id, connection.peer.clone()))
            .collect()
    }

    /// Whether this subject has no open connection, ignoring refused ones that arrived after its revocation.
    pub(crate) fn none_of(&self, subject: &str) -> bool {
        !self
            .live
            .lock()
            .of_subject(subject)
            .any(|(_, it)| it.is_awaited())
    }

    /// Whether a connection that was ordered to close because of a revocation is still open.
    pub(crate) fn is_closing_revoked(&self) -> bool {
        !self.live.lock().revoked.is_empty()
    }

    /// Returns a receiver that is notified whenever a connection is dropped.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    pub(crate) fn count(&self) -> usize {
        self.live.lock().by_id.len()
    }

    /// Returns the remote address of a connection.
    pub(crate) fn source(&self, id: u64) -> Option<String> {
        self.live
            .lock()
            .by_id
            .get(&id)
            .map(|connection| connection.source.clone())
    }
}
