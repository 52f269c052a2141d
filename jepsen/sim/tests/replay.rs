//! Tests of the simulator itself: seeds are deterministic across processes, deliberate defects are detected, and a run
//! without faults does not pass.
#![allow(clippy::unwrap_used)]

use std::process::Command;

/// Runs `jepsen-sim` and returns its exit code and standard output.
fn sim(arguments: &str) -> (i32, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_jepsen-sim"))
        .args(arguments.split_whitespace())
        .output()
        .unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

#[test]
fn same_seed_gives_the_same_simulator_trace_in_another_process() {
    let one = sim("--seed 7 --trace");
    let other = sim("--seed 7 --trace");
    assert_eq!(one.0, 0, "{}", one.1);
    assert!(one.1.lines().count() > 100, "a trace names every event");
    let differs = one
        .1
        .lines()
        .zip(other.1.lines())
        .find(|(one, other)| one != other);
    assert_eq!(differs, None);
    assert_eq!(one, other);
    let digest = |text: &str| {
        text.split("digest=")
            .nth(1)
            .map(|rest| rest[..16].to_owned())
            .unwrap()
    };
    assert_ne!(
        digest(&one.1),
        digest(&sim("--seed 8").1),
        "another seed is another run"
    );
}

#[test]
fn seed_gives_the_same_result_in_a_forked_and_a_fresh_process() {
    let (code, text) = sim("--seeds 49..50");
    assert_eq!(code, 0, "{text}");
    assert!(text.contains(" replayed=1/1 "), "{text}");
}

#[test]
fn simulator_detects_deliberate_disk_and_client_bugs() {
    for name in [
        "ack-before-sync",
        "lose-vote",
        "split-apply",
        "drop-put",
        "local-reads",
        "guess-outcome",
        "retry-anew",
        "skip-row",
        "split-install",
    ] {
        let (code, text) = sim(&format!("--seeds 1..60 --first --break {name}"));
        assert_eq!(code, 1, "{name} was not found:\n{text}");
        assert!(text.contains(&format!("--break {name} --trace")), "{text}");
    }
}

#[test]
fn every_simulated_workload_passes_reproducibly() {
    for name in [
        "registry",
        "pairing",
        "revocation",
        "lease",
        "dispatch",
        "journal",
        "watch",
        "membership",
        "failover",
    ] {
        let (code, text) = sim(&format!("--workload {name} --seeds 50..51"));
        assert_eq!(code, 0, "{name}:\n{text}");
        assert!(text.contains(" replayed=1/1 "), "{name}:\n{text}");
    }
}

#[test]
fn simulator_detects_a_resource_that_ignores_fencing_tokens() {
    let (code, text) = sim("--workload lease --seeds 1..200 --first --break ignore-fence");
    assert_eq!(code, 1, "{text}");
    assert!(text.contains("lease.fenced-resource"), "{text}");
    assert!(text.contains("--workload lease --break ignore-fence"), "{text}");
}

#[test]
#[ignore = "takes half a minute: ./tests/run --full"]
fn simulation_without_faults_fails_the_coverage_check() {
    let (code, text) = sim("--seeds 1..100 --break no-faults");
    assert_eq!(code, 2, "{text}");
    assert!(
        text.contains("UNDECIDED sim.coverage: no seed reached kill, power"),
        "{text}"
    );
}

#[test]
fn shrinking_a_failing_seed_prints_a_command_that_still_fails() {
    let (_, text) = sim("--seeds 1..60 --first --break ack-before-sync");
    let seed = text
        .split("first: seed ")
        .nth(1)
        .and_then(|rest| rest.split(':').next())
        .unwrap();
    let (code, text) = sim(&format!("--shrink {seed} --break ack-before-sync"));
    assert_eq!(code, 1, "{text}");
    let line = text
        .lines()
        .last()
        .and_then(|line| line.strip_prefix("smallest: jepsen-sim "))
        .unwrap();
    assert!(line.contains(&format!("--seed {seed} --only ")), "{text}");
    assert_eq!(sim(line).0, 1, "{line}");
    assert_eq!(sim("--shrink 1").0, 2, "nothing to shrink");
}

#[test]
fn simulator_writes_its_verdict_as_text_json_or_junit() {
    let (code, text) = sim("--seeds 1..2 -o json");
    assert_eq!(code, 0, "{text}");
    let verdict: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(verdict["valid"], true);
    for key in ["workload", "nemesis", "seed", "ops", "faults", "checks"] {
        assert!(!verdict[key].is_null(), "{key} in {text}");
    }
    let file = std::env::temp_dir().join(format!("palyra-sim-{}.xml", std::process::id()));
    let (code, text) = sim(&format!(
        "--seeds 1..2 --only none --horizon 500ms --junit {}",
        file.display()
    ));
    assert_eq!(code, 0, "{text}");
    assert!(
        text.lines().last().unwrap().starts_with("PASS mix seeds=1..2 "),
        "{text}"
    );
    let xml = std::fs::read_to_string(&file).unwrap();
    std::fs::remove_file(&file).unwrap();
    assert!(xml.contains("<testcase name=\"raft.log\"></testcase>"), "{xml}");
    assert_eq!(sim("--seeds 1..1 --only none --junit /no/such/folder/x").0, 255);
}

#[test]
fn simulator_exits_with_a_usage_error_for_invalid_arguments() {
    for wrong in [
        "--seeds 9..3",
        "",
        "--seed x",
        "--seeds 1..2 --only burn",
        "--trace --seeds 1..2",
        "--first --seed 1",
        "--junit x.xml --shrink 1",
    ] {
        assert_eq!(sim(wrong).0, 254, "{wrong}");
    }
}
