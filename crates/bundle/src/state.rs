//! [`State`]: what a machine remembers about one bundle, and the rules for changing that. It is the content of
//! `state.json`, in the agent's store and in the root runner's. Nothing here reads the disk.
//!
//! Invariants: the highest version never falls, also through a rollback or a removal. A version on trial changes
//! neither the current, the kept nor the highest version, so a failed one leaves no trace, and a release that knows no
//! trials finds the last healthy one.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{Config, Error, Failure, Report, Result, Version, code};

/// A version and its contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The version.
    pub version: Version,
    /// The hex digest of the manifest.
    pub digest: String,
}

/// An unpacked copy of a release, with its configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unpacked {
    /// The release.
    pub release: Release,
    /// The name of the directory with its files.
    pub dir: String,
    /// The kept copy has none, because a rollback carries over the present one.
    #[serde(default, skip_serializing_if = "Config::is_empty")]
    pub config: Config,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct OnTrial {
    copy: Unpacked,
    /// The id of the job that waits for the verdict.
    job: String,
    /// How often the trial has begun.
    starts: u32,
}

/// The end of the last trial. It stays, so that a job that is delivered again gets the same result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Verdict {
    pub(crate) job: String,
    pub(crate) version: Version,
    /// `None` if the version has passed.
    pub(crate) failure: Option<Failure>,
    /// The last output of the service that failed, with its secrets masked.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) output: String,
}

/// A change that the agent has decided, and that the root runner has not confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Unfinished {
    /// The services of the current version must be started, also if they are found stopped.
    Start,
    Removal,
}

/// The versions of one bundle on a machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    // A missing key must not count as "never installed".
    #[serde(deserialize_with = "Option::deserialize")]
    highest: Option<Release>,
    current: Option<Unpacked>,
    kept: Option<Unpacked>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    trial: Option<OnTrial>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) last: Option<Verdict>,
    /// The digest of the configuration that the current version had before its present one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    earlier_config: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unfinished: Option<Unfinished>,
    /// The sources of the secrets that the root runner must still delete.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) withdrawn: BTreeSet<String>,
    /// Whether a rollback to the kept version has failed before its commit, and no other change has followed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_rollback_due: bool,
}

impl State {
    /// The last version that was accepted.
    #[must_use]
    pub fn current(&self) -> Option<&Unpacked> {
        self.current.as_ref()
    }

    /// The version that is on trial.
    #[must_use]
    pub fn tried(&self) -> Option<&Unpacked> {
        self.trial.as_ref().map(|trial| &trial.copy)
    }

    /// The version that should run: the one on trial, or else the current one.
    #[must_use]
    pub fn running(&self) -> Option<&Unpacked> {
        self.tried().or(self.current())
    }

    /// The version to go back to from [`State::running`].
    #[must_use]
    pub fn previous(&self) -> Option<&Unpacked> {
        match self.trial {
            Some(_) => self.current(),
            None => self.kept.as_ref(),
        }
    }

    /// Whether the last trial has failed, and no other has begun.
    #[must_use]
    pub fn has_undone_trial(&self) -> bool {
        self.trial.is_none()
            && self
                .last
                .as_ref()
                .is_some_and(|verdict| verdict.failure.is_some())
    }

    /// The highest version that was ever accepted.
    #[must_use]
    pub fn highest(&self) -> Option<&Version> {
        self.highest.as_ref().map(|release| &release.version)
    }

    /// Every copy whose files must stay.
    pub fn copies(&self) -> impl Iterator<Item = &Unpacked> {
        self.current.iter().chain(&self.kept).chain(self.tried())
    }

    /// The sources of the secrets in the configurations.
    #[must_use]
    pub fn secrets(&self) -> BTreeSet<String> {
        self.copies()
            .flat_map(|copy| copy.config.secrets.values().cloned())
            .collect()
    }

    /// The part of the machine's report that needs no look at the files or the services.
    #[must_use]
    pub fn report(&self) -> Report {
        let mut report = Report {
            kept: self.kept.as_ref().map(|kept| kept.release.version.clone()),
            highest: self.highest().cloned(),
            secrets: &self.secrets() | &self.withdrawn,
            ..Report::default()
        };
        if let Some(current) = &self.current {
            Report::short_digest(&current.release.digest).clone_into(&mut report.digest);
            report.config = current.config.digest();
        }
        report
    }

    /// Whether `copy` has the files and the configuration of the current version.
    pub(crate) fn is_current(&self, copy: &Unpacked) -> bool {
        self.current()
            .is_some_and(|current| current.release == copy.release && current.config == copy.config)
    }

    /// Whether `copy` is a rollback: an older version, or the current one with the configuration that it had before.
    #[must_use]
    pub fn is_rollback(&self, copy: &Unpacked) -> bool {
        let Some(current) = &self.current else {
            return false;
        };
        if copy.release == current.release {
            return self.earlier_config == Some(copy.config.digest());
        }
        copy.release.version < current.release.version
    }

    /// Checks that the release `new` of the bundle `name` may be installed, and returns the copy of it that the machine
    /// has already.
    ///
    /// # Errors
    /// [`code::REUSED`] or [`code::OLDER`].
    pub fn admit(&self, name: &str, new: &Release) -> Result<Option<&Unpacked>> {
        let Some(highest) = &self.highest else {
            return Ok(None);
        };
        let id = format!("{name}@{}", new.version);
        let next = format!(
            "pack it with a version above {}: palyra bundle pack DIR --key KEY",
            highest.version
        );
        let mut known = self.copies().map(|copy| &copy.release).chain([highest]);
        let is_reused = known.any(|old| old.version == new.version && old.digest != new.digest);
        // Planted: a version can be replaced by other contents.
        if is_reused && !palyra_fault::planted("bundle-version-reused") {
            return Err(Error {
                code: code::REUSED,
                message: format!("this machine has had {id} with other contents"),
                next,
            });
        }
        let copy = self.copies().find(|copy| copy.release.digest == new.digest);
        // Planted: an old version can be replayed.
        if copy.is_none() && new.version < highest.version && !palyra_fault::planted("bundle-older-accepted")
        {
            let message = format!(
                "{id} is older than version {}, which this machine has had, and is not the version that it kept",
                highest.version
            );
            return Err(Error {
                code: code::OLDER,
                message,
                next,
            });
        }
        Ok(copy)
    }

    /// The copy that a rollback goes to. `None` if the kept version is the newer one, because the rollback has happened
    /// already.
    ///
    /// # Errors
    /// [`code::NOT_KEPT`].
    pub fn rollback_target(&self, name: &str) -> Result<Option<&Unpacked>> {
        let Some(current) = &self.current else {
            return Err(Error {
                code: code::NOT_KEPT,
                message: format!("{name} is not installed on this machine"),
                next: format!(
                    "select only the nodes that have it: palyra bundle rollback {name} -l bundle.{name}"
                ),
            });
        };
        let version = &current.release.version;
        let Some(kept) = &self.kept else {
            return Err(Error {
                code: code::NOT_KEPT,
                message: format!("this machine has kept no version of {name} besides {version}"),
                next: format!("install a newer version, or: palyra bundle uninstall {name} -l SELECTOR"),
            });
        };
        Ok((kept.release.version <= *version).then_some(kept))
    }

    /// Installs `copy`. If its manifest `has_trial`, it is on trial, unless it only repairs the current version.
    pub fn install(&mut self, copy: Unpacked, has_trial: bool) {
        // Planted: a version counts as healthy before its trial.
        if !has_trial || self.is_current(&copy) || palyra_fault::planted("bundle-trial-skipped") {
            self.accept(copy);
            return;
        }
        self.trial = Some(OnTrial {
            copy,
            job: String::new(),
            starts: 0,
        });
    }

    /// Makes `new` the current version, and keeps the version that it replaces.
    pub fn accept(&mut self, new: Unpacked) {
        if self
            .highest()
            .is_none_or(|highest| *highest <= new.release.version)
        {
            self.highest = Some(new.release.clone());
        }
        match self.current.take() {
            Some(old) if old.release != new.release => {
                self.kept = Some(Unpacked {
                    config: Config::default(),
                    ..old
                });
                self.earlier_config = None;
            }
            Some(old) if old.config != new.config => self.earlier_config = Some(old.config.digest()),
            _ => {}
        }
        self.current = Some(new);
        self.trial = None;
    }

    /// Counts a start of the trial, and records its `job` if that is given. Returns the failure of a trial that has
    /// begun too often.
    pub fn begin_trial(&mut self, job: Option<&str>) -> Option<Failure> {
        let trial = self.trial.as_mut()?;
        let failure = Failure::after_starts(trial.starts);
        trial.starts += 1;
        if let Some(job) = job {
            job.clone_into(&mut trial.job);
        }
        failure
    }

    /// Ends the trial, if there is one. Without a failure, its version becomes the current one.
    pub fn end_trial(&mut self, failure: Option<Failure>) {
        let Some(OnTrial { copy, job, .. }) = self.trial.take() else {
            return;
        };
        let version = copy.release.version.clone();
        if failure.is_none() {
            self.accept(copy);
        }
        self.last = Some(Verdict {
            job,
            version,
            failure,
            output: String::new(),
        });
    }

    /// Removes the current and the kept version. The highest version stays.
    pub fn remove(&mut self) {
        // Planted: after a removal, an old version can be replayed.
        if palyra_fault::planted("bundle-floor-forgotten") {
            self.highest = None;
        }
        self.current = None;
        self.kept = None;
        self.trial = None;
        self.earlier_config = None;
    }

    /// Removes the secrets with these sources from the configurations.
    pub fn forget(&mut self, sources: &BTreeSet<String>) {
        let tried = self.trial.as_mut().map(|trial| &mut trial.copy);
        for copy in self.current.iter_mut().chain(tried) {
            copy.config.secrets.retain(|_, source| !sources.contains(source));
        }
    }
}
