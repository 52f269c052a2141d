//! [`Stop`]: the request to stop a job early, and the deadline of a job.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// The reason for stopping a job early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// The control plane cancelled the job.
    Cancelled,
    /// The agent is shutting down.
    Agent,
}

/// Waits until the job is asked to stop.
pub async fn stopped(stop: &mut watch::Receiver<Option<Stop>>) -> Stop {
    loop {
        if let Some(reason) = *stop.borrow_and_update() {
            return reason;
        }
        if stop.changed().await.is_err() {
            // The sender was dropped. The deadline still applies.
            std::future::pending::<()>().await;
        }
    }
}

/// Converts a remaining time to a deadline. The cap of one day guards against a wrong clock.
pub fn deadline_in(remaining_ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(remaining_ms.min(24 * 3_600_000))
}
