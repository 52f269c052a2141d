//! Sends a message of the Model Context Protocol (MCP) to any replica.

use std::time::Duration;

use bytes::Bytes;
use palyra_proto::mcp::v1::CallMcpRequest;
use palyra_proto::mcp::v1::mcp_service_client::McpServiceClient;
use tokio::time::Instant;

use crate::client::Client;
use crate::error::Error;
use crate::pool::Repeat;

impl Client {
    /// Sends one JSON-RPC message, and returns the response, which is empty for a notification. After a failure, the
    /// next replica gets the same request id and the rest of `wait_ms`, so a tool's work starts at most once.
    pub async fn call_mcp(&self, mut request: CallMcpRequest) -> Result<Bytes, Error> {
        if request.request_id.is_empty() {
            request.request_id = crate::ids::new_ulid();
        }
        let (begun, wait) = (Instant::now(), Duration::from_millis(request.wait_ms.into()));
        let send = |channel| {
            let left = wait.saturating_sub(begun.elapsed()).as_millis();
            let request = CallMcpRequest {
                wait_ms: u32::try_from(left).unwrap_or(u32::MAX),
                ..request.clone()
            };
            async move {
                let mut client = McpServiceClient::new(channel);
                let response = client.call_mcp(request).await?.into_inner().message().await?;
                let response =
                    response.ok_or_else(|| tonic::Status::unavailable("the response is missing"))?;
                Ok(tonic::Response::new(response.message))
            }
        };
        self.pool()
            .call(Repeat::WithRequestId, self.limits(wait), send)
            .await
    }
}
