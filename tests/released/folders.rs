//! The current programs, started on a release's data directories.

use std::time::Instant;

use palyra_state::limits::FEATURE_LEVEL;
use palyra_tests::hands::{LOOK, PATIENCE, item, lost, text};
use palyra_tests::released::{Build, Release, StoredCluster};
use serde_json::Value;

use crate::day::{admit, sum};
use crate::records::check_lists;

/// The fields of a node that do not change while it is offline.
const KEPT: [&str; 10] = [
    "device_id",
    "name",
    "platform",
    "agent_version",
    "labels",
    "capabilities",
    "max_concurrency",
    "queue_limit",
    "registered_at",
    "generation",
];

/// Replicas, operator, node and worker resume where they stopped, and the revoked node is still rejected.
pub(crate) fn current_build_starts_on_released_data(release: &Release, stored: &mut StoredCluster) {
    let journal = release.json("journal.json");
    let operator = stored.hands(Build::Current);
    assert_eq!(lost(&journal, &stored.journal(1)), [""; 0]);

    stored.start_all(Build::Current);
    operator.until(&["cluster", "status"], |status| {
        status["leader_id"] != 0 && status["voters"] == 3
    });
    goes_on_from(&journal, &operator.ask(&["journal", "tail", "--last", "100"]));
    let (before, now) = (release.json("nodes.json"), operator.ask(&["node", "ls"]));
    for node in before["items"].as_array().unwrap() {
        compare(node, item(&now, "device_id", node["device_id"].as_str().unwrap()));
    }
    let has_worker = stored.dir.join("worker").exists();
    if has_worker {
        let runs = operator.ask(&["run", "ls"]);
        assert_eq!(item(&runs, "tool", "csv-sum")["state"], "succeeded");
    }
    operator.until(&["cluster", "status"], |status| {
        status["feature_level"] == FEATURE_LEVEL
    });
    if release.level >= 4 {
        check_lists(stored, &operator, &[]);
    }

    let example = stored.dir.join("example");
    let (capabilities, config) = (
        example.join("capabilities.toml"),
        text(&example.join("worker.toml")),
    );
    let node = operator.agent("node", "node", &["--capabilities", &text(&capabilities)]);
    operator.online("example");
    let job = operator.ask(&[
        "node",
        "invoke",
        "example",
        "echo",
        "--input",
        r#"{"still":"here"}"#,
    ]);
    assert_eq!(job["result"]["still"], "here");

    let (code, said) = operator.agent("node", release.revoked, &[]).end();
    assert!(code == 3 && said.contains("revoked"), "exit code {code}:\n{said}");

    if has_worker {
        // The new worker build gets no work until the policy lists its digest.
        admit(&operator, &config);
        let worker = operator.agent("worker", "worker", &["--config", &config]);
        operator.online("worker");
        operator.ask(&["worker", "reverify", "worker", "--reason", "a new build"]);
        sum(&operator, "worker");
        worker.stop();
    }
    node.stop();
    assert_eq!(operator.ask(&["journal", "verify"])["intact"], true);
}

/// Checks that the first new journal row links to the hash of the release's last row.
fn goes_on_from(journal: &Value, rows: &Value) {
    let last = journal["last"]["index"].as_u64().unwrap();
    let mut rows = rows["items"].as_array().unwrap().iter();
    let next = rows
        .find(|row| row["cursor"]["index"].as_u64().unwrap() > last)
        .unwrap();
    assert_eq!(next["prev_hash"], journal["head"]);
}

/// Checks that a node's record has lost no field. The status may differ if the node was online in the saved list.
fn compare(before: &Value, now: &Value) {
    let gone: Vec<&String> = before
        .as_object()
        .unwrap()
        .keys()
        // Only a node with a session has a link.
        .filter(|key| *key != "link" && now.get(key).is_none())
        .collect();
    assert!(gone.is_empty(), "{} has no {gone:?} any more", before["name"]);
    let mut kept = KEPT.to_vec();
    if before["status"] != "online" {
        kept.extend(["status", "status_reason", "status_since"]);
    }
    for field in kept {
        assert_eq!(
            lost(&before[field], &now[field]),
            [""; 0],
            "{} of {}",
            field,
            before["name"]
        );
    }
}

/// Node certificates expire after a day, replica certificates after a month, and those of intermediate CAs and
/// operators after a year.
pub(crate) fn cluster_starts_after_its_certificates_expired(_: &Release, stored: &mut StoredCluster) {
    let operator = stored.hands(Build::Current);
    stored.shift_days(20);
    stored.start_all(Build::Current);
    let node = operator.agent("node", "node", &[]);
    operator.online("example");
    node.stop();
    stored.power_off();

    stored.shift_days(200);
    stored.start_all(Build::Current);
    operator.until(&["cluster", "status"], |status| {
        status["leader_id"] != 0 && status["voters"] == 3
    });
    let code = operator.ask(&["pairing", "code"]);
    assert!(code["pin"].is_string(), "a write is accepted: {code}");
    stored.power_off();

    stored.shift_days(200);
    await_new_authorities(stored, Build::Current);
}

/// Starts all replicas, and waits until each has replaced its intermediate CA.
pub(crate) fn await_new_authorities(stored: &mut StoredCluster, build: Build) {
    let ended = authorities(stored);
    stored.start_all(build);
    // Renewing an intermediate CA needs a log entry, and therefore a leader.
    let began = Instant::now();
    while authorities(stored).iter().any(|one| ended.contains(one)) {
        assert!(
            began.elapsed() < PATIENCE,
            "an authority that has ended is not renewed"
        );
        std::thread::sleep(LOOK);
    }
}

/// Reads the certificates of the replicas' intermediate CAs.
fn authorities(stored: &StoredCluster) -> [Vec<u8>; 3] {
    ["r1", "r2", "r3"].map(|name| std::fs::read(stored.dir.join(name).join("tls/authority.pem")).unwrap())
}
