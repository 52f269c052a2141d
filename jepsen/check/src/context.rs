//! Checker inputs other than the history: search limits, the run's [`Facts`] and the canonical journal.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::evidence::Setting;
use crate::resolve::Canonical;
use crate::revocation;
use crate::wgl::Limits;

/// A run's parameters for the checkers, stored as `facts.json`. Each workload's module lists the bounds it uses.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Facts {
    /// Bounds by name, such as `watch_heal_ms`.
    pub bounds: BTreeMap<String, f64>,
    /// The actors (as named in the journal) for which the history records every request.
    pub actors: Vec<String>,
    /// Replica names in display order. Each replica is read at the end of the run.
    pub replicas: Vec<String>,
    /// The spares and standbys at the end of the run. They serve no clients, and are not in `replicas`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub learners: Vec<String>,
    /// Operations that write journal entries, in addition to the default ones.
    pub journaled: Vec<String>,
    /// True if no request was in flight at the last journal read. A request missing from the journal then had no
    /// effect.
    pub settled: bool,
    /// How journal rows record register changes; `None` if they do not.
    pub registers: Option<RegisterRows>,
    /// The fault windows and the recovery time.
    pub setting: Setting,
    /// Time limits for a revocation to take effect.
    pub revocation: revocation::Bounds,
}

/// Identifies the journal rows that record register changes. A row's subject is the register's key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterRows {
    /// The rows' journal action.
    pub action: String,
    /// Name of the detail that holds the version.
    pub version: String,
}

/// The inputs of a checker, other than the history.
#[derive(Clone, Debug, Default)]
pub struct Context {
    /// Limits at which a linearizability search gives up.
    pub limits: Limits,
    /// The run's parameters, such as time bounds and replica names.
    pub facts: Facts,
    /// The cluster's final journal, if it passed the journal checks.
    pub canonical: Option<Canonical>,
}

impl Context {
    /// Returns the bound with this name, if the run set it.
    #[must_use]
    pub fn bound(&self, name: &str) -> Option<f64> {
        self.facts.bounds.get(name).copied()
    }

    /// Returns the bound with this name, or `usual` if the run did not set it.
    #[must_use]
    pub fn bound_or(&self, name: &str, usual: f64) -> f64 {
        self.bound(name).unwrap_or(usual)
    }
}
