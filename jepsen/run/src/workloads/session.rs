//! [`Reconnect`]: how the harness's simulated nodes and workers choose a replica and a transport for each session.

use std::sync::atomic::{AtomicBool, Ordering};

use palyra_client::Connection;
use palyra_proto::node::v1::Capability;
use palyra_testkit::session::End;
use palyra_testkit::{Identity, Transport};

use crate::chance::Chance;
use crate::run::Run;

/// Connects to the replica `at`.
pub(super) async fn connect(
    run: &Run,
    node: &Identity,
    at: u64,
    transport: Transport,
) -> Result<Connection, End> {
    let address = run.cluster.replica(at).node_address(transport);
    node.connect(&address, transport).await
}

/// Draws a transport: QUIC in `percent` of the cases, otherwise gRPC.
pub(super) fn transport(chance: &mut Chance, percent: u64) -> Transport {
    if chance.percent(percent) {
        Transport::Quic
    } else {
        Transport::Grpc
    }
}

/// Whether simulated nodes should keep running. The workload sets `over` to stop them.
pub(super) fn is_wanted(run: &Run, over: &AtomicBool) -> bool {
    !over.load(Ordering::Relaxed) && !run.stop.is_cancelled()
}

/// Connects one node to each replica in turn, and registers it on the first connection that works.
pub(super) struct Reconnect {
    next: u64,
    /// `None` once the node has registered.
    capabilities: Option<Vec<Capability>>,
    labels: Vec<(String, String)>,
}

impl Reconnect {
    /// Creates the reconnect state. `first` is the position, among the members, of the replica to try first.
    pub(super) fn new(first: u64, capabilities: Vec<Capability>) -> Reconnect {
        Reconnect {
            next: first,
            capabilities: Some(capabilities),
            labels: Vec::new(),
        }
    }

    /// Adds a label to the node's registration.
    pub(super) fn with_label(mut self, key: &str, value: &str) -> Reconnect {
        self.labels.push((key.to_owned(), value.to_owned()));
        self
    }

    /// Makes one attempt at the next replica.
    pub(super) async fn connect(
        &mut self,
        run: &Run,
        node: &Identity,
        chance: &mut Chance,
    ) -> Result<Connection, End> {
        let members = run.cluster.replicas();
        let at = members[usize::try_from(self.next).unwrap_or(0) % members.len()];
        self.next += 1;
        let connection = connect(run, node, at, transport(chance, 40)).await?;
        if let Some(capabilities) = self.capabilities.clone() {
            let mut registration = node.registration(capabilities);
            registration.labels.extend(self.labels.iter().cloned());
            node.register(&connection, registration).await?;
            self.capabilities = None;
        }
        Ok(connection)
    }
}
