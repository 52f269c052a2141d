//! Compatibility with earlier releases: their stored data, and their programs together with the current ones. See
//! `tests/released/README.md` for the data and for adding a release.
#![allow(clippy::unwrap_used)]

mod agents;
mod client_v0_2;
mod client_v0_3;
mod client_v0_4;
mod day;
mod deployments;
mod files;
mod folders;
mod pin;
mod programs;
mod records;
mod rollouts;
mod schemas;
mod upgrade;
mod wrong_clocks;

use palyra_tests::released::{Release, StoredCluster, in_own_network};
use palyra_tests::skip;

/// What a test needs of a release.
#[derive(PartialEq)]
enum Needs {
    Data,
    Programs,
}

/// Declares a test `FUNCTION::RELEASE` for each row `NEEDS module::FUNCTION: RELEASE...;`.
macro_rules! for_releases {
    (@release v0_1) => { &palyra_tests::released::V0_1 };
    (@release v0_2) => { &palyra_tests::released::V0_2 };
    (@release v0_3) => { &palyra_tests::released::V0_3 };
    (@release v0_4) => { &palyra_tests::released::V0_4 };
    ($($needs:ident $module:ident::$test:ident: $($release:ident)*;)*) => {$(
        mod $test {$(
            #[test]
            fn $release() {
                crate::run(for_releases!(@release $release), &crate::Needs::$needs, crate::$module::$test);
            }
        )*}
    )*};
}

for_releases! {
    Data folders::current_build_starts_on_released_data: v0_1 v0_2 v0_3 v0_4;
    Data folders::cluster_starts_after_its_certificates_expired: v0_1 v0_2 v0_3 v0_4;
    Data rollouts::paused_and_waiting_rollouts_continue: v0_3 v0_4;
    Data deployments::deployment_and_team_continue: v0_4;
    Data records::released_backup_restores: v0_2 v0_3 v0_4;
    Programs records::mixed_builds_keep_same_state: v0_2 v0_3 v0_4;
    Programs programs::released_cli_works_with_current_cluster: v0_1 v0_2 v0_3 v0_4;
    Programs programs::current_cli_works_with_released_cluster: v0_1 v0_2 v0_3 v0_4;
    Programs agents::released_agent_stays_connected_to_current_replicas: v0_1 v0_2 v0_3 v0_4;
    Programs agents::released_agent_installs_archives_with_an_index: v0_3 v0_4;
    Programs agents::current_agent_downloads_whole_archives_from_released_replicas: v0_4;
    Programs agents::current_agent_stays_connected_to_released_replicas: v0_1 v0_2 v0_3 v0_4;
    Programs agents::data_directory_works_with_both_agents: v0_1 v0_2 v0_3 v0_4;
    Programs upgrade::rolling_upgrade_under_load_loses_no_jobs: v0_1 v0_2 v0_3 v0_4;
    Programs pin::pinned_cluster_goes_back_to_the_release: v0_4;
    Programs pin::pinned_restore_opens_with_the_release: v0_4;
    Programs pin::level_rises_when_the_last_pin_is_removed: v0_4;
    Programs wrong_clocks::cluster_and_backup_of_a_start_two_years_ahead_are_repaired: v0_4;
    Programs upgrade::doctor_warns_about_a_cluster_of_two_releases: v0_3;
    Programs rollouts::released_agent_takes_part: v0_1 v0_2 v0_3 v0_4;
    Programs rollouts::cluster_below_level_5_refuses_rollouts: v0_1 v0_2;
    Programs files::agent_registers_its_files_after_the_upgrade: v0_1 v0_2;
    Programs schemas::agent_stores_its_schemas_after_the_upgrade: v0_1 v0_2;
}

/// Runs a test on a fresh copy of the release's data directories.
fn run(release: &'static Release, needs: &Needs, test: fn(&'static Release, &mut StoredCluster)) {
    in_own_network(|| {
        let mut stored = StoredCluster::unpack(release).unwrap();
        match stored.missing_programs() {
            Some(reason) if *needs == Needs::Programs => skip(reason),
            _ => test(release, &mut stored),
        }
    });
}
