//! [`Probe`]: looks for a better way in the background, while the session runs over a fallback.
//!
//! Invariant: the session is replaced only after a handshake over the better way has succeeded.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use palyra_client::{Connection, way};
use tokio::time::Instant;

use crate::agent::Agent;
use crate::data_dir::KnownReplica;

/// The result of a probe.
pub(crate) struct Found {
    quic_addr: String,
    /// The result of QUIC, if it was tried.
    quic: Option<Result<(), String>>,
    /// Whether a better way over TCP works.
    has_better_path: bool,
}

/// A background connection attempt.
#[derive(Default)]
pub(crate) struct Probe(Option<BoxFuture<'static, Found>>);

impl Probe {
    /// Starts a probe if one is due. `dialled` is the replica that the session's connection was made for.
    pub(crate) fn begin(&mut self, agent: &mut Agent, connection: &Connection, dialled: &KnownReplica) {
        if self.0.is_some() || !matches!(connection, Connection::Grpc(_)) {
            return;
        }
        let now = Instant::now();
        let has_detour = agent.transport.detour_until().is_some();
        let is_due = match agent.transport.detour_until() {
            Some(until) => until <= now,
            None => agent.transport.is_probe_due(dialled, now),
        };
        if !is_due {
            return;
        }
        // Behind a load balancer, another replica than the one dialled may hold the session.
        let serving = agent.route.replica().filter(|_| has_detour);
        let replica = serving.as_ref().unwrap_or(dialled);
        let may_use_quic = agent.transport.may_use_quic(replica);
        let quic = may_use_quic.then(|| agent.credentials.dial_quic(&replica.quic_addr));
        let tls = agent.credentials.tls().filter(|_| has_detour);
        let (address, quic_addr) = (replica.node_addr.parse().ok(), replica.quic_addr.clone());
        let probing = async move {
            let quic = match quic {
                Some(quic) => Some(quic.await.map(drop).map_err(|error| error.cause)),
                None => None,
            };
            let has_better_path = match (tls, address) {
                (Some(tls), Some(address)) if quic != Some(Ok(())) => way::improve(&address, &tls).await,
                _ => false,
            };
            Found {
                quic_addr,
                quic,
                has_better_path,
            }
        };
        self.0 = Some(probing.boxed());
    }

    /// Waits for the probe's result. Never completes if no probe is running. Cancel safe.
    pub(crate) async fn ended(&mut self) -> Found {
        let found = match self.0.as_mut() {
            Some(under_way) => under_way.await,
            None => std::future::pending().await,
        };
        self.0 = None;
        found
    }
}

impl Found {
    /// Records the result. Returns whether to reconnect.
    pub(crate) fn record(self, agent: &mut Agent) -> bool {
        let now = Instant::now();
        match self.quic {
            Some(Ok(())) => {
                tracing::info!(address = self.quic_addr, "QUIC works again");
                agent.transport.works(&self.quic_addr);
                return true;
            }
            Some(Err(why)) => drop(agent.transport.failed(&self.quic_addr, &why, now)),
            None => {}
        }
        if self.has_better_path {
            tracing::info!("a better way to the cluster works again");
        } else if agent.transport.detour_until().is_some() {
            agent.transport.set_detour(true, now);
        }
        self.has_better_path
    }
}
