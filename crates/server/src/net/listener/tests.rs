//! Tests of the listener with real TLS: admission, cancellation and isolation between connections.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use hyper_util::rt::TokioIo;
use palyra_pki::ca::HostNames;
use palyra_pki::tls::{ALPN_H2, Clock, SharedIdentity, SharedTrust, client_verified};
use palyra_pki::{Authority, KeyPair, Role, Root, SpiffeId, TrustBundle, TrustDomain};
use rustls_pki_types::ServerName;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::{Admit, Limits, Listener, Peer, SocketGuard, Stop};
use crate::base::status::TRAILER;
use crate::net::serve::{Http2, serve};
use crate::net::tls::Tls;

const CLUSTER: &str = "01JD7Z8QK3M5N7P9R1S3T5V7X9";
const DEVICE: &str = "01JD7ZB2C4D6E8F0G1H3J5K7M9";

struct Fixture {
    tls: Arc<Tls>,
    authority: Arc<Authority>,
    bundle: TrustBundle,
    address: SocketAddr,
    peers: Arc<Mutex<Vec<Arc<Peer>>>>,
    stop: Stop,
}

fn limits() -> Limits {
    Limits {
        connections: 8,
        per_source: 8,
        handshakes: 8,
        handshake: Duration::from_secs(5),
    }
}

async fn fixture(limits: Limits) -> Fixture {
    let rng = &mut palyra_platform::fill_random;
    let domain = TrustDomain::for_cluster(CLUSTER).unwrap();
    let now = palyra_platform::wall_ms();
    let root = Root::create(CLUSTER, &domain, now, rng).unwrap();
    let key = KeyPair::generate(rng).unwrap();
    let issued = root
        .sign_authority(&key.make_csr().unwrap(), 1, now, rng)
        .unwrap();
    let authority = Arc::new(Authority::new(issued.der, key).unwrap());
    let bundle = TrustBundle::new(CLUSTER, domain, vec![root.der().to_vec()]).unwrap();
    let tls = Arc::new(Tls::new(Arc::clone(&authority), bundle.clone(), 1, HostNames::default()).unwrap());
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let peers = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&peers);
    let admit: Admit = Arc::new(move |peer| {
        seen.lock().unwrap().push(Arc::clone(peer));
        Ok(Box::pin(std::future::pending()))
    });
    let config = Arc::clone(&tls.node);
    let stop = Stop::default();
    let handshake = Arc::new(move || (Arc::clone(&config), None));
    let listener = Listener::new("test", socket, limits, handshake, admit, stop.clone());
    let (_reporter, health) = tonic_health::server::health_reporter();
    let http2 = Http2 {
        streams: 16,
        window: 1 << 20,
        keepalive: Duration::from_secs(10),
        keepalive_timeout: Duration::from_secs(10),
        gated: true,
    };
    let routes = Routes::new(health.max_decoding_message_size(64 * 1024));
    tokio::spawn(serve(listener, routes, http2, 1, stop.gently.clone()));
    Fixture {
        tls,
        authority,
        bundle,
        address,
        peers,
        stop,
    }
}

impl Fixture {
    fn identity(&self, role: Role, id: &str) -> Arc<SharedIdentity> {
        let rng = &mut palyra_platform::fill_random;
        let key = KeyPair::generate(rng).unwrap();
        let id = SpiffeId::new(self.bundle.trust_domain().clone(), role, id).unwrap();
        let now = palyra_platform::wall_ms();
        let csr = key.make_csr().unwrap();
        let leaf = self
            .authority
            .issue_from_csr(&csr, &id, 3_600_000, &HostNames::default(), now, rng)
            .unwrap();
        SharedIdentity::new(vec![leaf.der, self.authority.der().to_vec()], &key).unwrap()
    }

    /// Opens a channel. As with real TLS 1.3 clients, a rejected certificate shows up on the first call.
    async fn channel(&self, identity: Option<Arc<SharedIdentity>>) -> Channel {
        let clock = Clock::new(palyra_platform::wall_ms);
        let trust = SharedTrust::new(self.bundle.clone());
        let config = client_verified(trust, None, identity, &clock, &[ALPN_H2]).unwrap();
        let tcp = TcpStream::connect(self.address).await.unwrap();
        let name = ServerName::IpAddress(self.address.ip().into());
        let tls = TlsConnector::from(config).connect(name, tcp).await.unwrap();
        let mut once = Some(TokioIo::new(tls));
        let connector = tower::service_fn(move |_: Uri| {
            let io = once
                .take()
                .ok_or_else(|| std::io::Error::other("one connection only"));
            async move { io }
        });
        Endpoint::from_static("http://test").connect_with_connector_lazy(connector)
    }

    async fn node(&self) -> HealthClient<Channel> {
        HealthClient::new(self.channel(Some(self.identity(Role::Node, DEVICE))).await)
    }
}

fn whole_server() -> HealthCheckRequest {
    HealthCheckRequest {
        service: String::new(),
    }
}

#[tokio::test]
async fn cancelling_a_connection_closes_it_without_affecting_others() {
    let fixture = fixture(limits()).await;
    let mut doomed = fixture.node().await;
    let mut stream = doomed.watch(whole_server()).await.unwrap().into_inner();
    stream.message().await.unwrap().unwrap();
    let mut other = fixture.node().await;
    other.check(whole_server()).await.unwrap();
    let peer = Arc::clone(&fixture.peers.lock().unwrap()[0]);
    assert_eq!(peer.identity.as_ref().unwrap().id.id(), DEVICE);
    peer.cancel.cancel();
    let cut = tokio::time::timeout(Duration::from_secs(5), stream.message())
        .await
        .unwrap();
    assert!(cut.is_err(), "{cut:?}");
    other.check(whole_server()).await.unwrap();
}

#[tokio::test]
async fn client_without_certificate_or_with_wrong_role_is_rejected() {
    let fixture = fixture(limits()).await;
    for identity in [None, Some(fixture.identity(Role::Replica, "2"))] {
        let refused = HealthClient::new(fixture.channel(identity).await)
            .check(whole_server())
            .await;
        assert!(refused.is_err(), "{refused:?}");
    }
    assert!(fixture.peers.lock().unwrap().is_empty(), "nobody was admitted");
    fixture.node().await.check(whole_server()).await.unwrap();
}

#[tokio::test]
async fn oversized_message_is_rejected_and_connection_stays_open() {
    let fixture = fixture(limits()).await;
    let mut client = fixture.node().await;
    let refused = client
        .check(HealthCheckRequest {
            service: "x".repeat(100_000),
        })
        .await
        .unwrap_err();
    assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused:?}");
    assert!(
        refused.message().starts_with("E1014: ") && refused.metadata().contains_key(TRAILER),
        "{refused:?}"
    );
    client.check(whole_server()).await.unwrap();
    assert_eq!(fixture.peers.lock().unwrap().len(), 1, "on the same connection");
}

#[tokio::test]
async fn connection_limit_per_address_counts_only_open_connections() {
    let fixture = fixture(Limits {
        per_source: 1,
        ..limits()
    })
    .await;
    let mut first = fixture.node().await;
    first.check(whole_server()).await.unwrap();
    let mut refused = TcpStream::connect(fixture.address).await.unwrap();
    assert_eq!(
        refused.read(&mut [0; 1]).await.unwrap_or(0),
        0,
        "closed without a word"
    );
    drop(first);
    // The server notices the closed connection asynchronously, so poll.
    for _ in 0..100 {
        let mut next = TcpStream::connect(fixture.address).await.unwrap();
        let read = tokio::time::timeout(Duration::from_millis(50), next.read(&mut [0; 1])).await;
        if read.is_err() {
            return;
        }
    }
    panic!("the dropped connection's place was not given back");
}

fn four_slow_handshakes() -> Limits {
    Limits {
        handshakes: 4,
        handshake: Duration::from_secs(60),
        ..limits()
    }
}

#[tokio::test]
async fn one_source_address_cannot_use_all_handshake_permits() {
    let fixture = fixture(four_slow_handshakes()).await;
    let mut silent = Vec::new();
    for _ in 0..3 {
        silent.push(TcpStream::connect(fixture.address).await.unwrap());
    }
    let mut refused = TcpStream::connect(fixture.address).await.unwrap();
    let read = tokio::time::timeout(Duration::from_secs(20), refused.read(&mut [0; 1])).await;
    assert_eq!(read.unwrap().unwrap_or(0), 0, "closed without a word");
    // A handshake releases its permit whether it succeeds or fails.
    drop(silent.pop());
    for _ in 0..100 {
        let mut next = TcpStream::connect(fixture.address).await.unwrap();
        let read = tokio::time::timeout(Duration::from_millis(50), next.read(&mut [0; 1])).await;
        if read.is_err() {
            return;
        }
    }
    panic!("the place was not given back");
}

#[tokio::test]
async fn full_listener_aborts_slow_handshakes_from_the_busiest_address() {
    let fixture = fixture(four_slow_handshakes()).await;
    let mut silent = Vec::new();
    for host in [1, 1, 1, 2] {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, host], 0).into()).unwrap();
        silent.push(socket.connect(fixture.address).await.unwrap());
    }
    fixture.node().await.check(whole_server()).await.unwrap();
    let read = tokio::time::timeout(Duration::from_secs(20), silent[0].read(&mut [0; 1])).await;
    assert_eq!(read.unwrap().unwrap_or(0), 0, "it was ended");
    let few = tokio::time::timeout(Duration::from_millis(50), silent[3].read(&mut [0; 1])).await;
    assert!(few.is_err(), "who has its share keeps it");
}

#[tokio::test]
async fn connection_guard_is_dropped_only_after_the_socket_closes() {
    let fixture = fixture(limits()).await;
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let token = Arc::new(());
    let held = Arc::downgrade(&token);
    let token = Mutex::new(Some(token));
    let admit: Admit = Arc::new(move |_| {
        let token = token.lock().unwrap().take();
        Ok(Box::pin(async move { Box::new(token) as SocketGuard }))
    });
    let config = Arc::clone(&fixture.tls.node);
    let handshake = Arc::new(move || (Arc::clone(&config), None));
    let listener = Listener::new("test", socket, limits(), handshake, admit, Stop::default());
    let (mut incoming, accepting) = listener.start();
    tokio::spawn(accepting);
    let client = Fixture { address, ..fixture };
    let node = tokio::spawn(async move { client.node().await });
    let mut connection = incoming.next().await.unwrap().unwrap();
    let read = connection.read(&mut [0; 1]).await;
    assert!(read.is_err(), "it must be closed: {read:?}");
    assert!(held.upgrade().is_some(), "the socket is open still");
    drop(connection);
    assert!(held.upgrade().is_none());
    node.await.unwrap();
}

#[tokio::test]
async fn silent_client_is_disconnected_after_handshake_timeout() {
    let fixture = fixture(Limits {
        handshake: Duration::from_millis(100),
        ..limits()
    })
    .await;
    let mut silent = TcpStream::connect(fixture.address).await.unwrap();
    let cut = tokio::time::timeout(Duration::from_secs(5), silent.read(&mut [0; 1]))
        .await
        .unwrap();
    assert_eq!(cut.unwrap_or(0), 0);
}

#[tokio::test]
async fn certificate_renewal_affects_only_new_connections() {
    let fixture = fixture(limits()).await;
    let before = (fixture.tls.identity.certificate(), fixture.tls.enrol().end_point);
    let mut old = fixture.node().await;
    old.check(whole_server()).await.unwrap();
    fixture.tls.renew().unwrap();
    assert_ne!(fixture.tls.identity.certificate(), before.0);
    assert_ne!(fixture.tls.enrol().end_point, before.1);
    old.check(whole_server()).await.unwrap();
    fixture.node().await.check(whole_server()).await.unwrap();
}

#[tokio::test]
async fn streams_survive_graceful_stop_but_not_immediate_stop() {
    let fixture = fixture(limits()).await;
    let mut client = fixture.node().await;
    let mut stream = client.watch(whole_server()).await.unwrap().into_inner();
    stream.message().await.unwrap().unwrap();
    fixture.stop.gently.cancel();
    let still = tokio::time::timeout(Duration::from_millis(200), stream.message()).await;
    assert!(
        still.is_err(),
        "a stream that is under way may end by itself: {still:?}"
    );
    fixture.stop.now.cancel();
    let cut = tokio::time::timeout(Duration::from_secs(5), stream.message())
        .await
        .unwrap();
    assert!(cut.is_err(), "{cut:?}");
}
