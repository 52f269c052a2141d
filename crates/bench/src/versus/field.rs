//! Runs both systems of a comparison ([`Field`]): Palyra with paired nodes, and optionally etcd.
//!
//! In both, connections are spread round robin over the members, starting with the leader. The systems alternate
//! rounds.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use palyra_client::{ConnectOptions, Connection, connect};
use palyra_testkit::{Cluster, Identity, Settings};
use rustls::ClientConfig;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::drive::{Client, round};
use super::etcd::Etcd;
use super::machine::{Machine, Ours};
use super::record::{Putter, Way, Writer};
use super::{Compared, Shape, Side, tell_round};
use crate::report::Report;
use crate::sim::pair::identities;
use crate::spread::Spread;
use crate::{Keep, say};

/// Timeout for the replicas to be healthy.
const WHOLE: Duration = Duration::from_secs(60);
const MEMBERS: u16 = 3;

/// The system to compare with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Peer {
    /// Three members with TLS, using the `etcd` in PATH.
    Etcd,
}

/// The members that clients connect to, in both systems.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum At {
    /// All members round robin, starting with the leader.
    #[default]
    All,
    /// Only the leader.
    Leader,
    /// Only followers.
    Followers,
}

impl At {
    fn members(self, leader: u16) -> Vec<u16> {
        let others = (1..=MEMBERS).filter(|member| *member != leader);
        match self {
            At::All => std::iter::once(leader).chain(others).collect(),
            At::Leader => vec![leader],
            At::Followers => others.collect(),
        }
    }
}

/// The running systems under test.
pub(crate) struct Field {
    /// The Palyra cluster.
    pub(crate) cluster: Cluster,
    /// Identities of the paired nodes.
    pub(crate) identities: Vec<Identity>,
    /// The etcd cluster, if a comparison was requested.
    pub(crate) etcd: Option<Etcd>,
    /// The members that clients connect to.
    pub(crate) at: At,
    /// Time taken to establish the nodes' connections.
    connected: Mutex<Spread>,
}

impl Field {
    /// Starts three replicas, pairs `nodes` nodes, and starts etcd if requested.
    pub(crate) async fn open(nodes: u32, against: Option<Peer>, settings: Settings) -> Result<Field> {
        let cluster = Cluster::temporary(settings).await?;
        say(&format!("pairing {nodes} nodes"));
        let identities = identities(&cluster, usize::try_from(nodes)?).await?;
        let etcd = match against {
            Some(Peer::Etcd) => Some(Etcd::start(cluster.dir()).await?),
            None => None,
        };
        Ok(Field {
            cluster,
            identities,
            etcd,
            at: At::default(),
            connected: Mutex::default(),
        })
    }

    /// Returns the addresses of the replicas that clients connect to.
    async fn addresses(&self) -> Result<Vec<String>> {
        let leader = u16::try_from(self.cluster.settled(WHOLE).await?.leader_id)?;
        let members = self.at.members(leader).into_iter();
        Ok(members.map(|id| self.cluster.node_address(id.into())).collect())
    }

    /// Opens `count` connections, each with its own node identity, round robin over the replicas.
    pub(crate) async fn as_nodes(&self, count: u32) -> Result<Vec<(Channel, &Identity)>> {
        let mut open = Vec::new();
        let addresses = self.addresses().await?;
        let dealt = self.identities.iter().zip(addresses.iter().cycle());
        for (identity, address) in dealt.take(usize::try_from(count)?) {
            let begun = Instant::now();
            let channel = connected(address, &identity.tls).await?;
            let took = begun.elapsed();
            self.connected
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .record(took);
            open.push((channel, identity));
        }
        Ok(open)
    }

    /// Opens `count` connections as the first operator, round robin over the replicas.
    pub(crate) async fn as_operator(&self, count: u32) -> Result<Vec<Channel>> {
        let (own, trust) = self.cluster.operator()?.for_tls()?;
        let tls = connect::mutual(trust, own, None)?;
        let mut open = Vec::new();
        let addresses = self.addresses().await?;
        for address in addresses.iter().cycle().take(usize::try_from(count)?) {
            open.push(connected(address, &tls).await?);
        }
        Ok(open)
    }

    /// Creates clients that update node registrations. They share `connections` connections, and use unary calls if
    /// `calls` is set.
    pub(crate) async fn writers(
        &self,
        clients: u32,
        connections: u32,
        bytes: usize,
        calls: bool,
    ) -> Result<Vec<Writer>> {
        let mut open = Vec::new();
        for (channel, identity) in self.as_nodes(connections).await? {
            let way = if calls {
                Way::Call(Connection::Grpc(channel))
            } else {
                Way::session(channel, identity).await?
            };
            open.push((way, identity.device_id.clone()));
        }
        let writer = |(number, (way, device_id)): (u32, &(Way, String))| Writer {
            way: way.clone(),
            device_id: device_id.clone(),
            name: format!("c{number}"),
            bytes,
            turn: 0,
        };
        Ok((0..clients).zip(open.iter().cycle()).map(writer).collect())
    }

    /// Creates etcd clients that each put values under their own key. Returns `None` without etcd.
    pub(crate) async fn putters(
        &self,
        clients: u32,
        connections: u32,
        bytes: usize,
    ) -> Result<Option<Vec<Putter>>> {
        let Some(etcd) = &self.etcd else { return Ok(None) };
        let members = self.at.members(etcd.leader().await?);
        let mut open = Vec::new();
        for member in members.iter().cycle().take(usize::try_from(connections)?) {
            open.push(etcd.client(*member).await?);
        }
        let putter = |(number, client): (u32, &super::etcd::Client)| Putter {
            client: client.clone(),
            key: format!("nodes/{number:016}"),
            bytes,
            turn: 0,
        };
        Ok(Some((0..clients).zip(open.iter().cycle()).map(putter).collect()))
    }

    /// Runs all rounds for one client count, alternating between Palyra and etcd. `ours` stays connected afterwards.
    pub(crate) async fn compare<O: Client, T: Client>(
        &self,
        shape: &Shape,
        clients: u32,
        ours: &mut Vec<O>,
        mut theirs: Option<Vec<T>>,
    ) -> Result<Compared> {
        let mut compared = Compared {
            clients,
            ours: Side::default(),
            peer: theirs.is_some().then(Side::default),
            machine: Machine::default(),
        };
        for _ in 0..shape.rounds {
            compared.machine.look(self.cluster.dir()).await?;
            let (back, done) = round(std::mem::take(ours), shape.times(), shape.rate).await?;
            *ours = back;
            tell_round("palyra", &done)?;
            compared.ours.add(done);
            if let (Some(running), Some(side)) = (theirs.take(), &mut compared.peer) {
                let (back, done) = round(running, shape.times(), shape.rate).await?;
                theirs = Some(back);
                tell_round("etcd", &done)?;
                side.add(done);
            }
        }
        Ok(compared)
    }

    /// Reports the hardware's limits next to the results for the smallest client count, then stops both systems.
    pub(crate) async fn close(self, report: &mut Report, compared: &[Compared], keep: Keep) -> Result<()> {
        if let Some(fewest) = compared.iter().min_by_key(|one| one.clients) {
            let connected = self.connected.lock().unwrap_or_else(PoisonError::into_inner);
            let ours = Ours {
                clients: fewest.clients,
                operation_us: fewest.ours.figures().p50_us,
                connection_us: connected.quantile_us(0.5),
            };
            fewest.machine.tell(report, Some(ours));
        } else {
            let mut machine = Machine::default();
            machine.look(self.cluster.dir()).await?;
            machine.tell(report, None);
        }
        if let Some(etcd) = self.etcd {
            report.fact("peer_version", format!("etcd {}", etcd.version()));
            etcd.stop().await?;
        }
        keep.end(self.cluster).await
    }
}

/// Connects with a long timeout, because the machine may be opening a thousand other connections.
pub(crate) async fn connected(address: &str, tls: &Arc<ClientConfig>) -> Result<Channel> {
    let options = ConnectOptions {
        connect_timeout: Duration::from_secs(20),
        ..ConnectOptions::default()
    };
    connect::connect(address, tls, &options)
        .await
        .with_context(|| format!("no connection to {address}"))
}
