//! The simulator detects deliberate defects and shrinks their seeds, and a run without faults does not pass.
#![allow(clippy::unwrap_used)]

mod program;

use program::sim;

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
