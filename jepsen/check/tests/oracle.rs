//! Compares the fast checkers with a brute-force search and with stateright, on small random histories.
//!
//! `PALYRA_JEPSEN_HISTORIES` sets the number of histories. Each is checked with and without versions. A history's seed
//! is its number, so a failure identifies the history.
#![allow(clippy::unwrap_used)]

mod common;

use std::collections::BTreeMap;

use common::{Plan, brute_force, lie, named, truth, violated};
use palyra_jepsen_check::wgl::Limits;
use palyra_jepsen_check::{Context, History, Kind, registry};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use stateright::semantics::register::{Register, RegisterOp, RegisterRet};
use stateright::semantics::{ConsistencyTester, LinearizabilityTester};

fn histories() -> u64 {
    let wanted = std::env::var("PALYRA_JEPSEN_HISTORIES").ok();
    wanted.map_or(50_000, |text| text.parse().expect("a number of histories"))
}

fn draw(seed: u64, versions: bool) -> History {
    let mut rng = SmallRng::seed_from_u64(seed);
    let plain = rng.random_range(0..3) == 0;
    let plan = Plan {
        ops: rng.random_range(1..=8),
        processes: rng.random_range(1..=4),
        keys: rng.random_range(1..=2),
        cas: if plain { 0 } else { 20 },
        delete: if plain { 0 } else { 8 },
        unknown: rng.random_range(0..20),
        versions,
    };
    let mut history = truth(&mut rng, plan);
    for _ in 0..rng.random_range(0..3) {
        lie(&mut rng, &mut history);
    }
    history
}

fn linearizable(history: &History, limits: Limits) -> Option<bool> {
    let context = Context {
        limits,
        ..Context::default()
    };
    let checks = registry::check(history, &context);
    violated(named(&checks, "registry.linearizable")).map(|violated| !violated)
}

#[test]
fn every_linearizability_checker_agrees_with_a_brute_force_search() {
    let never_search = Limits {
        ops: 0,
        ..Limits::default()
    };
    let (mut good, mut bad, mut by_zones) = (0, 0, 0);
    for seed in 0..histories() {
        for versions in [true, false] {
            let mut history = draw(seed, versions);
            assert_eq!(history.problems(), vec![], "seed {seed}");
            // Remove the revisions, so that only versions and searches can decide.
            history.events.iter_mut().for_each(|event| event.rev = None);
            let expected = brute_force(&history);
            let found = linearizable(&history, Limits::default());
            assert_eq!(
                found,
                Some(expected),
                "seed {seed}, versions {versions}: {history:#?}"
            );
            let without = linearizable(&history, never_search);
            assert!(
                without.is_none_or(|found| found == expected),
                "seed {seed}, versions {versions}, without search: {history:#?}"
            );
            by_zones += u64::from(!versions && without.is_some());
            if expected { good += 1 } else { bad += 1 }
        }
    }
    // The sample must contain enough valid and enough invalid histories.
    assert!(good > bad / 10 && bad > good / 10, "{good} good, {bad} bad");
    assert!(by_zones > histories() / 10, "{by_zones} decided by zones");
}

#[test]
fn histories_of_correct_registers_pass_every_check() {
    for seed in 0..histories() / 20 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let plan = Plan {
            ops: 40,
            processes: 5,
            keys: 3,
            cas: 10,
            delete: 0,
            unknown: 3,
            versions: seed % 2 == 0,
        };
        let history = truth(&mut rng, plan);
        for check in registry::check(&history, &Context::default()) {
            let fine = violated(&check) == Some(false)
                || (violated(&check).is_none() && check.name.ends_with("order"));
            assert!(fine, "seed {seed}: {check:#?}");
        }
    }
}

#[test]
fn linearizability_checker_agrees_with_the_stateright_crate() {
    for seed in 0..histories() / 10 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let plan = Plan {
            ops: 8,
            processes: 4,
            keys: 1,
            cas: 0,
            delete: 0,
            unknown: 10,
            versions: false,
        };
        let mut history = truth(&mut rng, plan);
        for _ in 0..rng.random_range(0..2) {
            lie(&mut rng, &mut history);
        }
        history.events.iter_mut().for_each(|event| event.rev = None);
        let expected = stateright(&history);
        assert_eq!(
            linearizable(&history, Limits::default()),
            Some(expected),
            "seed {seed}: {history:#?}"
        );
    }
}

/// Returns stateright's result. Failed operations are omitted, and unknown ones are left in flight.
fn stateright(history: &History) -> bool {
    let mut tester = LinearizabilityTester::new(Register(Value::Null));
    let ends: BTreeMap<u64, Kind> = history.ops().iter().map(|op| (op.start(), op.kind())).collect();
    let mut skipped = std::collections::BTreeSet::new();
    for event in &history.events {
        let palyra_jepsen_check::Process::Client(process) = event.process else {
            unreachable!()
        };
        let read = event.f == "read";
        if event.kind == Kind::Invoke {
            if ends[&event.index] == Kind::Fail {
                skipped.insert(process);
                continue;
            }
            let op = if read {
                RegisterOp::Read
            } else {
                RegisterOp::Write(event.value["value"].clone())
            };
            tester.on_invoke(process, op).unwrap();
        } else if event.kind == Kind::Ok {
            let ret = if read {
                RegisterRet::ReadOk(event.value["value"].clone())
            } else {
                RegisterRet::WriteOk
            };
            tester.on_return(process, ret).unwrap();
        }
    }
    tester.is_consistent()
}
