//! Agents and replicas of different builds: pairing, idle sessions, jobs, and data directories that change hands.

use std::io::{BufRead, BufReader, Read, Write, copy};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use palyra_testkit::Network;
use palyra_tests::cluster::binary;
use palyra_tests::hands::{Agent, Hands, item, text};
use palyra_tests::released::{Build, Release, StoredCluster};

/// Longer than every timeout of a released session. The longest is the replica's 7 s for a heartbeat.
const IDLE: Duration = Duration::from_secs(10);

/// A release's agent uses a ticket that carries a public address, and keeps its session on both transports.
pub(crate) fn released_agent_stays_connected_to_current_replicas(_: &Release, stored: &mut StoredCluster) {
    let operator = start_with_public_ports(stored);
    let old = stored.hands(Build::Released);
    let nodes = [("quic", "quic"), ("grpc", "stream")].map(|(name, transport)| {
        let agent = pair(&operator, &old, name, &["--transport", name]);
        assert_eq!(operator.ask(&["node", "describe", name])["transport"], transport);
        (name.to_owned(), agent)
    });
    idle_then_work(&operator, nodes.into());
}

/// `palyra-agent` keeps the heartbeats that a released replica expects, also on a metered link and through a proxy.
pub(crate) fn current_agent_stays_connected_to_released_replicas(_: &Release, stored: &mut StoredCluster) {
    configure(stored, |_| {
        "timers = { keepalive = '2s', keepalive_timeout = '5s' }".to_owned()
    });
    stored.start_all(Build::Released);
    let (operator, proxy) = (stored.hands(Build::Released), Proxy::start());
    let nodes = [
        ("quic", ["--transport", "quic"]),
        ("grpc", ["--transport", "grpc"]),
        ("metered", ["--link", "metered"]),
        ("proxied", ["--proxy", &proxy.url]),
    ];
    let nodes = nodes.map(|(name, options)| {
        let agent = pair(&operator, &palyra_agent(stored), name, &options);
        (name.to_owned(), agent)
    });
    assert!(proxy.has_tunnel(), "the session does not use the proxy");
    let node = operator.ask(&["node", "describe", "proxied"]);
    assert_eq!(node["transport"], "stream");
    idle_then_work(&operator, nodes.into());
}

/// Each build runs on a directory that the other one paired, and again after the other one has used it.
pub(crate) fn data_directory_works_with_both_agents(_: &Release, stored: &mut StoredCluster) {
    let (operator, proxy) = (start_with_public_ports(stored), Proxy::start());
    let (old, new) = (stored.hands(Build::Released), palyra_agent(stored));
    let old = (&old, &[][..]);
    let new = (&new, &["--link", "metered", "--proxy", &proxy.url][..]);
    for (name, first, second) in [("upgraded", old, new), ("downgraded", new, old)] {
        pair(&operator, first.0, name, first.1).stop();
        for (hands, options) in [second, first] {
            let agent = hands.agent("node", name, options);
            run_job(&operator, name);
            agent.stop();
        }
    }
}

/// A release's agent installs the archives that the current release packs, which end with an index of their pieces.
pub(crate) fn released_agent_installs_archives_with_an_index(_: &Release, stored: &mut StoredCluster) {
    stored.start_all(Build::Current);
    install_versions(stored, Build::Current, &stored.hands(Build::Released));
}

/// A released replica refuses the request for the ranges of an archive.
pub(crate) fn current_agent_downloads_whole_archives_from_released_replicas(
    _: &Release,
    stored: &mut StoredCluster,
) {
    stored.start_all(Build::Released);
    install_versions(stored, Build::Released, &palyra_agent(stored));
}

fn install_versions(stored: &StoredCluster, replicas: Build, machine: &Hands) {
    let operator = stored.hands(replicas);
    let dir = stored.dir.join("large-source");
    let key = text(&stored.dir.join("large-key"));
    let made = std::process::Command::new("ssh-keygen")
        .args(["-q", "-t", "ed25519", "-N", "", "-f", &key])
        .status();
    assert!(made.unwrap().success());
    let public = std::fs::read_to_string(format!("{key}.pub")).unwrap();
    let list = text(&stored.dir.join("large-keys.toml"));
    std::fs::write(
        &list,
        format!("[[key]]\npublic_key = {:?}\nbundles = ['large']\n", public.trim()),
    )
    .unwrap();
    let agent = pair(
        &operator,
        machine,
        "large",
        &["--trusted-keys", &list, "--allow-writable-keys"],
    );
    let data = Vec::from_iter((0..10_000_u32).flat_map(|number| palyra_pki::sha256(&number.to_le_bytes())));
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("data"), data).unwrap();
    let file = text(&stored.dir.join("large.bundle"));
    for (version, compress) in [("1", true), ("2", true), ("3", false)] {
        let config = format!("name = 'large'\nversion = {version}\ncompress = {compress}");
        std::fs::write(dir.join("bundle.toml"), config).unwrap();
        let packer = stored.hands(Build::Current);
        packer
            .say(&["bundle", "pack", &text(&dir), "--key", &key, "--out", &file])
            .ok();
        operator.say(&["bundle", "push", &file]).ok();
        operator
            .say(&["bundle", "install", "large", "--node", "large", "--yes"])
            .ok();
        operator.until(&["node", "ls"], |list| {
            item(list, "name", "large")["bundles"]["large"] == version
        });
    }
    agent.stop();
}

fn palyra_agent(stored: &StoredCluster) -> Hands {
    let mut hands = stored.hands(Build::Current);
    hands.program = binary("palyra-agent");
    hands
}

/// Merges the TOML that `settings` returns for a replica's base port into that replica's configuration.
fn configure(stored: &StoredCluster, settings: impl Fn(u16) -> String) {
    for id in 1..=3 {
        let replica = Network::Loopback(7440).replica(id, stored.dir.join(format!("r{id}")));
        let config = replica.config_with(&settings(replica.base_port).parse().unwrap());
        std::fs::write(replica.config_file(), config.unwrap().to_string()).unwrap();
    }
}

/// Starts current replicas, and returns their operator once all of them advertise a public port.
fn start_with_public_ports(stored: &mut StoredCluster) -> Hands {
    configure(stored, |base| format!("listen.public = '127.0.0.1:{}'", base + 7));
    stored.start_all(Build::Current);
    let operator = stored.hands(Build::Current);
    operator.until(&["cluster", "status"], |status| {
        let text = status.to_string();
        ["7447", "7457", "7467"]
            .iter()
            .all(|port| text.contains(&format!("127.0.0.1:{port}")))
    });
    operator
}

/// Pairs the agent of `machine` with a ticket, and waits until it is online.
fn pair(operator: &Hands, machine: &Hands, name: &str, options: &[&str]) -> Agent {
    let file = text(&operator.dir.join(format!("{name}.ticket")));
    let ticket = operator.until(&["pairing", "ticket", "--name", name], |_| true);
    std::fs::write(&file, ticket["ticket"].as_str().unwrap()).unwrap();
    let agent = machine.agent(
        "node",
        name,
        &[&["--name", name, "--ticket-file", &file], options].concat(),
    );
    operator.until(&["pairing", "ls"], |list| {
        item(list, "device_name", name)["status"] == "pending_approval"
    });
    operator.ask(&["pairing", "approve", name, "--yes", "--reason", "a test"]);
    operator.online(name);
    agent
}

fn run_job(operator: &Hands, name: &str) {
    operator.online(name);
    let job = operator.ask(&["node", "invoke", name, "echo", "--input", r#"{"n":7}"#]);
    assert_eq!(job["result"]["n"], 7, "{job}");
}

/// Leaves the nodes idle, and checks that each then runs a job in the session that it had before.
fn idle_then_work(operator: &Hands, nodes: Vec<(String, Agent)>) {
    let epoch = |name: &str| operator.ask(&["node", "describe", name])["session_epoch"].as_u64();
    let before: Vec<u64> = nodes.iter().map(|(name, _)| epoch(name).unwrap()).collect();
    // The test is that nothing happens, so there is no event to await.
    std::thread::sleep(IDLE);
    for ((name, agent), before) in nodes.into_iter().zip(before) {
        run_job(operator, &name);
        let log = std::fs::read_to_string(&agent.log).unwrap();
        assert_eq!(epoch(&name), Some(before), "{name} lost its session:\n{log}");
        agent.stop();
    }
}

/// An HTTP proxy that knows only `CONNECT`. Its threads run until the tests exit.
struct Proxy {
    url: String,
    /// Has one strong reference for the proxy, and one for each open tunnel.
    tunnels: Arc<()>,
}

impl Proxy {
    fn start() -> Proxy {
        let (listener, tunnels) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::new(()));
        let url = format!("http://{}", listener.local_addr().unwrap());
        let counter = Arc::downgrade(&tunnels);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let open = counter.upgrade();
                std::thread::spawn(move || drop((tunnel(&client), open)));
            }
        });
        Proxy { url, tunnels }
    }

    fn has_tunnel(&self) -> bool {
        Arc::strong_count(&self.tunnels) > 1
    }
}

fn tunnel(mut client: &TcpStream) -> Option<()> {
    let mut reader = BufReader::new(client);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let (target, _) = head.first()?.strip_prefix("CONNECT ")?.split_once(' ')?;
    let server = TcpStream::connect(target).ok()?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").ok()?;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _ = copy(&mut reader, &mut &server);
            let _ = server.shutdown(Shutdown::Both);
        });
        let _ = copy(&mut &server, &mut client);
        client.shutdown(Shutdown::Both).ok()
    })
}
