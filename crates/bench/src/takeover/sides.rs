//! Finds, kills and transfers the leader, in both Palyra and etcd.

use std::time::Duration;

use anyhow::{Result, anyhow};
use palyra_client::Connection;
use palyra_testkit::{Cluster, Identity};
use tokio::time::{Instant, sleep};

use super::{System, Writer};
use crate::versus::drive::Client;
use crate::versus::etcd::Etcd;
use crate::versus::field::connected;
use crate::versus::record::{self, Putter, Way};

/// Timeout for a cluster to recover.
const WHOLE: Duration = Duration::from_secs(60);
const BYTES: usize = 256;

/// The Palyra cluster, with one node identity per replica.
pub(super) struct Palyra<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) identities: &'a [Identity],
}

impl Writer for record::Writer {
    async fn write(mut self, number: u64) -> Result<()> {
        self.turn = number;
        self.once().await
    }
}

impl System for Palyra<'_> {
    type Writer = record::Writer;
    const NAME: &'static str = "palyra";

    async fn leader(&self) -> Result<u16> {
        Ok(u16::try_from(self.cluster.settled(WHOLE).await?.leader_id)?)
    }

    async fn writer(&self, member: u16) -> Result<record::Writer> {
        let identity = self.identities.get(usize::from(member) - 1);
        let identity = identity.ok_or_else(|| anyhow!("no node for replica {member}"))?;
        let address = self.cluster.node_address(member.into());
        Ok(record::Writer {
            way: Way::Call(Connection::Grpc(connected(&address, &identity.tls).await?)),
            device_id: identity.device_id.clone(),
            name: format!("r{member}"),
            bytes: BYTES,
            turn: 0,
        })
    }

    async fn kill(&mut self, member: u16) -> Result<Instant> {
        self.cluster.kill(member.into()).await
    }

    async fn restart(&mut self, member: u16) -> Result<()> {
        self.cluster.start_replica(member.into()).await?;
        self.cluster.settled(WHOLE).await.map(drop)
    }

    async fn hand_over(&self, _: u16, to: u16) -> Result<()> {
        self.cluster.client()?.transfer_leader(to.into()).await?;
        Ok(())
    }
}

impl Writer for Putter {
    async fn write(mut self, number: u64) -> Result<()> {
        self.turn = number;
        self.once().await
    }
}

impl System for Etcd {
    type Writer = Putter;
    const NAME: &'static str = "etcd";

    async fn leader(&self) -> Result<u16> {
        Etcd::leader(self).await
    }

    async fn writer(&self, member: u16) -> Result<Putter> {
        Ok(Putter {
            client: self.client(member).await?,
            key: format!("takeover/{member}"),
            bytes: BYTES,
            turn: 0,
        })
    }

    async fn kill(&mut self, member: u16) -> Result<Instant> {
        Etcd::kill(self, member).await
    }

    async fn restart(&mut self, member: u16) -> Result<()> {
        self.start_member(member)?;
        self.ready().await?;
        // A member that accepts writes may still be catching up.
        sleep(Duration::from_secs(1)).await;
        Ok(())
    }

    async fn hand_over(&self, from: u16, to: u16) -> Result<()> {
        self.move_leader(from, to).await
    }
}
