//! A release's CLI and agents with a current cluster, and the reverse.

use palyra_tests::cluster::Cluster;
use palyra_tests::hands::Hands;
use palyra_tests::released::{Build, RELEASES, Release, StoredCluster};

use crate::day::run_workflow;

/// Uses each release's `palyra` as the CLI and as the agents, with current replicas.
pub(crate) fn released_cli_works_with_current_cluster(cluster: &Cluster) {
    for release in RELEASES {
        let dir = cluster.path().join(format!("machines-{}", release.commit));
        let unpacked = release.programs().and_then(|programs| {
            release.unpack(&dir)?;
            Ok(programs.join("palyra"))
        });
        match unpacked {
            Ok(program) => {
                let hands = Hands::of(cluster, program, dir);
                run_workflow(&hands, &cluster.enrol_addr(2), release.commit);
            }
            Err(why) => palyra_tests::runner::skip(&why),
        }
    }
}

/// Uses the current `palyra` with a release's replicas.
pub(crate) fn current_cli_works_with_released_cluster(release: &Release, stored: &mut StoredCluster) {
    stored.start_all(Build::Released);
    run_workflow(&stored.hands(Build::Current), "127.0.0.1:7452", release.commit);
}
