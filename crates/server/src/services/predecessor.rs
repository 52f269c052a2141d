//! Lets a restored cluster and the cluster that it came from notice each other, because nodes trust both.
//!
//! Each replica of the restored cluster dials the former replicas' peer addresses. A completed TLS handshake proves
//! that the former replica is running, and the protocol name [`ALPN_SUCCESSOR`] tells it who has called. Nothing else
//! is exchanged. Neither side stops: the restore may be a drill, and the old cluster the one in use.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use palyra_control::Control;
use palyra_pki::tls::ALPN_H2;
use palyra_replica::Replica;
use palyra_state::cluster::{self, ReplicaStatus};
use palyra_state::{backup, limits};
use rustls_pki_types::ServerName;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::net::listener::Peer;
use crate::net::tls::{ALPN_SUCCESSOR, Tls};

/// How long after a restore the former addresses are dialled. They may belong to other machines later.
const LOOK_FOR: u64 = 90 * limits::DAY;
/// The timeout for the TCP connection and TLS handshake together.
const CONNECT: Duration = Duration::from_secs(3);

/// Looks for running replicas of the predecessor at this interval, until it is dropped. Zero turns that off.
pub(crate) async fn look_for(replica: Replica, control: Control, tls: Arc<Tls>, interval: Duration) {
    if interval.is_zero() {
        return;
    }
    loop {
        let former = former_replicas(&replica);
        let answers = join_all(former.iter().map(|record| is_running(&tls, record))).await;
        let running = former.iter().zip(answers).filter(|(_, is_running)| *is_running);
        let names = running.map(|(record, _)| format!("{} at {}", record.name, record.addresses.peer));
        control.note_predecessors(names.collect());
        if former.is_empty() && backup::restoration(&replica.view()).is_some() {
            return;
        }
        tokio::time::sleep(interval).await;
    }
}

/// Returns the replicas that the last restore removed, unless it was long ago.
fn former_replicas(replica: &Replica) -> Vec<cluster::Replica> {
    let view = replica.view();
    let recent =
        backup::restoration(&view).filter(|restored| palyra_state::clock(&view) < restored.at + LOOK_FOR);
    let Some(restored) = recent else {
        return Vec::new();
    };
    let mut records = cluster::replicas(&view);
    records.retain(|record| record.id < restored.first_replica && record.removed_at == restored.at);
    records
}

async fn is_running(tls: &Tls, former: &cluster::Replica) -> bool {
    let greet = async {
        let mut config = (*tls.client_of(former.id)?).clone();
        // Release 0.4.0 knows only the second name. It is then found, but does not learn who has called.
        config.alpn_protocols = vec![ALPN_SUCCESSOR.to_vec(), ALPN_H2.to_vec()];
        let tcp = TcpStream::connect(&former.addresses.peer).await?;
        let name = ServerName::IpAddress(tcp.peer_addr()?.ip().into());
        let mut stream = TlsConnector::from(Arc::new(config)).connect(name, tcp).await?;
        // Wait for the other side to close, because a reset could discard the end of the handshake there.
        let _ = stream.shutdown().await;
        let _ = tokio::time::timeout(CONNECT / 3, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
        anyhow::Ok(())
    };
    matches!(tokio::time::timeout(CONNECT, greet).await, Ok(Ok(())))
}

/// Records the call of a successor. A replica that this cluster has removed is not believed.
pub(crate) fn greeted_by(peer: &Peer, replica: &Replica, control: &Control) {
    let id = peer
        .identity
        .as_ref()
        .and_then(|identity| identity.id.id().parse().ok());
    let record = id.and_then(|id| cluster::replica(&replica.view(), id));
    if record.is_none_or(|record| record.status() != ReplicaStatus::Removed) {
        control.note_successor(peer.source.ip().to_string());
    }
}
