//! Bulk actions, which apply one operation to a selection of nodes, workers, jobs or runs.

use std::time::Duration;

use palyra_proto::bulk::v1::{BulkRequest, BulkResponse};
use palyra_proto::calls;

use crate::client::Client;
use crate::error::Error;

/// How long a replica may take to commit the log entries for one page of targets.
const COMMIT_TIME: Duration = Duration::from_secs(5);

/// An action that [`Client::bulk`] applies to a selection of nodes, workers, jobs or runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum BulkAction {
    /// Makes the nodes accept no new jobs or runs. Work that they have already accepted continues.
    CordonNodes,
    /// Lets the nodes accept new work again.
    UncordonNodes,
    /// Asks devices to rotate their certificate and key. Selects trusted devices unless the query has `states`.
    RotateDevices,
    /// Gives the workers no new runs. Their current runs may continue until the deadline.
    DrainWorkers,
    /// Cancels the drain of the workers.
    ReleaseWorkers,
    /// Revokes the workers' leases, and gives them no work until they are reverified.
    QuarantineWorkers,
    /// Cancels jobs. Selects unfinished jobs unless the query has `states`.
    CancelJobs,
    /// Cancels runs. Selects unfinished runs unless the query has `states`.
    CancelRuns,
    /// Sets the request's `set_labels` and removes its `remove_labels`, as operator labels.
    LabelNodes,
    /// Moves devices into the request's `to_team`, and stops the work that their former team has there.
    AssignDevices,
}

impl Client {
    /// Applies an action to a selection, or previews it. Rejected targets appear in the results and do not fail the
    /// call.
    pub async fn bulk(&self, action: BulkAction, request: BulkRequest) -> Result<BulkResponse, Error> {
        let mut call = match action {
            BulkAction::CordonNodes => calls::CORDON_NODES,
            BulkAction::UncordonNodes => calls::UNCORDON_NODES,
            BulkAction::RotateDevices => calls::ROTATE_DEVICES,
            BulkAction::DrainWorkers => calls::DRAIN_WORKERS,
            BulkAction::ReleaseWorkers => calls::RELEASE_WORKERS,
            BulkAction::QuarantineWorkers => calls::QUARANTINE_WORKERS,
            BulkAction::CancelJobs => calls::CANCEL_JOBS,
            BulkAction::CancelRuns => calls::CANCEL_RUNS,
            BulkAction::LabelNodes => calls::LABEL_NODES,
            BulkAction::AssignDevices => calls::ASSIGN_DEVICES,
        };
        if request.dry_run {
            // A preview changes nothing, so it is sent as a read.
            call.request_id = None;
        } else {
            call.wait = COMMIT_TIME;
        }
        self.call(call, request).await
    }
}
