//! Tests of the QUIC listener with raw quinn clients: every fault, every limit, and misbehaving peers.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering;

use bytes::{BufMut, BytesMut};
use palyra_pki::KeyPair;
use palyra_pki::ca::HostNames;
use palyra_pki::tls::{ALPN_NODE, Clock, SharedTrust, client_verified};
use palyra_proto::common::v1::ErrorDetail;
use palyra_proto::quic::v1 as wire;
use palyra_proto::quic::v1::frame::Kind;
use palyra_quic::frame::Item;
use palyra_quic::{DEFAULT_MAX_FRAME_BYTES, Reader, VERSION, Writer, method};
use palyra_state::rights::permissions;
use prost::Message;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ConnectionError, Endpoint, RecvStream, SendStream};

use super::*;
use crate::services::testing::{Fixture as ClusterFixture, addition, removal};

/// The timeout for an expected event. Only a failing test waits this long.
const SOON: Duration = Duration::from_secs(60);

async fn soon<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(SOON, what).await.expect("nothing came")
}

fn rng(out: &mut [u8]) {
    palyra_platform::fill_random(out);
}

fn limits() -> Limits {
    Limits {
        connections: 64,
        per_identity: 16,
        per_source: 32,
        streams: 4,
        handshakes: 16,
        retry_above: 16,
        handshake: Duration::from_secs(5),
        idle: Duration::from_secs(30),
        keepalive: Duration::from_secs(10),
        message: 1 << 20,
    }
}

/// A replica's QUIC listener in front of a single-replica cluster.
struct Fixture {
    address: SocketAddr,
    control: palyra_control::Control,
    meter: Arc<Meter>,
    stop: Stop,
    trust: Arc<SharedTrust>,
    tls: Tls,
    serving: tokio::task::JoinHandle<()>,
    cluster: ClusterFixture,
}

impl Fixture {
    async fn new(limits: Limits) -> Fixture {
        let cluster = ClusterFixture::new().await;
        let control = cluster.control.clone();
        let names = HostNames::from_hosts(["127.0.0.1"]);
        let tls = Tls::new(Arc::clone(&cluster.authority), cluster.trust.clone(), 1, names).unwrap();
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = socket.local_addr().unwrap();
        let (meter, stop) = (Arc::new(Meter::default()), Stop::default());
        let shared = Arc::new(Shared {
            door: Door::new(
                control.clone(),
                crate::net::listener::Limits {
                    connections: 64,
                    per_source: 64,
                    handshakes: 16,
                    handshake: limits.handshake,
                },
            ),
            plane: NodePlane::new(control.clone()),
            limiter: ConnectionLimiter::new(limits),
            limits,
            meter: Arc::clone(&meter),
            stop: stop.clone(),
            refused: Throttle::default(),
        });
        let serving = tokio::spawn(run(
            endpoint(&tls.quic, socket, &limits, "secret").unwrap(),
            shared,
        ));
        Fixture {
            address,
            control,
            meter,
            stop,
            trust: SharedTrust::new(cluster.trust.clone()),
            tls,
            serving,
            cluster,
        }
    }

    fn client_config(&self, alpn: &[u8]) -> quinn::ClientConfig {
        let clock = Clock::new(palyra_platform::wall_ms);
        let identity = Some(Arc::clone(&self.cluster.admin_identity));
        let tls = client_verified(Arc::clone(&self.trust), None, identity, &clock, &[alpn]).unwrap();
        quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()))
    }

    /// Creates a QUIC client that offers the ALPN protocol `alpn`.
    fn client(&self, alpn: &[u8]) -> Endpoint {
        let mut endpoint = Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        endpoint.set_default_client_config(self.client_config(alpn));
        endpoint
    }

    async fn connect(&self) -> (Endpoint, quinn::Connection) {
        let endpoint = self.client(ALPN_NODE);
        let connection = soon(endpoint.connect(self.address, "r1").unwrap()).await.unwrap();
        (endpoint, connection)
    }
}

fn header(method: &str) -> wire::Header {
    wire::Header {
        version: VERSION,
        method: method.to_owned(),
        deadline_ms: 0,
    }
}

fn framed(kind: Kind) -> Vec<u8> {
    let bytes = wire::Frame { kind: Some(kind) }.encode_to_vec();
    let mut framed = BytesMut::new();
    framed.put_u32(u32::try_from(bytes.len()).unwrap());
    framed.put(bytes.as_slice());
    framed.to_vec()
}

async fn status(receive: RecvStream) -> Option<ErrorDetail> {
    let mut reader = Reader::new(receive, 1 << 20);
    loop {
        match soon(reader.next()).await.unwrap().expect("no status came") {
            Item::Status(status) => return status.error,
            Item::Message(_) => {}
            Item::Header(_) => panic!("an answer has no header"),
        }
    }
}

/// Sends the bytes on a new stream. Returns the error code, or an empty string on success.
async fn code_of(connection: &quinn::Connection, bytes: &[u8]) -> String {
    let (mut send, receive) = soon(connection.open_bi()).await.unwrap();
    // The server may respond and stop reading before everything is written.
    let _ = send.write_all(bytes).await;
    let _ = send.finish();
    status(receive).await.map_or_else(String::new, |error| error.code)
}

async fn health(connection: &quinn::Connection) -> String {
    let mut call = framed(Kind::Header(header(method::HEALTH)));
    call.extend(framed(Kind::Message(Vec::new().into())));
    code_of(connection, &call).await
}

/// Starts a call and leaves it waiting for its request.
async fn stalled(connection: &quinn::Connection) -> (SendStream, RecvStream) {
    let (mut send, receive) = soon(connection.open_bi()).await.unwrap();
    send.write_all(&framed(Kind::Header(header(method::HEALTH))))
        .await
        .unwrap();
    (send, receive)
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_quic_call_returns_an_error_code_without_affecting_other_calls() {
    let fixture = Fixture::new(limits()).await;
    let (_endpoint, connection) = fixture.connect().await;
    let over = u32::try_from(DEFAULT_MAX_FRAME_BYTES + 1)
        .unwrap()
        .to_be_bytes()
        .to_vec();
    let begun = framed(Kind::Header(header(method::HEALTH)));
    let with = |more: Vec<u8>| [begun.clone(), more].concat();
    let later = wire::Header {
        version: 2,
        ..header(method::HEALTH)
    };
    let large = framed(Kind::Part(vec![0; 65 * 1024].into()));
    let node_call = [
        framed(Kind::Header(header(method::REGISTER))),
        framed(Kind::Message(Vec::new().into())),
    ]
    .concat();
    let cases = [
        ("a frame over the limit", over, "E1060"),
        ("garbage", vec![0, 0, 0, 2, 0xff, 0xff], "E1061"),
        ("no header", framed(Kind::Message(Vec::new().into())), "E1061"),
        ("nothing at all", Vec::new(), "E1061"),
        ("half a frame", vec![0, 0, 0, 9, 1], "E1061"),
        ("a second header", with(begun.clone()), "E1061"),
        (
            "a request of another type",
            with(framed(Kind::Message(vec![0xff; 9].into()))),
            "E1061",
        ),
        (
            "an unknown method",
            framed(Kind::Header(header("node.dance"))),
            "E1062",
        ),
        ("another version", framed(Kind::Header(later)), "E1063"),
        (
            "too long a message",
            with([large.clone(), large].concat()),
            "E1066",
        ),
        ("an operator in a node's call", node_call, "E1001"),
        ("all is well", with(framed(Kind::Message(Vec::new().into()))), ""),
    ];
    let faults = cases
        .iter()
        .filter(|(_, _, code)| code.starts_with("E106"))
        .count();
    for (what, bytes, expected) in cases {
        assert_eq!(code_of(&connection, &bytes).await, expected, "{what}");
        assert_eq!(health(&connection).await, "", "after {what}");
    }
    assert_eq!(fixture.meter.faults.load(Ordering::Relaxed), faults as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn call_above_the_concurrency_limit_is_rejected_until_another_call_finishes() {
    let fixture = Fixture::new(limits()).await;
    let (_endpoint, connection) = fixture.connect().await;
    let mut under_way = Vec::new();
    for _ in 0..limits().streams {
        under_way.push(stalled(&connection).await);
    }
    assert_eq!(health(&connection).await, "E1064");
    let (mut send, receive) = under_way.pop().unwrap();
    send.write_all(&framed(Kind::Message(Vec::new().into())))
        .await
        .unwrap();
    assert!(status(receive).await.is_none());
    // Poll, because the listener frees the slot only after it sees the finished call close.
    soon(async { while health(&connection).await == "E1064" {} }).await;
    // Another connection is not affected.
    let (_endpoint, other) = fixture.connect().await;
    assert_eq!(health(&other).await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_gets_more_streams_when_it_needs_them_and_frees_abandoned_ones() {
    let streams = FIRST_STREAMS * 3;
    let fixture = Fixture::new(Limits { streams, ..limits() }).await;
    let (_endpoint, connection) = fixture.connect().await;
    // Together the rounds open more streams than the limit, so a leak would block one of them.
    for _ in 0..4 {
        let mut calls = Vec::new();
        for _ in 0..streams {
            calls.push(stalled(&connection).await);
        }
    }
}

#[test]
fn idle_quic_connection_keeps_little_memory() {
    fn size<A, B, C, F>(_: fn(A, B, C) -> F) -> usize {
        size_of::<F>()
    }
    // Each connection has two calls, its session and its feed. `palyra-bench sessions` measures the whole.
    let kept = [
        ("the connection's task", size(connection::serve), 1_280),
        ("a call's task", size(calls::serve), 512),
        ("the driver's task", size(driver::Driver::run), 1_024),
        ("the driver's state", size_of::<driver::Driver>(), 7_168),
    ];
    let over: Vec<_> = kept.iter().filter(|(_, bytes, most)| bytes > most).collect();
    assert!(over.is_empty(), "box what is needed only briefly: {over:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn call_fails_when_its_deadline_expires() {
    let fixture = Fixture::new(limits()).await;
    let (_endpoint, connection) = fixture.connect().await;
    let hurried = wire::Header {
        deadline_ms: 1,
        ..header(method::HEALTH)
    };
    let (mut send, receive) = connection.open_bi().await.unwrap();
    send.write_all(&framed(Kind::Header(hurried))).await.unwrap();
    let refused = status(receive).await.unwrap();
    assert_eq!((refused.code.as_str(), refused.unknown), ("E1067", true));
}

async fn closed_by(connection: &quinn::Connection) -> (Close, String) {
    match soon(connection.closed()).await {
        ConnectionError::ApplicationClosed(closed) => {
            let reason = String::from_utf8(closed.reason.to_vec()).unwrap();
            (Close::of_code(closed.error_code), reason)
        }
        other => panic!("{other}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quic_connections_are_limited_per_address_and_per_identity() {
    let fixture = Fixture::new(Limits {
        per_source: 2,
        ..limits()
    })
    .await;
    let (first, second) = (fixture.connect().await, fixture.connect().await);
    assert_eq!(health(&first.1).await + &health(&second.1).await, "");
    let (agent, mut marked) = (fixture.client(ALPN_NODE), fixture.client_config(ALPN_NODE));
    marked.initial_dst_cid_provider(Arc::new(|| quinn::ConnectionId::new(b"any eight plr1")));
    let refused = soon(agent.connect_with(marked, fixture.address, "r1").unwrap()).await;
    let reason = refused.unwrap_err().to_string();
    assert!(reason.contains("E1065: this source"), "{reason}");
    assert_eq!(fixture.control.arrival_counts().0, 2, "no third handshake");
    let third = fixture.connect().await;
    let (close, reason) = closed_by(&third.1).await;
    assert_eq!(close, Close::Busy);
    assert!(reason.starts_with("E1065: this source"), "{reason}");
    assert_eq!(health(&first.1).await, "", "who is in stays");

    let fixture = Fixture::new(Limits {
        per_identity: 1,
        ..limits()
    })
    .await;
    let old = fixture.connect().await;
    assert_eq!(health(&old.1).await, "");
    let new = fixture.connect().await;
    assert_eq!(closed_by(&old.1).await.0, Close::Replaced);
    assert_eq!(health(&new.1).await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn quic_client_must_validate_its_address_when_the_listener_is_busy() {
    let fixture = Fixture::new(Limits {
        retry_above: 0,
        ..limits()
    })
    .await;
    let (_endpoint, connection) = fixture.connect().await;
    assert_eq!(health(&connection).await, "");
    assert_eq!(fixture.meter.retries.load(Ordering::Relaxed), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn quic_handshake_fails_for_an_unsupported_protocol_version() {
    let fixture = Fixture::new(limits()).await;
    let endpoint = fixture.client(b"palyra-node/2");
    let refused = soon(endpoint.connect(fixture.address, "r1").unwrap())
        .await
        .unwrap_err();
    let ConnectionError::ConnectionClosed(closed) = refused else {
        panic!("{refused}")
    };
    // QUIC reports a TLS alert as 0x100 plus its number. Alert 120 is `no_application_protocol`.
    assert_eq!(u64::from(closed.error_code), 0x100 + 120);
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_survives_client_address_change() {
    let fixture = Fixture::new(limits()).await;
    let (endpoint, connection) = fixture.connect().await;
    let (send, receive) = stalled(&connection).await;
    let before = endpoint.local_addr().unwrap();
    endpoint
        .rebind(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap())
        .unwrap();
    assert_ne!(endpoint.local_addr().unwrap(), before);
    // The running call completes, and a new call succeeds.
    let mut writer = Writer::new(send);
    writer.message(&wire::HealthRequest {}).await.unwrap();
    assert!(status(receive).await.is_none());
    assert_eq!(health(&connection).await, "");
    assert_eq!(fixture.meter.accepted.load(Ordering::Relaxed), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_an_operator_closes_the_operators_connection() {
    let fixture = Fixture::new(limits()).await;
    let admin = fixture
        .control
        .admit_operator(&fixture.cluster.admin, permissions::CONFIGURE)
        .unwrap();
    let csr = KeyPair::generate(&mut rng).unwrap().make_csr().unwrap();
    fixture
        .control
        .add_operator(&admin, addition("other", "admin", csr))
        .await
        .unwrap();
    let (_endpoint, connection) = fixture.connect().await;
    let _under_way = stalled(&connection).await;
    assert_eq!(health(&connection).await, "");
    fixture
        .control
        .remove_operator(&admin, removal("root"))
        .await
        .unwrap();
    assert_eq!(closed_by(&connection).await.0, Close::Revoked);
    // The removed operator can reconnect, but its calls fail with an error that explains the removal.
    let (_endpoint, connection) = fixture.connect().await;
    assert_eq!(health(&connection).await, "E0304");
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_replica_resets_old_connections() {
    let fixture = Fixture::new(limits()).await;
    let start = |socket| endpoint(&fixture.tls.quic, socket, &limits(), "secret").unwrap();
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = socket.local_addr().unwrap();
    // Shutting down a runtime drops its connections without closing them, like a killed process.
    let killed = tokio::runtime::Runtime::new().unwrap();
    let first = {
        let _inside = killed.enter();
        start(socket)
    };
    killed.spawn(async move {
        // Forgetting a connection keeps it open.
        first
            .receive(|incoming| std::mem::forget(incoming.accept()))
            .await;
    });
    let client = fixture.client(ALPN_NODE);
    let connection = soon(client.connect(address, "r1").unwrap()).await.unwrap();
    tokio::task::spawn_blocking(move || killed.shutdown_timeout(SOON))
        .await
        .unwrap();
    let second = start(UdpSocket::bind(address).unwrap());
    tokio::spawn(async move { second.receive(drop).await });
    // The server responds to any packet with a reset, which may already have arrived.
    if let Ok((mut send, _receive)) = soon(connection.open_bi()).await {
        let _ = send.write_all(&[0]).await;
    }
    assert_eq!(soon(connection.closed()).await, ConnectionError::Reset);
}

#[tokio::test(flavor = "multi_thread")]
async fn graceful_shutdown_lets_running_calls_finish_before_closing_connections() {
    let fixture = Fixture::new(limits()).await;
    let (_endpoint, connection) = fixture.connect().await;
    let (send, receive) = stalled(&connection).await;
    assert_eq!(health(&connection).await, "");
    fixture.stop.gently.cancel();
    let mut writer = Writer::new(send);
    writer.message(&wire::HealthRequest {}).await.unwrap();
    assert!(status(receive).await.is_none(), "it was under way");
    assert_eq!(closed_by(&connection).await.0, Close::Draining);
    soon(fixture.serving).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn misbehaving_peers_do_not_block_other_clients() {
    let fixture = Fixture::new(limits()).await;
    // Send datagrams that are not QUIC, and initial packets of handshakes that never continue.
    let stranger = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let mut half_open = [0u8; 1200];
    for round in 0..200u32 {
        rng(&mut half_open);
        stranger.send_to(&half_open[..64], fixture.address).unwrap();
        half_open[0] = 0xc0 | (half_open[0] & 0x0f);
        half_open[1..5].copy_from_slice(&1u32.to_be_bytes());
        half_open[5] = 8;
        half_open[14] = 0;
        half_open[6..10].copy_from_slice(&round.to_be_bytes());
        stranger.send_to(&half_open, fixture.address).unwrap();
    }
    // One client opens the maximum number of calls and sends an endless frame on each, one byte at a time.
    let (_hostile_endpoint, hostile) = fixture.connect().await;
    let mut slow = Vec::new();
    for _ in 0..limits().streams {
        let (mut send, receive) = soon(hostile.open_bi()).await.unwrap();
        send.write_all(&u32::try_from(DEFAULT_MAX_FRAME_BYTES).unwrap().to_be_bytes()[..3])
            .await
            .unwrap();
        slow.push((send, receive));
    }
    let (_endpoint, connection) = fixture.connect().await;
    for _ in 0..50 {
        for (send, _) in &mut slow {
            // The write may fail: once the frame's length is known, the server rejects it as too large for this call.
            let _ = send.write_all(&[0]).await;
        }
        assert_eq!(health(&connection).await, "");
    }
    for (_, receive) in slow {
        assert_eq!(status(receive).await.unwrap().code, "E1066");
    }
    assert_eq!(health(&connection).await, "");
}
