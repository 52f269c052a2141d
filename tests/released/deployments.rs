//! The deployment and the team that a release has stored.

use palyra_tests::hands::{item, text};
use palyra_tests::released::{Build, Release, StoredCluster};

/// The node that was away gets the second revision, and the team's operator still sees only the team's node.
pub(crate) fn deployment_and_team_continue(_: &Release, stored: &mut StoredCluster) {
    stored.start_all(Build::Current);
    let operator = stored.hands(Build::Current);
    let keys = text(&stored.dir.join("trusted-keys.toml"));
    let node = operator.agent(
        "node",
        "till-2",
        &["--trusted-keys", &keys, "--allow-writable-keys"],
    );
    operator.until(&["node", "ls"], |list| {
        item(list, "name", "till-2")["bundles"]["app"] == "1.1"
    });
    node.stop();

    let credential = text(&stored.dir.join("kim.json"));
    operator
        .say(&["context", "add", "kim", "--credential", &credential])
        .ok();
    let seen = operator.ask(&["node", "ls", "--context", "kim"]);
    assert_eq!(seen["items"].as_array().unwrap().len(), 1, "{seen:#}");
}
