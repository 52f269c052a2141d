//! Rollouts with the programs of earlier releases: their agents take part, and their replicas refuse a rollout.

use palyra_tests::hands::text;
use palyra_tests::released::{Build, Release, StoredCluster};

/// A release's agent runs a rollout's job and check, without knowing of rollouts.
pub(crate) fn released_agent_takes_part(_: &Release, stored: &mut StoredCluster) {
    stored.start_all(Build::Current);
    let operator = stored.hands(Build::Current);
    let capabilities = text(&stored.dir.join("example/capabilities.toml"));
    let old = stored.hands(Build::Released);
    let node = old.agent("node", "node", &["--capabilities", &capabilities]);
    operator.until(&["node", "invoke", "example", "echo"], |_| true);
    operator.until(&["cluster", "status"], |now| {
        now["feature_level"].as_u64() >= Some(5)
    });
    let start = ["rollout", "start", "logs.summary", "--node", "example", "--yes"];
    let options = ["--input", r#"{"level":"ERROR"}"#, "--check", "system.health"];
    let done = operator.ask(&[&start[..], &options].concat());
    assert_eq!(done["groups"][0]["result"]["output"]["matches"], 3, "{done}");
    node.stop();
}

/// The release left one rollout paused after a failed first wave, and one waiting. Both still need `till-2`.
pub(crate) fn paused_and_waiting_rollouts_continue(_: &Release, stored: &mut StoredCluster) {
    stored.start_all(Build::Current);
    let operator = stored.hands(Build::Current);
    operator.until(&["cluster", "status"], |now| {
        now["feature_level"] == palyra_state::limits::FEATURE_LEVEL
    });
    let node = operator.agent(
        "node",
        "till-2",
        &["--capabilities", &text(&stored.dir.join("tills.toml"))],
    );
    operator.online("till-2");
    operator.until(&["rollout", "get", "waiting"], |now| {
        now["rollout"]["targets"]["pending"] == 0
    });
    let paused = operator.ask(&["rollout", "get", "paused"])["rollout"].take();
    assert!(
        paused["state"] == "paused" && paused["targets"]["pending"] == 1,
        "{paused}"
    );
    operator.ask(&["rollout", "resume", "paused", "--no-wait"]);
    operator.until(&["rollout", "get", "paused"], |now| {
        now["rollout"]["targets"]["failed"] == 2
    });
    node.stop();
}

/// While a released replica keeps the feature level down, every replica refuses a rollout and says why.
pub(crate) fn cluster_below_level_5_refuses_rollouts(_: &Release, stored: &mut StoredCluster) {
    stored.start(1, Build::Released);
    stored.start(2, Build::Released);
    stored.start(3, Build::Current);
    let operator = stored.hands(Build::Current);
    for (endpoint, code) in [("127.0.0.1:7441", 5), ("127.0.0.1:7461", 7)] {
        operator.until(&["node", "ls", "--endpoint", endpoint], |_| true);
        for command in [["node", "invoke"], ["rollout", "start"]] {
            let answer = operator.say(&[&command[..], &["echo", "--all", "--endpoint", endpoint]].concat());
            let is_clear = answer.code == code && answer.err.contains("feature level 5");
            assert!(
                is_clear,
                "{command:?} at {endpoint}: {}: {}",
                answer.code, answer.err
            );
        }
    }
}
