//! Makes the connection for the agent's next session, and records the way that it took.

use std::time::Duration;

use futures::future::OptionFuture;
use palyra_client::{ConnectErrorKind, Connection};
use palyra_pki::deferral::Deferral;
use palyra_worker::LeaseManager;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::Agent;
use crate::agent::connection::session::{End, register};
use crate::agent::connection::transport::{self, Dialled, Way};
use crate::data_dir::KnownReplica;
use crate::network;

/// The error code for a server whose certificate does not chain to a trusted root CA.
const UNKNOWN_ROOT: &str = "N0901";
/// The longest deferral that a worker with leases follows.
const WORKER_DELAY: Duration = Duration::from_millis(250);
/// Likewise for a node with a running job or an unreported result.
const JOB_DELAY: Duration = Duration::from_secs(2);

impl Agent {
    /// Connects to `replica`, and registers the node if it has not done so yet.
    pub(super) async fn connect(&mut self, replica: &KnownReplica) -> std::result::Result<Connection, End> {
        if let Some((_, connection)) = self.link.ready.take().filter(|(to, _)| to == replica) {
            self.note_way(replica, matches!(connection, Connection::Quic(_)));
            return Ok(connection);
        }
        let turn = OptionFuture::from(self.link.dials.map(Semaphore::acquire)).await;
        let way = self.transport.way(replica, Instant::now());
        self.status.send_modify(|status| {
            status.state = "connecting".to_owned();
            status.endpoint = address_of(replica, way == Way::Quic);
        });
        let dialled = tokio::select! {
            dialled = transport::dial(self.credentials.as_mut(), replica, &way) => dialled,
            () = self.shutdown.changes() => return Err(End::Stopped),
        };
        drop(turn);
        let Dialled {
            connection,
            quic_failed,
        } = dialled.map_err(|error| match error.kind {
            ConnectErrorKind::Refused => End::CredentialRefused(error.to_string()),
            ConnectErrorKind::WrongServer => End::lost(wrong_server(&error)),
            ConnectErrorKind::Unreachable => error
                .deferral()
                .map_or_else(|| End::lost(error.to_string()), End::Deferred),
        })?;
        self.note_quic(replica, way, quic_failed);
        let over_quic = matches!(connection, Connection::Quic(_));
        self.note_way(replica, over_quic);
        if !self.registered {
            register(self, &connection).await?;
        }
        Ok(connection)
    }

    /// Records whether QUIC worked for a connection that was dialled this `way`.
    pub(crate) fn note_quic(&mut self, replica: &KnownReplica, way: Way, quic_failed: Option<String>) {
        self.why_no_quic = match (quic_failed, way) {
            (Some(why), _) => {
                let why = self.transport.failed(&replica.quic_addr, &why, Instant::now());
                tracing::warn!(why, "falling back to gRPC");
                why
            }
            (None, Way::Grpc(why)) => why,
            (None, Way::Either | Way::Quic) => {
                self.transport.works(&replica.quic_addr);
                String::new()
            }
        };
    }

    /// Follows a replica's deferral. A node with leases or jobs tries again soon, because they have deadlines.
    pub(super) fn defer(&mut self, mut deferral: Deferral) {
        if self.manager.as_ref().is_some_and(LeaseManager::is_busy) {
            deferral.after = deferral.after.min(WORKER_DELAY);
        } else if !self.jobs.held().is_empty() {
            deferral.after = deferral.after.min(JOB_DELAY);
        }
        self.route.deferred(Instant::now(), deferral);
    }

    /// Whether this node can choose its replica, and loses nothing by changing it.
    pub(crate) fn may_move(&self) -> bool {
        let is_direct = !self.link.is_routed && self.transport.detour_until().is_none();
        let is_direct = is_direct && !self.ways.is_shared(self.route.replicas());
        is_direct && !self.link.is_service && !palyra_client::link::is_metered()
    }

    /// Records which way a new connection took, in the status, the fallback text and the data directory.
    fn note_way(&mut self, replica: &KnownReplica, over_quic: bool) {
        let taken = self
            .credentials
            .taken()
            .filter(|taken| !over_quic && !network::is_plain(taken));
        let is_detour = taken.as_ref().is_some_and(|taken| !taken.is_best);
        self.transport.set_detour(is_detour, Instant::now());
        self.ways.set_last(&self.data, taken.as_ref());
        self.status.send_modify(|status| {
            status.way = if over_quic { "quic" } else { "tcp" }.to_owned();
            status.endpoint = address_of(replica, over_quic);
            status.proxy = String::new();
            if let Some(taken) = &taken {
                status.way = taken.way.to_string();
                status.endpoint = taken.address.clone();
                status.proxy = taken.proxy.clone();
            }
        });
        self.fallback = match &taken {
            Some(taken) => transport::explain(self.why_no_quic.clone(), taken),
            None => self.why_no_quic.clone(),
        };
    }
}

/// Describes a connection error. An unknown root CA means a different cluster, or a rotation that the node missed.
fn wrong_server(error: &palyra_client::ConnectError) -> String {
    match &error.chain {
        Some(palyra_pki::ChainError::UnknownIssuer { .. }) => format!(
            "{UNKNOWN_ROOT}: {error}; if the cluster's root was rotated while this node was away, pair it again: \
             palyra node pair --replace"
        ),
        _ => error.to_string(),
    }
}

/// Formats the replica's address for the status.
fn address_of(replica: &KnownReplica, over_quic: bool) -> String {
    if over_quic {
        format!("{}/udp", replica.quic_addr)
    } else {
        replica.node_addr.clone()
    }
}
