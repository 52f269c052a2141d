//! Every workload passes, a seed gives the same run in every process, and the command line works.
#![allow(clippy::unwrap_used)]

mod program;

use program::sim;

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
