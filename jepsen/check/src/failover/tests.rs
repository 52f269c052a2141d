//! Tests of the `failover` checker: a fast failover passes, and each kind of long outage fails the matching check.
#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;
use crate::context::Facts;
use crate::history::{Answer, Kind, Recorder};
use crate::verdict::Outcome;

/// An event of a test history.
enum What {
    Pulse,
    Tell(&'static str, serde_json::Value),
}

/// Builds a 40 s history with these faults and a successful write every 100 ms, except during `silences`.
fn history(silences: &[(u64, u64)], faults: &[(u64, u64, &str, &[&str])]) -> History {
    let mut all: Vec<(u64, What)> = Vec::new();
    for (at, phase) in [
        (0, "before"),
        (10_000, "faults"),
        (20_000, "after"),
        (40_000, "final"),
    ] {
        all.push((at, What::Tell("phase", json!({"phase": phase}))));
    }
    all.push((0, What::Tell("leader", json!({"replica": "r1", "term": 2}))));
    for (number, (from, to, name, targets)) in faults.iter().enumerate() {
        let name: &'static str = Box::leak((*name).to_owned().into_boxed_str());
        for (at, phase) in [(from, "start"), (to, "stop")] {
            let value = json!({"id": number, "phase": phase, "targets": targets, "outcome": "installed"});
            all.push((*at, What::Tell(name, value)));
        }
    }
    let pulses = (0..40_000).step_by(100).map(|at| at + 50);
    let heard = pulses.filter(|at| !silences.iter().any(|(from, to)| (from..to).contains(&at)));
    all.extend(heard.map(|at| (at, What::Pulse)));
    all.sort_by_key(|(at, _)| *at);
    let mut recorder = Recorder::default();
    let process = recorder.process();
    for (at, what) in all {
        match what {
            What::Tell(f, value) => recorder.fault(at * MS, f, value),
            What::Pulse => {
                let call = recorder.invoke(at * MS, process, "pulse", json!({}), None, Some(at.to_string()));
                recorder.complete(at * MS, &call, Kind::Ok, Answer::default());
            }
        }
    }
    recorder.history().clone()
}

fn outcome(history: &History, late: f64, name: &str) -> Outcome {
    let facts = Facts {
        replicas: ["r1", "r2", "r3"].map(str::to_owned).to_vec(),
        bounds: [("late_ms".to_owned(), late)].into(),
        ..Facts::default()
    };
    let context = Context {
        facts,
        ..Context::default()
    };
    let checks = check(history, &context);
    let found = checks.into_iter().find(|check| check.name == name);
    found.unwrap_or_else(|| panic!("no check {name}")).outcome
}

const ALL: [&str; 4] = [
    "failover.leader-faults",
    "failover.follower-faults",
    "failover.heals",
    "failover.resumes",
];

/// Asserts that the named check, and no other, reports a violation.
fn finds(history: &History, name: &str) {
    for other in ALL {
        let outcome = outcome(history, 10.0, other);
        let is_found = matches!(outcome, Outcome::Invalid { .. });
        assert_eq!(is_found, other == name, "{other}: {outcome:?}");
    }
}

#[test]
fn failover_within_the_time_limit_passes_all_checks() {
    let kills: [(u64, u64, &str, &[&str]); 3] = [
        (11_000, 12_500, "kill", &["r1"]),
        (14_000, 16_500, "pause", &["r2"]),
        (20_000, 20_010, "partition:halves", &[]),
    ];
    let history = history(&[(11_000, 12_800)], &kills);
    for name in ALL {
        assert_eq!(outcome(&history, 10.0, name), Outcome::Valid, "{name}");
    }
}

#[test]
fn checker_detects_a_long_outage_after_a_leader_fault() {
    let history = history(&[(11_000, 13_800)], &[(11_000, 14_000, "kill", &["r1"])]);
    finds(&history, "failover.leader-faults");
    assert!(matches!(
        outcome(&history, 900.0, "failover.leader-faults"),
        Outcome::Unknown { .. }
    ));
}

#[test]
fn outage_caused_by_a_later_fault_is_not_attributed_to_an_earlier_one() {
    let two: [(u64, u64, &str, &[&str]); 2] = [
        (11_000, 12_000, "pause", &["r3"]),
        (13_500, 15_000, "kill", &["r1"]),
    ];
    let history = history(&[(13_450, 15_300)], &two);
    for name in ALL {
        assert_eq!(outcome(&history, 10.0, name), Outcome::Valid, "{name}");
    }
}

#[test]
fn checker_detects_an_outage_during_a_follower_fault() {
    finds(
        &history(&[(11_000, 11_800)], &[(11_000, 14_000, "pause", &["r3"])]),
        "failover.follower-faults",
    );
}

#[test]
fn recovery_time_limit_starts_only_when_a_majority_fault_ends() {
    let both: [&str; 2] = ["r1", "r2"];
    let long = [(11_000, 15_000, "kill", &both[..])];
    let history_of = |until: u64| history(&[(11_000, until)], &long);
    assert_eq!(
        outcome(&history_of(19_000), 10.0, "failover.heals"),
        Outcome::Valid
    );
    finds(&history_of(25_200), "failover.heals");
}

#[test]
fn overlapping_faults_are_treated_as_one_fault() {
    let two: [(u64, u64, &str, &[&str]); 2] = [
        (11_000, 14_000, "kill", &["r1"]),
        (12_000, 15_000, "pause", &["r2"]),
    ];
    let history = history(&[(11_000, 16_000)], &two);
    for name in ALL {
        assert_eq!(outcome(&history, 10.0, name), Outcome::Valid, "{name}");
    }
}

#[test]
fn checker_detects_a_write_rate_that_does_not_recover() {
    let gone: Vec<(u64, u64)> = (0..40).map(|at| (21_000 + at * 500, 21_250 + at * 500)).collect();
    finds(
        &history(&gone, &[(11_000, 12_000, "kill", &["r2"])]),
        "failover.resumes",
    );
}

#[test]
fn failover_verdict_is_unknown_with_too_little_data() {
    let mut history = history(&[], &[]);
    history.events.retain(|event| event.f != "phase");
    assert!(matches!(
        outcome(&history, 10.0, "failover.resumes"),
        Outcome::Unknown { .. }
    ));
    history.events.truncate(20);
    assert!(matches!(
        outcome(&history, 10.0, "failover.resumes"),
        Outcome::Unknown { .. }
    ));
}
