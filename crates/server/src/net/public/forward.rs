//! Forwards a node's end of a byte stream to the replica at which the operator waits.
//!
//! A load balancer may send the two ends of a stream to different replicas. The node's TLS still ends at the operator's
//! replica, which authenticates it, so the forwarding replica can neither read the bytes nor vouch for them.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use palyra_control::{Control, Pipe};
use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::TcpStream;

use crate::net::listener::set_options;

/// Connects to the advertised node listener of a member of the cluster.
pub(super) async fn connect(control: &Control, id: u64, limit: Duration) -> io::Result<TcpStream> {
    let member = control.endpoints().into_iter().find(|one| one.replica_id == id);
    let member = member.ok_or_else(|| io::Error::other("it is not a member"))?;
    let tcp = tokio::time::timeout(limit, TcpStream::connect(member.node_addr)).await??;
    set_options(&tcp)?;
    Ok(tcp)
}

/// Copies bytes in both directions until both have ended or one fails.
pub(super) async fn copy(client: Box<dyn Pipe>, replica: TcpStream) {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_replica, mut to_replica) = replica.into_split();
    let up = pin!(async {
        tokio::io::copy(&mut from_client, &mut to_replica).await?;
        to_replica.shutdown().await
    });
    let down = pin!(async {
        tokio::io::copy(&mut from_replica, &mut to_client).await?;
        to_client.shutdown().await.map(|()| from_replica)
    });
    match select(up, down).await {
        Either::Left((Ok(()), down)) => drop(down.await),
        // The replica has only stopped sending, or it has refused the client, which could then stay forever. In the
        // second case the next keep-alive probe fails.
        Either::Right((Ok(from_replica), up)) => {
            drop(select(up, pin!(from_replica.ready(Interest::ERROR))).await)
        }
        Either::Left((Err(_), _)) | Either::Right((Err(_), _)) => {}
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn forwarded_stream_continues_after_the_replica_stops_sending_and_ends_when_it_resets() {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpStream::connect(socket.local_addr().unwrap()).await.unwrap();
        let (mut replica, _) = socket.accept().await.unwrap();
        let (mut client, pipe) = tokio::io::duplex(64);
        let copying = tokio::spawn(copy(Box::new(pipe), tcp));
        replica.shutdown().await.unwrap();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        client.write_u8(7).await.unwrap();
        assert_eq!(replica.read_u8().await.unwrap(), 7);
        socket2::SockRef::from(&replica)
            .set_linger(Some(Duration::ZERO))
            .unwrap();
        drop(replica);
        tokio::time::timeout(Duration::from_secs(30), copying)
            .await
            .unwrap()
            .unwrap();
    }
}
