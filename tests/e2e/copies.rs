//! Data directories that must not run again: an outdated copy, and the directory of a removed replica.

use std::fs;

use palyra_tests::cluster::{Answer, Cluster};

use crate::damage::copy_folder;
use crate::faults::caught_up;

/// Runs a replica in the foreground until it exits.
fn run(cluster: &Cluster, id: u64) -> Answer {
    cluster.palyrad(&["run", "--config", &format!("{}/palyrad.toml", cluster.folder(id))])
}

fn token(cluster: &Cluster, name: &str) -> String {
    let minted = cluster
        .palyra(&["cluster", "join-token", "--name", name, "-o", "json"])
        .ok();
    minted.field("token").as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_copy_of_replica_cannot_rejoin() {
    let cluster = &mut Cluster::bootstrap(3);
    let [folder, newest, old] = ["", "-newest", "-old"].map(|name| cluster.folder(3) + name);
    cluster.terminate(3);
    copy_folder(folder.as_ref(), old.as_ref());
    cluster.start_replica(3);
    drop(token(cluster, "later"));
    caught_up(cluster).await;

    cluster.terminate(3);
    fs::rename(&folder, &newest).unwrap();
    fs::rename(&old, &folder).unwrap();
    let refused = run(cluster, 3);
    assert_eq!(refused.code, 7, "{}", refused.err);
    assert!(refused.err.contains("E9116"), "{}", refused.err);
    let status = cluster.palyra(&["cluster", "status", "-o", "json"]).ok();
    assert_eq!(status.field("failures_tolerated"), 0, "{}", status.out);

    // An old database in the current directory is detected locally, before the replica contacts its peers.
    fs::copy(format!("{newest}/started"), format!("{folder}/started")).unwrap();
    let refused = run(cluster, 3);
    assert!(refused.err.contains("is an old copy"), "{}", refused.err);

    fs::remove_dir_all(&folder).unwrap();
    fs::rename(&newest, &folder).unwrap();
    cluster.start_replica(3);
    caught_up(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_replica_reports_its_removal() {
    let cluster = &mut Cluster::bootstrap(3);
    let name = "leaves";
    let joined = cluster.join(&token(cluster, name), name, 5);
    assert_eq!(joined.code, 0, "{}", joined.err);
    cluster.start_replica(5);
    cluster.becomes("four voters", |status| status.voters == 4).await;
    cluster.terminate(5);
    let _ = cluster.palyra(&["cluster", "remove-replica", name]).ok();
    let refused = run(cluster, 5);
    assert_eq!(refused.code, 7, "{}", refused.err);
    assert!(refused.err.contains("E9112"), "{}", refused.err);
    fs::remove_dir_all(cluster.folder(5)).unwrap();
    caught_up(cluster).await;
}
