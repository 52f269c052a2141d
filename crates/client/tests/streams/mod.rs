//! Tests of how both ends of a byte stream choose a replica, against fake replicas that echo or refuse.

use palyra_client::{ByteStream, Class, Client, ConnectOptions, Endpoints, connect, stream};
use palyra_pki::tls::{ALPN_H2, ALPN_STREAM};
use palyra_proto::stream::v1::{Dial, Welcome};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::replica::Cluster;

/// An address at which nothing listens.
const DOWN: &str = "127.0.0.1:1";

fn refusal(code: &str, class: &str, retry: bool) -> Welcome {
    Welcome {
        code: code.to_owned(),
        class: class.to_owned(),
        retry,
        ..Welcome::default()
    }
}

/// Starts a replica that gives one response to each connection, then echoes one byte and cuts the connection.
async fn replica(cluster: &Cluster, alpn: &[u8], responses: Vec<Welcome>) -> String {
    let acceptor = TlsAcceptor::from(cluster.mutual_tls(alpn));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        for response in responses {
            let mut tls = acceptor.accept(listener.accept().await?.0).await?;
            let mut hello = vec![0; tls.read_u32().await? as usize];
            tls.read_exact(&mut hello).await?;
            tls.write_u32(u32::try_from(response.encoded_len()).unwrap())
                .await?;
            tls.write_all(&response.encode_to_vec()).await?;
            if let Ok(byte) = tls.read_u8().await {
                tls.write_u8(byte).await?;
            }
        }
        std::io::Result::Ok(())
    });
    address
}

fn client(cluster: &Cluster, addresses: &[&str]) -> Client {
    let endpoints = Endpoints::new(addresses).unwrap();
    Client::new(&cluster.credential(), Some(endpoints), ConnectOptions::default()).unwrap()
}

async fn echoes_and_is_cut(mut stream: ByteStream) {
    stream.write_u8(7).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 7);
    let cut = stream.read(&mut [0]).await.unwrap_err();
    assert_eq!(cut.to_string(), "the stream was cut");
}

#[tokio::test]
async fn operator_skips_replicas_that_are_down_old_or_unreachable_for_the_node() {
    let cluster = Cluster::new();
    let hidden = replica(
        &cluster,
        ALPN_STREAM,
        vec![refusal("E2203", "precondition", true)],
    )
    .await;
    let old = replica(&cluster, ALPN_H2, vec![Welcome::default()]).await;
    let moving = vec![refusal("E2202", "unavailable", true), Welcome::default()];
    let good = replica(&cluster, ALPN_STREAM, moving).await;
    let client = client(&cluster, &[&hidden, DOWN, &old, &good]);
    echoes_and_is_cut(client.connect_run("r").await.unwrap()).await;
}

#[tokio::test]
async fn operator_does_not_repeat_a_denied_or_limited_request() {
    let cluster = Cluster::new();
    for (code, class, retry) in [("E2200", Class::Denied, false), ("E1095", Class::Exhausted, true)] {
        let responses = vec![refusal(code, class.as_str(), retry), Welcome::default()];
        let address = replica(&cluster, ALPN_STREAM, responses).await;
        let error = client(&cluster, &[&address]).connect_run("r").await.unwrap_err();
        assert_eq!((error.code.as_str(), error.class), (code, class));
    }
    let old = replica(&cluster, ALPN_H2, vec![Welcome::default()]).await;
    let error = client(&cluster, &[&old]).connect_run("r").await.unwrap_err();
    assert!(error.message.ends_with("does not support streams"), "{error}");
}

#[tokio::test]
async fn node_retries_a_load_balancer_when_the_advertised_address_is_down() {
    let cluster = Cluster::new();
    let wrong = refusal("E2205", "expired", true);
    let balancer = replica(
        &cluster,
        ALPN_STREAM,
        vec![wrong.clone(), wrong, Welcome::default()],
    )
    .await;
    let (identity, trust) = cluster.credential().for_tls().unwrap();
    let tls = connect::mutual(trust, identity, None).unwrap();
    let dial = Dial {
        address: DOWN.to_owned(),
        ..Dial::default()
    };
    echoes_and_is_cut(stream::accept(&tls, &dial, &[balancer]).await.unwrap()).await;
}
