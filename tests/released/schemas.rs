//! Input schemas in a cluster that is being upgraded.

use palyra_tests::hands::text;
use palyra_tests::released::{Build, Release, StoredCluster};

/// A current agent works and warns below feature level 5, and its schemas are stored once the level has risen.
pub(crate) fn agent_stores_its_schemas_after_the_upgrade(_: &Release, stored: &mut StoredCluster) {
    stored.start(1, Build::Released);
    stored.start(2, Build::Current);
    stored.start(3, Build::Current);
    let operator = stored.hands(Build::Current);
    let node = operator.agent("node", "node", &[]);
    let status = ["node", "status", "--data-dir", &text(&stored.dir.join("node"))];
    let warning = |now: &serde_json::Value| now["agent"]["schema_warning"].as_str().map(str::to_owned);
    operator.until(&status, |now| {
        warning(now).is_some_and(|text| text.contains("feature level 5"))
    });
    operator.until(&["node", "invoke", "example", "echo"], |_| true);

    stored.stop(1);
    stored.start(1, Build::Current);
    operator.until(&["node", "describe", "example"], |now| {
        now["capabilities"][0]["input_schema"].is_object()
    });
    operator.until(&status, |now| warning(now).is_some_and(|text| text.is_empty()));
    node.stop();
}
