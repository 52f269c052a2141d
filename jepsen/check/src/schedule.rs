//! The account of schedules with a fixed interval, from the journal and the harness's own clock.
//!
//! - `schedule.accounted`: each slot that was due has fired, still waits, or was skipped with a reason.
//! - `schedule.once`: no slot has two outcomes, and nothing but a slot has one.
//! - `schedule.not-early`: no slot has its outcome before a majority of the clocks has reached it.
//! - `schedule.newest-only`: of the slots within a stop of the whole cluster, at most the newest fires.
//! - `schedule.goes-on`: a slot fires after that stop.

use std::collections::BTreeSet;
use std::ops::Range;

/// The names of the checks.
pub const CHECKS: &[&str] = &[ACCOUNTED, ONCE, NOT_EARLY, NEWEST_ONLY, GOES_ON];
const ACCOUNTED: &str = "schedule.accounted";
const ONCE: &str = "schedule.once";
const NOT_EARLY: &str = "schedule.not-early";
const NEWEST_ONLY: &str = "schedule.newest-only";
const GOES_ON: &str = "schedule.goes-on";

/// What became of a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Its work started.
    Fired,
    /// It waits at the end of the run.
    Waiting,
    /// It was skipped for this reason.
    Skipped(String),
}

/// Consecutive slots with one fate. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The first of them.
    pub slot: u64,
    /// How many they are.
    pub count: u64,
    /// What became of them.
    pub fate: Fate,
    /// The latest time that a majority of the clocks had shown when the harness saw this.
    pub seen_at: u64,
}

/// One schedule, which was never paused or changed.
#[derive(Clone, Debug)]
pub struct Account {
    /// Its first slot.
    pub first: u64,
    /// Milliseconds between its slots; not 0.
    pub every: u64,
    /// What the cluster tells of them.
    pub entries: Vec<Entry>,
}

impl Account {
    /// The violated checks, each with a sentence. No replica ran during `stop`, and slots up to `until` were due.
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
    fn a_whole_account_is_valid() {
        assert!(violated(|_| {}).is_empty());
    }

    #[test]
    fn each_fault_violates_its_own_check() {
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
