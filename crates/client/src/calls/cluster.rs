//! Calls that manage the replicas (leadership, snapshots, diagnostics), and the calls of `palyra login`.

use std::time::Duration;

use palyra_proto::access::v1::login_service_client::LoginServiceClient;
use palyra_proto::access::v1::{PollLoginRequest, PollLoginResponse};
use palyra_proto::calls;
use palyra_proto::cluster::v1::{
    TransferLeaderRequest, TransferLeaderResponse, TriggerSnapshotRequest, TriggerSnapshotResponse,
};
use palyra_proto::debug::v1::{
    CollectLogsRequest, InspectReplicasRequest, ReplicaReports, SetLogLevelRequest,
};
use palyra_proto::pipeline::v1::pipeline_service_client::PipelineServiceClient;
use palyra_proto::pipeline::v1::{SignInPipelineRequest, SignInPipelineResponse};

use crate::client::Client;
use crate::error::Error;
use crate::pool::Repeat;

/// How long a replica may wait for the keys of a pipeline's issuer.
const ISSUER_WAIT: Duration = Duration::from_secs(15);

impl Client {
    /// Transfers leadership to replica `to`, or to the most up-to-date voter if `to` is 0. The client does not retry
    /// when the outcome is unknown: check [`Client::status`].
    pub async fn transfer_leader(&self, to: u64) -> Result<TransferLeaderResponse, Error> {
        self.call_once(calls::TRANSFER_LEADER, TransferLeaderRequest { to })
            .await
    }

    /// Makes the replica that receives the call take a snapshot.
    pub async fn trigger_snapshot(&self) -> Result<TriggerSnapshotResponse, Error> {
        self.call_once(calls::TRIGGER_SNAPSHOT, TriggerSnapshotRequest {})
            .await
    }

    /// Returns a health report for each replica. Needs no quorum.
    pub async fn inspect_replicas(&self, request: &InspectReplicasRequest) -> Result<ReplicaReports, Error> {
        self.call(calls::INSPECT_REPLICAS, request.clone()).await
    }

    /// Temporarily overrides the log level of replicas. The call is idempotent, so it is retried like a read.
    pub async fn set_log_level(&self, request: &SetLogLevelRequest) -> Result<ReplicaReports, Error> {
        self.call(calls::SET_LOG_LEVEL, request.clone()).await
    }

    /// Returns the recent log lines and the settings of replicas.
    pub async fn collect_logs(&self, request: &CollectLogsRequest) -> Result<ReplicaReports, Error> {
        self.call(calls::COLLECT_LOGS, request.clone()).await
    }

    /// Checks whether the user has approved this client's login. Also adds the replicas in the response to the pool.
    pub async fn poll_login(&self) -> Result<PollLoginResponse, Error> {
        let poll = |channel| async move {
            LoginServiceClient::new(channel)
                .poll_login(PollLoginRequest {})
                .await
        };
        let response = self.read(poll).await?;
        self.pool().learn(&response.http_addrs);
        Ok(response)
    }

    /// Exchanges a CI job's ID token for an API token. Only a request with a `secret` is retried when its outcome is
    /// unknown, because the ID token works once.
    pub async fn sign_in_pipeline(
        &self,
        request: &SignInPipelineRequest,
    ) -> Result<SignInPipelineResponse, Error> {
        let repeat = if request.secret.is_empty() {
            Repeat::Once
        } else {
            Repeat::Read
        };
        let send = |channel| async move {
            PipelineServiceClient::new(channel)
                .sign_in_pipeline(request.clone())
                .await
        };
        self.pool().call(repeat, self.limits(ISSUER_WAIT), send).await
    }
}
