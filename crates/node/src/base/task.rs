//! [`Task`]: one job to execute, and the [`Event`]s that it sends to the agent's main loop.

use std::sync::Arc;

use palyra_capability::{Effect, Outcome, Stop, StoredResult};
use palyra_worker::output::Output;
use tokio::time::Instant;

/// One job to execute.
#[derive(Clone)]
pub(crate) struct Task {
    pub(crate) id: String,
    pub(crate) capability: String,
    pub(crate) payload: Vec<u8>,
    pub(crate) effect: Effect,
    pub(crate) deadline: Instant,
    pub(crate) deadline_at_ms: u64,
    pub(crate) attempt: u32,
    pub(crate) output: Arc<Output>,
    pub(crate) files: Option<Box<palyra_proto::files::v1::JobFiles>>,
    /// The settings and secrets of a deployment's job, as JSON; otherwise empty.
    pub(crate) configuration: Vec<u8>,
    /// Whether the cluster keeps a service's output from viewers, so that the result may have it.
    pub(crate) takes_service_output: bool,
}

/// A notification from a running job to the agent's main loop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    /// The result is stored and can be reported.
    Finished(Arc<StoredResult>),
    /// The job with this id stopped without a result to report.
    Gone(String),
    /// The job started or stopped waiting for the local user.
    Waiting {
        /// The job's id.
        id: String,
        /// The prompt, or `None` when the wait is over.
        waiting: Option<String>,
    },
    /// The job with this id has new output.
    Output(String),
    /// The job with this id goes on if the agent stops: it waits for a reboot, or the root runner has it.
    Detached(String),
}

pub(crate) fn not_begun(reason: Stop) -> Outcome {
    match reason {
        Stop::Cancelled => Outcome::cancelled(
            "not_begun",
            "the job was cancelled before it started on this node",
        ),
        Stop::Agent => Outcome::NotBegun,
    }
}

pub(crate) fn interrupted(id: &str) -> StoredResult {
    StoredResult {
        id: id.to_owned(),
        request_id: palyra_client::ids::new_ulid(),
        outcome: "failed".to_owned(),
        payload: String::new(),
        error_code: "agent_restarted".to_owned(),
        error_message: "the node's agent ended while this ran; whether it took effect is not known"
            .to_owned(),
        log_tail: String::new(),
        attempt: 0,
        files: None,
    }
}
