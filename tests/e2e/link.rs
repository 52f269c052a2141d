//! The bytes of idle agents, and what a silence costs. `palyra-bench link` measures the same on a wire.

use std::collections::BTreeSet;
use std::path::PathBuf;

use palyra_testkit::Metrics;
use palyra_tests::cluster::block;
use palyra_tests::lab::{Lab, wait_for};
use serde_json::Value;

const DAY_MS: u64 = 86_400_000;
/// Three heartbeats take longer than the interval of any ping that a connection has by default.
const HEARTBEATS: u64 = 3;

/// Starts an agent, and waits until it has reported its facts.
fn start(lab: &mut Lab, name: &str, options: &str) {
    lab.pair(name, &format!("node run {options}"));
    lab.until(format!("node describe {name}"), |node| {
        node["facts"]["os"].is_string()
    });
}

fn status(lab: &Lab, name: &str) -> Value {
    lab.json(format!("node status --data-dir {name}"))["agent"].clone()
}

fn bytes(link: &Value) -> u64 {
    link["sent_bytes"].as_u64().unwrap() + link["received_bytes"].as_u64().unwrap()
}

/// Waits for a node's next heartbeat, and returns all the bytes that the node had counted by then.
fn next_heartbeat(lab: &Lab, name: &str) -> u64 {
    let describe = format!("node describe {name}");
    let before = lab.json(&describe)["link"].clone();
    bytes(&lab.until(&describe, |node| node["link"] != before)["link"])
}

/// Returns the bytes of one heartbeat, including everything else that was sent in between.
fn bytes_per_heartbeat(lab: &Lab, name: &str) -> u64 {
    let first = next_heartbeat(lab, name);
    let last = (0..HEARTBEATS).fold(first, |_, _| next_heartbeat(lab, name));
    (last - first) / HEARTBEATS
}

/// Returns the seconds until each TCP keep-alive probe that the kernel has scheduled for a listener's connections.
fn keepalive_timers(port: u16) -> Vec<u64> {
    let table = ["tcp", "tcp6"].map(|name| std::fs::read_to_string(format!("/proc/net/{name}")));
    let table = table.map(Result::unwrap_or_default).concat();
    let rows = table
        .lines()
        .map(|row| row.split_whitespace().collect::<Vec<_>>());
    let rows = rows.filter(|row| row[1].ends_with(&format!(":{port:04X}")));
    let ticks = rows.filter_map(|row| u64::from_str_radix(row[5].strip_prefix("02:")?, 16).ok());
    ticks.map(|ticks| ticks / 100).collect()
}

#[test]
fn idle_nodes_stay_within_their_bytes_for_a_day() {
    let mut lab = Lab::new(1);
    start(&mut lab, "metered", "--link Metered");
    let timers = keepalive_timers(lab.port(1, 1));
    assert!(
        timers.iter().min() > Some(&160),
        "no probe between heartbeats: {timers:?}"
    );
    start(&mut lab, "quic", "--transport quic");
    start(&mut lab, "grpc", "--transport grpc");

    let started = bytes(&status(&lab, "metered")["link"]);
    let [quic, grpc] = std::thread::scope(|scope| {
        let lab = &lab;
        let counting = ["quic", "grpc"].map(|name| scope.spawn(move || bytes_per_heartbeat(lab, name)));
        counting.map(|thread| thread.join().unwrap())
    });
    let metered = status(&lab, "metered");
    assert_eq!(
        bytes(&metered["link"]),
        started,
        "nothing is sent between heartbeats"
    );

    // A renewal and its new session happen twice a day.
    lab.ok("device rotate metered");
    let is_renewed = |now: &Value| now["agent"]["epoch"].as_u64() > metered["epoch"].as_u64();
    let renewed = lab.until("node status --data-dir metered", is_renewed);
    let renewals = 2 * (bytes(&renewed["agent"]["link"]) - started);
    for (name, each, most) in [
        ("quic", quic, 8_000_000),
        ("grpc", grpc, 8_000_000),
        ("metered", grpc, 300_000),
    ] {
        let interval = status(&lab, name)["link"]["heartbeat_interval_ms"].as_u64();
        let day = each * (DAY_MS / interval.unwrap()) + renewals;
        assert!(
            each > 150 && day <= most,
            "{name}: {each} bytes a heartbeat, {day} a day"
        );
    }

    lab.ok("node invoke metered echo --wait");
    let shown = "link * metered, heartbeat every 2m30s, round trip *ms";
    lab.run("node describe metered").exits(0, shown);
    lab.run("node describe metered")
        .exits(0, "traffic * kB sent, * kB received");
    lab.run("node status --data-dir metered").exits(0, shown);
    let metrics = block(Metrics::fetch(&format!("127.0.0.1:{}", lab.port(1, 5)))).unwrap();
    let total = |way| {
        metrics.get(&format!(
            "node_link_bytes_total{{link=\"standard\",direction=\"{way}\"}}"
        ))
    };
    assert!(total("from_node") + total("to_node") >= (quic + grpc) * HEARTBEATS);
    lab.run("node restart --data-dir metered --transport quic")
        .exits(2, "N1181");
}

fn sockets(pid: &Value) -> BTreeSet<PathBuf> {
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    let targets = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
    targets
        .filter(|target| target.to_string_lossy().starts_with("socket:"))
        .collect()
}

#[test]
fn node_that_was_silent_attaches_again_on_its_old_connection() {
    let mut lab = Lab::new(1);
    let names = ["quic", "grpc"];
    let before = names.map(|name| {
        start(&mut lab, name, &format!("--transport {name}"));
        let agent = status(&lab, name);
        // After a job, the replica allows only a short silence.
        lab.await_job_on(name);
        next_heartbeat(&lab, name);
        lab.sh(format!("kill -STOP {}", agent["pid"])).ok();
        (sockets(&agent["pid"]), agent)
    });
    for (name, (old, agent)) in names.into_iter().zip(before) {
        let node = lab.until(format!("node describe {name}"), |node| node["status"] != "online");
        assert_eq!(node["status_reason"], "silent");
        lab.sh(format!("kill -CONT {}", agent["pid"])).ok();
        lab.await_job_on(name);
        wait_for("the agent to have only its old sockets", || {
            sockets(&agent["pid"]) == old
        });
    }
}
