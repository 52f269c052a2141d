//! Calls about the replicas as processes.

use palyra_proto::debug::v1 as wire;
use palyra_proto::debug::v1::debug_service_client::DebugServiceClient;
use tonic::transport::Channel;

use crate::client::Client;
use crate::error::Error;
use crate::services::MAX_ANSWER;

fn service(channel: Channel) -> DebugServiceClient<Channel> {
    DebugServiceClient::new(channel).max_decoding_message_size(MAX_ANSWER)
}

impl Client {
    /// The vital signs of replicas. Needs no quorum.
    pub async fn inspect_replicas(
        &self,
        request: &wire::InspectReplicasRequest,
    ) -> Result<wire::ReplicaReports, Error> {
        self.read(|channel| async move { service(channel).inspect_replicas(request.clone()).await })
            .await
    }

    /// Overrides the log level of replicas for a while. A second try does no harm, so it is retried like a read.
    pub async fn set_log_level(
        &self,
        request: &wire::SetLogLevelRequest,
    ) -> Result<wire::ReplicaReports, Error> {
        self.read(|channel| async move { service(channel).set_log_level(request.clone()).await })
            .await
    }

    /// The recent log lines and the settings of replicas.
    pub async fn collect_logs(
        &self,
        request: &wire::CollectLogsRequest,
    ) -> Result<wire::ReplicaReports, Error> {
        self.read(|channel| async move { service(channel).collect_logs(request.clone()).await })
            .await
    }
}
