//! Measures write unavailability, over the whole run and around each fault.
//!
//! A gap is the time between two consecutive successful writes by any clients. A fault's gap is the longest one that
//! began during the fault, or shortly after it and before the next. So an outage is attributed to its cause, not to a
//! later fault.

use std::collections::BTreeMap;

use palyra_jepsen_check::evidence::median;
use palyra_jepsen_check::{History, Kind, Process};
use serde::{Deserialize, Serialize};

use crate::conduct::Done;
use crate::floors::{self, Span};
use crate::nemesis::Outcome;
use crate::run::Phase;

/// How long after a fault a new gap is still attributed to it.
const AFTER_NS: u64 = 3_000_000_000;

/// Statistics on the periods without a successful write, for one kind of fault, in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gaps {
    /// Number of faults.
    pub faults: usize,
    /// The approximate median gap.
    pub median_ms: u64,
    /// The longest gap.
    pub worst_ms: u64,
}

/// Returns the start time of the workload, the times of its successful writes, and its end time.
pub(crate) fn successes(history: &History) -> Vec<u64> {
    let spans = floors::phases(history);
    let load = match (spans.get(&Phase::Before), spans.get(&Phase::After)) {
        (Some(before), Some(after)) => Span {
            from: before.from,
            to: after.to,
        },
        _ => return Vec::new(),
    };
    let ok = history.events.iter().filter(|event| {
        let is_change = event.request.is_some();
        event.kind == Kind::Ok && is_change && matches!(event.process, Process::Client(_))
    });
    let inside = ok
        .map(|event| event.time)
        .filter(|time| (load.from..load.to).contains(time));
    let mut all: Vec<u64> = std::iter::once(load.from).chain(inside).collect();
    all.push(load.to);
    all
}

/// Returns the run's longest period without a successful write, in milliseconds.
#[must_use]
pub fn longest(history: &History) -> u64 {
    let all = successes(history);
    all.windows(2)
        .map(|pair| (pair[1] - pair[0]) / 1_000_000)
        .max()
        .unwrap_or(0)
}

/// Returns statistics on the periods without a successful write, for each kind of fault.
#[must_use]
pub fn by_fault(history: &History, faults: &[Done]) -> BTreeMap<String, Gaps> {
    let all = successes(history);
    let mut found: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    let installed = || {
        let done = faults.iter();
        done.filter(|done| matches!(done.outcome, Outcome::Installed(_)))
    };
    // The last write before an outage may be earlier than the fault, by up to the normal time between writes.
    let first = installed().map(|done| done.began).min().unwrap_or(0);
    let quiet = all.windows(2).take_while(|pair| pair[1] <= first);
    let usual = quiet.map(|pair| pair[1] - pair[0]).max().unwrap_or(0);
    for done in installed() {
        let next = installed()
            .map(|other| other.began)
            .filter(|began| *began > done.ended);
        let until = next.min().unwrap_or(u64::MAX).min(done.ended + AFTER_NS);
        let own = all.windows(2).filter(|pair| {
            let from = pair[0] + usual.min((pair[1] - pair[0]) / 2);
            (done.began..until).contains(&from)
        });
        let gap = own
            .map(|pair| (pair[1] - pair[0].max(done.began)) / 1_000_000)
            .max()
            .unwrap_or(0);
        let name = format!("{} {}", done.step.nemesis, kind_of(done));
        found.entry(name.trim().to_owned()).or_default().push(gap);
    }
    let gaps = |list: Vec<u64>| Gaps {
        faults: list.len(),
        worst_ms: list.iter().copied().max().unwrap_or(0),
        median_ms: median(list),
    };
    found.into_iter().map(|(name, list)| (name, gaps(list))).collect()
}

/// Labels a fault by its actual targets, since losing the leader costs more than losing a follower.
fn kind_of(done: &Done) -> String {
    match (done.targets.len(), done.led) {
        (0, _) => String::new(),
        (1, true) => "leader".to_owned(),
        (1, false) => "follower".to_owned(),
        (count, _) => format!("{count} replicas"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Step;
    use crate::target::Aim;
    use palyra_jepsen_check::Recorder;
    use palyra_jepsen_check::history::Answer;
    use serde_json::json;

    const MS: u64 = 1_000_000;

    #[test]
    fn write_outage_is_attributed_to_the_fault_that_caused_it() {
        let mut recorder = Recorder::default();
        let process = recorder.process();
        let ok = |recorder: &mut Recorder, at: u64, request: Option<&str>| {
            let pending = recorder.invoke(at * MS, process, "x", json!({}), None, request.map(str::to_owned));
            recorder.complete(at * MS, &pending, Kind::Ok, Answer::default());
        };
        recorder.fault(0, "phase", json!({"phase": Phase::Before}));
        ok(&mut recorder, 100, Some("a"));
        recorder.fault(200 * MS, "phase", json!({"phase": Phase::Faults}));
        ok(&mut recorder, 1_000, None);
        ok(&mut recorder, 2_100, Some("b"));
        ok(&mut recorder, 9_000, Some("c"));
        recorder.fault(9_100 * MS, "phase", json!({"phase": Phase::After}));
        recorder.fault(9_200 * MS, "phase", json!({"phase": Phase::Final}));
        let history = recorder.history();
        assert_eq!(longest(history), 6_900);
        let fault = |began: u64, ended: u64, led: bool| Done {
            step: Step {
                number: 1,
                at_ms: 0,
                for_ms: 0,
                nemesis: "kill".to_owned(),
                aim: Aim::These(vec![1]),
                draw: String::new(),
            },
            targets: vec![1],
            led,
            began: began * MS,
            ended: ended * MS,
            isolated: Vec::new(),
            outcome: Outcome::Installed(String::new()),
        };
        let all = [
            fault(1_000, 1_900, false),
            fault(2_150, 2_400, true),
            fault(5_000, 6_000, false),
        ];
        // The long gap belongs to the second fault: it began after the first, and before the third.
        let gaps = by_fault(history, &all);
        assert_eq!(
            (gaps["kill leader"].worst_ms, gaps["kill follower"].worst_ms),
            (6_850, 0)
        );
        // If the first fault is the only one, the gap is attributed to it, because an outage may begin just after a
        // fault.
        let alone = &by_fault(history, &all[..1])["kill follower"];
        assert_eq!((alone.faults, alone.median_ms), (1, 6_900));
    }
}
