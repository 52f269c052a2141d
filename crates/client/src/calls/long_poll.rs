//! Calls that wait at the server for up to `wait_ms` before they return.
//!
//! When the client retries such a call at another replica, it asks only for the remaining time. The exception is
//! [`Client::read_tape`], which sends the same request again.

use std::time::Duration;

use palyra_proto::approval::v1::{GetApprovalResponse, WaitApprovalRequest};
use palyra_proto::calls::{self, Call};
use palyra_proto::dispatch::v1::{
    InvokeRequest, InvokeResponse, LogsRequest, LogsResponse, WaitRequest, WaitResponse,
};
use palyra_proto::node::v1::{
    RemoveDeviceRequest, RemoveDeviceResponse, RevokeDeviceRequest, RevokeDeviceResponse,
    RotateDeviceRequest, RotateDeviceResponse,
};
use palyra_proto::rollout::v1::{GetRolloutRequest, GetRolloutResponse};
use palyra_proto::run::v1::{GetRunResponse, RunLogsRequest, RunLogsResponse, WaitRunRequest};
use palyra_proto::task::v1::{ReadTapeRequest, ReadTapeResponse};
use prost::Message;
use tokio::time::Instant;

use crate::client::Client;
use crate::error::Error;

/// The longest that one call waits at a server, in milliseconds. A longer wait needs several calls.
pub const MAX_WAIT_MS: u32 = 300_000;
/// How long a revocation waits for enforcement if the request's `wait_ms` is 0.
const DEFAULT_REVOKE_WAIT_MS: u32 = 10_000;

impl Client {
    /// Asks a device to rotate its certificate, and waits up to `wait_ms` until the new one is in use.
    pub async fn rotate_device(&self, request: RotateDeviceRequest) -> Result<RotateDeviceResponse, Error> {
        self.long_poll(calls::ROTATE_DEVICE, request, |r| &mut r.wait_ms, 0)
            .await
    }

    /// Revokes a device, and waits up to `wait_ms` (10 seconds if 0) until all replicas enforce the revocation.
    pub async fn revoke_device(
        &self,
        mut request: RevokeDeviceRequest,
    ) -> Result<RevokeDeviceResponse, Error> {
        if request.wait_ms == 0 {
            request.wait_ms = DEFAULT_REVOKE_WAIT_MS;
        }
        self.long_poll(calls::REVOKE_DEVICE, request, |r| &mut r.wait_ms, 1)
            .await
    }

    /// Removes a revoked device, and waits up to `wait_ms` (10 seconds if 0) until all replicas enforce the removal.
    pub async fn remove_device(
        &self,
        mut request: RemoveDeviceRequest,
    ) -> Result<RemoveDeviceResponse, Error> {
        if request.wait_ms == 0 {
            request.wait_ms = DEFAULT_REVOKE_WAIT_MS;
        }
        self.long_poll(calls::REMOVE_DEVICE, request, |r| &mut r.wait_ms, 1)
            .await
    }

    /// Submits a job, and waits up to `wait_ms` for it to finish.
    pub async fn invoke(&self, request: InvokeRequest) -> Result<InvokeResponse, Error> {
        let min_ms = request.wait_ms.min(1);
        self.long_poll(calls::INVOKE, request, |r| &mut r.wait_ms, min_ms)
            .await
    }

    /// Waits up to `wait_ms` for a job to finish. Returns the job even if it has not finished.
    pub async fn wait_dispatch(&self, id: &str, wait_ms: u32) -> Result<WaitResponse, Error> {
        self.wait_dispatch_change(id, "", wait_ms).await
    }

    /// Waits up to `wait_ms` for a job to finish or to leave the state `known`.
    pub async fn wait_dispatch_change(
        &self,
        id: &str,
        known: &str,
        wait_ms: u32,
    ) -> Result<WaitResponse, Error> {
        let request = WaitRequest {
            id: id.to_owned(),
            wait_ms,
            known_state: known.to_owned(),
            ..WaitRequest::default()
        };
        self.wait_dispatch_with(request).await
    }

    /// Waits for a job to finish or to change its state, with all options given in `request`.
    pub async fn wait_dispatch_with(&self, request: WaitRequest) -> Result<WaitResponse, Error> {
        self.long_poll(calls::WAIT_DISPATCH, request, |r| &mut r.wait_ms, 0)
            .await
    }

    /// Returns a job's new output and its progress. Waits up to `wait_ms` if there is nothing new.
    pub async fn dispatch_logs(&self, request: LogsRequest) -> Result<LogsResponse, Error> {
        self.long_poll(calls::LOGS, request, |r| &mut r.wait_ms, 0).await
    }

    /// Returns a rollout. With `wait_ms`, first waits until its revision is above `known_revision`.
    pub async fn get_rollout(&self, request: GetRolloutRequest) -> Result<GetRolloutResponse, Error> {
        self.long_poll(calls::GET_ROLLOUT, request, |r| &mut r.wait_ms, 0)
            .await
    }

    /// Waits up to `wait_ms` until an approval is decided or closed.
    pub async fn wait_approval(&self, id: &str, wait_ms: u32) -> Result<GetApprovalResponse, Error> {
        let id = id.to_owned();
        let request = WaitApprovalRequest { id, wait_ms };
        self.long_poll(calls::WAIT_APPROVAL, request, |r| &mut r.wait_ms, 0)
            .await
    }

    /// Waits up to `wait_ms` for a run to finish or to leave the state `known`.
    pub async fn wait_run(&self, id: &str, known: &str, wait_ms: u32) -> Result<GetRunResponse, Error> {
        let request = WaitRunRequest {
            id: id.to_owned(),
            wait_ms,
            known_state: known.to_owned(),
        };
        self.long_poll(calls::WAIT_RUN, request, |r| &mut r.wait_ms, 0)
            .await
    }

    /// Returns a run's new output and its progress. Waits up to `wait_ms` if there is nothing new.
    pub async fn run_logs(&self, request: RunLogsRequest) -> Result<RunLogsResponse, Error> {
        self.long_poll(calls::RUN_LOGS, request, |r| &mut r.wait_ms, 0)
            .await
    }

    /// Returns a task's event history (its tape) from a given position. Waits up to `wait_ms` if there is nothing new.
    pub async fn read_tape(&self, request: ReadTapeRequest) -> Result<ReadTapeResponse, Error> {
        let mut call = calls::READ_TAPE;
        call.wait = Duration::from_millis(request.wait_ms);
        self.call(call, request).await
    }

    /// Makes a long-poll call, setting the request's `wait_ms` to the remaining time before each attempt. Never sets it
    /// below `min_ms`, because 0 has a special meaning in some calls.
    pub(super) async fn long_poll<Q: Message + Clone, A: Message + Default + 'static>(
        &self,
        mut call: Call<Q, A>,
        mut request: Q,
        wait_ms: fn(&mut Q) -> &mut u32,
        min_ms: u32,
    ) -> Result<A, Error> {
        call.wait = Duration::from_millis(MAX_WAIT_MS.min(*wait_ms(&mut request)).into());
        let deadline = Instant::now() + call.wait;
        let plan = self.prepare(&call, &mut request);
        let encode = || {
            let remaining = deadline.saturating_duration_since(Instant::now()).as_millis();
            let mut request = request.clone();
            *wait_ms(&mut request) = u32::try_from(remaining).unwrap_or(MAX_WAIT_MS).max(min_ms);
            request.encode_to_vec()
        };
        self.send(plan, &encode).await
    }
}
