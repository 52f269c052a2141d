//! [`Door`]: decides who gets a handshake at the listeners for nodes and operators, before any signature is made.
//!
//! The ALPN list of a TCP client selects a [`Lane`], and each lane has its own handshake slots. Nodes' signatures take
//! turns on half of the cores, behind all other work. An agent that finds no slot gets a [`Deferral`] with a delay.
//!
//! Invariant: the ALPN list is only a claim. A node that claims to be an operator is disconnected after its handshake.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use palyra_control::Control;
use palyra_pki::deferral::{Cause, Deferral};
use palyra_pki::tls::{ALPN_AGENT, ALPN_OPERATOR, ALPN_STREAM};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::base::config::Config;
use crate::net::listener::{ConnectionLimiter, ConnectionPermit, Limits, Throttle};
use crate::net::sockets::limits;

/// How many connections beyond the limits are accepted, in case they are operators'.
const SPARE: usize = 64;
/// How many times `limits.handshakes` connections may wait for their lane to be known.
const GREETINGS: usize = 16;
/// How long a client that cannot be deferred waits for a slot. After a second, agents start a second connection.
const SLOT_WAIT: Duration = Duration::from_millis(500);

/// The kind of client that a ClientHello announces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Operator,
    /// Either end of a byte stream, which cannot carry a session.
    Stream,
    /// An agent that understands a [`Deferral`].
    Agent,
    /// Any other client, such as an agent of an earlier release. It shares the slots of agents.
    Unknown,
}

impl Lane {
    /// Returns the lane for the ALPN list of a ClientHello.
    pub(crate) fn of(offered: &[&[u8]]) -> Lane {
        let marks = [
            (ALPN_OPERATOR, Lane::Operator),
            (ALPN_STREAM, Lane::Stream),
            (ALPN_AGENT, Lane::Agent),
        ];
        let found = marks.into_iter().find(|(mark, _)| offered.contains(mark));
        found.map_or(Lane::Unknown, |(_, lane)| lane)
    }
}

/// The handshake slots of one lane.
struct Slots {
    free: Arc<Semaphore>,
    by_source: Arc<ConnectionLimiter>,
    cleared: Throttle,
}

/// One handshake slot, which is free again when this is dropped.
pub(crate) struct Slot {
    pub(crate) permit: ConnectionPermit,
    _free: OwnedSemaphorePermit,
}

impl Slots {
    fn new(limits: Limits) -> Slots {
        Slots {
            free: Arc::new(Semaphore::new(limits.handshakes)),
            by_source: ConnectionLimiter::new(Limits {
                connections: usize::MAX,
                per_source: usize::MAX,
                ..limits
            }),
            cleared: Throttle::default(),
        }
    }

    async fn take(&self, source: IpAddr, max_wait: Duration) -> Option<Slot> {
        let free = match Arc::clone(&self.free).try_acquire_owned() {
            Ok(free) => free,
            Err(_) => {
                if self.cleared.now() {
                    self.by_source.make_room();
                }
                if max_wait.is_zero() {
                    return None;
                }
                let waiting = Arc::clone(&self.free).acquire_owned();
                tokio::time::timeout(max_wait, waiting).await.ok()?.ok()?
            }
        };
        let permit = self.by_source.take(source).ok()?;
        Some(Slot { permit, _free: free })
    }
}

/// The admission of handshakes that the TCP and the QUIC listener share.
pub(crate) struct Door {
    pub(crate) control: Control,
    operators: Slots,
    streams: Slots,
    nodes: Slots,
    turns: Semaphore,
    refused: Throttle,
}

impl Door {
    pub(crate) fn new(control: Control, limits: Limits) -> Arc<Door> {
        let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
        Arc::new(Door {
            control,
            operators: Slots::new(limits),
            streams: Slots::new(limits),
            nodes: Slots::new(limits),
            turns: Semaphore::new((cores / 2).max(1)),
            refused: Throttle::default(),
        })
    }

    /// Returns the limits for connections whose lane is not known yet.
    pub(crate) fn outer_limits(config: &Config) -> Limits {
        let inner = limits(config);
        Limits {
            connections: inner.connections + SPARE,
            per_source: inner.per_source + SPARE,
            handshakes: inner.handshakes * GREETINGS,
            ..inner
        }
    }

    /// Returns a slot for the handshake of the connection that `permit` counts.
    ///
    /// Errors: the connection must be closed, after the deferral is sent if there is one.
    pub(crate) async fn enter(
        &self,
        lane: Lane,
        permit: &ConnectionPermit,
    ) -> Result<Slot, Option<Deferral>> {
        let source = permit.source;
        let is_full = permit.is_among_last(SPARE);
        if is_full && lane != Lane::Operator && self.refused.now() {
            let full =
                "the listener has reached limits.connections, or the source limits.connections_per_source";
            tracing::warn!(listener = "node", %source, full, "connection refused");
        }
        let slot = match lane {
            Lane::Agent => {
                let slot = self.nodes.take(source, Duration::ZERO).await;
                let cause = slot.is_none().then_some(Cause::Busy);
                let deferral = self.control.defer_node(is_full.then_some(Cause::Full).or(cause));
                return slot.filter(|_| deferral.is_none()).ok_or(deferral);
            }
            Lane::Operator => self.operators.take(source, SLOT_WAIT).await,
            _ if is_full => None,
            Lane::Stream => {
                self.streams
                    .take(source, self.streams.by_source.limits().handshake)
                    .await
            }
            Lane::Unknown => self.nodes.take(source, SLOT_WAIT).await,
        };
        slot.ok_or(None)
    }

    /// Runs the part of a node's handshake that signs, once the work that is ready has run.
    pub(crate) async fn in_turn<T>(&self, sign: impl FnOnce() -> T) -> T {
        let _turn = self.turns.acquire().await;
        tokio::task::yield_now().await;
        self.control.count_handshake();
        sign()
    }
}
