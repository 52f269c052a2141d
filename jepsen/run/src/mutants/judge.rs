//! Decides whether a mutant was killed, from the checks that failed while it was enabled.

use std::collections::BTreeMap;
use std::time::Duration;

use super::table::{Mutant, NOTHING};

/// The outcome for one mutant.
#[derive(Clone, Debug, PartialEq, Eq, strum::Display)]
pub enum Fate {
    /// The expected check caught the mutant.
    #[strum(to_string = "killed")]
    Killed,
    /// Only other checks caught the mutant.
    #[strum(to_string = "killed by another check")]
    ByAnother,
    /// No check caught the mutant.
    #[strum(to_string = "SURVIVED")]
    Survived,
}

/// The result of testing one mutant.
#[derive(Clone, Debug)]
pub struct Judged {
    /// The mutant that was tested.
    pub mutant: Mutant,
    /// Whether the mutant was caught.
    pub fate: Fate,
    /// Number of seeds or runs tried.
    pub tries: u64,
    /// The seed for which the expected check failed. If it never failed, a seed for which another check failed.
    pub seed: Option<u64>,
    /// How long testing the mutant took.
    pub took: Duration,
    /// How often each check failed.
    pub failed: BTreeMap<String, u64>,
    /// The stored run's directory, or the command that replays it.
    pub replay: Option<String>,
}

impl Judged {
    /// Returns whether the expected check caught the mutant.
    #[must_use]
    pub fn is_killed(&self) -> bool {
        self.fate == Fate::Killed
    }

    /// Returns the expected check if it failed, or else the check that failed most often.
    #[must_use]
    pub fn caught_by(&self) -> Option<&str> {
        let own = self
            .mutant
            .checks
            .iter()
            .find(|check| self.failed.contains_key(**check));
        let most = || self.failed.iter().max_by_key(|(_, count)| **count);
        own.copied().or_else(|| most().map(|(name, _)| name.as_str()))
    }
}

/// Collects a mutant's results as its seeds or runs finish.
#[derive(Debug)]
pub(super) struct Watch {
    mutant: Mutant,
    began: std::time::Instant,
    tries: u64,
    seed: Option<u64>,
    killed: bool,
    failed: BTreeMap<String, u64>,
    replay: Option<String>,
}

impl Watch {
    pub(super) fn new(mutant: Mutant) -> Watch {
        Watch {
            mutant,
            began: std::time::Instant::now(),
            tries: 0,
            seed: None,
            killed: false,
            failed: BTreeMap::new(),
            replay: None,
        }
    }

    /// Records the number of seeds or runs tried so far.
    pub(super) fn tried(&mut self, tries: u64) {
        self.tries = self.tries.max(tries);
    }

    /// Records the checks that failed for `seed`. Returns whether the expected check has failed by now.
    pub(super) fn failed(&mut self, seed: u64, checks: &[&str], replay: &str) -> bool {
        for check in checks.iter().filter(|check| !check.is_empty()) {
            *self.failed.entry((*check).to_owned()).or_default() += 1;
        }
        let own = self.mutant.checks.iter().any(|own| checks.contains(own));
        if (own && !self.killed) || self.seed.is_none() {
            self.seed = Some(seed);
            self.replay = Some(replay.to_owned());
        }
        self.killed |= own;
        self.killed
    }

    /// Records that the harness rejected the run for lack of coverage.
    pub(super) fn refused(&mut self) {
        if self.mutant.checks.contains(&NOTHING) {
            self.killed = true;
        }
        *self.failed.entry(NOTHING.to_owned()).or_default() += 1;
    }

    pub(super) fn end(self) -> Judged {
        let only_refused = self.failed.keys().all(|name| name == NOTHING);
        let fate = match self.killed {
            true => Fate::Killed,
            false if only_refused => Fate::Survived,
            false => Fate::ByAnother,
        };
        Judged {
            mutant: self.mutant,
            fate,
            tries: self.tries,
            seed: self.seed,
            took: self.began.elapsed(),
            failed: self.failed,
            replay: self.replay,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutants::mutants;

    fn watch(name: &str) -> Watch {
        Watch::new(mutants().find(|mutant| mutant.is(name)).unwrap())
    }

    #[test]
    fn mutant_counts_as_killed_only_if_its_expected_check_fails() {
        let mut own = watch("vote-not-saved");
        let check = own.mutant.checks[0];
        assert!(!own.failed(3, &["sim.other"], "a"));
        assert!(own.failed(9, &["sim.other", check], "b"));
        own.tried(9);
        let judged = own.end();
        assert_eq!(
            (judged.fate.clone(), judged.seed, judged.tries),
            (Fate::Killed, Some(9), 9)
        );
        assert_eq!(judged.caught_by(), Some(check));
        assert_eq!(judged.replay.as_deref(), Some("b"));

        let mut another = watch("vote-not-saved");
        assert!(!another.failed(3, &["sim.other"], "a"));
        let judged = another.end();
        assert_eq!(
            (judged.fate.clone(), judged.caught_by()),
            (Fate::ByAnother, Some("sim.other"))
        );
        assert!(!judged.is_killed());

        assert_eq!(watch("vote-not-saved").end().fate, Fate::Survived);
    }

    #[test]
    fn run_rejected_for_low_coverage_does_not_kill_an_ordinary_mutant() {
        let mut blind = watch("nothing-strikes");
        blind.refused();
        assert!(blind.end().is_killed());
        let mut other = watch("vote-not-saved");
        other.refused();
        assert_eq!(other.end().fate, Fate::Survived);
    }
}
