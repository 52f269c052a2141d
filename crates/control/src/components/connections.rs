//! Live mTLS connections of this replica, idle ones too, so that a revocation can close them.
//!
//! What never lives here: sockets. A connection is a certificate and a signal; the listener that holds the
//! socket waits for the signal and drops its guard once the socket is closed. Invariants: a connection is
//! entered before its certificate is checked, so that either the check sees a revocation or the revocation
//! sees the connection; it stays entered until its guard is dropped, also when the check refuses it: such a one stays
//! for as long as it takes to be told why, and less when its holder is revoked.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use palyra_pki::{PeerIdentity, Role};
use palyra_platform::{self as platform, Instant};
use tokio::sync::watch;

use crate::base::error::Error;
use crate::base::limits::REFUSED_STAY;
use crate::components::outbox::End;

/// What a listener holds for each connection that it accepted.
#[derive(Debug)]
pub struct ConnectionGuard {
    id: u64,
    close: watch::Receiver<Option<End>>,
    /// Of a refused one: when it has stayed for long enough, and what ends it then.
    leaves: Option<(Instant, End)>,
    registry: Arc<Connections>,
}

/// A connection whose certificate is not accepted.
#[derive(Debug)]
pub struct Unwelcome {
    /// Why.
    pub error: Error,
    /// It may stay until [`ConnectionGuard::closed`] says so, to ask and be told why, and carries nothing that lasts;
    /// none: it must be closed now.
    pub stays: Option<ConnectionGuard>,
}

impl ConnectionGuard {
    /// Names the connection on this replica.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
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
        self.registry.lock().remove(self.id);
        self.registry.changed.send_modify(|count| *count += 1);
    }
}

#[derive(Debug)]
struct Connection {
    peer: PeerIdentity,
    source: String,
    close: watch::Sender<Option<End>>,
    /// Its certificate was not accepted: nothing that lasts is on it.
    refused: bool,
}

impl Connection {
    /// Whether a revocation waits for it. Who comes after it is refused, and could keep it waiting by coming again.
    fn is_awaited(&self) -> bool {
        !self.refused || self.close.borrow().is_some()
    }
}

/// Connections that one node may have at one replica: its own, those that it left behind and that are not noticed yet,
/// and some. The oldest gives way to one more.
const PER_NODE: usize = 16;

#[derive(Debug, Default)]
struct Live {
    by_id: BTreeMap<u64, Connection>,
    /// Ids of the connections of each identity, oldest first.
    by_identity: HashMap<String, Vec<u64>>,
}

impl Live {
    fn remove(&mut self, id: u64) {
        let Some(gone) = self.by_id.remove(&id) else {
            return;
        };
        let identity = gone.peer.id.to_string();
        if let Some(same) = self.by_identity.get_mut(&identity) {
            same.retain(|other| *other != id);
            if same.is_empty() {
                self.by_identity.remove(&identity);
            }
        }
    }
}

/// The registry.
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

    fn lock(&self) -> MutexGuard<'_, Live> {
        // Nothing that runs under the lock can panic half-way through a change.
        self.live.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn enter(
        self: &Arc<Self>,
        peer: PeerIdentity,
        source: String,
    ) -> Result<ConnectionGuard, Error> {
        let id = self.next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let close = watch::Sender::new(None);
        let receiver = close.subscribe();
        let mut live = self.lock();
        if live.by_id.len() >= self.limit {
            return Err(Error::Busy { what: "connections" });
        }
        let same = live.by_identity.entry(peer.id.to_string()).or_default();
        same.push(id);
        let connection = Connection {
            peer,
            source,
            close,
            refused: false,
        };
        live.by_id.insert(id, connection);
        Ok(ConnectionGuard {
            id,
            close: receiver,
            leaves: None,
            registry: Arc::clone(self),
        })
    }

    /// A connection was let in: where its node has more than [`PER_NODE`], the oldest gives way. Refused ones don't
    /// count, or a certificate that is trusted no more could push out the one that is.
    pub(crate) fn let_in(&self, peer: &PeerIdentity) {
        if peer.id.role() != Role::Node {
            return;
        }
        let live = self.lock();
        let same = live.by_identity.get(&peer.id.to_string());
        let stays = |connection: &&Connection| !connection.refused && connection.close.borrow().is_none();
        let all: Vec<&Connection> = same
            .into_iter()
            .flatten()
            .filter_map(|id| live.by_id.get(id))
            .filter(stays)
            .collect();
        if all.len() > PER_NODE {
            all[0].close.send_replace(Some(End::Superseded));
        }
    }

    /// Closes one connection.
    pub(crate) fn close(&self, id: u64, end: End) {
        if let Some(connection) = self.lock().by_id.get(&id) {
            connection.close.send_replace(Some(end));
        }
    }

    pub(crate) fn refuse(&self, guard: &mut ConnectionGuard, end: End) {
        if let Some(connection) = self.lock().by_id.get_mut(&guard.id) {
            connection.refused = true;
        }
        guard.leaves = Some((platform::now() + REFUSED_STAY, end));
    }

    /// The identities of the connections of one subject, with their ids.
    pub(crate) fn of_subject(&self, subject: &str) -> Vec<(u64, PeerIdentity)> {
        let live = self.lock();
        let matching = live
            .by_id
            .iter()
            .filter(|(_, connection)| connection.peer.id.id() == subject);
        matching
            .map(|(id, connection)| (*id, connection.peer.clone()))
            .collect()
    }

    /// The identities of all connections, with their ids.
    pub(crate) fn all(&self) -> Vec<(u64, PeerIdentity)> {
        self.lock()
            .by_id
            .iter()
            .map(|(id, connection)| (*id, connection.peer.clone()))
            .collect()
    }

    /// Whether no connection of this subject is open, save refused ones that came after its revocation.
    pub(crate) fn none_of(&self, subject: &str) -> bool {
        !self
            .lock()
            .by_id
            .values()
            .any(|connection| connection.peer.id.id() == subject && connection.is_awaited())
    }

    /// Changes whenever a connection was dropped.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    pub(crate) fn count(&self) -> usize {
        self.lock().by_id.len()
    }

    /// Where a connection came from; for the log.
    pub(crate) fn source(&self, id: u64) -> Option<String> {
        self.lock()
            .by_id
            .get(&id)
            .map(|connection| connection.source.clone())
    }
}
