//! Checker results: a [`Verdict`] is a list of [`Check`]s, each with an [`Outcome`] and any [`Violation`]s.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::history::Op;

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "lowercase")]
pub enum Outcome {
    /// The check passed.
    Valid,
    /// The check found violations.
    Invalid {
        /// The earliest violations in time order, at most 100.
        violations: Vec<Violation>,
    },
    /// The check could not decide, for lack of time, memory or data.
    Unknown {
        /// The reason, for display.
        why: String,
    },
}

/// One violation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Violation {
    /// A one-line description of what happened and what was expected.
    pub what: String,
    /// Nanoseconds since the run began.
    pub time: u64,
    /// Indexes of the history events that show the violation.
    pub events: Vec<u64>,
}

impl Violation {
    /// Builds a violation with the description `what` and the events of `ops`. Its time is that of the latest
    /// operation.
    #[must_use]
    pub fn of(what: impl Into<String>, ops: &[&Op<'_>]) -> Self {
        let time = |op: &Op<'_>| op.end.unwrap_or(op.invoke).time;
        Violation {
            what: what.into(),
            time: ops.iter().map(|op| time(op)).max().unwrap_or(0),
            events: ops.iter().flat_map(|op| op.events()).collect(),
        }
    }
}

/// One named check of a history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Check {
    /// The workload and the condition, such as `registry.linearizable`.
    pub name: String,
    /// The check's result.
    #[serde(flatten)]
    pub outcome: Outcome,
    /// Statistics: how much was checked, the bounds used, and the worst values seen.
    pub facts: BTreeMap<String, Value>,
}

/// All checks of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Verdict {
    /// The checks, in the order in which they ran.
    pub checks: Vec<Check>,
}

impl Check {
    /// Builds a check that is valid if `violations` is empty, and invalid otherwise.
    #[must_use]
    pub fn of(name: impl Into<String>, mut violations: Vec<Violation>) -> Self {
        violations.sort_by_key(|violation| violation.time);
        violations.truncate(100);
        let outcome = if violations.is_empty() {
            Outcome::Valid
        } else {
            Outcome::Invalid { violations }
        };
        Check {
            name: name.into(),
            outcome,
            facts: BTreeMap::new(),
        }
    }

    /// Builds a check with an *unknown* outcome.
    #[must_use]
    pub fn unknown(name: impl Into<String>, why: impl Into<String>) -> Self {
        let outcome = Outcome::Unknown { why: why.into() };
        Check {
            name: name.into(),
            outcome,
            facts: BTreeMap::new(),
        }
    }

    /// Adds a statistic to [`Check::facts`].
    #[must_use]
    pub fn fact(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.facts.insert(name.to_owned(), value.into());
        self
    }

    /// Whether the check passed.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.outcome == Outcome::Valid
    }
}

impl Verdict {
    /// Returns `Some(true)` if every check passed and `Some(false)` if any is violated. Otherwise, including when there
    /// are no checks, returns `None` for unknown.
    #[must_use]
    pub fn valid(&self) -> Option<bool> {
        let violated = |check: &Check| matches!(check.outcome, Outcome::Invalid { .. });
        if self.checks.iter().any(violated) {
            Some(false)
        } else {
            (!self.checks.is_empty() && self.checks.iter().all(Check::holds)).then_some(true)
        }
    }

    /// Returns the number of passed checks and the total, printed as `checks=5/6`.
    #[must_use]
    pub fn counts(&self) -> (usize, usize) {
        let holding = self.checks.iter().filter(|check| check.holds()).count();
        (holding, self.checks.len())
    }

    /// The earliest violation, with the name of its check.
    #[must_use]
    pub fn first(&self) -> Option<(&str, &Violation)> {
        let all = self.checks.iter().filter_map(|check| match &check.outcome {
            Outcome::Invalid { violations } => Some((check.name.as_str(), violations.first()?)),
            _ => None,
        });
        all.min_by_key(|(_, violation)| violation.time)
    }
}
