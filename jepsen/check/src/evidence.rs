//! Helpers shared by the pairing, revocation, lease and dispatch checkers: journal [`Rows`], fault [`Window`]s, and
//! deadlines that exclude time lost to faults ([`Setting`]). The checks themselves are in the workloads' modules.
//!
//! A value with a missing field is a harness failure and gives *unknown*. A missing row proves nothing unless the
//! journal was read to its end.
//!
//! # The operation `rows`
//!
//! `rows` reads the journal page by page at the end of the run. Its `ok` has `{"rows": [ROW, …], "end": BOOL}`; `end`
//! is true when the page reaches the newest row. A ROW is `{"index", "ordinal", "at_ms", "action", "subject", "detail":
//! {NAME: TEXT}}`, plus `"request"` if it has a request id. `at_ms` is the server's time.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::history::{History, Kind, Op};
use crate::journal::again::Pages;
use crate::verdict::{Check, Violation};

/// Nanoseconds per millisecond.
pub const MS: u64 = 1_000_000;

/// The time interval during which a fault was active.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// Start time, in nanoseconds since the run started.
    pub from: u64,
    /// End time, in nanoseconds since the run started.
    pub to: u64,
    /// The fault's name.
    #[serde(default)]
    pub name: String,
    /// Replicas that the fault pauses or cuts off from every quorum. Empty if no such replica is known.
    #[serde(default)]
    pub isolated: Vec<String>,
}

/// Timing information about a run: its fault windows, recovery time and clock origin.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Setting {
    /// The fault windows, including the final phase (restarts and healing).
    pub faults: Vec<Window>,
    /// Time allowed after a fault for the cluster to serve again and to notice expired deadlines.
    pub recover_ms: u64,
    /// The server's time when the run started. `None` if its clock was changed, which disables clock comparisons.
    pub epoch_ms: Option<u64>,
    /// The time at which the clients stopped. 0 means the time of the last event.
    pub end: u64,
}

impl Default for Setting {
    fn default() -> Self {
        Setting {
            faults: Vec::new(),
            recover_ms: 5_000,
            epoch_ms: None,
            end: 0,
        }
    }
}

/// Partitions that cut their targets off from the quorum, provided the targets are a minority.
const ISOLATING: [&str; 5] = [
    "partition:leader",
    "partition:one",
    "partition:peers-only",
    "partition:oneway-in",
    "isolate-until-snapshot",
];

impl Setting {
    /// Builds the setting from the nemesis events (see [`crate::history`]): each fault's `start` and `stop`, `phase`
    /// with `{"phase"}`, a process's `ended`, and `healed` once all replicas are running and agree in the final phase.
    #[must_use]
    pub fn of(history: &History, epoch_ms: Option<u64>) -> Setting {
        let nodes: BTreeSet<&str> = history
            .events
            .iter()
            .filter_map(|event| event.node.as_deref())
            .collect();
        let end = history.events.last().map_or(0, |event| event.time);
        let mut open: BTreeMap<u64, Window> = BTreeMap::new();
        let mut setting = Setting {
            epoch_ms,
            ..Setting::default()
        };
        let point = |time: u64, name: &str| Window {
            from: time,
            to: time,
            name: name.to_owned(),
            isolated: Vec::new(),
        };
        for event in history.faults() {
            let value = &event.value;
            let number = value["id"].as_u64().unwrap_or(0);
            let name = event.f.as_str();
            let what = match value["phase"].as_str() {
                Some(phase @ ("start" | "stop")) => phase,
                _ => name,
            };
            match what {
                "start" => {
                    if name.starts_with("clock") || name.starts_with("cert-expire") {
                        setting.epoch_ms = None;
                    }
                    let mut window = point(event.time, name);
                    window.isolated = isolated(name, value, nodes.len());
                    open.insert(number, window);
                }
                "stop" => {
                    let window = open.remove(&number).filter(|_| value["outcome"] != "skipped");
                    setting.faults.extend(window.map(|window| Window {
                        to: event.time,
                        ..window
                    }));
                }
                "phase" if value["phase"] == "final" => {
                    drop(open.insert(FINAL, point(event.time, "last stage")))
                }
                "healed" => setting.faults.extend(open.remove(&FINAL).map(|window| Window {
                    to: event.time,
                    ..window
                })),
                "ended" => setting.faults.push(point(event.time, "end of a process")),
                _ => {}
            }
        }
        setting
            .faults
            .extend(open.into_values().map(|window| Window { to: end, ..window }));
        setting.faults.sort_by_key(|window| window.from);
        setting
    }

    /// Returns the fault windows, extended by the recovery time, sorted and merged.
    #[must_use]
    pub fn disturbed(&self) -> Vec<(u64, u64)> {
        let after = self.recover_ms.saturating_mul(MS);
        let mut all: Vec<(u64, u64)> = self
            .faults
            .iter()
            .map(|window| (window.from, window.to.saturating_add(after)))
            .collect();
        all.sort_unstable();
        let mut joined: Vec<(u64, u64)> = Vec::new();
        for (from, to) in all {
            match joined.last_mut() {
                Some(last) if from <= last.1 => last.1 = last.1.max(to),
                _ => joined.push((from, to)),
            }
        }
        joined
    }

    /// Returns the time at which `bound` nanoseconds of fault-free time have passed since `from`.
    #[must_use]
    pub fn due(&self, from: u64, bound: u64) -> u64 {
        let mut at = from;
        let mut left = bound;
        for (begin, end) in self.disturbed() {
            if end <= at {
                continue;
            }
            let calm = begin.saturating_sub(at);
            if calm > left {
                break;
            }
            left -= calm.min(left);
            at = at.max(end);
        }
        at.saturating_add(left)
    }

    /// Whether the interval from `from` to `to` is free of faults and recovery.
    #[must_use]
    pub fn is_calm(&self, from: u64, to: u64) -> bool {
        !self
            .disturbed()
            .iter()
            .any(|(begin, end)| *begin <= to && from < *end)
    }

    /// Returns the names of the faults that were active or in recovery at `time`, or just `none`.
    #[must_use]
    pub fn faults_at(&self, time: u64) -> BTreeSet<&str> {
        let after = self.recover_ms.saturating_mul(MS);
        let lasts = |window: &&Window| (window.from..=window.to.saturating_add(after)).contains(&time);
        let found: BTreeSet<&str> = self
            .faults
            .iter()
            .filter(lasts)
            .map(|window| window.name.as_str())
            .collect();
        if found.is_empty() {
            return BTreeSet::from(["none"]);
        }
        found
    }

    /// Converts a server timestamp to nanoseconds since the run started.
    #[must_use]
    pub fn moment(&self, at_ms: u64) -> Option<u64> {
        let since = at_ms.saturating_sub(self.epoch_ms?);
        Some(since.saturating_mul(MS))
    }

    /// Returns the end time of the history.
    #[must_use]
    pub fn end_of(&self, history: &History) -> u64 {
        let last = history.events.last().map_or(0, |event| event.time);
        if self.end == 0 { last } else { self.end.min(last) }
    }
}

/// The fault id that represents the final phase.
const FINAL: u64 = u64::MAX;

/// Returns the replicas that this fault cuts off from the quorum.
fn isolated(nemesis: &str, value: &Value, replicas: usize) -> Vec<String> {
    let minority = |names: &[String]| names.len() * 2 < replicas;
    let targets = value["targets"].as_array().into_iter().flatten();
    let targets: Vec<String> = targets
        .filter_map(|name| name.as_str().map(str::to_owned))
        .collect();
    if ISOLATING.contains(&nemesis) {
        return Some(targets).filter(|names| minority(names)).unwrap_or_default();
    }
    if nemesis == "partition:halves" {
        let order: Vec<&str> = value["draw"].as_str().unwrap_or("").split(',').collect();
        let rest = order.get(order.len() / 2 + 1..).unwrap_or_default();
        let rest: Vec<String> = rest.iter().map(|name| (*name).to_owned()).collect();
        return Some(rest).filter(|names| minority(names)).unwrap_or_default();
    }
    Vec::new()
}

/// A row of the server's journal.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Row {
    /// Index of the log entry that wrote the row.
    pub index: u64,
    /// The row's position within that log entry.
    pub ordinal: u64,
    /// The server's time.
    pub at_ms: u64,
    /// The journal action.
    pub action: String,
    /// The object of the action, such as a job id.
    pub subject: String,
    /// The request id; empty if the row has none.
    #[serde(default)]
    pub request: String,
    /// Further details, by name.
    #[serde(default)]
    pub detail: BTreeMap<String, String>,
}

impl Row {
    /// Returns the named detail, or an empty string if it is missing.
    #[must_use]
    pub fn detail(&self, name: &str) -> &str {
        self.detail.get(name).map_or("", String::as_str)
    }

    /// Returns the named detail as a number.
    #[must_use]
    pub fn number(&self, name: &str) -> Option<u64> {
        self.detail(name).parse().ok()
    }
}

/// The server's journal as it was read at the end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    /// The rows in journal order, without duplicates.
    pub rows: Vec<Row>,
    /// Whether the read reached the newest row.
    pub whole: bool,
    /// Index of the history event that completed the journal read.
    pub event: u64,
    /// Time at which the journal read completed.
    pub time: u64,
}

impl Rows {
    /// Extracts the journal rows from a history. Returns `None` if the journal was never read.
    ///
    /// Errors: a page does not have the format described in the module header.
    pub fn of(ops: &[Op<'_>]) -> Result<Option<Rows>, String> {
        let mut found: BTreeMap<(u64, u64), Row> = BTreeMap::new();
        let (mut any, mut whole, mut event, mut time) = (false, false, 0, 0);
        let pages = Pages::of(ops);
        for op in ops
            .iter()
            .filter(|op| op.invoke.f == "rows" && op.kind() == Kind::Ok)
        {
            any = true;
            let page: Vec<Row> = pages
                .rows(&op.value()["rows"])
                .map_err(|error| format!("event {}: rows: {error}", op.invoke.index))?;
            found.extend(page.into_iter().map(|row| ((row.index, row.ordinal), row)));
            whole |= op.value()["end"].as_bool().unwrap_or(false);
            let end = op.end.unwrap_or(op.invoke);
            (event, time) = (end.index, end.time);
        }
        let rows = found.into_values().collect();
        Ok(any.then_some(Rows {
            rows,
            whole,
            event,
            time,
        }))
    }

    /// Returns the rows with this action.
    pub fn of_action<'r>(&'r self, action: &'r str) -> impl Iterator<Item = &'r Row> {
        self.rows.iter().filter(move |row| row.action == action)
    }

    /// Builds a violation whose evidence is the journal read.
    #[must_use]
    pub fn violation(&self, what: String) -> Violation {
        Violation {
            what,
            time: self.time,
            events: vec![self.event],
        }
    }
}

/// Returns a string field of the operation.
///
/// Errors: the field is missing or has another type.
pub fn text<'a>(op: &Op<'a>, name: &str) -> Result<&'a str, String> {
    field(op, name).as_str().ok_or_else(|| lacks(op, name, "a text"))
}

/// Returns a numeric field of the operation.
///
/// Errors: the field is missing or has another type.
pub fn number(op: &Op<'_>, name: &str) -> Result<u64, String> {
    field(op, name)
        .as_u64()
        .ok_or_else(|| lacks(op, name, "a number"))
}

/// Returns a field of the response, falling back to the call.
#[must_use]
pub fn field<'a>(op: &Op<'a>, name: &str) -> &'a Value {
    match &op.value()[name] {
        Value::Null => &op.invoke.value[name],
        found => found,
    }
}

fn lacks(op: &Op<'_>, name: &str, what: &str) -> String {
    format!(
        "event {}: {} has no {name:?} that is {what}",
        op.invoke.index, op.invoke.f
    )
}

/// Returns an *unknown* result for a history that cannot be parsed. Such a history means a bug in the harness.
#[must_use]
pub fn unreadable(workload: &str, why: &str) -> Vec<Check> {
    vec![Check::unknown(format!("{workload}.history"), why)]
}

/// Builds a violation from these operations. Its time is the time of the latest operation.
#[must_use]
pub fn violation(what: String, ops: &[&Op<'_>]) -> Violation {
    let ends: Vec<&crate::Event> = ops.iter().map(|op| op.end.unwrap_or(op.invoke)).collect();
    Violation {
        what,
        time: ends.iter().map(|event| event.time).max().unwrap_or(0),
        events: ends.iter().map(|event| event.index).collect(),
    }
}

/// Returns the median of `times` (the midpoint of the middle two for an even count), or 0 if empty.
#[must_use]
pub fn median(mut times: Vec<u64>) -> u64 {
    times.sort_unstable();
    let upper = times.get(times.len() / 2).copied().unwrap_or(0);
    let lower = times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or(0);
    u64::midpoint(lower, upper)
}

/// Formats nanoseconds as seconds for display.
#[must_use]
pub fn seconds(nanoseconds: u64) -> String {
    let ms = nanoseconds / MS;
    format!("{}.{:03} s", ms / 1_000, ms % 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn with(faults: &[(u64, u64)]) -> Setting {
        let faults = faults.iter().map(|&(from, to)| Window {
            from: from * MS,
            to: to * MS,
            ..Window::default()
        });
        Setting {
            faults: faults.collect(),
            recover_ms: 10,
            ..Setting::default()
        }
    }

    #[test]
    fn median_of_an_even_number_of_values_averages_the_middle_two() {
        assert_eq!(median(vec![9, 1, 5]), 5);
        assert_eq!(median(vec![9, 1, 5, 7]), 6);
        assert_eq!(median(vec![4]), 4);
        assert_eq!(median(Vec::new()), 0);
    }

    #[test]
    fn compacted_history_has_the_same_journal_rows_as_the_full_history() {
        let row =
            |index: u64| json!({"index": index, "ordinal": 0, "at_ms": 1, "action": "x", "subject": "y"});
        let read = |mut recorder: crate::Recorder| {
            for (f, from, to) in [("tail", 1, 4), ("rows", 1, 3), ("rows", 3, 6)] {
                let process = recorder.process();
                let call = recorder.invoke(1, process, f, json!({}), None, None);
                let rows: Vec<Value> = (from..to).map(row).collect();
                let answer = crate::history::Answer {
                    value: json!({"rows": rows, "end": to == 6}),
                    ..crate::history::Answer::default()
                };
                recorder.complete(2, &call, Kind::Ok, answer);
            }
            let history = recorder.into_history();
            let rows = Rows::of(&history.ops()).expect("they are rows");
            (rows.expect("they were read"), history)
        };
        let (whole, at_length) = read(crate::Recorder::default());
        let (same, brief) = read(crate::Recorder::sparing());
        assert_ne!(at_length, brief);
        assert_eq!(whole, same);
        assert_eq!((whole.rows.len(), whole.whole), (5, true));
    }

    #[test]
    fn fault_windows_are_read_from_history() {
        let mut recorder = crate::Recorder::default();
        let process = recorder.process();
        for (time, node) in [(1, "r1"), (2, "r2"), (3, "r3")] {
            let call = recorder.invoke(time, process, "x", json!({}), Some(node.to_owned()), None);
            recorder.complete(time, &call, Kind::Ok, crate::history::Answer::default());
        }
        let mut fault = |time: u64, id: u64, name: &str, phase: &str, outcome: &str| {
            let (targets, draw) = match name {
                "partition:leader" => (json!(["r2"]), ""),
                "partition:halves" => (json!([]), "r3,r1,r2"),
                _ => (json!(["r1", "r2"]), ""),
            };
            let value =
                json!({"id": id, "phase": phase, "targets": targets, "draw": draw, "outcome": outcome});
            recorder.fault(time, name, value);
        };
        fault(10, 1, "partition:leader", "start", "");
        fault(20, 2, "partition:halves", "start", "");
        fault(25, 4, "kill", "start", "");
        fault(26, 4, "kill", "stop", "skipped");
        fault(30, 1, "partition:leader", "stop", "installed");
        fault(40, 2, "partition:halves", "stop", "installed");
        fault(50, 3, "partition:one", "start", "");
        recorder.fault(60, "phase", json!({"phase": "final"}));
        recorder.fault(70, "healed", json!({}));
        recorder.fault(80, "ended", json!({"replica": "r1"}));
        let setting = Setting::of(recorder.history(), Some(5));
        let times: Vec<_> = setting
            .faults
            .iter()
            .map(|window| (window.from, window.to))
            .collect();
        assert_eq!(times, [(10, 30), (20, 40), (50, 80), (60, 70), (80, 80)]);
        let alone: Vec<String> = setting
            .faults
            .iter()
            .map(|window| window.isolated.join("+"))
            .collect();
        assert_eq!(
            alone,
            ["r2", "r2", "", "", ""],
            "a majority that is cut off serves on"
        );
        assert_eq!(setting.epoch_ms, Some(5));
        recorder.fault(
            90,
            "clock:jump",
            json!({"id": 9, "phase": "start", "targets": ["r1"]}),
        );
        assert_eq!(Setting::of(recorder.history(), Some(5)).epoch_ms, None);
    }

    #[test]
    fn deadline_is_extended_by_the_time_lost_to_faults() {
        let setting = with(&[(100, 150), (155, 200), (400, 410)]);
        assert_eq!(setting.disturbed(), [(100 * MS, 210 * MS), (400 * MS, 420 * MS)]);
        for (from, bound, due) in [
            (0, 50, 50),
            (0, 99, 99),
            (0, 120, 230),
            (150, 5, 215),
            (210, 100, 310),
            (300, 100, 420),
            (300, 110, 430),
            (500, 7, 507),
        ] {
            assert_eq!(setting.due(from * MS, bound * MS), due * MS, "{from} {bound}");
        }
        assert!(setting.is_calm(0, 99 * MS) && setting.is_calm(210 * MS, 399 * MS));
        assert!(!setting.is_calm(0, 100 * MS) && !setting.is_calm(205 * MS, 208 * MS));
    }
}
