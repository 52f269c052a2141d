//! Clients for the growth benchmark: nodes that update their registration, and operators that submit jobs.
//!
//! Every write changes the state. A client whose replica is down switches to another, and its unfinished operation
//! counts as failed.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use palyra_client::error::Failure;
use palyra_client::{Client as Operator, ConnectOptions, Connection, connect};
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_testkit::{Cluster, Identity, Transport};
use rustls::ClientConfig;
use tokio::time::sleep;

use crate::versus::drive;
use crate::versus::record::{registration, told};

/// Size of a registration's labels, in bytes.
const BYTES: usize = 256;
/// Backoff after a failure. Without it, a dead replica would cause thousands of errors per second.
const PAUSE: Duration = Duration::from_millis(50);
/// Deadline of a job for an offline node. It is short so that jobs expire soon after their round.
const DISPATCH_MS: u64 = 2_000;

/// A node that changes its registration.
pub(crate) struct NodeWriter {
    addresses: Arc<Vec<String>>,
    /// Index of the replica in use.
    at: usize,
    tls: Arc<ClientConfig>,
    connection: Option<Connection>,
    device_id: String,
    name: String,
    turn: u64,
}

impl NodeWriter {
    /// Connects one writer per identity, round robin over the replicas. `round` makes node names unique to this run.
    pub(crate) async fn all(
        cluster: &Cluster,
        identities: &[Identity],
        round: &str,
    ) -> Result<Vec<NodeWriter>> {
        let addresses = Arc::new(cluster.addresses(Transport::Grpc));
        let mut all = Vec::new();
        for (at, identity) in identities.iter().enumerate() {
            let mut one = NodeWriter {
                addresses: Arc::clone(&addresses),
                at,
                tls: Arc::clone(&identity.tls),
                connection: None,
                device_id: identity.device_id.clone(),
                name: format!("{round}{at}"),
                turn: 0,
            };
            one.connect().await?;
            all.push(one);
        }
        Ok(all)
    }

    async fn connect(&mut self) -> Result<()> {
        let options = ConnectOptions {
            connect_timeout: Duration::from_secs(5),
            ..ConnectOptions::default()
        };
        let address = &self.addresses[self.at % self.addresses.len()];
        let channel = connect::connect(address, &self.tls, &options).await?;
        self.connection = Some(Connection::Grpc(channel));
        Ok(())
    }
}

impl drive::Client for NodeWriter {
    async fn once(&mut self) -> Result<()> {
        self.turn += 1;
        if self.connection.is_none()
            && let Err(error) = self.connect().await
        {
            self.at += 1;
            sleep(PAUSE).await;
            return Err(error);
        }
        let Some(connection) = &self.connection else {
            bail!("no connection");
        };
        let request = registration(&self.device_id, &self.name, self.turn, BYTES);
        let Err(failure) = connection.register(request).await else {
            return Ok(());
        };
        if matches!(failure, Failure::Lost { .. }) {
            self.connection = None;
            self.at += 1;
        }
        sleep(PAUSE).await;
        Err(told(failure))
    }
}

/// An operator that submits each job to a different node. The nodes are offline, so jobs stay queued until they expire.
pub(crate) struct Dispatcher {
    operator: Operator,
    nodes: Arc<Vec<String>>,
    at: usize,
    step: usize,
}

impl Dispatcher {
    /// Creates `count` operator clients, and divides the target nodes among them.
    pub(crate) fn all(cluster: &Cluster, nodes: &Arc<Vec<String>>, count: usize) -> Result<Vec<Dispatcher>> {
        let ids = cluster.ids();
        let one = |at: usize| {
            Ok(Dispatcher {
                operator: cluster.client_of(&ids[at % ids.len()..][..1])?,
                nodes: Arc::clone(nodes),
                at,
                step: count,
            })
        };
        (0..count).map(one).collect()
    }
}

impl drive::Client for Dispatcher {
    async fn once(&mut self) -> Result<()> {
        self.at += self.step;
        let request = InvokeRequest {
            device_id: self.nodes[self.at % self.nodes.len()].clone(),
            capability: "echo".to_owned(),
            payload: "{}".into(),
            timeout_ms: DISPATCH_MS,
            ..Default::default()
        };
        self.operator.invoke(request).await?;
        Ok(())
    }
}
