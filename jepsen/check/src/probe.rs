//! Turns the harness's direct tests into checks. A [`Probe`] is one such test, such as the restore of a backup.
//!
//! Each probe is a nemesis event named [`PROBE`]. Probes with the same name form one check. A probe of what the cluster
//! does under one fault is ignored if another fault was active meanwhile, because that fault may be the cause.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::history::{Event, History};
use crate::verdict::{Check, Violation};

/// The event that holds a [`Probe`].
pub const PROBE: &str = "probe";

/// One direct test and its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The name of the check, such as `backup.restores`.
    pub check: String,
    /// The id of the fault under which the test was made, if any.
    pub fault: Option<u64>,
    /// Whether an overloaded machine can make the test fail.
    pub is_timed: bool,
    /// What was observed, or why the test failed.
    pub result: Result<String, String>,
}

/// Returns one check for each name. If the machine was `starved`, a timed probe that failed is ignored.
#[must_use]
pub fn check(history: &History, starved: bool) -> Vec<Check> {
    let mut by_name: BTreeMap<String, Vec<(&Event, Probe)>> = BTreeMap::new();
    for event in history.faults().filter(|event| event.f == PROBE) {
        if let Ok(probe) = Probe::deserialize(&event.value) {
            by_name
                .entry(probe.check.clone())
                .or_default()
                .push((event, probe));
        }
    }
    let checks = by_name.into_iter();
    checks
        .map(|(name, probes)| judge(history, name, probes, starved))
        .collect()
}

fn judge(history: &History, name: String, probes: Vec<(&Event, Probe)>, starved: bool) -> Check {
    let mut passed = Vec::new();
    let mut violations = Vec::new();
    let mut doubt = None;
    for (event, probe) in probes {
        let is_disturbed = probe.fault.is_some_and(|id| overlaps(history, id));
        match probe.result {
            Ok(seen) => passed.push(seen),
            Err(what) if is_disturbed => doubt = Some(format!("{what}, but another fault was active")),
            Err(what) if probe.is_timed && starved => {
                doubt = Some(format!("{what}, but the machine was overloaded"));
            }
            Err(what) => violations.push(Violation {
                what,
                time: event.time,
                events: vec![event.index],
            }),
        }
    }
    match doubt {
        Some(why) if passed.is_empty() && violations.is_empty() => Check::unknown(name, why),
        _ => Check::of(name, violations).fact("passed", passed),
    }
}

/// Returns whether another fault, which was not skipped, was active at the same time as the fault `id`.
fn overlaps(history: &History, id: u64) -> bool {
    let mut spans: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for event in history.faults() {
        let Some(number) = event.value["id"].as_u64() else {
            continue;
        };
        if event.value["outcome"] == "skipped" {
            spans.remove(&number);
        } else {
            spans.entry(number).or_insert((event.index, event.index)).1 = event.index;
        }
    }
    let Some((from, to)) = spans.remove(&id) else {
        return false;
    };
    spans.values().any(|other| other.0 < to && from < other.1)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::history::Recorder;
    use crate::verdict::Verdict;

    /// Judges `results` of fault 1. `other` is the outcome of a fault that overlaps it.
    fn judged(
        results: &[Result<(), ()>],
        is_timed: bool,
        other: Option<&str>,
        starved: bool,
    ) -> Option<bool> {
        let mut recorder = Recorder::default();
        recorder.fault(0, "kill", json!({"id": 3, "phase": "start"}));
        recorder.fault(0, "kill", json!({"id": 3, "phase": "stop"}));
        recorder.fault(1, "regions", json!({"id": 1, "phase": "start"}));
        if let Some(outcome) = other {
            recorder.fault(2, "kill", json!({"id": 2, "phase": "start"}));
            recorder.fault(3, "kill", json!({"id": 2, "phase": "stop", "outcome": outcome}));
        }
        for result in results {
            let probe = Probe {
                check: "regions.no-election".to_owned(),
                fault: Some(1),
                is_timed,
                result: result.map(|()| "none".to_owned()).map_err(|()| "two".to_owned()),
            };
            recorder.fault(4, PROBE, json!(probe));
        }
        recorder.fault(5, "regions", json!({"id": 1, "phase": "stop"}));
        let checks = check(recorder.history(), starved);
        Verdict { checks }.valid()
    }

    #[test]
    fn one_failed_probe_violates_its_check() {
        assert_eq!(judged(&[Ok(())], true, None, false), Some(true));
        assert_eq!(judged(&[Ok(()), Err(())], true, None, false), Some(false));
        assert_eq!(judged(&[Err(())], true, Some("skipped"), false), Some(false));
        assert_eq!(judged(&[Err(())], false, None, true), Some(false));
    }

    #[test]
    fn failed_probe_is_unknown_if_another_fault_or_overload_explains_it() {
        assert_eq!(judged(&[Err(())], false, Some("installed"), false), None);
        assert_eq!(judged(&[Err(())], true, None, true), None);
    }
}
