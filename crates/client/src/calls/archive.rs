//! Waits until a call that ends an access is in the cluster's log archive.
//!
//! The server waits only briefly, so that one attempt stays short. The client then waits for the rest of the time.

use std::pin::Pin;
use std::time::Duration;

use palyra_proto::backup::v1::WaitArchivedRequest;
use palyra_proto::common::v1::{Archival, WriteInfo};
use tokio::time::Instant;

use crate::client::Client;

/// How long after the start of a call the client stops waiting for the archive.
const ARCHIVE_WAIT: Duration = Duration::from_secs(10);

impl Client {
    /// Calls `observer` with the write of each successful call that can end an access. Its field `archival` says
    /// whether the ending would survive the loss of all replicas.
    #[must_use]
    pub fn on_ending(mut self, observer: fn(WriteInfo)) -> Client {
        self.on_ending = Some(observer);
        self
    }

    /// Updates a pending `write`. If that fails, it stays pending, because the call itself has succeeded.
    pub(super) fn await_archival<'a>(
        &'a self,
        write: &'a mut WriteInfo,
        began: Instant,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(async move {
            if write.archival() == Archival::Pending {
                let request = WaitArchivedRequest {
                    index: write.index,
                    wait_ms: 0,
                };
                let deadline = began + ARCHIVE_WAIT.min(self.timeout());
                if let Ok(Ok(response)) = tokio::time::timeout_at(deadline, self.wait_archived(request)).await
                    && response.archival() != Archival::Unspecified
                {
                    write.archival = response.archival;
                }
            }
            if let Some(observer) = self.on_ending {
                observer(*write);
            }
        })
    }
}
