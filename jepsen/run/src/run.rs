//! The [`Run`] state that workloads and nemeses share, and its [`Settings`].
//!
//! `conduct` drives the phases, and `judge` checks the result.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::abilities::Abilities;
use crate::chance::Chance;
use crate::cluster::{Cluster, Leaders};
use crate::machines::Machines;
use crate::net::Net;
use crate::record::Record;
use crate::target::Target;

/// A run's settings. They are stored with the run, so that it can be checked again and replayed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// The workload.
    pub workload: String,
    /// The nemesis names, as given on the command line.
    pub nemeses: Vec<String>,
    /// How long the clients run, including the quiet periods before and after the faults.
    pub time: Duration,
    /// The seed for the operations and the fault plan.
    pub seed: u64,
    /// Initial number of replicas.
    pub replicas: u64,
    /// Total operations per second over all clients.
    pub rate: u64,
    /// Number of clients.
    pub concurrency: u64,
    /// Approximate time between faults.
    pub interval: Duration,
    /// Overrides the nemeses' default targets.
    pub target: Option<String>,
    /// Network: `auto`, `bridge`, `tap`.
    pub fabric: String,
    /// Whether each replica gets a different boot clock offset.
    #[serde(default)]
    pub boot_offsets: bool,
    /// Storage for data directories: `auto`, `tmpfs`, `faultfs`, `dir`.
    pub disk: String,
    /// Directory of the binaries.
    pub binary: Option<PathBuf>,
    /// Directory of the binaries of an earlier release.
    pub old_binary: Option<PathBuf>,
    /// A plan file to replay instead of generating a plan.
    pub plan: Option<PathBuf>,
    /// When to keep the data directories: `fail` or `always`.
    pub keep: String,
}

impl Settings {
    /// Returns the length of each of the two periods without faults, before and after the fault phase.
    #[must_use]
    pub fn quiet(&self) -> Duration {
        (self.time / 6)
            .clamp(Duration::from_secs(2), Duration::from_secs(10))
            .min(self.time / 3)
    }

    /// Returns the length of the fault phase.
    #[must_use]
    pub fn window(&self) -> Duration {
        self.time.saturating_sub(2 * self.quiet())
    }

    /// Returns the parsed `--target`, if any.
    #[must_use]
    pub fn target(&self) -> Option<Target> {
        self.target.as_ref().and_then(|text| text.parse().ok())
    }
}

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Workload setup, which is not recorded in the history.
    Prepare,
    /// Clients run without faults.
    Before,
    /// Clients run while faults are injected.
    Faults,
    /// Faults have ended; clients go on.
    After,
    /// Clients have stopped. All replicas are restarted, and the final reads run.
    Final,
    /// The run has finished.
    Over,
}

/// The state of a run, shared by clients, nemeses and background tasks.
pub struct Run {
    /// The run's settings.
    pub settings: Settings,
    /// The replicas.
    pub cluster: Arc<Cluster>,
    /// The network.
    pub net: Net,
    /// The history.
    pub record: Record,
    /// The leaders observed so far.
    pub leaders: Leaders,
    /// The features available on this machine.
    pub abilities: Abilities,
    /// Number of node machines.
    pub host_count: u64,
    /// The real agents that run on the node machines.
    pub machines: Machines,
    /// Cancelled to abort the run.
    pub stop: CancellationToken,
    /// Defers the final journal read, so that a combined workload reads it once, after all of its parts.
    pub journal_held: AtomicBool,
    /// A lock that keeps membership changes and file corruption apart, because together they could destroy the quorum.
    pub membership: Arc<tokio::sync::Mutex<()>>,
    phase: watch::Sender<Phase>,
}

/// The inputs of [`Run::new`].
pub struct Ingredients {
    /// The run's settings.
    pub settings: Settings,
    /// The replicas under test.
    pub cluster: Arc<Cluster>,
    /// The virtual network.
    pub net: Net,
    /// The recorder of the run's history.
    pub record: Record,
    /// The features available on this machine.
    pub abilities: Abilities,
    /// Number of node machines.
    pub host_count: u64,
    /// Cancelled to abort the run.
    pub stop: CancellationToken,
}

impl Run {
    /// Creates a run in the `Prepare` phase.
    #[must_use]
    pub fn new(parts: Ingredients) -> Run {
        Run {
            settings: parts.settings,
            cluster: parts.cluster,
            net: parts.net,
            record: parts.record,
            leaders: Leaders::default(),
            abilities: parts.abilities,
            host_count: parts.host_count,
            machines: Machines::default(),
            stop: parts.stop,
            journal_held: AtomicBool::new(false),
            membership: Arc::default(),
            phase: watch::Sender::new(Phase::Prepare),
        }
    }

    /// Returns the current phase.
    #[must_use]
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Returns whether clients should keep sending operations.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        (Phase::Before..=Phase::After).contains(&self.phase()) && !self.stop.is_cancelled()
    }

    /// Completes when clients should stop. Use it in a `select!` with any long wait.
    pub async fn load_ended(&self) {
        let mut phase = self.phase.subscribe();
        tokio::select! {
            _ = phase.wait_for(|phase| *phase > Phase::After) => {},
            () = self.stop.cancelled() => {},
        }
    }

    pub(crate) fn enter(&self, phase: Phase) {
        self.phase.send_replace(phase);
        self.record.fault("phase", serde_json::json!({"phase": phase}));
    }

    /// Returns a random number generator for the client `name`.
    #[must_use]
    pub fn chance(&self, name: &str) -> Chance {
        Chance::named(self.settings.seed, name)
    }

    /// Sleeps for a random time before a client's next operation. If operations are fast, all clients together then
    /// reach the configured rate.
    pub async fn pace(&self, chance: &mut Chance) {
        let mean_us = 1_000_000 * self.settings.concurrency.max(1) / self.settings.rate.max(1);
        let pause = Duration::from_micros(chance.between(0, 2 * mean_us));
        tokio::select! {
            () = tokio::time::sleep(pause) => {},
            () = self.load_ended() => {},
        }
    }

    /// Picks the replica for a client's next operation: usually `last`, otherwise a random voter.
    #[must_use]
    pub fn pick(&self, chance: &mut Chance, last: Option<u64>) -> u64 {
        let voters = self.cluster.voters();
        match last {
            Some(id) if voters.contains(&id) && !chance.percent(10) => id,
            _ if voters.is_empty() => 1,
            _ => *chance.one(&voters),
        }
    }

    /// Returns the numbers of the node machines.
    #[must_use]
    pub fn hosts(&self) -> Vec<u64> {
        (1..=self.host_count).collect()
    }
}

#[cfg(test)]
pub(crate) fn settings_for_tests() -> Settings {
    Settings {
        workload: "registry".to_owned(),
        nemeses: vec!["kill".to_owned()],
        time: Duration::from_secs(60),
        seed: 1,
        replicas: 3,
        rate: 100,
        concurrency: 6,
        interval: Duration::from_secs(5),
        target: None,
        fabric: "auto".to_owned(),
        boot_offsets: false,
        disk: "auto".to_owned(),
        binary: None,
        old_binary: None,
        plan: None,
        keep: "fail".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_of_any_length_has_time_with_and_without_faults() {
        for seconds in [1, 6, 15, 60, 1_800] {
            let mut settings = settings_for_tests();
            settings.time = Duration::from_secs(seconds);
            let (quiet, window) = (settings.quiet(), settings.window());
            assert!(
                !quiet.is_zero() && window >= quiet,
                "{seconds}: {quiet:?} {window:?}"
            );
            assert_eq!(2 * quiet + window, settings.time);
        }
    }
}
