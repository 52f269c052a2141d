//! Checker for the `recover` workload: a recovery keeps every write up to the index that it announced beforehand.
//!
//! | `f` | `value` |
//! |---|---|
//! | `add` | any; a write with a unique request id, and its log index as `rev` |
//! | `end-access` | a revocation of [`crate::takeover`], which counts as a write too |
//! | `survey` (nemesis) | `{"index": 90, "applied": 88}`: reported while no replica runs; a recovery follows |
//! | `present` | `{"requests": ["01…"]}`: the writes that one replica has at the end |
//!
//! - `recover.loss-as-told`: acknowledged writes up to the next survey's `applied` are on every replica, and writes
//!   above its `index` are on none. Entries in between may come from a deposed leader.
//! - `recover.coverage`: each recovery kept a write, and at least one recovery lost a write.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::{Value, json};

use crate::history::{History, Op};
use crate::takeover;
use crate::verdict::{Check, Violation};

/// The names of this workload's operations.
pub const FUNCTIONS: &[&str] = &["add", "present"];

/// One recovery: the log indexes that it announced, and counts of the writes acknowledged since the previous recovery.
#[derive(Serialize)]
struct Round {
    event: u64,
    told: u64,
    last: u64,
    kept: u64,
    lost: u64,
}

/// Runs the `recover` checks on a history.
#[must_use]
pub fn check(history: &History) -> Vec<Check> {
    let surveys = history.faults().filter(|event| event.f == "survey");
    let mut rounds: Vec<Round> = surveys
        .map(|event| Round {
            event: event.index,
            last: event.value["index"].as_u64().unwrap_or(0),
            told: event.value["applied"].as_u64().unwrap_or(0),
            kept: 0,
            lost: 0,
        })
        .collect();
    let ops = history.ops();
    let done = |f: &'static str| ops.iter().filter(move |op| op.is_ok() && op.invoke.f == f);
    let reads: Vec<_> = done("present").map(|read| (read, requests(read))).collect();
    let mut violations = Vec::new();
    for write in done("add").chain(done(takeover::END_ACCESS)) {
        let request = write.invoke.request.as_deref().unwrap_or_default();
        let index = write.rev().unwrap_or(0);
        let round = rounds.iter_mut().find(|round| write.stop() < Some(round.event));
        let is_seen = || reads.iter().any(|(_, has)| has.contains(request));
        let stays = round
            .as_ref()
            .is_none_or(|round| index <= round.told || (index <= round.last && is_seen()));
        if let Some((read, _)) = reads.iter().find(|(_, has)| has.contains(request) != stays) {
            let replica = read.invoke.node.as_deref().unwrap_or("a replica");
            let verb = if stays { "lacks" } else { "has" };
            let told = round.map_or_else(
                || "no recovery followed".to_owned(),
                |round| format!("the loss was told to begin after {}", round.told),
            );
            let what = format!("{replica} {verb} the write acknowledged at index {index}, and {told}");
            violations.push(Violation::of(what, &[write, read]));
        } else if let Some(round) = round {
            round.kept += u64::from(stays);
            round.lost += u64::from(!stays);
        }
    }
    let enough = !reads.is_empty()
        && rounds.iter().all(|round| round.kept > 0)
        && rounds.iter().any(|round| round.lost > 0);
    let coverage = if enough {
        Check::of("recover.coverage", Vec::new())
    } else {
        Check::unknown(
            "recover.coverage",
            "it tested too little: no write was seen kept, or none lost",
        )
    };
    vec![
        Check::of("recover.loss-as-told", violations).fact("rounds", json!(rounds)),
        coverage,
    ]
}

fn requests<'a>(read: &Op<'a>) -> BTreeSet<&'a str> {
    let listed = read.value()["requests"].as_array();
    listed.into_iter().flatten().filter_map(Value::as_str).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Answer;
    use crate::{Kind, Recorder, Verdict};

    /// Checks a history in which writes `a` and `b` have indexes 1 and 2, and `c` follows the recovery.
    fn valid((told, last): (u64, u64), present: &[&str]) -> Option<bool> {
        let mut recorder = Recorder::default();
        let process = recorder.process();
        for (time, f, request) in [
            (1, "add", "a"),
            (2, "add", "b"),
            (3, "add", "c"),
            (4, "present", ""),
        ] {
            if request == "c" {
                recorder.fault(time, "survey", json!({"index": last, "applied": told}));
            }
            let call = recorder.invoke(time, process, f, json!({}), None, Some(request.into()));
            let answer = Answer {
                value: json!({"requests": present}),
                rev: Some(time),
                ..Answer::default()
            };
            recorder.complete(time, &call, Kind::Ok, answer);
        }
        let checks = check(recorder.history());
        Verdict { checks }.valid()
    }

    #[test]
    fn recovery_may_lose_only_writes_above_the_index_it_announced() {
        assert_eq!(valid((1, 1), &["a", "c"]), Some(true));
        assert_eq!(valid((2, 2), &["a", "c"]), Some(false));
        assert_eq!(valid((1, 1), &["a", "b", "c"]), Some(false));
        assert_eq!(valid((1, 1), &["a"]), Some(false));
        assert_eq!(valid((2, 2), &["a", "b", "c"]), None);
        assert_eq!(valid((1, 2), &["a", "c"]), Some(true));
        assert_eq!(valid((1, 2), &["c"]), Some(false));
        assert_eq!(valid((0, 0), &["c"]), None);
    }
}
