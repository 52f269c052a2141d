//! Compatibility with earlier releases: their stored data, and their programs together with the current ones. See
//! `tests/released/README.md` for the data and for adding a release.
#![allow(clippy::unwrap_used)]

mod agents;
mod day;
mod files;
mod folders;
mod level_4;
mod programs;
mod rollouts;
mod schemas;
mod upgrade;

use palyra_tests::cluster::Cluster;
use palyra_tests::released::{RELEASES, Release, StoredCluster, enter_network};
use palyra_tests::runner::{self, Body, Test};

/// Builds a test that runs once per release. The flag says whether it needs the release's programs.
macro_rules! each {
    ($needs_programs:literal, $module:ident::$test:ident) => {
        Test {
            name: concat!(stringify!($module), "::", stringify!($test)),
            is_slow: false,
            body: Body::Shared(|cluster| {
                Box::pin(async { each(stringify!($test), cluster, $needs_programs, $module::$test) })
            }),
        }
    };
}

const TESTS: &[Test] = &[
    each!(false, folders::current_build_starts_on_released_data),
    each!(false, folders::cluster_starts_after_its_certificates_expired),
    each!(false, level_4::released_backup_restores),
    palyra_tests::tests!(@test shared_sync programs::released_cli_works_with_current_cluster),
    palyra_tests::tests!(@test shared_sync agents::released_agents_stay_connected_to_current_replicas),
    each!(true, agents::current_agent_stays_connected_to_released_replicas),
    each!(true, agents::data_directory_works_with_both_agents),
    each!(true, upgrade::rolling_upgrade_under_load_loses_no_jobs),
    each!(true, level_4::mixed_builds_keep_same_state),
    each!(true, rollouts::released_agent_takes_part),
    each!(true, rollouts::cluster_below_level_5_refuses_rollouts),
    each!(true, files::agent_registers_its_files_after_the_upgrade),
    each!(true, schemas::agent_stores_its_schemas_after_the_upgrade),
    each!(true, programs::current_cli_works_with_released_cluster),
];

/// Runs a test on a fresh copy of each release's data directories.
fn each(
    name: &str,
    cluster: &Cluster,
    needs_programs: bool,
    test: impl Fn(&'static Release, &mut StoredCluster),
) {
    for release in RELEASES {
        let folder = format!("{name}-{}", release.commit);
        let stored = StoredCluster::unpack(cluster, release, &folder).and_then(|stored| {
            let missing = stored.missing_programs().filter(|_| needs_programs).cloned();
            missing.map_or(Ok(stored), Err)
        });
        match stored {
            Ok(mut stored) => test(release, &mut stored),
            Err(why) => runner::skip(&why),
        }
    }
}

fn main() {
    let lists = std::env::args().any(|argument| argument == "--list");
    let selected = runner::select(TESTS, std::env::args().skip(1)).unwrap_or_default();
    if !lists
        && !selected.is_empty()
        && let Err(why) = enter_network()
    {
        for test in selected {
            println!("skipped: {}: {why}", test.name);
        }
        return;
    }
    std::process::exit(runner::run(TESTS));
}
