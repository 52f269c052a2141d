//! Counts a listener's connections and handshakes, in total and per source.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use palyra_control::network_of;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Limits, next_id};

/// A handshake that takes longer than this counts as slow.
const SLOW: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Usage {
    total: usize,
    by_source: HashMap<IpAddr, SourceUsage>,
    /// The handshakes in progress: source address, start time and abort token.
    handshakes: BTreeMap<u64, (IpAddr, Instant, CancellationToken)>,
}

/// The connections and handshakes of one source address.
#[derive(Default)]
struct SourceUsage {
    connections: usize,
    handshakes: usize,
}

/// Counts a listener's connections.
pub(crate) struct ConnectionLimiter {
    limits: Mutex<Limits>,
    taken: Mutex<Usage>,
}

impl ConnectionLimiter {
    pub(crate) fn new(limits: Limits) -> Arc<ConnectionLimiter> {
        Arc::new(ConnectionLimiter {
            limits: Mutex::new(limits),
            taken: Mutex::default(),
        })
    }

    pub(super) fn set(&self, limits: Limits) {
        *self.limits.lock().unwrap_or_else(PoisonError::into_inner) = limits;
    }

    pub(crate) fn limits(&self) -> Limits {
        *self.limits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Usage> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Aborts slow handshakes from addresses that hold over an eighth of the handshake permits. Otherwise a few silent
    /// clients could hold all permits until the timeout.
    pub(crate) fn make_room(&self) {
        let taken = self.lock();
        let share = (self.limits().handshakes / 8).max(1);
        for (source, since, gives_way) in taken.handshakes.values() {
            let count = taken.by_source.get(source).map_or(0, |mine| mine.handshakes);
            if count > share && since.elapsed() > SLOW {
                gives_way.cancel();
            }
        }
    }

    pub(crate) fn take(self: &Arc<Self>, source: IpAddr) -> Result<ConnectionPermit, &'static str> {
        let source = network_of(source);
        let limits = self.limits();
        let mut taken = self.lock();
        if taken.total >= limits.connections {
            return Err("the listener has reached limits.connections");
        }
        let (total, found) = (taken.total, taken.by_source.get(&source));
        let (connections, handshakes) = found.map_or((0, 0), |mine| (mine.connections, mine.handshakes));
        if connections >= limits.per_source {
            return Err("the source has reached limits.connections_per_source");
        }
        // Reserve a quarter of the handshake permits for other addresses, so that one stalled client cannot block all.
        if handshakes >= limits.handshakes - limits.handshakes / 4 {
            return Err("the source is using three quarters of limits.handshakes");
        }
        taken.total = total + 1;
        let mine = taken.by_source.entry(source).or_default();
        mine.connections += 1;
        mine.handshakes += 1;
        let (id, gives_way) = (next_id(), CancellationToken::new());
        let begun = (source, Instant::now(), gives_way.clone());
        taken.handshakes.insert(id, begun);
        Ok(ConnectionPermit {
            limiter: Arc::clone(self),
            source,
            id,
            gives_way,
            is_handshaking: true,
        })
    }
}

/// A permit for one connection, released on drop.
pub(crate) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    pub(crate) source: IpAddr,
    id: u64,
    /// Cancelled when this connection's handshake is aborted to make room for others.
    pub(crate) gives_way: CancellationToken,
    is_handshaking: bool,
}

impl ConnectionPermit {
    /// Whether the listener, or this connection's source, has begun to use the last `spare` connections of its limit.
    pub(crate) fn is_among_last(&self, spare: usize) -> bool {
        let (limits, taken) = (self.limiter.limits(), self.limiter.lock());
        let own = taken
            .by_source
            .get(&self.source)
            .map_or(0, |mine| mine.connections);
        taken.total + spare > limits.connections || own + spare > limits.per_source
    }

    /// Marks the handshake as finished. The permit continues to count as a connection.
    pub(crate) fn finish_handshake(&mut self) {
        if !std::mem::take(&mut self.is_handshaking) {
            return;
        }
        let mut taken = self.limiter.lock();
        taken.handshakes.remove(&self.id);
        if let Some(mine) = taken.by_source.get_mut(&self.source) {
            mine.handshakes -= 1;
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.finish_handshake();
        let mut taken = self.limiter.lock();
        taken.total -= 1;
        if let Some(mine) = taken.by_source.get_mut(&self.source) {
            mine.connections -= 1;
            if mine.connections == 0 {
                taken.by_source.remove(&self.source);
            }
        }
    }
}
