//! Follows the progress of a device's revocation ([`Revocation`]), which [`Client::revoke_device`] starts.
//!
//! Every replica can report the full progress, so nothing is lost when the client fails over to another one.

use std::time::Duration;

use palyra_proto::node::v1::fleet_service_client::FleetServiceClient;
use palyra_proto::node::v1::{WatchRevocationRequest, WatchRevocationResponse};
use tokio::time::{Instant, timeout};

use super::reconnect::{OpenOutcome, OpenStream, Reconnector};
use crate::calls::MAX_WAIT_MS;
use crate::client::{Client, WAIT_MARGIN};
use crate::error::{Error, Failure, classify};

/// The client treats a replica as failed after this much silence. A healthy replica reports at least once a second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// An update on a revocation, returned by [`Revocation::next`].
#[derive(Debug, Clone, PartialEq)]
pub enum Enforced {
    /// The current progress. In the last update, the revocation is complete or the wait has expired.
    Progress(WatchRevocationResponse),
    /// No replica can report the progress, and the client keeps retrying. Reported once per outage.
    Lost {
        /// Why the last attempt to connect failed.
        cause: String,
    },
}

/// A stream of updates on the progress of a revocation. Created by [`Client::revocation`].
#[derive(Debug)]
pub struct Revocation {
    reconnector: Reconnector,
    device: String,
    until: Instant,
    stream: Option<Box<OpenStream<WatchRevocationResponse>>>,
    complete: bool,
}

impl Client {
    /// Follows the revocation of a device (id, prefix or name) until all replicas enforce it, for at most `wait`.
    #[must_use]
    pub fn revocation(&self, device: &str, wait: Duration) -> Revocation {
        Revocation {
            reconnector: Reconnector::new(self.clone(), Some(wait + WAIT_MARGIN)),
            device: device.to_owned(),
            until: Instant::now() + wait,
            stream: None,
            complete: false,
        }
    }
}

impl Revocation {
    /// Returns the progress: immediately, then on each change and every second. Returns `None` once the revocation is
    /// complete or the wait has expired. Cancel safe.
    ///
    /// # Errors
    /// Fails if a replica rejects the request, or no replica is reachable during the whole wait.
    pub async fn next(&mut self) -> Result<Option<Enforced>, Error> {
        loop {
            let left = self.until.saturating_duration_since(Instant::now());
            if self.complete {
                return Ok(None);
            }
            let Some(open) = &mut self.stream else {
                let request = WatchRevocationRequest {
                    device_id: self.device.clone(),
                    // Send at least 1 ms even if no time is left, because the server treats 0 as its default of 10 s.
                    wait_ms: u32::try_from(left.as_millis())
                        .unwrap_or(u32::MAX)
                        .clamp(1, MAX_WAIT_MS),
                };
                let opened = self.reconnector.open(|channel| async move {
                    FleetServiceClient::new(channel).watch_revocation(request).await
                });
                match opened.await? {
                    OpenOutcome::Open { open, .. } => self.stream = Some(open),
                    OpenOutcome::Lost { cause } => return Ok(Some(Enforced::Lost { cause })),
                    OpenOutcome::Again => {}
                }
                continue;
            };
            let cause = match timeout(crate::link::stretch(IDLE_TIMEOUT), open.stream.message()).await {
                Ok(Ok(Some(progress))) => {
                    self.reconnector.reset_backoff();
                    self.complete = progress.complete;
                    return Ok(Some(Enforced::Progress(progress)));
                }
                Ok(Ok(None)) if left.is_zero() => return Ok(None),
                Ok(Ok(None)) => "the replica ended the stream".to_owned(),
                Err(_) => "no progress report in time".to_owned(),
                Ok(Err(status)) => match classify(&status) {
                    Failure::Answered(error) if !error.retryable => return Err(error),
                    Failure::Answered(error) => error.message,
                    Failure::Lost { cause, .. } => cause,
                },
            };
            if let Some(open) = self.stream.take() {
                self.reconnector.lose(open, cause).await;
            }
        }
    }
}
