//! Agents and the CLI behind HTTP proxies: one that wants a password, and one that also inspects TLS.

use std::net::TcpListener as Reserved;
use std::sync::{Arc, Mutex};

use palyra_pki::interception::LeaseAuthority;
use palyra_pki::tls::{self, SeenServer};
use palyra_tests::cluster::block;
use palyra_tests::lab::Lab;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};

use crate::public::{PUBLIC, cluster};

/// The proxy's password as a URL has it, and the header for `anna:c@nary`.
const PASSWORD: &str = "c%40nary";
const BASIC: &str = "Proxy-Authorization: Basic YW5uYTpjQG5hcnk=\r\n";

/// A proxy that allows one address, at which nothing listens directly, and balances it over the public ports.
#[derive(Clone)]
struct Proxy {
    address: String,
    allowed: String,
    replicas: Vec<u16>,
    inspects: bool,
    /// The target of each request that had the password.
    asked: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    fn start(lab: &Lab, inspects: bool) -> Proxy {
        let socket = Reserved::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        let proxy = Proxy {
            address: socket.local_addr().unwrap().to_string(),
            allowed: format!("localhost:{}", lab.port(8, PUBLIC)),
            replicas: lab.running().iter().map(|id| lab.port(*id, PUBLIC)).collect(),
            inspects,
            asked: Arc::default(),
        };
        let serving = proxy.clone();
        let accept = async move {
            let socket = TcpListener::from_std(socket).unwrap();
            while let Ok((client, _)) = socket.accept().await {
                tokio::spawn(serving.clone().serve(client));
            }
        };
        block(async { drop(tokio::spawn(accept)) });
        proxy
    }

    fn option(&self) -> String {
        format!("--proxy anna:{PASSWORD}@{}", self.address)
    }

    async fn serve(self, mut client: TcpStream) -> std::io::Result<()> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(client.read_u8().await?.into());
        }
        if !head.contains(BASIC) {
            return client.write_all(b"HTTP/1.1 407 No\r\n\r\n").await;
        }
        let target = head.split(' ').nth(1).unwrap();
        self.asked.lock().unwrap().push(target.to_owned());
        if target != self.allowed {
            return client.write_all(b"HTTP/1.1 403 No\r\n\r\n").await;
        }
        for port in &self.replicas {
            if let Ok(mut replica) = TcpStream::connect(("127.0.0.1", *port)).await {
                client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
                if self.inspects {
                    return inspect(client, replica).await;
                }
                return copy_bidirectional(&mut client, &mut replica).await.map(drop);
            }
        }
        client.write_all(b"HTTP/1.1 502 No\r\n\r\n").await
    }
}

/// Ends the client's TLS with a forged certificate. It passes the ALPN on, so a pairing would reach the replica.
async fn inspect(client: TcpStream, replica: TcpStream) -> std::io::Result<()> {
    let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), client).await?;
    let offered: Vec<Vec<u8>> = hello.client_hello().alpn().unwrap().map(<[u8]>::to_vec).collect();
    let offered: Vec<&[u8]> = offered.iter().map(Vec::as_slice).collect();
    let clock = palyra_client::connect::wall_clock();
    let upstream = tls::client_unverified_for_pin_pairing(SeenServer::new(), &clock, &offered).unwrap();
    let connecting = TlsConnector::from(upstream).connect("localhost".try_into().unwrap(), replica);
    let mut replica = connecting.await?;
    let authority = LeaseAuthority::derive(&[7; 32], "inspection").unwrap();
    let mut forged = authority
        .server_config("localhost", palyra_client::wall_ms())
        .unwrap();
    forged
        .alpn_protocols
        .extend(replica.get_ref().1.alpn_protocol().map(<[u8]>::to_vec));
    let mut client = hello.into_stream(Arc::new(forged)).await?;
    copy_bidirectional(&mut client, &mut replica).await.map(drop)
}

/// Stops the background agent of the directory `n` when the test ends.
struct Background(std::path::PathBuf);

impl Drop for Background {
    fn drop(&mut self) {
        let mut stop = std::process::Command::new(palyra_tests::cluster::binary("palyra"));
        drop(
            stop.args(["node", "stop", "--data-dir"])
                .arg(self.0.join("n"))
                .output(),
        );
    }
}

/// Waits until the agent of the directory `n` has a session over `way`, and returns its status.
fn connected(lab: &Lab, way: &str) -> Value {
    let is_connected = |now: &Value| now["agent"]["state"] == "connected" && now["agent"]["way"] == way;
    lab.until("node status --data-dir n", is_connected)["agent"].take()
}

#[test]
fn agent_and_cli_work_through_a_proxy_and_hide_its_password() {
    let mut lab = cluster(3, "");
    let _agent = Background(lab.path().to_owned());
    let proxy = Proxy::start(&lab, false);
    let (through, public) = (proxy.option(), &proxy.allowed);
    lab.ok("pairing key create shops --uses 1 --approve --file shops.key");
    let cluster = format!("--data-dir n --ticket-file shops.key --enrol {public}");
    lab.run(format!(
        "node check-network {cluster} --proxy anna:wrong@{}",
        proxy.address
    ))
    .exits(14, "proxy through*failed*407*refused the user or password");
    lab.run(format!("node check-network {cluster} {through}"))
        .exits(0, "proxy through*ok*ms");
    lab.run("node check-network --data-dir n").exits(2, "N1171");
    lab.run(format!("node start {cluster} {through} --transport quic"))
        .exits(2, "N1170");
    let socks = lab.run(format!("node ls --proxy socks5://anna:{PASSWORD}@localhost:1080"));
    socks.exits(2, "SOCKS is not supported");
    assert!(!socks.has("nary"), "{socks}");
    let refused = format!("--enrol {public} --proxy {} --timeout 3s", proxy.address);
    lab.run(format!(
        "node pair --data-dir k --ticket-file shops.key {refused}"
    ))
    .exits(4, "next: *check-network");
    assert_eq!(lab.json("pairing key get shops")["used"], 0);

    // Later commands need neither the proxy nor the address again.
    lab.ok(format!("node pair {cluster} --name far {through}"));
    lab.ok("node start --data-dir n");
    let agent = connected(&lab, "proxy");
    assert_eq!([&agent["endpoint"], &agent["proxy"]], [public, &proxy.address]);
    lab.await_job_on("far");
    lab.run("node describe far")
        .exits(0, "using proxy to localhost*403 Forbidden");
    lab.run("node check-network --data-dir n")
        .exits(0, "localhost*websocket through*ok");
    lab.kill(agent["replica_id"].as_u64().unwrap());
    lab.await_job_on("far");
    assert_eq!(connected(&lab, "proxy")["endpoint"], *public);

    proxy.asked.lock().unwrap().clear();
    lab.ok("node restart --data-dir n");
    let agent = connected(&lab, "proxy");
    assert_eq!(
        proxy.asked.lock().unwrap()[0],
        *public,
        "it starts with what worked"
    );
    let shown = lab.sh(format!(
        "cat /proc/{}/cmdline n/logs/* n/run/started.json n/identity/ways.json; palyra node status --data-dir n; \
         palyra node describe far -o json; stat -c 'mode %a' n/run/proxy.json",
        agent["pid"]
    ));
    shown.exits(0, "mode 600");
    assert!(!shown.has("nary") && !shown.has("YW5uYT"), "{shown}");

    let remote = format!("node ls --endpoint {public} {through}");
    lab.run(&remote).exits(0, "far");
    lab.sh(format!(
        "palyra ca export > ca.pem; PALYRA_TOKEN=$(palyra token create t -o name) palyra {remote} --cacert ca.pem"
    ))
    .exits(0, "far");

    // A variable that cannot take effect, and a saved exception, are shown at the start and afterwards.
    let setting = "from --proxy, which overrides HTTPS_PROXY; not used for NO_PROXY=corp.example";
    let restarted = lab.sh(format!(
        "unset https_proxy no_proxy; HTTPS_PROXY=anna:{PASSWORD}@{} NO_PROXY=corp.example \
         palyra node restart --data-dir n",
        proxy.address
    ));
    restarted.exits(0, setting);
    assert!(!restarted.has("nary"), "{restarted}");
    lab.run("node status --data-dir n -o json").exits(0, setting);
    lab.ok("node restart --data-dir n --forget proxy");
    lab.until("node status --data-dir n", |now| {
        now["agent"]["state"] == "connected" && now["agent"]["proxy"] == ""
    });
}

/// Pairs the directory `n` by PIN through `proxy`, and runs its agent.
fn pair_by_pin(lab: &mut Lab, proxy: &Proxy) {
    let pin = lab.field("pairing code --name far", "pin");
    let way = format!("--enrol {} {}", proxy.allowed, proxy.option());
    lab.spawn("n", format!("palyra node run --data-dir n --pin '{pin}' {way}"));
    lab.ok("pairing approve far --wait --yes --timeout 60s");
    connected(lab, "websocket");
}

#[test]
fn pin_pairs_over_a_websocket_through_an_inspecting_proxy() {
    let mut lab = cluster(1, "");
    let proxy = Proxy::start(&lab, true);
    pair_by_pin(&mut lab, &proxy);
    lab.await_job_on("far");
    lab.run("node describe far")
        .exits(0, "using websocket to localhost*proxy to localhost");
    let large = format!("\"{}\"", "x".repeat(400_000));
    std::fs::write(lab.path().join("large.json"), &large).unwrap();
    assert!(
        lab.ok("node invoke far echo --input @large.json --wait -o json")
            .contains(&large)
    );
    lab.run(format!("node ls --endpoint {} {}", proxy.allowed, proxy.option()))
        .exits(0, "far");
    lab.ok("device revoke far --reason lost");
    palyra_tests::lab::wait_for("the agent to exit", || lab.exit_code("n") == Some(3));
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn expired_certificate_is_recovered_over_the_websocket() {
    let mut lab = cluster(1, "certificates = { node_validity = '12s', short_lives = true }");
    let proxy = Proxy::start(&lab, true);
    pair_by_pin(&mut lab, &proxy);
    lab.stop("n");
    let is_usable = |one: &Value| one["status"] == "active" || one["status"] == "issued";
    lab.until("device describe far", |now| {
        !now["certificates"].as_array().unwrap().iter().any(is_usable)
    });
    // Without the replica's own addresses, nothing but the proxy leads to it.
    block_own_addresses(&lab);
    lab.spawn("n", "palyra node run --data-dir n");
    connected(&lab, "websocket");
    assert!(lab.output_of("n").contains("has recovered"));
}

/// Points the node's record at ports where nothing listens, until the node learns the real ones again.
fn block_own_addresses(lab: &Lab) {
    let file = lab.path().join("n/identity/node.json");
    let mut record: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    for (offset, name) in [(1, "node_addr"), (2, "enrol_addr"), (3, "quic_addr")] {
        record["replicas"][0][name] = format!("127.0.0.1:{}", lab.port(7, offset)).into();
    }
    std::fs::write(&file, record.to_string()).unwrap();
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn agent_leaves_the_public_port_when_quic_works_again() {
    let mut lab = cluster(1, "");
    lab.pair("n", "node run");
    connected(&lab, "quic");
    lab.stop("n");
    block_own_addresses(&lab);
    lab.spawn("n", "palyra node run --data-dir n");
    let public = format!("127.0.0.1:{}", lab.port(1, PUBLIC));
    assert_eq!(connected(&lab, "tcp")["endpoint"], public);
    assert_eq!(connected(&lab, "quic")["fallback"], "");
}
