//! The versions on trial in a [`Store`].
//!
//! Invariant: a version on trial changes neither the current, the kept nor the highest version of `state.json`. A
//! failed version therefore leaves no trace, and a release that knows no trials finds the last healthy one.

use serde::{Deserialize, Serialize};

use super::{Change, Installed, State, Store, Unpacked};
use crate::{Failure, Result, Version};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OnTrial {
    pub(super) copy: Unpacked,
    /// The id of the job that waits for the verdict.
    job: String,
    /// How often the trial has begun.
    starts: u32,
}

/// The end of the last trial. It stays, so that a job that is delivered again gets the same result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The id of the job.
    pub job: String,
    /// The version that was tried.
    pub version: Version,
    /// `None` if it has passed.
    pub failure: Option<Failure>,
}

impl State {
    /// Returns the state in which `copy` is on trial.
    pub(super) fn trying(&self, copy: Unpacked) -> State {
        let (job, starts) = (String::new(), 0);
        State {
            trial: Some(OnTrial { copy, job, starts }),
            ..self.clone()
        }
    }
}

impl Store {
    /// The version that is on trial. It is also [`Store::current`].
    ///
    /// # Errors
    /// Those of [`Store::current`]. The other methods have these errors too.
    pub fn trial(&self, name: &str) -> Result<Option<Installed>> {
        Ok(self.state(name)?.trial.map(|it| self.installed(name, &it.copy)))
    }

    /// The verdict of the last trial.
    ///
    /// # Errors
    /// Those of [`Store::current`].
    pub fn verdict(&self, name: &str) -> Result<Option<Verdict>> {
        Ok(self.state(name)?.last)
    }

    /// Counts a start of the trial, and records its `job` if that is given. Returns the failure of a trial that has
    /// begun too often.
    ///
    /// # Errors
    /// Those of [`Store::current`].
    pub fn begin_trial(&self, name: &str, job: Option<&str>) -> Result<Option<Failure>> {
        let old = self.state(name)?;
        let mut new = old.clone();
        let Some(trial) = &mut new.trial else {
            return Ok(None);
        };
        let failure = Failure::after_starts(trial.starts);
        trial.starts += 1;
        if let Some(job) = job {
            job.clone_into(&mut trial.job);
        }
        self.switch(name, &old, &new).map(|_| failure)
    }

    /// Ends the trial, if there is one. Without a failure, its version becomes the current one.
    ///
    /// # Errors
    /// Those of [`Store::current`].
    pub fn end_trial(&self, name: &str, failure: Option<Failure>) -> Result<Change> {
        let old = self.state(name)?;
        let mut new = old.clone();
        if let Some(OnTrial { copy, job, .. }) = new.trial.take() {
            let version = copy.release.version.clone();
            if failure.is_none() {
                new = new.with(copy);
            }
            new.last = Some(Verdict {
                job,
                version,
                failure,
            });
        }
        self.switch(name, &old, &new)
    }
}
