//! The agent's lifecycle: restarts, and finding a cluster whose addresses have changed.

use std::path::Path;

use palyra_tests::cluster::{Answer, Cluster, binary, eventually};
use palyra_tests::hands::Hands;
use palyra_tests::node::identity;
use serde_json::{Value, json};

use crate::dispatch::{capabilities, retire};

/// Runs `palyra node VERB` on a data directory.
fn node(cluster: &Cluster, dir: &Path, verb: &str, more: &[&str]) -> Answer {
    let folder = dir.display().to_string();
    let first = ["node", verb, "--data-dir", &folder, "-o", "json"];
    cluster.palyra(&[&first[..], more].concat())
}

/// Waits until the node has these labels, and offers the file's capabilities exactly if `with_file` is set.
async fn offers(cluster: &Cluster, device_id: &str, labels: &[(&str, &str)], with_file: bool) {
    eventually("the node's new offer", async || {
        let info = cluster.online(device_id).await;
        let mut shown: Vec<_> = info
            .labels
            .iter()
            .map(|(k, v)| (k.as_str(), v.as_str()))
            .collect();
        shown.sort_unstable();
        let has_file = info.capabilities.iter().any(|one| one.name == "notes.append");
        (shown == labels && has_file == with_file).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_keeps_agent_options() {
    let cluster = &mut Cluster::bootstrap(3);
    let dir = cluster.pair_node("as-before").await;
    let (device_id, _) = identity(&dir);
    let file = capabilities(cluster).display().to_string();
    let node = |verb: &str, more: &[&str]| node(cluster, &dir, verb, more);
    let _ = node(
        "start",
        &["--capabilities", &file, "-l", "site=brno", "-l", "role=web"],
    )
    .ok();
    offers(cluster, &device_id, &[("role", "web"), ("site", "brno")], true).await;

    let _ = node("restart", &["-l", "role=db"]).ok();
    offers(cluster, &device_id, &[("role", "db"), ("site", "brno")], true).await;

    // An invalid configuration is detected before the running agent is stopped.
    let pid = node("status", &[]).ok().field("pid");
    let typo = cluster.path().join("typo.toml");
    std::fs::write(&typo, "[[capability]]\ncolour = 1\n").unwrap();
    let refused = node("restart", &["--capabilities", &typo.display().to_string()]);
    assert!(
        refused.code == 2 && refused.err.contains("typo.toml:2"),
        "{}",
        refused.err
    );
    std::fs::write(dir.join("node.toml"), "colour = 1\n").unwrap();
    let refused = node("restart", &[]);
    assert!(
        refused.code == 2 && refused.err.contains("node.toml:1"),
        "{}",
        refused.err
    );
    std::fs::write(dir.join("node.toml"), "").unwrap();
    assert_eq!(node("status", &[]).ok().field("pid"), pid, "it goes on");

    let _ = node("stop", &[]).ok();
    let _ = node("start", &["--forget", "labels"]).ok();
    offers(cluster, &device_id, &[], true).await;
    let _ = node("restart", &["--forget", "all", "-l", "site=brno"]).ok();
    offers(cluster, &device_id, &[("site", "brno")], false).await;
    let _ = node("stop", &[]).ok();

    // An agent that ran in the foreground, as under systemd, is restarted with the same options.
    let mut agent = cluster.start_node(&dir, Some(Path::new(&file)));
    offers(cluster, &device_id, &[], true).await;
    let _ = node("restart", &["-l", "role=db"]).ok();
    assert_eq!(agent.ended().await, 0);
    offers(cluster, &device_id, &[("role", "db")], true).await;
    let _ = node("stop", &[]).ok();
    retire(cluster, &device_id).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_can_restart_its_own_agent() {
    let cluster = &mut Cluster::bootstrap(3);
    let dir = cluster.pair_node("self-restart").await;
    let (device_id, _) = identity(&dir);
    let file = cluster.path().join("self-restart.toml");
    let capability = "[[capability]]\nname = 'sh'\nprogram = '/bin/sh'\nargs = ['script']\neffect = 'once'\n";
    std::fs::write(&file, capability).unwrap();
    let node = |verb: &str, more: &[&str]| node(cluster, &dir, verb, more);
    let job = |script: &str| {
        let palyra = format!("{} node", binary("palyra").display());
        std::fs::write(dir.join("script"), script.replace("NODE", &palyra)).unwrap();
        cluster.palyra(&["node", "invoke", &device_id, "sh", "-o", "json"])
    };
    let pid = node("start", &["--capabilities", &file.display().to_string()])
        .ok()
        .field("pid");

    let scripts = [
        ("exec", "exec NODE restart --data-dir . -l by=exec"),
        // With an empty environment, as under sudo, and with another command after the restart.
        (
            "bare",
            "env -i NODE restart --data-dir . -l by=bare >&2 && echo done",
        ),
    ];
    for (by, script) in scripts {
        assert_eq!(job(script).ok().field("state"), "succeeded");
        offers(cluster, &device_id, &[("by", by)], false).await;
        assert_eq!(
            node("status", &[]).ok().field("pid"),
            pid,
            "a supervisor keeps its process"
        );
    }

    // This job breaks the configuration after it has requested the restart.
    let _ = job("NODE restart --data-dir . >&2 && echo junk >> node.toml").ok();
    eventually("the cancelled restart", async || {
        let log = std::fs::read_to_string(dir.join("logs/agent.log")).unwrap();
        log.contains("the restart is cancelled").then_some(())
    })
    .await;

    let refused = job("NODE stop --data-dir . && NODE start --data-dir .");
    assert!(refused.out.contains("N0113"), "{}{}", refused.out, refused.err);
    assert_eq!(job("echo 1").ok().field("result"), 1);
    let _ = node("stop", &[]).ok();
    retire(cluster, &device_id).await;
}

#[test]
fn ticket_pairing_uses_given_address() {
    let cluster = &mut Cluster::bootstrap(3);
    let hands = Hands::of(cluster, binary("palyra"), cluster.path().to_path_buf());
    let minted = hands.ask(&["pairing", "ticket", "--name", "named-by-ticket"]);
    let ticket = format!("--ticket={}", minted["ticket"].as_str().unwrap());
    let enrol = format!("localhost:{}", cluster.enrol_addr(3).rsplit_once(':').unwrap().1);
    let machine = hands.agent("node", "at-address", &[&ticket, "--enrol", &enrol]);
    hands.ask(&["pairing", "approve", "named-by-ticket", "--wait", "--yes"]);
    let dir = cluster.path().join("at-address").display().to_string();
    hands.until(&["node", "status", "--data-dir", &dir], |status| {
        status["agent"]["name"] == "named-by-ticket"
    });
    machine.stop();
    let log = std::fs::read_to_string(format!("{dir}.log")).unwrap();
    assert!(log.contains(&format!("asking {enrol}")), "{log}");
    hands.ask(&["device", "revoke", "named-by-ticket", "--reason", "a test"]);
}

/// Replaces the node's stored replica addresses with unused ports, as if all replicas had moved.
fn forget_replicas(cluster: &Cluster, dir: &Path) {
    let path = dir.join("identity/node.json");
    let mut record: Value = serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
    let nobody = |offset: u16| format!("127.0.0.1:{}", cluster.port(1, offset));
    record["replicas"] = json!([{
        "replica_id": 1, "node_addr": nobody(6), "enrol_addr": nobody(7), "quic_addr": nobody(8)
    }]);
    std::fs::write(&path, record.to_string()).unwrap();
}

/// Returns the replica addresses that are stored in a node's data directory.
fn known_replicas(dir: &Path) -> Vec<String> {
    let record = std::fs::read_to_string(dir.join("identity/node.json")).unwrap();
    let record: Value = serde_json::from_str(&record).unwrap();
    let replicas = record["replicas"].as_array().unwrap().iter();
    let mut known: Vec<String> = replicas.map(Value::to_string).collect();
    known.sort_unstable();
    known
}

#[tokio::test(flavor = "multi_thread")]
async fn node_finds_moved_cluster_from_given_address() {
    let cluster = &mut Cluster::bootstrap(3);
    let dir = cluster.pair_node("astray").await;
    let (device_id, _) = identity(&dir);
    let known = known_replicas(&dir);
    let (enrol, endpoint) = (cluster.enrol_addr(2), cluster.node_addr(3));
    for named in [["--enrol", enrol.as_str()], ["--endpoint", endpoint.as_str()]] {
        forget_replicas(cluster, &dir);
        let _ = node(cluster, &dir, "start", &named).ok();
        cluster.online(&device_id).await;
        let _ = node(cluster, &dir, "stop", &[]).ok();
        assert_eq!(
            known_replicas(&dir),
            known,
            "as the cluster says, after {named:?}"
        );
    }
    retire(cluster, &device_id).await;
}
