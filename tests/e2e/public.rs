//! The public port, the WebSocket tunnel and the PROXY protocol, on real replicas behind a mock load balancer.

use std::net::SocketAddr;
use std::sync::Arc;

use palyra_client::{ConnectOptions, connect};
use palyra_pki::ca::HostNames;
use palyra_pki::tls::{self, ALPN_ENROL, ALPN_GRPC, ALPN_H2, ALPN_STREAM, SeenServer, SharedIdentity};
use palyra_pki::{Authority, JoinToken, Kek, KeyPair, Purpose, Role, SpiffeId, Ticket, layout};
use palyra_proto::cluster::v1::JoinRequest;
use palyra_proto::cluster::v1::join_service_client::JoinServiceClient;
use palyra_proto::peer::v1::Body;
use palyra_proto::peer::v1::peer_client::PeerClient;
use palyra_tests::lab::{Lab, wait_for};
use palyra_tests::node::Puppet;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The offsets of the listeners from a replica's base port.
const HTTP: u16 = 0;
const PEERS: u16 = 4;
const METRICS: u16 = 5;
pub(crate) const PUBLIC: u16 = 7;
/// The address from which the mock load balancer connects.
const BALANCER: &str = "127.0.0.2";
/// The key and its answer are the example of RFC 6455.
const UPGRADE: &str = "GET /v1/tunnel HTTP/1.1\r\nHost: localhost\r\nConnection: keep-alive, Upgrade\r\n\
    Upgrade: WebSocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
    Sec-WebSocket-Protocol: other, palyra.tls.v1\r\n";
const ACCEPT: &str = "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";

fn at(lab: &Lab, id: u64, offset: u16) -> String {
    format!("127.0.0.1:{}", lab.port(id, offset))
}

fn add_public_port(lab: &mut Lab, id: u64, more: &str) {
    let path = format!("{}/palyrad.toml", lab.folder(id));
    let mut config = std::fs::read_to_string(&path).unwrap().parse().unwrap();
    let public = at(lab, id, PUBLIC);
    let settings = format!("listen.public = '{public}'\nlisten.proxy_protocol_from = ['{BALANCER}']\n{more}");
    palyra_testkit::replica::merge(&mut config, &settings.parse().unwrap());
    std::fs::write(path, config.to_string()).unwrap();
    lab.kill(id);
    lab.start_replica(id);
}

/// Starts a cluster whose replicas have a public port, and the further settings `more`.
pub(crate) fn cluster(replicas: u64, more: &str) -> Lab {
    let mut lab = Lab::new(replicas);
    for id in 1..=replicas {
        add_public_port(&mut lab, id, more);
    }
    let is_public = |replica: &serde_json::Value| replica["public_addr"] != "";
    lab.until("cluster status", |now| {
        now["replicas"].as_array().unwrap().iter().all(is_public)
    });
    lab
}

/// Returns the first operator's TLS settings. With `replica`, they accept no other server.
fn operator(lab: &Lab, replica: Option<u64>, alpn: &[&[u8]]) -> Arc<ClientConfig> {
    let (identity, trust) = lab.operator().for_tls().unwrap();
    let domain = trust.current().trust_domain().clone();
    let expected = replica.map(|id| SpiffeId::new(domain, Role::Replica, &id.to_string()).unwrap());
    tls::client_verified(trust, expected, Some(identity), &connect::wall_clock(), alpn).unwrap()
}

/// Returns TLS settings with a valid certificate of replica 1.
fn replica(lab: &Lab, alpn: &[&[u8]]) -> Arc<ClientConfig> {
    let read = |name| std::fs::read(format!("{}/{name}", lab.folder(1))).unwrap();
    let text = |name| String::from_utf8(read(name)).unwrap();
    let trust = lab.operator().trust().unwrap();
    let context = layout::authority_context(trust.cluster_id(), 1);
    let kek = Kek::from_text(&text(layout::KEK)).unwrap();
    let key = kek.open(Purpose::ReplicaKey, &context, &read(layout::AUTHORITY_KEY));
    let der = layout::certificates_from_pem(&text(layout::AUTHORITY_CERT))
        .unwrap()
        .remove(0);
    let authority = Authority::new(der.clone(), KeyPair::from_pkcs8(&key.unwrap()).unwrap()).unwrap();
    let (rng, now) = (&mut palyra_client::fill_random, palyra_client::wall_ms());
    let key = KeyPair::generate(rng).unwrap();
    let id = SpiffeId::new(trust.trust_domain().clone(), Role::Replica, "1").unwrap();
    let leaf = authority.issue_from_csr(
        &key.make_csr().unwrap(),
        &id,
        3_600_000,
        &HostNames::default(),
        now,
        rng,
    );
    let identity = SharedIdentity::new(vec![leaf.unwrap().der, der], &key).unwrap();
    let trust = tls::SharedTrust::new(trust);
    tls::client_verified(trust, None, Some(identity), &connect::wall_clock(), alpn).unwrap()
}

fn anonymous(alpn: &[&[u8]]) -> Arc<ClientConfig> {
    tls::client_unverified_for_pin_pairing(SeenServer::new(), &connect::wall_clock(), alpn).unwrap()
}

async fn secure(tcp: TcpStream, tls: Arc<ClientConfig>) -> std::io::Result<TlsStream<TcpStream>> {
    TlsConnector::from(tls)
        .connect("localhost".try_into().unwrap(), tcp)
        .await
}

async fn open(address: &str, tls: Arc<ClientConfig>) -> std::io::Result<TlsStream<TcpStream>> {
    secure(TcpStream::connect(address).await?, tls).await
}

/// Connects from the address `source`, and sends `header`.
async fn send_from(source: &str, address: &str, header: &[u8]) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::new(source.parse().unwrap(), 0)).unwrap();
    let mut tcp = socket.connect(address.parse().unwrap()).await.unwrap();
    tcp.write_all(header).await.unwrap();
    tcp
}

fn naming(client: &str) -> Vec<u8> {
    format!("PROXY TCP4 {client} 192.0.2.1 4000 443\r\n").into_bytes()
}

/// Listens on a new address, and gives each connection to `serve`.
async fn listen<F: Future + Send + 'static>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> String {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((tcp, _)) = socket.accept().await {
            let served = serve(tcp);
            tokio::spawn(async move { drop(served.await) });
        }
    });
    address
}

/// Sends the WebSocket handshake with the further headers `more`. Returns the connection and the response's head.
async fn upgrade(address: &str, more: &str) -> (TlsStream<TcpStream>, String) {
    let mut outer = open(address, anonymous(&[b"http/1.1"])).await.unwrap();
    outer
        .write_all(format!("{UPGRADE}{more}\r\n").as_bytes())
        .await
        .unwrap();
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(outer.read_u8().await.unwrap().into());
    }
    (outer, head)
}

/// Copies bytes between a connection and a WebSocket's frames, until either ends.
async fn carry(plain: TcpStream, framed: impl AsyncRead + AsyncWrite) -> std::io::Result<()> {
    let ((mut from, mut to), (mut reader, mut writer)) = (plain.into_split(), tokio::io::split(framed));
    let up = async {
        let mut bytes = [0; 125];
        while let count @ 1.. = from.read(&mut bytes).await? {
            let frame = [&[0x82, 0x80 | count as u8, 0, 0, 0, 0], &bytes[..count]].concat();
            writer.write_all(&frame).await?;
        }
        Ok(())
    };
    let down = async {
        while reader.read_u8().await? == 0x82 {
            let length = match reader.read_u8().await? {
                126 => reader.read_u16().await?,
                short => short.into(),
            };
            tokio::io::copy(&mut (&mut reader).take(length.into()), &mut to).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = up => ended,
        ended = down => ended,
    }
}

/// Returns an address at which each connection is carried through a tunnel of the HTTP listener at `address`.
async fn tunnel_to(address: String) -> String {
    listen(move |plain| {
        let address = address.clone();
        async move {
            let (framed, head) = upgrade(&address, "").await;
            assert!(
                head.starts_with("HTTP/1.1 101") && head.contains(ACCEPT),
                "{head}"
            );
            carry(plain, framed).await
        }
    })
    .await
}

fn curl(lab: &Lab, arguments: &str) -> String {
    lab.sh(format!("curl -sS --noproxy '*' {arguments}")).ok()
}

/// Whether the Raft service at `address` accepts a call, with a replica's certificate or without any.
async fn speaks_raft(lab: &Lab, address: &str, marker: &[u8]) -> bool {
    for tls in [replica(lab, &[marker, ALPN_H2]), anonymous(&[marker, ALPN_H2])] {
        if let Ok(channel) = connect::connect(address, &tls, &ConnectOptions::default()).await
            && PeerClient::new(channel)
                .append(tokio_stream::empty::<Body>())
                .await
                .is_ok()
        {
            return true;
        }
    }
    false
}

async fn join_error(address: &str) -> String {
    let tls = anonymous(&[ALPN_ENROL, ALPN_H2]);
    let channel = connect::connect(address, &tls, &ConnectOptions::default()).await;
    let joined = JoinServiceClient::new(channel.unwrap())
        .join(JoinRequest::default())
        .await;
    joined.unwrap_err().message().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn port_and_tunnel_serve_clients_but_no_replica() {
    let lab = cluster(1, "advertise.public = 'fleet.localhost:443'");
    let (public, port) = (at(&lab, 1, PUBLIC), lab.port(1, PUBLIC));
    let tunnel = tunnel_to(public.clone()).await;
    assert!(speaks_raft(&lab, &at(&lab, 1, PEERS), ALPN_GRPC).await);
    assert!(!join_error(&lab.enrol_addr(1)).await.contains("public port"));
    for address in [&public, &tunnel] {
        lab.ok(format!("node ls --endpoint {address}"));
        let error = join_error(address).await;
        assert!(error.contains("cannot join through the public port"), "{error}");
        for marker in [ALPN_GRPC, ALPN_ENROL, ALPN_STREAM, b"other"] {
            assert!(!speaks_raft(&lab, address, marker).await, "{address}: {marker:?}");
        }
    }
    assert!(
        open(&tunnel, anonymous(&[b"http/1.1"])).await.is_err(),
        "tunnels nest"
    );
    let (_, head) = upgrade(&public, "Origin: https://other.example\r\n").await;
    assert!(head.starts_with("HTTP/1.1 403"), "{head}");

    let https = format!("--cacert r1/tls/root.pem --connect-to ::{public} https://fleet.localhost");
    assert!(curl(&lab, &format!("{https}/openapi.json")).contains("\"openapi\""));
    assert!(curl(&lab, &format!("{https}/v1/tunnel")).contains("needs a WebSocket handshake"));
    let mut answers = [Vec::new(), Vec::new()];
    for (port, answer) in [port, lab.port(1, HTTP)].into_iter().zip(&mut answers) {
        let mut tcp = send_from(
            "127.0.0.1",
            &format!("127.0.0.1:{port}"),
            b"GET / HTTP/1.1\r\n\r\n",
        )
        .await;
        let _ = tcp.read_to_end(answer).await;
    }
    assert!(answers[0] == answers[1] && !answers[0].is_empty(), "{answers:?}");
    let metrics = curl(&lab, &format!("http://{}/metrics", at(&lab, 1, METRICS)));
    let is_zero = |labels| metrics.contains(&format!("palyra_public_connections_total{{{labels}}} 0\n"));
    assert!(is_zero(r#"via="websocket",target="http""#) && !is_zero(r#"via="websocket",target="node""#));

    // Pairing gets the public address after the direct one. A replica that joins gets only the direct one.
    let both = [lab.enrol_addr(1), "fleet.localhost:443".to_owned()];
    lab.ok("pairing ticket --file ticket");
    let ticket = Ticket::parse(&std::fs::read_to_string(lab.path().join("ticket")).unwrap());
    assert_eq!(ticket.unwrap().endpoints, both);
    lab.run("pairing code").exits(0, &both.join(","));
    let token = JoinToken::parse(&lab.field("cluster join-token --name r2", "token"));
    assert_eq!(token.unwrap().endpoints, both[..1]);
    lab.ok("operator add anna --role viewer --public");
    let credential = std::fs::read_to_string(lab.path().join("anna.json")).unwrap();
    assert_eq!(
        palyra_pki::Credential::from_json(&credential).unwrap().endpoints,
        both[1..]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn tunnels_leave_the_http_limits_and_end_with_the_replica() {
    let mut lab = cluster(1, "limits.connections = 16");
    let tunnel = tunnel_to(at(&lab, 1, HTTP)).await;
    // Together these exceed the HTTP listener's limit, but not that of the node or enrolment listener.
    let mut open_ones = Vec::new();
    for _ in 0..10 {
        open_ones.push(
            open(&tunnel, operator(&lab, None, &[ALPN_GRPC, ALPN_H2]))
                .await
                .unwrap(),
        );
        open_ones.push(open(&tunnel, anonymous(&[ALPN_ENROL, ALPN_H2])).await.unwrap());
    }
    curl(&lab, &format!("-fk https://{}/openapi.json", at(&lab, 1, HTTP)));
    lab.terminate(1);
    for mut connection in open_ones {
        let _ = connection.read_to_end(&mut Vec::new()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_header_is_believed_only_from_listed_addresses() {
    let lab = cluster(1, "limits.connections_per_source = 8");
    let (public, node, peers) = (at(&lab, 1, PUBLIC), lab.node_addr(1), at(&lab, 1, PEERS));
    let as_operator = operator(&lab, None, &[ALPN_GRPC, ALPN_H2]);
    let (header, none) = (&naming("198.51.100.1")[..], &b""[..]);
    let local = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";
    let is_served = async |source, address: &String, header| {
        let connection = send_from(source, address, header).await;
        secure(connection, Arc::clone(&as_operator)).await.is_ok()
    };
    // A listener logs only the first of several refusals, after closing the connection. So these must come first, and
    // be logged before the next connection is refused.
    for (source, header, warning) in [
        (BALANCER, none, "but sent no PROXY header"),
        ("127.0.0.3", header, "but is not in listen.proxy_protocol_from"),
    ] {
        assert!(!is_served(source, &public, header).await, "{warning}");
        wait_for(warning, || lab.log(1).contains(warning));
    }
    for (source, address, header, expected) in [
        (BALANCER, &public, header, true),
        (BALANCER, &public, local, true),
        (BALANCER, &public, b"PROXY TCP4 x\r\n", false),
        (BALANCER, &node, header, true),
        (BALANCER, &node, none, true),
        (BALANCER, &lab.enrol_addr(1), header, true),
        (BALANCER, &at(&lab, 1, HTTP), header, true),
        (BALANCER, &peers, header, false),
        (BALANCER, &peers, none, true),
        ("127.0.0.3", &node, header, false),
    ] {
        let found = is_served(source, address, header).await;
        assert_eq!(found, expected, "{source} to {address}: {header:?}");
    }

    let as_client = async |client| {
        secure(
            send_from(BALANCER, &public, &naming(client)).await,
            Arc::clone(&as_operator),
        )
        .await
    };
    let mut held = Vec::new();
    for _ in 0..8 {
        held.push(as_client("198.51.100.2").await.unwrap());
    }
    assert!(as_client("198.51.100.2").await.is_err());
    assert!(as_client("198.51.100.3").await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn node_behind_a_balancer_is_seen_with_its_address_and_revoked() {
    let mut lab = cluster(1, "");
    let public = at(&lab, 1, PUBLIC);
    let balancer = listen(move |mut client| {
        let public = public.clone();
        async move {
            let mut replica = send_from(BALANCER, &public, &naming("198.51.100.7")).await;
            tokio::io::copy_bidirectional(&mut client, &mut replica).await
        }
    })
    .await;
    lab.ok("pairing ticket --name far --file ticket");
    let pair = format!("palyra node pair --data-dir far --ticket-file ticket --enrol {balancer}");
    lab.spawn("far", pair);
    lab.retry("pairing approve far --yes");
    wait_for("the pairing", || lab.exit_code("far") == Some(0));
    lab.run("pairing ls --all -o json")
        .exits(0, r#""source": "198.51.100.7""#);

    let dir = lab.path().join("far");
    let mut session = Puppet::attach(&dir, &tunnel_to(balancer).await, Vec::new())
        .await
        .unwrap();
    lab.ok("device revoke far --reason test");
    let ended = loop {
        match session.hear().await {
            Ok(Some(_)) => {}
            ended => break ended,
        }
    };
    assert!(!ended.is_err_and(|status| status.code() == tonic::Code::DeadlineExceeded));
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_reaches_the_replica_that_it_names_through_any_other() {
    let lab = cluster(2, "");
    let public = at(&lab, 1, PUBLIC);
    let tunnel = tunnel_to(public.clone()).await;
    for (address, id) in [(&public, 1), (&public, 2), (&tunnel, 2)] {
        let marker = format!("palyra-replica/{id}");
        let tls = operator(&lab, Some(id), &[ALPN_STREAM, marker.as_bytes()]);
        let stream = open(address, tls).await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(ALPN_STREAM));
    }
    let unknown = operator(&lab, None, &[ALPN_STREAM, b"palyra-replica/9"]);
    assert!(open(&public, unknown).await.is_err());
}

#[test]
fn connected_node_learns_a_new_public_address() {
    let mut lab = Lab::new(3);
    lab.add_node("n");
    let status = lab.until("node status --data-dir n", |it| {
        it["agent"]["replica_id"].as_u64() > Some(0)
    });
    let other = status["agent"]["replica_id"].as_u64().unwrap() % 3 + 1;
    add_public_port(&mut lab, other, "advertise.public = 'fleet.localhost:443'");
    let record = lab.path().join("n/identity/node.json");
    wait_for("the node to store the address", || {
        std::fs::read_to_string(&record)
            .unwrap()
            .contains("fleet.localhost:443")
    });
}
