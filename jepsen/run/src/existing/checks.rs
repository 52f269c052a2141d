//! The checks of a run against an existing cluster, as pure functions of its history and its [`Report`].
//!
//! They replace `cluster.no-crash` and `cluster.leaders-are-elected`, which must watch the replicas' processes.

use std::time::Duration;

use palyra_jepsen_check::{Check, History, Kind, Violation};

use super::Report;
use crate::conduct::Done;
use crate::nemesis::Outcome;
use crate::windows;

pub(super) const CONVERGES: &str = "cluster.converges";

/// Checks the recovery of the `voters`, the user's limits and the clean-up.
pub(crate) fn check(report: &Report, voters: &[String], history: &History) -> Vec<Check> {
    let converges = report.converges.clone();
    let mut checks = vec![converges.unwrap_or_else(|| Check::unknown(CONVERGES, "the run was interrupted"))];
    checks.extend(report.max_pause.map(|limit| pause(history, limit)));
    checks.extend(
        report
            .max_elections
            .map(|limit| elections(history, report.elections, limit)),
    );
    checks.push(unknown_if_any("cleanup.complete", &report.leftovers).fact("prefix", report.prefix.as_str()));
    checks.push(coverage(voters, history));
    checks
}

/// Checks that the user's commands succeeded. Only the last fault can have failed, because none starts after that.
pub(crate) fn commands(faults: &[Done]) -> Option<Check> {
    let name = "faults.commands";
    let last = faults.last()?;
    Some(match &last.outcome {
        Outcome::Installed(_) => Check::of(name, Vec::new()),
        Outcome::Skipped(why) | Outcome::Indeterminate(why) => {
            Check::unknown(name, format!("{}: {why}", last.step.nemesis))
        }
    })
}

/// Makes a check unknown if it found no violation only because it had nothing to examine.
pub(crate) fn require_evidence(check: &mut Check, history: &History) {
    let is_empty = match check.name.as_str() {
        "status.writable" => !history.faults().any(|event| event.value["status"].is_object()),
        _ => ["reads", "ops", "keys"]
            .iter()
            .any(|fact| check.facts.get(*fact).is_some_and(|count| *count == 0)),
    };
    if is_empty && check.holds() {
        *check = Check::unknown(
            check.name.as_str(),
            "the history has no response that this check examines",
        );
    }
}

fn unknown_if_any(name: &str, problems: &[String]) -> Check {
    if problems.is_empty() {
        return Check::of(name, Vec::new());
    }
    Check::unknown(name, problems.join("; "))
}

fn pause(history: &History, limit: Duration) -> Check {
    let name = "limit.pause";
    if !history.events.iter().any(|event| event.request.is_some()) {
        return Check::unknown(name, "the clients sent no write");
    }
    let mut violations = Vec::new();
    for pair in windows::successes(history).windows(2) {
        let gap = Duration::from_nanos(pair[1] - pair[0]);
        if gap > limit {
            violations.push(Violation {
                what: format!("no write succeeded for {gap:.1?}, and --max-pause is {limit:?}"),
                time: pair[0],
                events: Vec::new(),
            });
        }
    }
    Check::of(name, violations)
        .fact("longest_ms", windows::longest(history))
        .fact("bound_ms", limit.as_secs_f64() * 1e3)
}

fn elections(history: &History, count: Option<u64>, limit: u64) -> Check {
    let name = "limit.elections";
    let Some(count) = count else {
        return Check::unknown(name, "the Raft term at the end of the run is not known");
    };
    let mut violations = Vec::new();
    if count > limit {
        let last_leader = history.faults().filter(|event| event.f == "leader").last();
        violations.push(Violation {
            what: format!("the Raft term rose by {count}, and --max-elections is {limit}"),
            time: last_leader.map_or(0, |event| event.time),
            events: Vec::new(),
        });
    }
    Check::of(name, violations)
        .fact("elections", count)
        .fact("bound", limit)
}

/// Checks that each voter accepted a write, and listed all registers at the end, which would reveal a lost write.
fn coverage(voters: &[String], history: &History) -> Check {
    let healed = history.healed().unwrap_or(u64::MAX);
    let operations = history.ops();
    let mut missing = Vec::new();
    for voter in voters {
        let mut successes = operations
            .iter()
            .filter(|op| op.kind() == Kind::Ok && op.invoke.node.as_ref() == Some(voter));
        if !successes.clone().any(|op| op.invoke.f == "write") {
            missing.push(format!("{voter} accepted no write"));
        }
        if !successes.any(|op| op.invoke.f == "list" && op.invoke.time >= healed) {
            missing.push(format!("{voter} did not serve the final read"));
        }
    }
    unknown_if_any("coverage.replicas", &missing)
}
