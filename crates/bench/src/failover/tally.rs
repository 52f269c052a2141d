//! Counts the job outcomes of one agent, and its reconnects after kills. Does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::load::Done;
use crate::presence::Seen;
use crate::spread::Spread;

/// Outcome counts for the jobs of one capability.
#[derive(Debug)]
pub(super) struct Tally {
    /// Number of jobs submitted.
    pub(super) submitted: u64,
    succeeded: u64,
    session_lost: u64,
    ended_otherwise: u64,
    not_accepted: u64,
    /// Jobs that were accepted but never finished.
    pub(super) lost: u64,
    /// `once` jobs that the program's log shows as started more than once.
    pub(super) duplicated: u64,
    /// Jobs that succeeded but are missing from the program's log.
    pub(super) phantoms: u64,
    rerun: u64,
    /// Latency of the successful jobs.
    pub(super) took: Spread,
    /// Number of rejected jobs, by reason.
    pub(super) refusals: BTreeMap<String, u64>,
}

impl Tally {
    /// The columns of [`Tally::cells`].
    pub(super) const COLUMNS: [&'static str; 8] = [
        "submitted",
        "succeeded",
        "session_lost",
        "ended_otherwise",
        "not_accepted",
        "lost",
        "duplicated",
        "run_again",
    ];

    /// Counts the outcomes. `runs` holds the executions per dispatch id from the program's log.
    pub(super) fn of(all: &[Done], runs: &BTreeMap<String, u32>, once: bool) -> Tally {
        let mut tally = Tally {
            submitted: all.len() as u64,
            succeeded: 0,
            session_lost: 0,
            ended_otherwise: 0,
            not_accepted: 0,
            lost: 0,
            duplicated: 0,
            phantoms: 0,
            rerun: 0,
            took: Spread::new(),
            refusals: BTreeMap::new(),
        };
        for done in all {
            tally.add(done, runs, once);
        }
        tally
    }

    fn add(&mut self, done: &Done, runs: &BTreeMap<String, u32>, once: bool) {
        let info = match &done.outcome {
            Ok(info) => info,
            Err(error) => {
                self.not_accepted += 1;
                let why = format!("{} {:?}", error.code, error.class).to_lowercase();
                *self.refusals.entry(why).or_default() += 1;
                // An unknown outcome counts as a lost job.
                self.lost += u64::from(error.unknown);
                return;
            }
        };
        let ran = runs.get(&info.id).copied().unwrap_or(0);
        match info.state.as_str() {
            "succeeded" => {
                self.succeeded += 1;
                self.took.record(done.took);
                self.phantoms += u64::from(ran == 0);
            }
            "session_lost" => self.session_lost += 1,
            _ if done.has_ended() => self.ended_otherwise += 1,
            _ => self.lost += 1,
        }
        if ran > 1 {
            *(if once {
                &mut self.duplicated
            } else {
                &mut self.rerun
            }) += 1;
        }
    }

    /// Returns the counts as a table row.
    pub(super) fn cells(&self) -> Vec<Value> {
        vec![
            json!(self.submitted),
            json!(self.succeeded),
            json!(self.session_lost),
            json!(self.ended_otherwise),
            json!(self.not_accepted),
            json!(self.lost),
            json!(self.duplicated),
            json!(self.rerun),
        ]
    }
}

/// A killed replica and the wall-clock time of the kill.
#[derive(Debug, Clone, Copy)]
pub(super) struct Kill {
    pub(super) replica: u64,
    pub(super) at_ms: u64,
}

/// Statistics on an agent's reconnects.
#[derive(Debug)]
pub(super) struct Reconnects {
    /// Number of kills that hit the replica of the agent's session.
    pub(super) struck: u64,
    /// Number of kills of the agent's replica after which the agent never reconnected.
    pub(super) never_back: u64,
    /// Time from the kill to the log entry that reattached the agent.
    pub(super) took: Spread,
    /// Number of reconnects that were not caused by a replica kill.
    pub(super) needless: u64,
}

/// Matches an agent's attaches with replica kills. `rows` are in journal order, from the agent's start.
pub(super) fn reconnects(rows: &[Seen], kills: &[Kill]) -> Reconnects {
    let attaches: Vec<&Seen> = rows.iter().filter(|row| row.action == "node.attached").collect();
    let mut found = Reconnects {
        struck: 0,
        never_back: 0,
        took: Spread::new(),
        needless: 0,
    };
    let mut explained = vec![false; attaches.len()];
    for kill in kills {
        let before = attaches.iter().rposition(|row| row.at_ms <= kill.at_ms);
        let next = before.map_or(0, |at| at + 1);
        if before.is_none_or(|at| attaches[at].replica != kill.replica) {
            continue;
        }
        found.struck += 1;
        match attaches.get(next) {
            Some(row) => {
                found
                    .took
                    .record(Duration::from_millis(row.at_ms.saturating_sub(kill.at_ms)));
                explained[next] = true;
            }
            None => found.never_back += 1,
        }
    }
    // Skip the first attach, which is the agent's initial connection.
    found.needless = explained.iter().skip(1).filter(|explained| !**explained).count() as u64;
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Job;
    use palyra_proto::dispatch::v1::DispatchInfo;

    fn done(id: &str, state: &str) -> Done {
        Done {
            number: 0,
            job: Job {
                device_id: String::new(),
                capability: String::new(),
                payload: String::new(),
                deadline: Duration::ZERO,
            },
            request_id: String::new(),
            took: Duration::from_millis(5),
            outcome: Ok(DispatchInfo {
                id: id.to_owned(),
                state: state.to_owned(),
                ..Default::default()
            }),
        }
    }

    #[test]
    fn tally_detects_duplicated_and_lost_jobs() {
        let all = [
            done("a", "succeeded"),
            done("b", "succeeded"),
            done("c", "dispatched"),
            done("d", "session_lost"),
        ];
        let runs: BTreeMap<String, u32> = [("a", 1), ("c", 2)].map(|(id, n)| (id.to_owned(), n)).into();
        let tally = Tally::of(&all, &runs, true);
        assert_eq!(
            (tally.lost, tally.duplicated, tally.phantoms, tally.session_lost),
            (1, 1, 1, 1)
        );
        assert_eq!(tally.took.count(), 2);
        let tally = Tally::of(&all, &runs, false);
        assert_eq!((tally.duplicated, tally.rerun), (0, 1));
    }

    #[test]
    fn reconnect_is_attributed_to_a_kill_only_if_the_agent_used_that_replica() {
        let attached = |replica, at_ms| Seen {
            device_id: "x".to_owned(),
            action: "node.attached".to_owned(),
            replica,
            reason: String::new(),
            status: String::new(),
            at_ms,
        };
        let kill = |replica, at_ms| Kill { replica, at_ms };
        let rows = [attached(1, 100), attached(2, 1_250), attached(3, 9_000)];
        let found = reconnects(&rows, &[kill(3, 500), kill(1, 1_000), kill(3, 9_500)]);
        assert_eq!((found.struck, found.never_back, found.needless), (2, 1, 1));
        assert_eq!(found.took.max_ms().map(f64::round), Some(250.0));
    }
}
