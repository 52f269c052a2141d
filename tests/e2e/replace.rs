//! A replica whose state has diverged from the others, from the alarm to its replacement.

use std::ops::ControlFlow;
use std::path::Path;
use std::process::Command;

use palyra_state::{Checksum, tables};
use palyra_storage::{Batch, Engine, Family, Options, RocksEngine, Snapshot};
use palyra_tests::cluster::{Answer, Cluster, binary, eventually};
use prost::Message;

use crate::disks::page;
use crate::faults::caught_up;

const NAME: &str = "differs";
/// Selects the extra replica's directory and ports. The cluster assigns its real id.
const EXTRA: u64 = 5;

/// Changes a stopped replica's state hash, as if it had applied an entry differently.
fn falsify(folder: &str) {
    let engine = RocksEngine::open(&Path::new(folder).join("db"), Options::default()).unwrap();
    let mut batch = Batch::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        // The first four bytes are the state's generation.
        if key[4..] == tables::META.key(()) {
            let mut meta = tables::META.decode(value);
            meta.state_hash = Checksum::of(b"another history");
            batch.put(Family::State, key.to_vec(), meta.encode_to_vec());
        }
        ControlFlow::Continue(())
    };
    engine.scan(Family::State, &[0], &[u8::MAX], &mut visit).unwrap();
    engine.write(batch).unwrap();
    engine.sync().unwrap();
}

/// Repeats a command until its output satisfies `wanted`, since a busy replica may be late or lag.
async fn until(cluster: &Cluster, words: &[&str], wanted: impl Fn(&Answer) -> bool) -> Answer {
    eventually(&words.join(" "), async || {
        Some(cluster.palyra(words)).filter(&wanted)
    })
    .await
}

/// Waits until none of the first three replicas lists the extra one.
async fn removed_everywhere(cluster: &Cluster) {
    for id in 1..=3 {
        let words = [
            "cluster",
            "ls",
            "-o",
            "name",
            "--endpoint",
            &cluster.node_addr(id),
        ];
        until(cluster, &words, |list| list.code == 0 && !list.out.contains(NAME)).await;
    }
}

async fn says_that_it_diverged(cluster: &Cluster) {
    eventually("the metric", async || {
        page(cluster, EXTRA, "/metrics")
            .contains("\npalyra_state_diverged 1")
            .then_some(())
    })
    .await;
    assert!(page(cluster, EXTRA, "/health/ready").contains("E1510"));
    until(cluster, &["cluster", "status"], |status| {
        status.err.contains("E1510: differs")
    })
    .await;
    eventually("a closed port", async || {
        std::net::TcpStream::connect(cluster.node_addr(EXTRA)).err()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn diverged_replica_is_detected_and_replaced() {
    let cluster = &mut Cluster::bootstrap(3);
    let folder = cluster.folder(EXTRA);
    let _ = std::fs::remove_dir_all(&folder);
    let minted = cluster
        .palyra(&["cluster", "join-token", "--name", NAME, "-o", "json"])
        .ok();
    cluster
        .join(minted.field("token").as_str().unwrap(), NAME, EXTRA)
        .ok();
    cluster.start_replica(EXTRA);
    cluster
        .becomes("a fourth voter with the state", |status| {
            status.voters == 4
                && status
                    .replicas
                    .iter()
                    .any(|new| new.name == NAME && new.feature_level != 0)
        })
        .await;
    until(cluster, &["cluster", "status"], |status| {
        status.out.contains("5 would tolerate 2")
    })
    .await;
    until(cluster, &["cluster", "replace", NAME], |refused| {
        refused.err.contains("E1501")
    })
    .await;

    cluster.terminate(EXTRA);
    falsify(&folder);
    cluster.start_replica(EXTRA);
    says_that_it_diverged(cluster).await;
    cluster.terminate(EXTRA);
    cluster.start_replica(EXTRA);
    says_that_it_diverged(cluster).await;

    let replace = [
        "cluster",
        "replace",
        NAME,
        "--data-dir",
        &folder,
        "--yes",
        "-o",
        "json",
    ];
    let first = until(cluster, &replace, |answer| answer.code == 0).await;
    cluster.kill(EXTRA);
    std::fs::remove_dir_all(&folder).unwrap();
    removed_everywhere(cluster).await;
    let again = until(cluster, &replace, |answer| answer.code == 0).await;
    assert_eq!(again.field("removed_id"), first.field("removed_id"));
    let joined = Command::new("/bin/sh")
        .args(["-c", again.field("commands")[0].as_str().unwrap()])
        .env("PATH", binary("palyrad").parent().unwrap())
        .output()
        .unwrap();
    assert!(joined.status.success(), "{joined:?}");
    let spared = until(cluster, &replace, |answer| {
        answer.code == 0 && answer.field("token").is_null()
    })
    .await;
    assert_eq!(spared.field("removed_id"), first.field("removed_id"));

    let successor = spared.field("successor_id").to_string();
    until(cluster, &["cluster", "remove-replica", &successor], |answer| {
        answer.code == 0
    })
    .await;
    std::fs::remove_dir_all(&folder).unwrap();
    removed_everywhere(cluster).await;
    caught_up(cluster).await;
}
