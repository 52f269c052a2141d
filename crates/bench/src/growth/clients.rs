//! Who writes to a cluster with many nodes: nodes that change their registration, and operators that dispatch to any.
//!
//! What never lives here: when they do. Invariants: every write changes something; a client whose replica is gone
//! goes on at another, and what it could not do counts as failed.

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

/// Bytes of labels of a registration.
const BYTES: usize = 256;
/// Before a client tries again after a failure: a replica that is gone refuses thousands a second.
const PAUSE: Duration = Duration::from_millis(50);
/// Deadline of a dispatch to a node that is not there: it must not outlive its round by much.
const DISPATCH_MS: u64 = 2_000;

/// A node that changes its registration.
pub(crate) struct NodeWriter {
    addresses: Arc<Vec<String>>,
    /// Of the replica that it uses.
    at: usize,
    tls: Arc<ClientConfig>,
    connection: Option<Connection>,
    device_id: String,
    name: String,
    turn: u64,
}

impl NodeWriter {
    /// Connects one for each identity, to all replicas in turn. `round` tells those of one run from earlier ones.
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

/// An operator that dispatches to one node after the other, each time to another. They are not connected: a dispatch
/// waits in its queue until its time is over.
pub(crate) struct Dispatcher {
    operator: Operator,
    nodes: Arc<Vec<String>>,
    at: usize,
    step: usize,
}

impl Dispatcher {
    /// So many, which share the nodes.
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
