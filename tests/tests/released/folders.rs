//! Today's programs on the folders that a release left.

use std::time::Instant;

use palyra_state::limits::FEATURE_LEVEL;
use palyra_tests::hands::{LOOK, PATIENCE, item, lost, text};
use palyra_tests::released::{Build, Release, Relics};
use serde_json::Value;

use crate::day::{admit, sum};
use crate::level_4::check_lists;

/// What a node keeps while it is away.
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

/// Replicas, operator, node and worker go on where they were stopped; who was revoked stays out.
pub(crate) fn start(release: &Release, relics: &mut Relics) {
    let journal = release.json("journal.json");
    let operator = relics.hands(Build::Today);
    assert_eq!(lost(&journal, &relics.journal(1)), [""; 0]);

    relics.start_all(Build::Today);
    operator.until(&["cluster", "status"], |status| {
        status["leader_id"] != 0 && status["voters"] == 3
    });
    goes_on_from(&journal, &operator.ask(&["journal", "tail", "--last", "100"]));
    let (before, now) = (release.json("nodes.json"), operator.ask(&["node", "ls"]));
    for node in before["items"].as_array().unwrap() {
        compare(node, item(&now, "device_id", node["device_id"].as_str().unwrap()));
    }
    let has_worker = relics.dir.join("worker").exists();
    if has_worker {
        let runs = operator.ask(&["run", "ls"]);
        assert_eq!(item(&runs, "tool", "csv-sum")["state"], "succeeded");
    }
    operator.until(&["cluster", "status"], |status| {
        status["feature_level"] == FEATURE_LEVEL
    });
    if release.level >= 4 {
        check_lists(relics, &operator, &[]);
    }

    let example = relics.dir.join("example");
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

    let (code, said) = operator.agent("node", "second", &[]).end();
    assert!(code == 3 && said.contains("revoked"), "exit code {code}:\n{said}");

    if has_worker {
        // A worker of another build is held back until the policy names that build.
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

/// The first row after the stop follows the last one before it.
fn goes_on_from(journal: &Value, rows: &Value) {
    let last = journal["last"]["index"].as_u64().unwrap();
    let mut rows = rows["items"].as_array().unwrap().iter();
    let next = rows
        .find(|row| row["cursor"]["index"].as_u64().unwrap() > last)
        .unwrap();
    assert_eq!(next["prev_hash"], journal["head"]);
}

/// Every field is there still. A node that was online when it was written down has left since.
fn compare(before: &Value, now: &Value) {
    let gone: Vec<&String> = before
        .as_object()
        .unwrap()
        .keys()
        .filter(|key| now.get(key).is_none())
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

/// Certificates of nodes are over after a day, those of replicas after a month, of their authorities and of operators
/// after a year.
pub(crate) fn start_late(_: &Release, relics: &mut Relics) {
    let operator = relics.hands(Build::Today);
    relics.days_pass(20);
    relics.start_all(Build::Today);
    let node = operator.agent("node", "node", &[]);
    operator.online("example");
    node.stop();
    relics.power_off();

    relics.days_pass(200);
    relics.start_all(Build::Today);
    operator.until(&["cluster", "status"], |status| {
        status["leader_id"] != 0 && status["voters"] == 3
    });
    let code = operator.ask(&["pairing", "code"]);
    assert!(code["pin"].is_string(), "a write is accepted: {code}");
    relics.power_off();

    relics.days_pass(200);
    let ended = authorities(relics);
    relics.start_all(Build::Today);
    // A new one stands in the log first, which takes a leader.
    let began = Instant::now();
    while authorities(relics).iter().any(|one| ended.contains(one)) {
        assert!(
            began.elapsed() < PATIENCE,
            "an authority that has ended is not renewed"
        );
        std::thread::sleep(LOOK);
    }
}

/// What the authorities of the replicas are certified by.
fn authorities(relics: &Relics) -> [Vec<u8>; 3] {
    ["r1", "r2", "r3"].map(|name| std::fs::read(relics.dir.join(name).join("tls/authority.pem")).unwrap())
}
