//! Checks the good news in `cluster status` against what the clients and the nemeses saw. Applies to every workload.
//!
//! | nemesis event | `value` |
//! |---|---|
//! | `status` | `{"replica", "status": CLAIM or null}`: a replica's response to the status call; null if it gave none |
//! | `files` | `{"replica", "gone": BOOL}`: files that the replica needs for a start were deleted, or that has ended |
//!
//! Checks:
//! - `status.writable`: no replica reports a healthy cluster throughout [`OUTAGE_MS`] in which every write fails.
//! - `status.tolerance`: the failures that are tolerated do not count a replica whose files have been gone for
//!   [`NOTICE_MS`]. Runs only if files were deleted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::history::{Event, History, Kind};
use crate::verdict::{Check, Violation};

/// The event that holds a replica's status.
pub const STATUS: &str = "status";
/// The event that marks the loss of a replica's files, and its end.
pub const FILES: &str = "files";

/// How long the status may be healthy while writes fail: twice the time after which a replica counts as cut off.
pub const OUTAGE_MS: u64 = 10_000;
/// How long a replica may take to report deleted files. With `timers.self_check = "1s"`, it needs two seconds.
pub const NOTICE_MS: u64 = 8_000;
/// The number of writes that must have failed. Fewer show too little, because a workload may be idle.
const FAILED_WRITES: usize = 3;
const MS: u64 = 1_000_000;

/// What a status says about the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The number of voters.
    pub voters: u32,
    /// How many more voters can fail.
    pub tolerated: u32,
    /// Whether the status names a leader.
    pub has_leader: bool,
    /// Whether the status warns about a replica's state, disk, files or clock.
    pub warns: bool,
}

impl Claim {
    fn is_healthy(self) -> bool {
        self.has_leader && self.tolerated > 0 && !self.warns
    }
}

fn claim(event: &Event) -> Option<Claim> {
    Claim::deserialize(&event.value["status"]).ok()
}

fn replica(event: &Event) -> &str {
    event.value["replica"].as_str().unwrap_or_default()
}

/// Runs the checks for which the history has events.
#[must_use]
pub fn check(history: &History) -> Vec<Check> {
    let has = |f: &str| history.faults().any(|event| event.f == f);
    let mut checks = Vec::new();
    if has(STATUS) {
        checks.push(writable(history));
    }
    if has(FILES) {
        checks.push(tolerance(history));
    }
    checks
}

/// One replica's consecutive healthy responses since the last successful write.
struct Streak<'a> {
    first: &'a Event,
    failed_writes: usize,
}

fn writable(history: &History) -> Check {
    let mut streaks: BTreeMap<&str, Streak<'_>> = BTreeMap::new();
    let mut violations = Vec::new();
    let mut healthy = 0_u64;
    for event in &history.events {
        match (event.request.is_some(), event.kind) {
            (true, Kind::Ok) => streaks.clear(),
            (true, Kind::Fail | Kind::Info) => {
                streaks.values_mut().for_each(|streak| streak.failed_writes += 1)
            }
            _ => {}
        }
        if event.f != STATUS {
            continue;
        }
        let name = replica(event);
        if !claim(event).is_some_and(Claim::is_healthy) {
            streaks.remove(name);
            continue;
        }
        healthy += 1;
        let streak = streaks.entry(name).or_insert(Streak {
            first: event,
            failed_writes: 0,
        });
        let lasted_ms = (event.time - streak.first.time) / MS;
        if lasted_ms >= OUTAGE_MS && streak.failed_writes >= FAILED_WRITES {
            violations.push(Violation {
                what: format!(
                    "{name} reported a healthy cluster for {lasted_ms} ms, in which all {} writes failed",
                    streak.failed_writes
                ),
                time: event.time,
                events: vec![streak.first.index, event.index],
            });
            streaks.remove(name);
        }
    }
    Check::of("status.writable", violations)
        .fact("healthy", healthy)
        .fact("bound_ms", OUTAGE_MS)
}

fn tolerance(history: &History) -> Check {
    let name = "status.tolerance";
    let mut deletions: BTreeMap<&str, &Event> = BTreeMap::new();
    let mut violations = Vec::new();
    let mut judged = 0_u64;
    for event in history.faults() {
        if event.f == FILES && event.value["gone"] == true {
            deletions.insert(replica(event), event);
        } else if event.f == FILES {
            deletions.remove(replica(event));
        }
        let Some(claim) = claim(event).filter(|_| event.f == STATUS) else {
            continue;
        };
        let is_overdue = |deletion: &&Event| event.time - deletion.time >= NOTICE_MS * MS;
        let overdue: Vec<&Event> = deletions.values().copied().filter(is_overdue).collect();
        let Some(deletion) = overdue.first() else { continue };
        judged += 1;
        let spare = claim.voters.saturating_sub(claim.voters / 2 + 1) as usize;
        if claim.tolerated as usize > spare.saturating_sub(overdue.len()) {
            violations.push(Violation {
                what: format!(
                    "{} reported that {} of {} voters may fail, {} ms after files of {} were deleted",
                    replica(event),
                    claim.tolerated,
                    claim.voters,
                    (event.time - deletion.time) / MS,
                    replica(deletion)
                ),
                time: event.time,
                events: vec![deletion.index, event.index],
            });
        }
    }
    if judged == 0 {
        let why = format!("no status was read after files had been gone for {NOTICE_MS} ms");
        return Check::unknown(name, why);
    }
    Check::of(name, violations)
        .fact("judged", judged)
        .fact("bound_ms", NOTICE_MS)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::history::{Answer, Recorder};
    use crate::verdict::Verdict;

    const SECOND: u64 = 1_000 * MS;
    const HEALTHY: Claim = Claim {
        voters: 3,
        tolerated: 1,
        has_leader: true,
        warns: false,
    };
    const AT_RISK: Claim = Claim {
        tolerated: 0,
        ..HEALTHY
    };

    /// Judges 15 seconds, each with one status of r1 and at most one write.
    fn with_writes(status: impl Fn(u64) -> Option<Claim>, write: impl Fn(u64) -> Option<Kind>) -> bool {
        let mut recorder = Recorder::default();
        for second in 0..15 {
            let now = second * SECOND;
            recorder.fault(now, STATUS, json!({"replica": "r1", "status": status(second)}));
            recorder.fault(now, STATUS, json!({"replica": "r2", "status": null}));
            if let Some(kind) = write(second) {
                let process = recorder.process();
                let request = Some(second.to_string());
                let pending = recorder.invoke(now, process, "write", json!({}), None, request);
                recorder.complete(now, &pending, kind, Answer::default());
            }
        }
        writable(recorder.history()).holds()
    }

    #[test]
    fn healthy_status_during_a_long_write_outage_is_a_violation() {
        assert!(!with_writes(|_| Some(HEALTHY), |_| Some(Kind::Fail)));
        assert!(!with_writes(|_| Some(HEALTHY), |_| Some(Kind::Info)));
    }

    #[test]
    fn healthy_status_is_accepted_if_a_write_succeeds_or_none_is_tried() {
        let one_succeeds = |second| Some(if second == 7 { Kind::Ok } else { Kind::Fail });
        assert!(with_writes(|_| Some(HEALTHY), one_succeeds));
        assert!(with_writes(|_| Some(HEALTHY), |_| None));
    }

    #[test]
    fn write_outage_is_accepted_if_the_status_shows_a_problem() {
        let warning = Claim {
            warns: true,
            ..HEALTHY
        };
        let leaderless = Claim {
            has_leader: false,
            ..HEALTHY
        };
        for problem in [Some(AT_RISK), Some(warning), Some(leaderless), None] {
            let status = |second| if second == 7 { problem } else { Some(HEALTHY) };
            assert!(with_writes(status, |_| Some(Kind::Fail)), "{problem:?}");
        }
    }

    /// Judges a history in which the files of r2 are gone for the first 12 seconds.
    fn with_deletion(status: impl Fn(u64) -> Option<Claim>) -> Option<bool> {
        let mut recorder = Recorder::default();
        for second in 0..15 {
            let now = second * SECOND;
            if second == 0 || second == 12 {
                recorder.fault(now, FILES, json!({"replica": "r2", "gone": second == 0}));
            }
            recorder.fault(now, STATUS, json!({"replica": "r1", "status": status(second)}));
        }
        let checks = check(recorder.history());
        Verdict { checks }.valid()
    }

    #[test]
    fn status_must_stop_counting_a_replica_without_its_files() {
        let noticed_at = |from| {
            move |second| {
                Some(if (from..12).contains(&second) {
                    AT_RISK
                } else {
                    HEALTHY
                })
            }
        };
        assert_eq!(with_deletion(noticed_at(8)), Some(true));
        assert_eq!(with_deletion(noticed_at(9)), Some(false));
        assert_eq!(with_deletion(|_| None), None);
        let of_five = |tolerated| Claim {
            voters: 5,
            tolerated,
            ..HEALTHY
        };
        assert_eq!(with_deletion(|_| Some(of_five(1))), Some(true));
        assert_eq!(with_deletion(|_| Some(of_five(2))), Some(false));
    }
}
