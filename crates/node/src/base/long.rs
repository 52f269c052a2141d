//! Runs a built-in capability that takes long: [`run`] gives its future the limits of a program, and [`Job`] gives it
//! the input and a way to report progress.
//!
//! To add one: a variant of `Builtin`, its definition from `capability::long`, and an arm in `Executor::execute`.
//!
//! Invariants: a cancellation, the deadline, the timeout and the agent's stop all drop the future; after
//! [`Job::commit`] none of them does, so a change that has been made is never reported as cancelled.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use palyra_capability::text::plain;
use palyra_capability::{Capability, Outcome, Stop, stopped};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout_at};

use crate::base::task::Task;

/// The longest progress message, in bytes.
const PROGRESS_MAX: usize = 200;

/// A running job of a built-in capability. Clones refer to the same job.
#[derive(Clone)]
pub(crate) struct Job<C> {
    /// The job's id, input and output buffer.
    pub(crate) task: Arc<Task>,
    /// The parts of the agent that this capability needs.
    pub(crate) context: C,
    is_committed: Arc<AtomicBool>,
    stop: watch::Receiver<Option<Stop>>,
}

impl<C> Job<C> {
    /// Parses the job's input.
    ///
    /// Errors: the outcome `bad_input`.
    pub(crate) fn input<T: DeserializeOwned>(&self) -> Result<T, Outcome> {
        serde_json::from_slice(&self.task.payload).map_err(|error| {
            let name = &self.task.capability;
            Outcome::rejected("bad_input", format!("the input of {name} is invalid: {error}"))
        })
    }

    /// Reports progress, as a program does with a `::progress` line.
    pub(crate) fn progress(&self, percent: u64, message: &str) {
        let line = format!(
            "::progress {} {}\n",
            percent.min(100),
            plain(message, PROGRESS_MAX)
        );
        self.task.output.write(line.as_bytes());
    }

    /// Lets the job run to its end from here on. Call it before a step that dropping the future cannot stop.
    pub(crate) fn commit(&self) {
        self.is_committed.store(true, Ordering::Relaxed);
    }

    /// Waits until the job should end, for a committed job that can undo its change. The deadline cancels it.
    pub(crate) async fn interrupted(&self) -> Stop {
        let mut stop = self.stop.clone();
        (timeout_at(self.task.deadline, stopped(&mut stop)).await).unwrap_or(Stop::Cancelled)
    }
}

/// Runs `work` until it returns the job's output, or an outcome as its error, or until the job must stop.
pub(crate) async fn run<C: Clone>(
    context: &C,
    task: &Task,
    capability: &Capability,
    stop: &mut watch::Receiver<Option<Stop>>,
    work: impl FnOnce(Job<C>) -> BoxFuture<'static, Result<Value, Outcome>>,
) -> Outcome {
    let is_committed = Arc::new(AtomicBool::new(false));
    let mut work = work(Job {
        task: Arc::new(task.clone()),
        context: context.clone(),
        is_committed: Arc::clone(&is_committed),
        stop: stop.clone(),
    });
    let finish = |result: Result<Value, Outcome>| match result {
        Ok(output) => Outcome::Succeeded(output.to_string().into_bytes()),
        Err(outcome) => outcome,
    };
    let (name, limit) = (&capability.name, capability.timeout);
    let interrupted = tokio::select! {
        biased;
        result = &mut work => return finish(result),
        reason = stopped(stop) => match reason {
            Stop::Cancelled => Outcome::cancelled("stopped", format!("{name} was cancelled")),
            Stop::Agent => Outcome::failed("agent_stopped", format!("the node was stopped while {name} ran")),
        },
        () = sleep_until(task.deadline) => Outcome::failed("deadline", format!("the deadline came while {name} ran")),
        () = sleep(limit) => Outcome::failed("timeout", format!("{name} ran longer than its timeout of {limit:?}")),
    };
    if is_committed.load(Ordering::Relaxed) {
        return finish(work.await);
    }
    interrupted
}
