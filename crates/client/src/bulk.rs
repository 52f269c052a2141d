//! Actions on a selection, and the search in the journal.

use std::time::Duration;

use palyra_proto::bulk::v1::bulk_service_client::BulkServiceClient;
use palyra_proto::bulk::v1::{BulkRequest, BulkResponse};
use palyra_proto::journal::v1::{ListRowsRequest, ListRowsResponse, SearchRequest, SearchResponse};

use crate::client::{Client, Mutation};
use crate::error::Error;
use crate::services::journal;

/// How long a replica may take for the log entries of one page of targets.
const PATIENCE: Duration = Duration::from_secs(5);

/// An action that can be applied to a selection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum BulkAction {
    /// New jobs for these nodes are refused, and as workers they get no new runs. Accepted work goes on.
    CordonNodes,
    /// The nodes take new work again.
    UncordonNodes,
    /// Asks devices to change certificate and key; without `states`, trusted ones.
    RotateDevices,
    /// The workers get nothing new; their runs may go on until the deadline.
    DrainWorkers,
    /// Takes drains back.
    ReleaseWorkers,
    /// Ends the leases of the workers, which get nothing until they are reverified.
    QuarantineWorkers,
    /// Cancels jobs; without `states`, those that have not ended.
    CancelJobs,
    /// Cancels runs; without `states`, those that have not ended.
    CancelRuns,
}

impl Mutation for BulkRequest {
    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

impl Client {
    /// Applies an action to a selection, or previews it. A target that is refused is a result, not an error.
    pub async fn bulk(&self, action: BulkAction, request: BulkRequest) -> Result<BulkResponse, Error> {
        let send = |channel, request: BulkRequest| async move {
            let mut service = BulkServiceClient::new(channel);
            match action {
                BulkAction::CordonNodes => service.cordon_nodes(request).await,
                BulkAction::UncordonNodes => service.uncordon_nodes(request).await,
                BulkAction::RotateDevices => service.rotate_devices(request).await,
                BulkAction::DrainWorkers => service.drain_workers(request).await,
                BulkAction::ReleaseWorkers => service.release_workers(request).await,
                BulkAction::QuarantineWorkers => service.quarantine_workers(request).await,
                BulkAction::CancelJobs => service.cancel_jobs(request).await,
                BulkAction::CancelRuns => service.cancel_runs(request).await,
            }
        };
        if request.dry_run {
            return self.read(|channel| send(channel, request.clone())).await;
        }
        self.mutate(request, PATIENCE, send).await
    }

    /// One page of the journal's rows that match. A replica of the first release answers `Unsupported`.
    pub async fn list_rows(&self, request: ListRowsRequest) -> Result<ListRowsResponse, Error> {
        let request = ListRowsRequest {
            read: Some(self.read_options()),
            ..request
        };
        self.read(|channel| {
            let request = request.clone();
            async move { journal(channel).list_rows(request).await }
        })
        .await
    }

    /// One page of a full-text search.
    pub async fn search(&self, mut request: SearchRequest) -> Result<SearchResponse, Error> {
        request.read.get_or_insert(self.read_options());
        self.read(|channel| {
            let request = request.clone();
            async move { journal(channel).search(request).await }
        })
        .await
    }
}
