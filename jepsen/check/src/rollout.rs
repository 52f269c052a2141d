//! Checks rollouts against the nodes' own record of the jobs that they ran.
//!
//! The [`operator`]s and [`node`]s of this workload are state machines without I/O, so the simulator and the harness
//! for real processes run the same ones. `rollout` is always a rollout's name, which is unique in a run.
//!
//! | `f` | `value` | `ok` adds |
//! |---|---|---|
//! | `rollout-start` | `{"rollout", "spec"}`, with a [`Spec`] | |
//! | `rollout-pause`, `rollout-resume`, `rollout-retry`, `rollout-cancel` | `{"rollout"}` | |
//! | `rollout-get` | `{"rollout"}` | `state` |
//! | `rollout-targets` | `{"rollout"}` | `targets`: every [`Target`], from one linearizable read |
//! | `rollout-job-began` | `{"device", "job", "attempt", "rollout"}`; a check's `rollout` is empty | |
//! | `rollout-job-ended` | `{"job", "attempt", "outcome"}`, with an [`End`]; recorded before the node reports it | |
//! | `rows` | see [`crate::evidence`] | |
//!
//! - `rollout.once`: a node starts a rollout's `once` program at most once.
//! - `rollout.threshold`: until the next resume or retry, no target starts after the failure that exceeds the
//!   threshold, and the nodes fail at most as many jobs as the threshold plus the limit on running targets.
//! - `rollout.window`: neither the nodes nor the API show more running targets than the limits allow, overall or at one
//!   site. Waves keep their sizes, and do not overlap.
//! - `rollout.missing`: no target starts while the nodes that were lost after their jobs fill a limit.
//! - `rollout.order`: a node runs no rollout's program after it has begun that of a newer rollout.
//! - `rollout.true-state`: a target's state and number of tries agree with its node, and every rollout finishes.
//!
//! A node may go on with a job that the cluster has *abandoned* after a timeout or a lost session. Such a job holds no
//! place in the window. The journal names these jobs, and gives the order of rollouts and sessions.

mod facts;
pub mod node;
pub mod operator;
mod pace;
mod sequence;
#[cfg(test)]
mod tests;
mod truth;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::evidence::unreadable;
use crate::{Check, History, Violation};

/// The names of the checks.
pub const CHECKS: [&str; 6] = [ONCE, THRESHOLD, WINDOW, MISSING, ORDER, TRUE_STATE];
const ONCE: &str = "rollout.once";
const THRESHOLD: &str = "rollout.threshold";
const WINDOW: &str = "rollout.window";
const MISSING: &str = "rollout.missing";
const ORDER: &str = "rollout.order";
const TRUE_STATE: &str = "rollout.true-state";

/// The operation that starts a rollout.
pub const START: &str = "rollout-start";
/// The operation that reads a rollout's state.
pub const GET: &str = "rollout-get";
/// The operation that reads a rollout's targets.
pub const TARGETS: &str = "rollout-targets";
/// The event with which a node notes that it got a job.
pub const BEGAN: &str = "rollout-job-began";
const ENDED: &str = "rollout-job-ended";

/// The source of a driver's random choices.
pub trait Dice {
    /// Returns a number in `0..bound`.
    fn below(&mut self, bound: u64) -> u64;

    /// Returns a new ULID, for use as a request id.
    fn new_id(&mut self) -> String;

    /// Returns a number in `low..=high`.
    fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns true with a probability of `percent` percent.
    fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Returns one of the `choices`.
    fn one<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }
}

/// A rollout's settings. Fields without a description are those of the API's `RolloutSpec`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Spec {
    pub capability: String,
    pub input: String,
    /// Empty if the rollout names its nodes.
    pub selector: String,
    /// The site of each node that the rollout is for, by device id.
    pub sites: BTreeMap<String, String>,
    pub waves: Vec<String>,
    pub soak_ms: u64,
    pub check: String,
    pub max_in_flight: u32,
    pub per_label: String,
    pub max_failures: String,
    pub until_ms: u64,
    pub timeout_ms: u64,
    pub silence_ms: u64,
}

impl Spec {
    /// Returns the device ids of the nodes that the rollout names; none if it has a selector.
    #[must_use]
    pub fn named_nodes(&self) -> Vec<String> {
        let named = self.sites.keys().filter(|_| self.selector.is_empty());
        named.cloned().collect()
    }
}

/// A target as the API lists it. The fields are those of `TargetInfo`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Target {
    pub device_id: String,
    pub state: String,
    pub reason: String,
    pub wave: u32,
    pub tries: u32,
    pub job_id: String,
    pub started_at_ms: u64,
    pub ended_at_ms: u64,
}

impl Target {
    fn is_open(&self) -> bool {
        matches!(self.state.as_str(), "pending" | "running")
    }

    fn is_failure(&self) -> bool {
        matches!(self.state.as_str(), "failed" | "unknown")
    }
}

/// How an attempt ended on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum End {
    /// The program succeeded.
    Succeeded,
    /// The program failed.
    Failed,
    /// The program failed with an error on which an idempotent job is retried.
    FailedTemporarily,
    /// The node refused to start the program.
    Rejected,
    /// The node stopped the program at the cluster's request.
    Cancelled,
}

fn is_finished(state: &str) -> bool {
    matches!(state, "succeeded" | "failed" | "cancelled")
}

/// Runs the checks.
#[must_use]
pub fn check(history: &History) -> Vec<Check> {
    let ops = history.ops();
    match facts::read(&ops) {
        Ok((all, journal)) => vec![
            truth::once(&all),
            pace::threshold(&all),
            pace::window(&all),
            sequence::missing(&all, &journal),
            sequence::order(&all, &journal),
            truth::true_state(&all),
        ],
        Err(why) => unreadable("rollout", &why),
    }
}

/// Builds a check's result. Without violations, it is unknown if any of the `cases` that it needs never occurred.
fn conclude(name: &str, violations: Vec<Violation>, cases: &[(&str, usize)]) -> Check {
    let check = match cases.iter().find(|(_, count)| *count == 0) {
        Some((case, _)) if violations.is_empty() => Check::unknown(
            name,
            format!("it tested too little: no {}", case.replace('_', " ")),
        ),
        _ => Check::of(name, violations),
    };
    cases
        .iter()
        .fold(check, |check, (case, count)| check.fact(case, *count))
}
