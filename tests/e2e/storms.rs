//! Many nodes at once: who gets a handshake, and how sessions even out. `palyra-bench storm` has the large fleets.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;

use palyra_client::error::Failure;
use palyra_client::{ConnectError, ConnectOptions, QuicOptions, connect, quic};
use palyra_pki::Credential;
use palyra_pki::deferral::Cause;
use palyra_pki::tls::{ALPN_AGENT, ALPN_OPERATOR};
use palyra_testkit::Metrics;
use palyra_tests::cluster::block;
use palyra_tests::lab::{Lab, wait_for};
use palyra_tests::node::{Puppet, identity};

use crate::ports;

fn enrol(lab: &Lab, name: &str) -> PathBuf {
    if !lab.path().join("all.key").exists() {
        lab.ok("pairing key create all --uses 99 --approve --file all.key");
    }
    lab.ok(format!(
        "node pair --data-dir {name} --name {name} --ticket-file all.key"
    ));
    lab.path().join(name)
}

fn offering(node: &Credential, mark: &[u8]) -> Arc<rustls::ClientConfig> {
    let (own, trust) = node.for_tls().unwrap();
    let mut tls = connect::mutual(trust, own, None).unwrap();
    Arc::make_mut(&mut tls).alpn_protocols.push(mark.to_vec());
    tls
}

fn dial(lab: &Lab, node: &Credential, mark: &[u8]) -> Result<(), ConnectError> {
    let address = lab.node_addr(1);
    let tls = offering(node, mark);
    block(async {
        connect::connect(&address, &tls, &ConnectOptions::default())
            .await
            .map(drop)
    })
}

fn metric(lab: &Lab, id: u64, name: &str) -> u64 {
    let address = format!("127.0.0.1:{}", lab.port(id, 5));
    block(Metrics::fetch(&address)).unwrap().get(name)
}

fn configure(lab: &mut Lab, id: u64, settings: &str) {
    lab.terminate(id);
    lab.sh(format!("printf '{settings}' >>r{id}/palyrad.toml")).ok();
    lab.start_replica(id);
}

/// Starts a handshake as an agent, and never finishes it.
fn stall(lab: &Lab, node: &Credential) -> TcpStream {
    let name = "localhost".try_into().unwrap();
    let mut tls = rustls::ClientConnection::new(offering(node, ALPN_AGENT), name).unwrap();
    let mut socket = TcpStream::connect(lab.node_addr(1)).unwrap();
    let mut hello = Vec::new();
    tls.write_tls(&mut hello).unwrap();
    socket.write_all(&hello).unwrap();
    socket.read_exact(&mut [0]).unwrap();
    socket
}

#[test]
fn busy_replica_defers_agents_and_serves_operators_and_no_node_can_pass_as_one() {
    let mut lab = Lab::new(1);
    let node = identity(&enrol(&lab, "a")).1;
    configure(
        &mut lab,
        1,
        r#"[limits]\nhandshakes = 4\n[timers]\nhandshake = "1m"\n"#,
    );
    wait_for("the replica", || dial(&lab, &node, ALPN_AGENT).is_ok());
    let stalled = [(); 3].map(|()| stall(&lab, &node));
    let handshakes = metric(&lab, 1, "node_handshakes_total");

    let deferral = dial(&lab, &node, ALPN_AGENT).unwrap_err().deferral();
    assert_eq!(deferral.unwrap().cause, Cause::Busy);
    assert_eq!(dial(&lab, &node, b"older").unwrap_err().deferral(), None);
    assert!(dial(&lab, &node, ALPN_OPERATOR).is_err());
    assert_eq!(metric(&lab, 1, "node_handshakes_total"), handshakes);
    lab.ok("node ls");

    drop(stalled);
    wait_for("a free slot", || dial(&lab, &node, ALPN_AGENT).is_ok());
}

#[test]
fn replica_without_a_quorum_makes_no_handshake_with_agents_and_still_answers_operators() {
    let mut lab = Lab::new(3);
    let node = identity(&enrol(&lab, "a")).1;
    lab.lose(&[2, 3]);
    let cause = |error: ConnectError| error.deferral().map(|deferral| deferral.cause);
    wait_for("a deferral", || {
        dial(&lab, &node, ALPN_AGENT).err().and_then(cause) == Some(Cause::Stale)
    });
    let handshakes = metric(&lab, 1, "node_handshakes_total");
    let (own, trust) = node.for_tls().unwrap();
    let address = format!("127.0.0.1:{}", lab.port(1, 3));
    let options = QuicOptions::default();
    let older = quic::mutual(trust, own, None).unwrap();
    let mut tls = Arc::clone(&older);
    Arc::make_mut(&mut tls).alpn_protocols.push(ALPN_AGENT.to_vec());
    let refused = block(async { quic::connect(&address, &tls, &options).await });
    assert_eq!(cause(refused.unwrap_err()), Some(Cause::Stale));
    assert!(lab.run("cluster status").has("unreachable"));
    assert_eq!(metric(&lab, 1, "node_handshakes_total"), handshakes);

    // A client of an earlier release still gets its answer.
    let health = block(async {
        quic::connect(&address, &older, &options)
            .await
            .unwrap()
            .health()
            .await
    });
    assert!(!matches!(health, Err(Failure::Lost { .. })), "{health:?}");
}

#[test]
fn idle_nodes_move_to_an_empty_replica_and_a_stopping_one_sends_the_others_there() {
    let mut lab = Lab::new(3);
    for id in 1..=3 {
        configure(&mut lab, id, r#"[timers]\nbalance_after = "1s"\n"#);
    }
    lab.terminate(3);
    let waits = "[[capability]]\nname = 'waits'\nprogram = '/bin/sh'\neffect = 'once'\ntimeout = '10m'\n";
    let gate = lab.path().join("gate");
    let program = format!(
        "args = ['-c', 'until test -e {}; do sleep 0.1; done']\n",
        gate.display()
    );
    std::fs::write(lab.path().join("waits.toml"), waits.to_owned() + &program).unwrap();
    // The oldest sessions get the first offers.
    let agents = [
        ("metered", "--link metered"),
        ("busy", "--capabilities waits.toml"),
        ("quic", ""),
        ("grpc", "--transport grpc"),
    ];
    for (name, options) in agents {
        lab.pair(name, &format!("node run {options} --ssh {}", ports::server()));
        lab.until(format!("node get {name}"), |node| node["ports"][0] == "ssh");
    }
    let shells = ["quic", "grpc"].map(|name| {
        let line = format!("palyra node connect {name} ssh");
        ports::open(&ports::listen(&mut lab, &format!("to-{name}"), &line))
    });
    let job = lab.field("node invoke busy waits --no-wait", "id");
    // These nodes accept no offers, like agents of earlier releases.
    let puppet = |number: u64| {
        let dir = enrol(&lab, &format!("old-{number}"));
        let address = lab.node_addr(number % 2 + 1);
        block(Puppet::attach(&dir, &address, vec![]))
    };
    let _old = Vec::from_iter((0..38).map(|number| puppet(number).unwrap()));
    let place = |lab: &Lab, name: &str| {
        lab.json(format!("node get {name}"))["session_replica"]
            .as_u64()
            .unwrap()
    };
    let before = ["metered", "busy"].map(|name| place(&lab, name));

    lab.start_replica(3);
    for name in ["quic", "grpc"] {
        let node = lab.until(format!("node get {name}"), |node| node["session_replica"] == 3);
        assert_eq!(node["transport"] == "quic", name == "quic");
    }
    assert!(shells.iter().all(ports::works));
    assert_eq!(["metered", "busy"].map(|name| place(&lab, name)), before);
    assert_eq!(metric(&lab, 3, "node_handshakes_total"), 2);
    assert_eq!(
        [1, 2]
            .map(|id| metric(&lab, id, "sessions_moved_total"))
            .iter()
            .sum::<u64>(),
        2
    );
    assert_eq!(metric(&lab, 3, "session_imbalance"), 12);
    assert!(
        lab.ok("cluster status")
            .contains("uneven: one replica is 12 from the mean")
    );

    lab.terminate(before[1]);
    lab.until("node get busy", |node| node["session_replica"] == 3);
    std::fs::write(gate, "").unwrap();
    lab.until(format!("job get {job}"), |job| job["state"] == "succeeded");
}

#[test]
fn dead_leader_is_not_taken_for_an_empty_replica() {
    let mut lab = Lab::new(3);
    let leader = lab.json("cluster status")["leader_id"].as_u64().unwrap();
    let others = Vec::from_iter((1..=3).filter(|id| *id != leader));
    let attach = |number: usize| {
        let dir = enrol(&lab, &format!("n{number}"));
        let address = lab.node_addr(others[number % 2]);
        block(Puppet::attach(&dir, &address, vec![])).unwrap()
    };
    let _nodes = Vec::from_iter((0..36).map(attach));
    let is = |lab: &Lab, count| {
        others
            .iter()
            .all(|id| metric(lab, *id, "session_imbalance") == count)
    };
    wait_for("the imbalance", || is(&lab, 12));
    lab.lose(&[leader]);
    wait_for("both replicas to leave out the dead one", || is(&lab, 0));
}

#[test]
fn renewal_loses_no_job_that_is_on_its_way() {
    let mut lab = Lab::new(1);
    let once = "[[capability]]\nname = 'once'\nprogram = '/bin/true'\neffect = 'once'\n";
    std::fs::write(lab.path().join("once.toml"), once).unwrap();
    lab.pair("a", "node run --capabilities once.toml");
    lab.until("node get a", |node| node["status"] == "online");
    let jobs = "until test -e done; do palyra node invoke a once || exit; done";
    let renewals = "for n in $(seq 10); do palyra device rotate a --reason test --wait --yes || break; done";
    lab.sh(format!(
        "({jobs}) & a=$!; ({jobs}) & b=$!; {renewals}; touch done; wait $a && wait $b"
    ))
    .ok();
    let ends = lab.ok("journal --action node.detached -o jsonl");
    assert_eq!(ends.matches("reconnecting").count(), 10, "{ends}");
}
