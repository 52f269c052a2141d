//! [`Serving`] runs a replica's listeners and background tasks, and reports the first one that fails.

use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use crate::base::exit::{Code, Failure};
use crate::net::listener::Stop;

/// Supervises the tasks whose failure is fatal to the replica.
pub(super) struct Serving {
    pub(super) tasks: TaskTracker,
    fail: watch::Sender<Option<Failure>>,
}

impl Serving {
    pub(super) fn new(fail: watch::Sender<Option<Failure>>) -> Serving {
        let tasks = TaskTracker::new();
        Serving { tasks, fail }
    }

    /// Spawns a listener. If it exits before shutdown, the process exits with an error.
    pub(super) fn run(
        &self,
        what: &'static str,
        stop: &Stop,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let stop = stop.gently.clone();
        self.supervise(what, async move {
            let why = match task.await {
                Err(error) => format!("{error:#}"),
                Ok(()) if stop.is_cancelled() => return Ok(()),
                Ok(()) => "no shutdown was requested".to_owned(),
            };
            Err(Failure::new(
                Code::Internal,
                format!("{what} stopped: {why}; see the log"),
            ))
        });
    }

    /// Spawns a task. If it fails or panics, the process exits with the first such failure.
    pub(super) fn supervise(
        &self,
        what: &'static str,
        task: impl Future<Output = Result<(), Failure>> + Send + 'static,
    ) {
        let fail = self.fail.clone();
        let running = tokio::spawn(task);
        self.tasks.spawn(async move {
            let ended = running.await.unwrap_or_else(|error| {
                let message = format!("{what} has panicked; see the log, and start the replica again");
                if error.is_panic() {
                    Err(Failure::new(Code::Internal, message))
                } else {
                    Ok(())
                }
            });
            if let Err(failure) = ended {
                fail.send_if_modified(|first| {
                    let is_first = first.is_none();
                    first.get_or_insert(failure);
                    is_first
                });
            }
        });
    }
}
