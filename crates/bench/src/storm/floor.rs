//! Measures the least that a node's return can cost: its handshake and the commit of its attach, beside an idle fleet.

use std::time::Duration;

use anyhow::Result;
use palyra_testkit::{Cluster, Identity, Transport};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::sim::session::{Session, register};

/// The number of nodes that connect at once. It keeps all cores busy, and stays below every limit.
const AT_ONCE: usize = 96;

/// Returns the time that each of `nodes` adds when they all connect and attach.
pub(super) async fn per_node(
    cluster: &Cluster,
    nodes: &[Identity],
    transport: Transport,
) -> Result<Duration> {
    palyra_client::quic::share_ports(crate::sim::host::PER_PORT);
    let addresses = cluster.addresses(transport);
    let mut fastest = Duration::MAX;
    for round in 0..3 {
        let mut lanes = JoinSet::new();
        let began = Instant::now();
        for (first, address) in addresses.iter().cycle().take(AT_ONCE).cloned().enumerate() {
            let own = Vec::from_iter(nodes.iter().skip(first).step_by(AT_ONCE).cloned());
            lanes.spawn(async move {
                let mut sessions = Vec::new();
                for node in own {
                    let connection = node.connect(&address, transport).await?;
                    if round == 0 {
                        register(&connection, &node).await?;
                    }
                    sessions.push(Session::attach(&connection, &node).await?);
                }
                anyhow::Ok(sessions)
            });
        }
        let sessions = lanes.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
        fastest = fastest.min(began.elapsed());
        drop(sessions);
        // Let the ends of these sessions be committed.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(fastest / u32::try_from(nodes.len())?)
}
