//! Retries a rollback whose job has failed before its commit. After the commit, the chores finish a rollback.
//!
//! The job ends with the error, and the stored state says that the rollback is due. Each retry passes through all
//! phases of a job, so it checks the owner's keys and the kept files again. Any later installation or removal ends it,
//! even one that fails itself.

use super::backoff::Backoff;
use super::change::Job;
use super::chores::Chore;
use super::{Life, Millis};
use crate::{Error, KEYS};

/// The retries of a rollback that is due.
#[derive(Debug, Clone, Default)]
pub(super) struct Retries {
    backoff: Backoff,
    /// The first error of its kind. The text is reported, so it must not change with each try.
    error: Option<Error>,
}

impl Life {
    /// Makes the rollback due, and returns its job's error. `None` if the rollback can never succeed.
    pub(super) fn defer_rollback(&mut self, error: &Error) -> Option<Error> {
        // The root runner never takes an older list of keys.
        if self.name == KEYS {
            return None;
        }
        let kept = self.state.rollback_target(&self.name).ok()??;
        let deferred = Error {
            code: error.code,
            message: format!(
                "{}. The machine keeps trying to go back to version {}",
                error.message, kept.release.version
            ),
            next: format!(
                "remove the cause; or, to stay at version {}, install it again",
                self.state.current()?.release.version
            ),
        };
        if !self.state.is_rollback_due {
            self.state.is_rollback_due = true;
            self.chores.add([Chore::Save]);
            self.rollback = Retries::default();
            self.rollback.backoff.extend(self.now);
        }
        if self
            .rollback
            .error
            .as_ref()
            .is_none_or(|first| first.code != error.code)
        {
            self.rollback.error = Some(error.clone());
        }
        Some(deferred)
    }

    /// The time of the next retry, if a rollback is due.
    pub(super) fn rollback_at(&self) -> Option<Millis> {
        self.state
            .is_rollback_due
            .then_some(self.rollback.backoff.retry_at)
    }

    pub(super) fn retry_rollback(&mut self) {
        self.begin_job(Job::retried_rollback(self.now + self.postpone_limit_ms));
    }

    /// The delay counts from the end of a retry, so that slow retries leave time to watch the services.
    pub(super) fn end_retry(&mut self) {
        self.rollback.backoff.extend(self.now);
    }

    pub(super) fn drop_due_rollback(&mut self) {
        if std::mem::take(&mut self.state.is_rollback_due) {
            self.chores.add([Chore::Save]);
        }
    }

    pub(super) fn unfinished_rollback(&self) -> Option<String> {
        let error = self
            .rollback
            .error
            .as_ref()
            .filter(|_| self.state.is_rollback_due)?;
        Some(format!(
            "cannot go back to version {}, and keeps trying: {}",
            self.state.previous()?.release.version,
            error.message
        ))
    }
}
