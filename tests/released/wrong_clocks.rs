//! A release has run with clocks that were ahead. The current build repairs its cluster and its backups.

use std::time::Instant;

use palyra_tests::hands::{Hands, PATIENCE, text};
use palyra_tests::released::{Build, Release, StoredCluster};

use crate::folders::await_new_authorities;
use crate::pin::restore;

fn palyrad(stored: &StoredCluster, build: Build) -> Hands {
    let mut palyrad = stored.hands(build);
    palyrad.program = stored.program(build, "palyrad");
    palyrad
}

pub(crate) fn cluster_and_backup_of_a_start_two_years_ahead_are_repaired(
    _: &Release,
    stored: &mut StoredCluster,
) {
    let folder = |id: u64| text(&stored.dir.join(format!("r{id}")));
    let folders = [folder(1), folder(2), folder(3)];
    let [credential, backup] = ["future.json", "future.backup"].map(|name| text(&stored.dir.join(name)));
    stored.shift_days(730);
    await_new_authorities(stored, Build::Released);
    let recover = ["admin-recover", "--data-dir", &folders[0], "--out", &credential];
    let began = Instant::now();
    while palyrad(stored, Build::Released).say(&recover).code != 0 {
        assert!(began.elapsed() < PATIENCE, "no admin was recovered");
    }
    let mut future = stored.hands(Build::Released);
    future.home = stored.dir.join("future-operator");
    future.ask(&["context", "add", "future", "--credential", &credential, "--use"]);
    future.ask(&["backup", "save", &backup]);
    stored.power_off();
    stored.shift_days(-730);

    for folder in &folders {
        let answer = palyrad(stored, Build::Current).say(&["reset-time", "--data-dir", folder]);
        assert_eq!(answer.code, 0, "{}", answer.err);
    }
    await_new_authorities(stored, Build::Current);
    let operator = stored.hands(Build::Current);
    let node = operator.agent("node", "node", &[]);
    operator.online("example");
    let status = operator.ask(&["cluster", "status"]);
    assert!(!status["warnings"].to_string().contains("E1519"), "{status:#}");
    node.stop();
    stored.power_off();

    let (operator, report) = restore(stored, Build::Current, &[&backup, "--reset-time"]);
    assert!(report.to_string().contains("is set back"), "{report:#}");
    stored.start(4, Build::Current);
    let status = operator.until(&["cluster", "status"], |status| status["leader_id"] != 0);
    assert!(!status["warnings"].to_string().contains("E1519"), "{status:#}");
    operator.ask(&["pairing", "code"]);
}
