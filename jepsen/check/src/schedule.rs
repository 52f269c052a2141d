//! Checks the occurrences of fixed-interval schedules, using the journal and the harness's own clock.
//!
//! - `schedule.accounted`: each due occurrence has fired, is still waiting, or was skipped with a reason.
//! - `schedule.once`: no occurrence has two outcomes, and only real occurrences have one.
//! - `schedule.not-early`: no occurrence has an outcome before a majority of the clocks has reached its time.
//! - `schedule.newest-only`: of the occurrences missed while the whole cluster was down, at most the newest fires.
//! - `schedule.goes-on`: an occurrence fires after that outage.

use std::collections::BTreeSet;
use std::ops::Range;

/// The names of the checks.
pub const CHECKS: &[&str] = &[ACCOUNTED, ONCE, NOT_EARLY, NEWEST_ONLY, GOES_ON];
const ACCOUNTED: &str = "schedule.accounted";
const ONCE: &str = "schedule.once";
const NOT_EARLY: &str = "schedule.not-early";
const NEWEST_ONLY: &str = "schedule.newest-only";
const GOES_ON: &str = "schedule.goes-on";

/// The outcome of an occurrence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The scheduled work started.
    Fired,
    /// The occurrence is still waiting at the end of the run.
    Waiting,
    /// The occurrence was skipped for this reason.
    Skipped(String),
}

/// Consecutive occurrences with the same outcome. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The due time of the first occurrence.
    pub slot: u64,
    /// The number of occurrences.
    pub count: u64,
    /// The outcome that these occurrences share.
    pub fate: Fate,
    /// The latest time that a majority of the clocks had reached when the harness saw this entry.
    pub seen_at: u64,
}

/// The recorded occurrences of one schedule, which was never paused or changed.
#[derive(Clone, Debug)]
pub struct Account {
    /// The due time of the first occurrence.
    pub first: u64,
    /// Milliseconds between occurrences; never 0.
    pub every: u64,
    /// The outcomes that the cluster reported.
    pub entries: Vec<Entry>,
}

impl Account {
    /// Returns each violated check with a message. `stop` is the cluster's outage; occurrences up to `until` were due.
    #[must_use]
    pub fn check(&self, stop: &Range<u64>, until: u64) -> Vec<(&'static str, String)> {
        let (mut found, mut told) = (Vec::new(), BTreeSet::new());
        for entry in &self.entries {
            for slot in (0..entry.count).map(|nth| entry.slot + nth * self.every) {
                let is_slot = slot >= self.first && (slot - self.first).is_multiple_of(self.every);
                let is_outdated = stop.contains(&slot) && stop.contains(&(slot + self.every));
                let lacks_reason = entry.fate == Fate::Skipped(String::new());
                for (is_violated, check, what) in [
                    (!is_slot, ONCE, "is no slot"),
                    (!told.insert(slot), ONCE, "has a second outcome"),
                    (slot > entry.seen_at, NOT_EARLY, "was not due"),
                    (
                        is_outdated && entry.fate == Fate::Fired,
                        NEWEST_ONLY,
                        "was caught up",
                    ),
                    (lacks_reason, ACCOUNTED, "was skipped without a reason"),
                ] {
                    found.extend(is_violated.then(|| (check, format!("{slot} {what}: {entry:?}"))));
                }
            }
        }
        let mut due = (self.first..=until).step_by(self.every as usize);
        if let Some(slot) = due.find(|slot| !told.contains(slot)) {
            found.push((ACCOUNTED, format!("{slot} was due and has no outcome")));
        }
        if !self
            .entries
            .iter()
            .any(|entry| entry.fate == Fate::Fired && entry.slot >= stop.end)
        {
            found.push((GOES_ON, "no slot fired after the stop".to_owned()));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violated(change: impl FnOnce(&mut Vec<Entry>)) -> Vec<&'static str> {
        let entry = |slot, count, fate, seen_at| Entry {
            slot,
            count,
            fate,
            seen_at,
        };
        let mut entries = vec![
            entry(10, 1, Fate::Fired, 10),
            entry(20, 2, Fate::Skipped("missed".to_owned()), 46),
            entry(40, 1, Fate::Fired, 46),
            entry(50, 1, Fate::Fired, 51),
            entry(60, 1, Fate::Waiting, 61),
        ];
        change(&mut entries);
        let account = Account {
            first: 10,
            every: 10,
            entries,
        };
        account.check(&(15..45), 60).iter().map(|found| found.0).collect()
    }

    #[test]
    fn schedule_with_an_outcome_for_every_occurrence_passes_all_checks() {
        assert!(violated(|_| {}).is_empty());
    }

    #[test]
    fn each_kind_of_wrong_schedule_record_fails_the_matching_check() {
        assert_eq!(violated(|all| all.truncate(4)), [ACCOUNTED]);
        assert_eq!(violated(|all| all[1].count = 1), [ACCOUNTED]);
        assert_eq!(
            violated(|all| all[0].fate = Fate::Skipped(String::new())),
            [ACCOUNTED]
        );
        assert_eq!(violated(|all| all.push(all[0].clone())), [ONCE]);
        assert_eq!(violated(|all| all[1].count = 3), [ONCE]);
        assert_eq!(violated(|all| all[3].slot = 51), [ONCE, ACCOUNTED]);
        assert_eq!(violated(|all| all[0].seen_at = 9), [NOT_EARLY]);
        assert_eq!(violated(|all| all[1].fate = Fate::Fired), [NEWEST_ONLY; 2]);
        assert_eq!(violated(|all| all[3].fate = Fate::Waiting), [GOES_ON]);
    }
}
