//! What was released keeps working: folders of a stopped cluster, and programs beside those of today. The data, and how
//! to add a release: `tests/released`.
#![allow(clippy::unwrap_used)]

mod day;
mod folders;
mod level_4;
mod programs;
mod upgrade;

use palyra_tests::cluster::Cluster;
use palyra_tests::released::{RELEASES, Release, Relics, enter_network};
use palyra_tests::runner::{self, Test};

/// A test that runs on the directories of each release, with or without that release's programs.
macro_rules! each {
    ($name:literal, $needs_programs:literal, $test:path) => {
        ($name, |c| {
            Box::pin(async { each($name, c, $needs_programs, $test) })
        })
    };
}

const TESTS: &[Test] = &[
    each!("todays_replicas_start_on_released_folders", false, folders::start),
    each!(
        "a_cluster_that_was_off_for_long_starts",
        false,
        folders::start_late
    ),
    each!("a_released_backup_restores", false, level_4::restore),
    ("released_programs_work_with_todays_cluster", |c| {
        Box::pin(async {
            programs::released_with_todays_cluster("released_programs_work_with_todays_cluster", c)
        })
    }),
    each!(
        "replicas_are_upgraded_one_by_one_under_load",
        true,
        upgrade::one_by_one
    ),
    each!(
        "replicas_of_two_builds_keep_the_same_state",
        true,
        level_4::mixed_builds_agree
    ),
    each!(
        "todays_palyra_works_with_a_released_cluster",
        true,
        programs::todays_with_released_cluster
    ),
];

/// Runs a test on the folders of each release.
fn each(name: &str, cluster: &Cluster, needs_programs: bool, test: impl Fn(&'static Release, &mut Relics)) {
    for release in RELEASES {
        let folder = format!("{name}-{}", release.commit);
        let relics = Relics::unpack(cluster, release, &folder).and_then(|relics| {
            let missing = relics.missing_programs().filter(|_| needs_programs).cloned();
            missing.map_or(Ok(relics), Err)
        });
        match relics {
            Ok(mut relics) => test(release, &mut relics),
            Err(why) => println!("skipped: {name}: {}: {why}", release.commit),
        }
    }
}

fn main() {
    let runs = !std::env::args().any(|argument| argument == "--list" || argument == "--ignored");
    if runs && let Err(why) = enter_network() {
        for (name, _) in TESTS {
            println!("skipped: {name}: {why}");
        }
        return;
    }
    std::process::exit(runner::run(TESTS));
}
