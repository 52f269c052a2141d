//! Trials: a new version must prove itself on the machine, which otherwise goes back to the last healthy one.
//! [`Trial`] is the signed rule of a bundle. Upgrades of the agent share [`Failure`].

use serde::{Deserialize, Serialize};

use crate::{Manifest, Version};

/// How often a trial may begin. A single power cut or reboot must not count against the version.
const STARTS: u32 = 3;
/// The longest time for each of a trial's two phases. Both fit into a rollout's default timeout.
const PHASE_MAX_MS: u64 = 10 * 60 * 1_000;
const VERDICT_MARGIN_MS: u64 = 60 * 1_000;

/// The test that a version must pass before a machine keeps it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Trial {
    /// The name of one of the bundle's checks. Empty if the trial needs none.
    pub check: String,
    /// How long the version may take to become healthy.
    pub start_within_ms: u64,
    /// How long it must then stay healthy.
    pub healthy_for_ms: u64,
    /// Whether the services' data are copied before the trial, and put back if it fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restore_data: bool,
    /// Whether the machine must be able to make a new connection to the cluster at the end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reaches_cluster: bool,
}

/// The table `[trial]` of `bundle.toml`.
#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TrialTable {
    #[serde(default)]
    check: String,
    start_within: Option<String>,
    healthy_for: Option<String>,
    #[serde(default)]
    restore_data: bool,
    reaches_cluster: Option<bool>,
}

impl TrialTable {
    pub(crate) fn read(self, has_system_files: bool) -> Result<Trial, String> {
        Ok(Trial {
            check: self.check,
            start_within_ms: millis("start_within", self.start_within.as_deref().unwrap_or("1m"))?,
            healthy_for_ms: millis("healthy_for", self.healthy_for.as_deref().unwrap_or("30s"))?,
            restore_data: self.restore_data,
            reaches_cluster: self.reaches_cluster.unwrap_or(has_system_files),
        })
    }
}

fn millis(key: &str, text: &str) -> Result<u64, String> {
    let time = palyra_host::duration::parse(text).map_err(|why| format!("`{key}` in [trial]: {why}"))?;
    Ok(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

impl Trial {
    /// How long the root runner waits for the agent's verdict, before it goes back by itself. The margin covers the
    /// last attempts to connect, and a slow check.
    #[must_use]
    pub fn verdict_within_ms(&self) -> u64 {
        self.start_within_ms + self.healthy_for_ms + VERDICT_MARGIN_MS
    }

    /// Checks the trial of this bundle.
    pub(crate) fn validate(&self, manifest: &Manifest) -> Result<(), String> {
        let checks = manifest.check_names();
        let has_services = !manifest.services.is_empty();
        let has_subject = has_services || self.reaches_cluster || !manifest.system_files.is_empty();
        if self.start_within_ms.max(self.healthy_for_ms) > PHASE_MAX_MS {
            Err("`start_within` and `healthy_for` in [trial] can each be at most 10m".to_owned())
        } else if self.restore_data && !has_services {
            Err("`restore_data` in [trial] copies the data of services, and the bundle has none".to_owned())
        } else if checks.contains(&self.check) || (self.check.is_empty() && has_subject) {
            Ok(())
        } else {
            Err(format!(
                "`check` in [trial] must be the name of one of the bundle's [[check]] entries: {checks:?}"
            ))
        }
    }
}

/// Why a trial failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The job's error code.
    pub code: String,
    /// Continues the sentence "version 3 ...".
    pub reason: String,
}

impl Failure {
    pub(crate) const NOT_STARTED: &str = "start_failed";
    pub(crate) const UNHEALTHY: &str = "check_failed";

    /// Creates a failure.
    pub fn new(code: &str, reason: impl Into<String>) -> Failure {
        Failure {
            code: code.to_owned(),
            reason: reason.into(),
        }
    }

    pub(crate) fn not_started(cause: &str) -> Failure {
        Failure::new(Failure::NOT_STARTED, format!("could not start: {cause}"))
    }

    pub(crate) fn unhealthy(reason: String) -> Failure {
        Failure::new(Failure::UNHEALTHY, reason)
    }

    /// No new connection could be made with the change, and one could after going back.
    pub(crate) fn cut_off(cause: &str) -> Failure {
        let reason = format!("cut the machine off: no new connection to the cluster could be made ({cause})");
        Failure::new("cut_off", reason)
    }

    /// No new connection could be made with the change, and none has been made since.
    pub(crate) fn unchecked(cause: &str) -> Failure {
        let reason = format!(
            "could not be checked: the cluster did not take a new connection with it or without it ({cause}). \
             Either the cluster or the network was down, or the earlier files have not undone the change. Before \
             you go on, run on the machine: palyra-agent check-network"
        );
        Failure::new("could_not_check", reason)
    }

    pub(crate) fn unrehearsed(cause: &str) -> Failure {
        Failure::new("bundle_failed", format!("has failed: {cause}"))
    }

    pub(crate) fn unconfirmed() -> Failure {
        let reason =
            "was undone by the root runner, because the agent had stopped or did not confirm it in time";
        Failure::new("unconfirmed", reason)
    }

    pub(crate) fn unrecorded(cause: &str) -> Failure {
        Failure::new("bundle_failed", format!("could not be recorded: {cause}"))
    }

    /// The failure of a trial that has begun `starts` times, if it may not begin again.
    #[must_use]
    pub fn after_starts(starts: u32) -> Option<Failure> {
        let reason =
            format!("was interrupted {STARTS} times during its trial, by a stop, a kill or a power cut");
        (starts >= STARTS).then(|| Failure::new("interrupted", reason))
    }

    /// The failure of a trial whose job has ended.
    #[must_use]
    pub fn cancelled() -> Failure {
        Failure::new(
            "cancelled",
            "was on trial when the job was cancelled or timed out",
        )
    }

    /// The job's error message, when `version` has failed and the machine has the version `running`.
    #[must_use]
    pub fn message(&self, version: &Version, running: Option<&Version>) -> String {
        if running == Some(version) {
            return format!(
                "version {version} runs again as it was, because with its new settings or secrets it {}",
                self.reason
            );
        }
        let now = running.map_or("nothing is installed".to_owned(), |running| {
            format!("version {running} runs again")
        });
        format!("{now}, because version {version} {}", self.reason)
    }
}
