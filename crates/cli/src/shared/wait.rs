//! Helpers for the commands that wait for a job, a run or an approval.

use std::time::Duration;

use palyra_client::MAX_WAIT_MS;
use tokio::time::Instant;

use crate::shared::output::time::millis;

/// The default wait for a revocation: twice as long as an isolated replica keeps serving requests.
pub(crate) const REVOKE_WAIT: Duration = Duration::from_secs(15);

/// Extra time allowed for the response after a wait expires.
pub(crate) const ANSWER_GRACE: Duration = Duration::from_secs(1);
/// The exit code after an interrupt, by shell convention.
pub(crate) const INTERRUPTED: u8 = 130;

/// The length of the next long poll in milliseconds, or `None` once `until` has passed.
pub(crate) fn next_poll_ms(until: Instant) -> Option<u32> {
    let left = millis(until.saturating_duration_since(Instant::now()));
    (left > 0).then(|| u32::try_from(left).unwrap_or(u32::MAX).min(MAX_WAIT_MS))
}

/// Completes on Ctrl-C, which stops the wait but not the work. Never completes if the handler cannot be installed.
pub(crate) async fn interrupt() {
    if tokio::signal::ctrl_c().await.is_err() {
        std::future::pending::<()>().await;
    }
}
