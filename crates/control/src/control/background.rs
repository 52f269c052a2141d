//! Helpers for background loops: sleep until shutdown, act as the leader, and log a failed step.

use std::time::Duration;

use palyra_platform as platform;
use palyra_state::{Actor, Command, Reply, backup};

use super::Control;
use crate::base::error::Error;

/// The minimum sleep of a loop, so that failing work is not retried in a tight loop.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(10);

impl Control {
    /// Sleeps for `duration`. Returns false, at once, if this replica stops.
    pub(crate) async fn pause(&self, duration: Duration) -> bool {
        let mut stopping = self.stopping();
        tokio::select! {
            biased;
            _ = stopping.wait_for(|stop| *stop) => false,
            () = platform::sleep(duration) => true,
        }
    }

    /// Whether this replica is the leader and in contact with a quorum. Only then may a loop act on its local view.
    pub(crate) fn acts_as_leader(&self) -> bool {
        self.replica().leads() && self.check_quorum_contact().is_ok()
    }

    /// Whether this cluster was restored with a hold, and has not been opened.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.replica().look(|state| backup::hold(state).is_some())
    }

    /// Like [`Control::acts_as_leader`], for a loop that starts work or reaches outside the cluster.
    pub(crate) fn runs_work(&self) -> bool {
        self.acts_as_leader() && !self.is_held()
    }

    /// Proposes a command as the system, waits until it is applied here, and returns how many records it changed.
    pub(crate) async fn as_system(&self, command: impl Into<Command>) -> Result<usize, Error> {
        let written = self.write(self.fresh_id(), Actor::System, command).await?;
        Ok(match written.reply {
            Reply::Counted(counted) => counted.count as usize,
            _ => 0,
        })
    }
}

/// Logs the error of a step that its loop will retry.
pub(crate) fn log_failure<T>(step: &'static str, outcome: Result<T, Error>) {
    if let Err(error) = outcome {
        tracing::warn!(
            step,
            cause = error.for_log(),
            "a background step failed and will be retried"
        );
    }
}
