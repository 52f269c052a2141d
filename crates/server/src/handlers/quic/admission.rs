//! [`ConnectionLimiter`] limits QUIC handshakes and connections: in total, per source address and per identity.
//!
//! A connection stops counting when its [`ConnectionPermit`] is dropped. When more than a few handshakes are in
//! progress, a client must validate its address first, so spoofed addresses cannot lock other clients out.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use palyra_control::network_of;
use palyra_quic::Fault;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Limits;

/// If no handshake succeeds for this long while all slots are in use, stalled clients hold them.
const STALLED: Duration = Duration::from_secs(2);

/// The admission decision for an incoming connection attempt.
pub(super) enum Admission {
    /// The handshake may begin.
    Enter(Handshake),
    /// The client must first validate its address (QUIC Retry).
    Prove,
    /// All handshake slots are in use, and will soon be free.
    Busy,
    /// The client should use gRPC.
    Full(Fault),
}

/// Counts a listener's connections and handshakes, and enforces their limits.
pub(super) struct ConnectionLimiter {
    limits: Mutex<Limits>,
    taken: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    connections: usize,
    handshakes: usize,
    by_source: HashMap<IpAddr, SourceUsage>,
    by_identity: HashMap<String, VecDeque<(u64, CancellationToken)>>,
    next: u64,
    /// When a handshake last succeeded, or began with no other in progress.
    moved_at: Option<Instant>,
}

/// The connections and handshakes of one source address.
#[derive(Default)]
struct SourceUsage {
    connections: usize,
    handshakes: usize,
}

impl ConnectionLimiter {
    pub(super) fn new(limits: Limits) -> Arc<ConnectionLimiter> {
        Arc::new(ConnectionLimiter {
            limits: Mutex::new(limits),
            taken: Mutex::default(),
        })
    }

    /// Sets the limits for new connections. Open connections are not affected.
    pub(super) fn set_limits(&self, limits: Limits) {
        *self.limits.lock().unwrap_or_else(PoisonError::into_inner) = limits;
    }

    fn limits(&self) -> Limits {
        *self.limits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> MutexGuard<'_, Usage> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Decides whether to admit a connection attempt when its first datagram arrives.
    pub(super) fn admit(self: &Arc<Self>, source: IpAddr, is_proved: bool) -> Admission {
        let source = network_of(source);
        let limits = self.limits();
        let taken = self.lock();
        let own = taken.by_source.get(&source);
        let (connections, handshakes) = own.map_or((0, 0), |own| (own.connections, own.handshakes));
        let full = |of| Admission::Full(Fault::TooManyConnections { of });
        // Handshakes count as connections, so that none is made in vain.
        if taken.connections + taken.handshakes >= limits.connections {
            return full("this replica");
        }
        if connections + handshakes >= limits.per_source {
            return full("this source");
        }
        // Reserve a quarter of the handshake permits for other addresses, so that one stalled client cannot block all.
        if taken.handshakes >= limits.handshakes || handshakes >= limits.handshakes - limits.handshakes / 4 {
            let is_stalled = taken.moved_at.is_none_or(|at| at.elapsed() > STALLED);
            return if is_stalled {
                full("this replica")
            } else {
                Admission::Busy
            };
        }
        if taken.handshakes >= limits.retry_above && !is_proved {
            return Admission::Prove;
        }
        self.enter(taken, source, None)
    }

    /// Decides how a client that is not a marked agent learns that the listener is full. It expects the close code
    /// `busy`, which needs a handshake. It gets one only if no other is in progress, so a storm wastes hardly any.
    pub(super) fn turn_away(self: &Arc<Self>, source: IpAddr, is_proved: bool, fault: Fault) -> Admission {
        let (limits, taken) = (self.limits(), self.lock());
        if taken.handshakes > 0 {
            return Admission::Full(fault);
        }
        if limits.retry_above == 0 && !is_proved {
            return Admission::Prove;
        }
        self.enter(taken, network_of(source), Some(fault))
    }

    fn enter(
        self: &Arc<Self>,
        mut taken: MutexGuard<'_, Usage>,
        source: IpAddr,
        full: Option<Fault>,
    ) -> Admission {
        if taken.handshakes == 0 {
            taken.moved_at = Some(Instant::now());
        }
        taken.handshakes += 1;
        taken.by_source.entry(source).or_default().handshakes += 1;
        Admission::Enter(Handshake {
            limiter: Arc::clone(self),
            source,
            full,
        })
    }
}

/// A permit for one handshake in progress, released on drop.
pub(super) struct Handshake {
    limiter: Arc<ConnectionLimiter>,
    source: IpAddr,
    /// The limit for which the connection must be closed after its handshake.
    pub(super) full: Option<Fault>,
}

impl Handshake {
    /// Exchanges the permit of a completed handshake for a connection permit.
    pub(super) fn done(self) -> ConnectionPermit {
        let limiter = &self.limiter;
        let mut taken = limiter.lock();
        taken.moved_at = Some(Instant::now());
        taken.by_source.entry(self.source).or_default().connections += 1;
        taken.connections += 1;
        taken.next += 1;
        let id = taken.next;
        drop(taken);
        ConnectionPermit {
            limiter: Arc::clone(limiter),
            source: self.source,
            identity: None,
            id,
            replaced: CancellationToken::new(),
        }
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        let mut taken = self.limiter.lock();
        taken.handshakes -= 1;
        if let Some(source_usage) = taken.by_source.get_mut(&self.source) {
            source_usage.handshakes -= 1;
        }
        forget_idle(&mut taken, self.source);
    }
}

fn forget_idle(taken: &mut Usage, source: IpAddr) {
    let is_idle = |source_usage: &SourceUsage| source_usage.connections == 0 && source_usage.handshakes == 0;
    if taken.by_source.get(&source).is_some_and(is_idle) {
        taken.by_source.remove(&source);
    }
}

/// A permit for one open connection, released on drop.
pub(super) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    source: IpAddr,
    /// The peer's identity, once it is known.
    identity: Option<String>,
    id: u64,
    replaced: CancellationToken,
}

impl ConnectionPermit {
    /// Counts the connection towards the limit of `identity`, and evicts its oldest connection if the limit is
    /// exceeded. A reconnecting node therefore need not wait for dead connections to time out. Call this only after
    /// admission, so that a revoked certificate cannot evict valid connections.
    pub(super) fn belongs_to(&mut self, identity: String) {
        let mut taken = self.limiter.lock();
        let same = taken.by_identity.entry(identity.clone()).or_default();
        same.push_back((self.id, self.replaced.clone()));
        if same.len() > self.limiter.limits().per_identity
            && let Some((_, oldest)) = same.pop_front()
        {
            oldest.cancel();
        }
        drop(taken);
        self.identity = Some(identity);
    }

    /// Completes when a newer connection of the same identity evicts this connection.
    pub(super) async fn replaced(&self) {
        self.replaced.cancelled().await;
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut taken = self.limiter.lock();
        taken.connections -= 1;
        if let Some(source_usage) = taken.by_source.get_mut(&self.source) {
            source_usage.connections -= 1;
        }
        forget_idle(&mut taken, self.source);
        if let Some(identity) = &self.identity
            && let Some(same) = taken.by_identity.get_mut(identity)
        {
            same.retain(|(id, _)| *id != self.id);
            if same.is_empty() {
                taken.by_identity.remove(identity);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
    const THERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    fn limiter() -> Arc<ConnectionLimiter> {
        ConnectionLimiter::new(Limits {
            connections: 100,
            per_identity: 1,
            per_source: 100,
            streams: 4,
            handshakes: 8,
            retry_above: 2,
            handshake: Duration::from_secs(1),
            idle: Duration::from_secs(1),
            keepalive: Duration::from_secs(1),
            message: 1024,
        })
    }

    fn enter(limiter: &Arc<ConnectionLimiter>, source: IpAddr) -> Handshake {
        match limiter.admit(source, true) {
            Admission::Enter(handshake) => handshake,
            _ => panic!("no handshake"),
        }
    }

    #[test]
    fn lowered_connection_limit_includes_connections_that_are_already_open() {
        let limiter = limiter();
        let connect = || match limiter.admit(HERE, true) {
            Admission::Enter(handshake) => Some(handshake.done()),
            _ => None,
        };
        let open = connect().unwrap();
        limiter.set_limits(Limits {
            connections: 1,
            ..limiter.limits()
        });
        assert!(connect().is_none());
        drop(open);
        assert!(connect().is_some());
    }

    #[test]
    fn address_validation_is_required_when_many_handshakes_are_in_progress() {
        let limiter = limiter();
        let held: Vec<Handshake> = (0..2).map(|_| enter(&limiter, HERE)).collect();
        assert!(matches!(limiter.admit(THERE, false), Admission::Prove));
        assert!(matches!(limiter.admit(THERE, true), Admission::Enter(_)));
        drop(held);
        assert!(matches!(limiter.admit(THERE, false), Admission::Enter(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn one_source_cannot_use_all_handshakes_and_stalled_ones_send_nodes_to_grpc() {
        let limiter = limiter();
        let _held: Vec<Handshake> = (0..6).map(|_| enter(&limiter, HERE)).collect();
        assert!(matches!(limiter.admit(HERE, true), Admission::Busy));
        let _others: Vec<Handshake> = (0..2).map(|_| enter(&limiter, THERE)).collect();
        assert!(
            matches!(limiter.admit(THERE, true), Admission::Busy),
            "there are eight"
        );
        tokio::time::advance(STALLED * 2).await;
        assert!(matches!(limiter.admit(THERE, true), Admission::Full(_)));
    }

    #[test]
    fn full_listener_refuses_before_the_handshake_until_a_connection_ends() {
        let limiter = limiter();
        limiter.set_limits(Limits {
            connections: 3,
            per_source: 2,
            ..limiter.limits()
        });
        let full = |source| match limiter.admit(source, true) {
            Admission::Full(Fault::TooManyConnections { of }) => of,
            _ => "",
        };
        let (first, _under_way) = (enter(&limiter, HERE).done(), enter(&limiter, HERE));
        assert_eq!(full(HERE), "this source");
        let _third = enter(&limiter, THERE).done();
        assert_eq!(full(THERE), "this replica");
        drop(first);
        assert_eq!(full(HERE), "");
    }

    #[test]
    fn full_listener_validates_an_address_before_the_handshake_that_turns_it_away() {
        let limiter = limiter();
        limiter.set_limits(Limits {
            retry_above: 0,
            ..limiter.limits()
        });
        let turn_away = |is_proved| limiter.turn_away(HERE, is_proved, Fault::TooManyConnections { of: "" });
        assert!(matches!(turn_away(false), Admission::Prove));
        let first = turn_away(true);
        assert!(matches!(&first, Admission::Enter(handshake) if handshake.full.is_some()));
        assert!(matches!(turn_away(true), Admission::Full(_)));
    }

    #[test]
    fn identity_at_its_connection_limit_loses_its_oldest_connection() {
        let limiter = limiter();
        let mut old = enter(&limiter, HERE).done();
        old.belongs_to("a".to_owned());
        let mut new = enter(&limiter, THERE).done();
        assert!(
            !old.replaced.is_cancelled(),
            "whose the newer one is, is not known yet"
        );
        new.belongs_to("a".to_owned());
        assert!(old.replaced.is_cancelled() && !new.replaced.is_cancelled());
        drop((old, new));
        let taken = limiter.lock();
        assert!(taken.by_identity.is_empty() && taken.by_source.is_empty() && taken.handshakes == 0);
    }
}
