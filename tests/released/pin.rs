//! A pinned feature level: every replica runs the current build, and the cluster can still go back to the release.

use palyra_state::limits::FEATURE_LEVEL;
use palyra_tests::hands::{Hands, text};
use palyra_tests::released::{Build, Release, StoredCluster};
use serde_json::Value;

use crate::records::{commands, run_commands};
use crate::upgrade::await_same_state;

/// Upgrades the replicas in the order that `cluster upgrade status` names, until it has nothing more to do.
fn upgrade(stored: &mut StoredCluster, operator: &Hands) {
    // The status names a restarted replica until that has reported its new version.
    let status_after = |upgraded: &str| {
        operator.until(&["cluster", "upgrade", "status"], |status| {
            status["step"] != "wait" && status["replica"] != upgraded
        })
    };
    let mut upgraded = "none".to_owned();
    for _ in 1..=3 {
        upgraded = status_after(&upgraded)["replica"].as_str().unwrap().to_owned();
        let id = upgraded[1..].parse().unwrap();
        stored.stop(id);
        stored.start(id, Build::Current);
    }
    let done = status_after(&upgraded);
    assert_eq!(done["step"], "done", "{done:#}");
    assert!(
        done["next"]
            .as_str()
            .unwrap()
            .contains("remove the pin on r1, r2, r3")
    );
}

/// The release starts with the pin in its environment, and opens all that the current build wrote, backups included.
pub(crate) fn pinned_cluster_goes_back_to_the_release(release: &Release, stored: &mut StoredCluster) {
    std::fs::create_dir(stored.dir.join("backups")).unwrap();
    stored.pin(Some(release.level));
    stored.start_all(Build::Released);
    let operator = stored.hands(Build::Current);
    upgrade(stored, &operator);

    let capabilities = text(&stored.dir.join("example/capabilities.toml"));
    let node = operator.agent("node", "node", &["--capabilities", &capabilities]);
    operator.online("example");
    run_commands(&operator, &commands("a", &text(&stored.dir)), "127.0.0.1:7441");
    let refused = operator.say(&["token", "create", "new", "--shared-ownership"]);
    assert!(
        refused.code == 7 && refused.err.contains("pins its level"),
        "{}",
        refused.err
    );
    for command in [&["doctor"][..], &["cluster", "status"]] {
        let shown = operator.say(command).out;
        assert!(shown.contains("pinned on r1, r2, r3"), "{shown}");
    }
    let backup = text(&stored.dir.join("pinned.backup"));
    operator.ask(&["backup", "save", &backup]);
    node.stop();

    let old = stored.hands(Build::Released);
    for id in 1..=3 {
        stored.stop(id);
        stored.start(id, Build::Released);
        await_same_state(&old);
        if id == 1 {
            token_sees_the_pins_through_a_released_replica(release, &operator);
        }
    }
    assert_eq!(old.ask(&["cluster", "status"])["feature_level"], release.level);
    assert_eq!(old.ask(&["journal", "verify"])["intact"], true);
    restore(stored, Build::Released, &[&backup]);
}

/// `r1` runs the release, which knows nothing of pins, so the command has to ask the others.
fn token_sees_the_pins_through_a_released_replica(release: &Release, operator: &Hands) {
    let created = operator.ask(&["token", "create", "upgrades", "--role", "viewer"]);
    let viewer = operator.with_token(created["token"].as_str().unwrap());
    let status = viewer.ask(&["cluster", "upgrade", "status", "--endpoint", "127.0.0.1:7440"]);
    let pinned = &status["replicas"][1];
    assert_eq!(pinned["pinned_feature_level"], release.level, "{status:#}");
    assert_eq!(pinned["upgrade"], "done", "{status:#}");
}

/// Restores a backup into `r4`, and returns the new cluster's operator and the report.
pub(crate) fn restore(stored: &StoredCluster, build: Build, arguments: &[&str]) -> (Hands, Value) {
    let mut operator = stored.hands(build);
    operator.home = stored.dir.join("restored-operator");
    let [kek, dir] = ["r1/kek.key", "r4"].map(|name| text(&stored.dir.join(name)));
    let place = ["--data-dir", &dir, "--name=r4", "--base-port=7470"];
    let report = operator.ask(&[&["backup", "restore", "--kek", &kek], arguments, &place[..]].concat());
    (operator, report)
}

/// A disaster while the level is pinned does not cost the way back.
pub(crate) fn pinned_restore_opens_with_the_release(release: &Release, stored: &mut StoredCluster) {
    stored.pin(Some(release.level));
    let (operator, report) = restore(
        stored,
        Build::Current,
        &[&text(&stored.dir.join("cluster.backup"))],
    );
    let advice = format!(
        "start palyrad with PALYRAD_UPGRADE_PIN_FEATURE_LEVEL={}",
        release.level
    );
    assert!(report["notes"].to_string().contains(&advice), "{report:#}");
    for build in [Build::Current, Build::Released] {
        stored.start(4, build);
        let status = operator.until(&["cluster", "upgrade", "status"], |status| {
            status["step"] != "wait"
        });
        assert_eq!(status["feature_level"], release.level, "{status:#}");
        operator.ask(&["pairing", "code"]);
        stored.stop(4);
    }
}

/// One pinned replica holds the level. A pin that comes after the rise stops no replica, and `doctor` reports it.
pub(crate) fn level_rises_when_the_last_pin_is_removed(release: &Release, stored: &mut StoredCluster) {
    stored.start(1, Build::Current);
    stored.start(2, Build::Current);
    stored.pin(Some(release.level));
    stored.start(3, Build::Current);
    let operator = stored.hands(Build::Current);
    let status = operator.until(&["cluster", "upgrade", "status"], |status| {
        status["step"] == "done"
    });
    assert_eq!(status["feature_level"], release.level, "{status:#}");

    stored.stop(3);
    stored.pin(None);
    stored.start(3, Build::Current);
    operator.until(&["cluster", "status"], |status| {
        status["feature_level"] == FEATURE_LEVEL
    });
    // A replica that restarts before it has applied the rise announces its pin until it has caught up.
    await_same_state(&operator);

    stored.stop(3);
    stored.pin(Some(release.level));
    stored.start(3, Build::Current);
    let status = operator.until(&["cluster", "upgrade", "status"], |status| {
        status["step"] == "done"
    });
    assert!(!status["next"].as_str().unwrap().contains("pin"), "{status:#}");
    let report = operator.say(&["doctor"]).out;
    assert!(report.contains("came too late"), "{report}");
}
