//! Shrinks a failing run: removes the fault kinds that the failure does not need, then shortens the run.
//!
//! Each attempt runs in its own process. Removing a fault changes everything after it, so a smaller run may fail for
//! another reason. Only failures with the same message count.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::time::Duration;

use crate::case::Case;
use crate::faults::{Kind, Plan};
use crate::fork::{self, Ended};
use crate::simulate;

/// Shrinks a case and prints the command that replays the smallest failing run.
pub(crate) fn run(case: &Case, jobs: usize) -> ExitCode {
    let Some(whole) = try_all(std::slice::from_ref(case), jobs, |_| true).pop() else {
        println!("seed {} passes: there is nothing to shrink", case.seed);
        return ExitCode::from(2);
    };
    let (_, first) = whole;
    println!("seed {} fails: {first}", case.seed);
    let same = |what: &str| essence(what) == essence(&first);
    let mut best = case.clone();
    best.only = Some(Plan::draw(case).kinds.into_iter().collect());
    loop {
        let trials: Vec<Case> = without_one(&best);
        let Some((smaller, _)) = try_all(&trials, jobs, same).into_iter().next() else {
            break;
        };
        best = smaller;
        println!(
            "  {} kinds are enough",
            best.only.as_ref().map_or(0, BTreeSet::len)
        );
    }
    let shorter = horizons(&best);
    if let Some((smaller, _)) = try_all(&shorter, jobs, same).into_iter().next() {
        best = smaller;
    }
    if try_all(std::slice::from_ref(&best), jobs, same).is_empty() {
        // The shrunk case does not fail in the same way, so fall back to the original.
        best = case.clone();
    }
    println!("smallest: {}", best.replay());
    ExitCode::from(1)
}

/// Returns one variant of the case for each fault kind, with that kind removed.
fn without_one(case: &Case) -> Vec<Case> {
    let kinds = case.only.clone().unwrap_or_default();
    let leave = |kind: &Kind| {
        let mut rest = kinds.clone();
        rest.remove(kind);
        Case {
            only: Some(rest),
            ..case.clone()
        }
    };
    kinds.iter().map(leave).collect()
}

/// Returns shorter variants of the case, shortest first. Each ends just after a fault or at a multiple of 0.5 s.
fn horizons(case: &Case) -> Vec<Case> {
    let plan = Plan::draw(case);
    let mut ends: BTreeSet<u64> = plan.strikes.iter().map(|strike| strike.at_ms + 1).collect();
    ends.extend((1..=plan.end_ms / 500).map(|half| half * 500));
    ends.retain(|end| *end < plan.end_ms);
    let over = |end: u64| Case {
        horizon: Some(Duration::from_millis(end)),
        ..case.clone()
    };
    ends.into_iter().map(over).collect()
}

/// Runs cases until one fails with a message that `wanted` accepts. Returns those failures in the cases' order.
fn try_all(cases: &[Case], jobs: usize, wanted: impl Fn(&str) -> bool) -> Vec<(Case, String)> {
    let mut found: Vec<(u64, String)> = Vec::new();
    let run = |at: u64| simulate(&cases[usize::try_from(at).unwrap_or(0)], false);
    fork::for_each(0..cases.len() as u64, jobs, run, |at, ended| {
        let what = match ended {
            Ended::Said(line) if line.starts_with("ok") => None,
            Ended::Said(line) => Some(brief(&line)),
            Ended::Died(how) => Some(format!("its process died: {how}")),
            Ended::Hung => Some("it hung".to_owned()),
        };
        if let Some(what) = what.filter(|what| wanted(what)) {
            found.push((at, what));
        }
        // Start no more cases. Those still running finish, and may come earlier in the list.
        if found.is_empty() {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    found.sort();
    let case = |(at, what): (u64, String)| (cases[usize::try_from(at).unwrap_or(0)].clone(), what);
    found.into_iter().map(case).collect()
}

fn brief(line: &str) -> String {
    let what = line.split(" seed=").next().unwrap_or(line);
    let what = what.rsplit_once(" (").map_or(what, |(what, _)| what);
    what.trim_start_matches("FAIL ").to_owned()
}

/// Returns the first words of a failure without ids and numbers, to compare failures.
fn essence(what: &str) -> Vec<&str> {
    let plain = |word: &&str| {
        word.bytes()
            .all(|byte| byte.is_ascii_alphabetic() || byte == b'.' || byte == b':')
    };
    what.split_whitespace().filter(plain).take(6).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_messages_that_differ_only_in_numbers_count_as_the_same() {
        let one = brief("FAIL r2 has another state at index 51 than r1 had (3 problems) seed=4 ok=1");
        assert_eq!(one, "r2 has another state at index 51 than r1 had");
        assert_eq!(
            essence(&one),
            essence("r3 has another state at index 7 than r1 had")
        );
        assert_ne!(essence(&one), essence("r3 went back from term and index (1, 2)"));
    }

    #[test]
    fn shrinking_tries_runs_with_fewer_faults_or_a_shorter_duration() {
        let case = Case {
            seed: 9,
            only: Some([Kind::Kill, Kind::Power].into()),
            ..Case::default()
        };
        assert_eq!(without_one(&case).len(), 2);
        let ends: Vec<_> = horizons(&case).into_iter().map(|case| case.horizon).collect();
        assert!(ends.is_sorted() && !ends.is_empty());
    }
}
