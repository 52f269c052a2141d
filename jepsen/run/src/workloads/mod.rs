//! The [`Workload`] trait for client operations, and the registry of all workloads.
//!
//! To add one, write its checks as a module of `palyra-jepsen-check`, implement [`Workload`] in a file here, and list
//! it in [`kinds`]. `jepsen list workloads`, `--workload` and the coverage checks then pick it up.
//!
//! Each operation is one attempt at one replica, and `fail` is recorded only if it certainly had no effect. A failed
//! call is an outcome in the history. An error returned by a workload is a harness failure.

mod dispatch;
mod enrol;
mod failover;
pub mod fleet;
mod journal;
mod lease;
mod membership;
mod mix;
mod operator;
mod pairing;
mod procedures;
mod recover;
mod registry;
mod revocation;
mod rollout;
mod session;
mod sites;
mod takeover;
mod watch;
mod zones;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use async_trait::async_trait;

use palyra_jepsen_check::Facts;

use crate::abilities::Ability;
use crate::run::Run;

pub(crate) use registry::{WRITE_PERCENT, for_existing_cluster, node_names};

/// The operations that clients perform during a run.
#[async_trait]
pub trait Workload: Send + Sync {
    /// The name used in `--workload`, which is also the name of its module of checks.
    fn name(&self) -> &'static str;

    /// Number of node machines needed (`h1`, `h2` and so on).
    fn hosts(&self) -> u64 {
        0
    }

    /// The features of the machine without which the workload cannot run.
    fn needs(&self) -> &'static [Ability] {
        &[]
    }

    /// The minimum number of clients that the workload needs.
    fn clients(&self) -> u64 {
        1
    }

    /// The default time between faults. Most faults last at most 70 % of this time.
    fn interval(&self) -> Duration {
        Duration::from_secs(5)
    }

    /// Non-default `palyrad.toml` settings that the workload needs, as TOML.
    fn settings(&self) -> &'static str {
        ""
    }

    /// The kinds of operation that must succeed often enough for the run to count.
    fn floors(&self) -> &'static [&'static str];

    /// Sets up the workload before any fault. This is not recorded in the history.
    async fn prepare(&self, run: &Arc<Run>) -> Result<()>;

    /// Runs one client while [`Run::is_loading`]. `number` is in `0..concurrency`.
    async fn client(&self, run: &Arc<Run>, number: u64) -> Result<()>;

    /// Whether the cluster is bootstrapped with the programs of `--old-binary`.
    fn begins_old(&self) -> bool {
        false
    }

    /// Runs the workload's scripted operator procedure, if it has one, and returns what it observed. The fault phase
    /// lasts until the procedure finishes. An error counts as a violation.
    async fn procedure(&self, _: &Arc<Run>) -> Option<Result<String>> {
        None
    }

    /// Makes the final reads from each replica, after the cluster has recovered.
    async fn finish(&self, run: &Arc<Run>) -> Result<()>;

    /// Bounds that hold in this run, for the checkers: see `palyra_jepsen_check::Facts`.
    fn bounds(&self) -> BTreeMap<String, f64> {
        BTreeMap::new()
    }

    /// Adds workload-specific facts for the checkers.
    fn tell(&self, _: &mut Facts) {}
}

/// An entry in the registry of workloads.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// The workload's name.
    pub name: &'static str,
    /// A one-line description.
    pub does: &'static str,
    /// The workload's standard nemeses, selected by `--nemesis usual`.
    pub usual: &'static [&'static str],
    /// Creates the workload.
    pub make: fn() -> Box<dyn Workload>,
}

/// Returns all kinds of workload.
#[must_use]
pub fn kinds() -> Vec<Kind> {
    vec![
        registry::KIND,
        pairing::KIND,
        revocation::KIND,
        lease::KIND,
        dispatch::KIND,
        rollout::KIND,
        journal::KIND,
        watch::KIND,
        membership::KIND,
        failover::KIND,
        procedures::REPLACE,
        procedures::UPGRADE,
        recover::KIND,
        sites::ZONE_LOSS,
        sites::SPARE,
        takeover::KIND,
        mix::KIND,
    ]
}

/// Creates the workload with the given name.
///
/// # Errors
/// When the name is unknown.
pub fn find(name: &str) -> Result<Box<dyn Workload>> {
    match kinds().into_iter().find(|kind| kind.name == name) {
        Some(kind) => Ok((kind.make)()),
        None => bail!("{name:?} is no workload; see jepsen list workloads"),
    }
}
