//! A release's CLI and agents with a current cluster, and the reverse.

use palyra_tests::cluster::Cluster;
use palyra_tests::hands::Hands;
use palyra_tests::released::{Build, Release, StoredCluster};

use crate::day::run_workflow;

/// Uses a release's `palyra` as the CLI and as the agents, with a new cluster of current replicas.
pub(crate) fn released_cli_works_with_current_cluster(release: &Release, stored: &mut StoredCluster) {
    let cluster = Cluster::bootstrap(3);
    let hands = Hands::of(
        &cluster,
        stored.program(Build::Released, "palyra"),
        stored.dir.clone(),
    );
    run_workflow(&hands, &cluster.enrol_addr(2), release.commit);
}

/// Uses the current `palyra` with a release's replicas.
pub(crate) fn current_cli_works_with_released_cluster(release: &Release, stored: &mut StoredCluster) {
    stored.start_all(Build::Released);
    run_workflow(&stored.hands(Build::Current), "127.0.0.1:7452", release.commit);
}
