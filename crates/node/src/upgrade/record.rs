//! [`Record`]: the file that tells the launcher which version of the agent to start, and the rules for choosing one.
//!
//! Invariants: the file is replaced as a whole; every later release keeps its fields and their meaning, because a
//! launcher is as old as the program that the owner installed; `current` changes only when a trial has succeeded.

use std::path::PathBuf;

use palyra_bundle::{Failure, Version};
use palyra_host::error::{Error, Result};
use serde::{Deserialize, Serialize};

use crate::data_dir::DataDir;

/// The directory in the data directory that holds the record, and one directory for each version.
pub(super) const DIR: &str = "upgrades";
const FILE: &str = "upgrades/state.json";

/// A version of the agent that came from a bundle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Release {
    pub(super) version: Version,
    /// The program's path, relative to the data directory.
    pub(super) program: PathBuf,
    /// The program's SHA-256, in hex.
    pub(super) digest: String,
}

impl Release {
    /// Returns the program's path if the program is as it was installed, and otherwise the reason.
    pub(super) fn intact(&self, data: &DataDir) -> std::result::Result<PathBuf, String> {
        let path = data.dir().join(&self.program);
        match std::fs::read(&path) {
            Ok(bytes) if palyra_bundle::digest(&bytes) == self.digest => Ok(path),
            Ok(_) => Err(format!("{} is damaged", path.display())),
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
        }
    }
}

/// How far a version on trial has come since its last start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Stage {
    Started,
    Connected,
    Passed,
}

/// An upgrade that has not been decided yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Trial {
    /// The id of the job that asked for it.
    pub(super) job: String,
    pub(super) version: Version,
    /// `None` stands for the installed program.
    pub(super) release: Option<Release>,
    /// The version that ran before.
    pub(super) from: Version,
    /// The time that each start has to connect and pass the check.
    pub(super) timeout_ms: u64,
    /// How often the launcher has begun the trial.
    pub(super) starts: u32,
    pub(super) stage: Stage,
    /// The capabilities that the earlier version could not run either.
    pub(super) obstacles: Vec<String>,
}

/// The end of the last trial. It stays, so that a job that is delivered again gets the same result.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Verdict {
    pub(super) job: String,
    pub(super) version: Version,
    pub(super) from: Version,
    pub(super) failure: Option<Failure>,
    /// Whether an agent has turned it into the job's result.
    pub(super) is_reported: bool,
}

/// The versions on this machine.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Record {
    /// `None` stands for the installed program, here and in `previous`.
    pub(super) current: Option<Release>,
    pub(super) previous: Option<Release>,
    pub(super) trial: Option<Trial>,
    pub(super) last: Option<Verdict>,
}

impl Record {
    pub(super) fn read(data: &DataDir) -> Result<Record> {
        let read = data.read_json(FILE).map_err(|error| Error {
            next: format!(
                "on the machine, delete {}, and restart the agent",
                data.dir().join(DIR).display()
            ),
            ..error
        });
        Ok(read?.unwrap_or_default())
    }

    pub(super) fn write(&self, data: &DataDir) -> Result<()> {
        data.write_json(FILE, self, 0o600)
    }

    /// The current and the previous release, each unless the `installed` program is at least as new.
    pub(super) fn newer_than(&self, installed: &Version) -> [Option<&Release>; 2] {
        [&self.current, &self.previous].map(|one| one.as_ref().filter(|it| it.version > *installed))
    }

    /// The releases to start, best first. A newer previous release is left out, because an operator went back from it.
    pub(super) fn candidates(&self, installed: &Version) -> Vec<&Release> {
        match self.newer_than(installed) {
            [Some(current), Some(previous)] if previous.version < current.version => vec![current, previous],
            [current, _] => current.into_iter().collect(),
        }
    }

    /// The stored release with this version.
    pub(super) fn release(&self, version: &Version, installed: &Version) -> Option<&Release> {
        let mut releases = self.newer_than(installed).into_iter().flatten();
        releases.find(|it| it.version == *version)
    }

    /// Ends the trial. Without a failure, its version becomes the current one.
    pub(super) fn decide(&mut self, failure: Option<Failure>) {
        let Some(trial) = self.trial.take() else { return };
        if failure.is_none() {
            let stored = [self.current.take(), self.previous.take()];
            self.previous = stored.into_iter().flatten().find(|it| it.version == trial.from);
            self.current = trial.release;
        }
        self.last = Some(Verdict {
            job: trial.job,
            version: trial.version,
            from: trial.from,
            failure,
            is_reported: false,
        });
    }
}
