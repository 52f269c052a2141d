//! Calls a language model through the cluster's gateway, and streams the response.

use std::time::Duration;

use palyra_proto::model::v1 as wire;
use palyra_proto::model::v1::model_service_client::ModelServiceClient;

use crate::client::Client;
use crate::error::{Class, Error, Failure, classify};
use crate::pool::Repeat;

/// The longest time that a replica allows for a model call.
const CALL_MAX: Duration = Duration::from_secs(3_600);
/// The time within which a replica rejects a model call that it cannot serve. A longer attempt counts as accepted.
const QUICK: Duration = Duration::from_millis(500);

/// The streamed response of a model. Dropping it cancels the call.
#[derive(Debug)]
pub struct ModelResponse(tonic::Streaming<wire::CallModelResponse>);

impl ModelResponse {
    /// Returns the next chunk, or `None` after the last. An interrupted response cannot resume at another replica.
    pub async fn next(&mut self) -> Result<Option<wire::CallModelResponse>, Error> {
        self.0.message().await.map_err(|status| match classify(&status) {
            Failure::Answered(error) => error,
            Failure::Lost { cause, .. } => Error::local(
                Class::Unavailable,
                format!("the response was interrupted: {cause}"),
                "send the request again",
            ),
        })
    }
}

impl Client {
    /// Sends an OpenAI API request. Fails over to other replicas until the first byte of a response arrives.
    pub async fn call_model(&self, request: wire::CallModelRequest) -> Result<ModelResponse, Error> {
        // A model may be slow, but an unavailable cluster must fail fast. So the client's timeout is suspended while an
        // attempt lasts longer than `QUICK`.
        let (trying, mut seen) = tokio::sync::watch::channel(false);
        let send = |channel| {
            let (request, trying) = (request.clone(), &trying);
            async move {
                let mut client = ModelServiceClient::new(channel);
                let mut call = std::pin::pin!(client.call_model(request));
                if let Ok(quick) = tokio::time::timeout(QUICK, &mut call).await {
                    return quick;
                }
                trying.send_replace(true);
                call.await.inspect_err(|_| {
                    trying.send_replace(false);
                })
            }
        };
        let unserved = async {
            while tokio::time::timeout(self.timeout() + QUICK, seen.wait_for(|is_long| *is_long))
                .await
                .is_ok()
            {
                let _ = seen.wait_for(|is_long| !is_long).await;
            }
            Error::local(
                Class::Unavailable,
                "no replica accepted the model call",
                "palyra cluster status",
            )
        };
        tokio::select! {
            chunks = self.pool().call(Repeat::Read, self.limits(CALL_MAX), send) => chunks.map(ModelResponse),
            error = unserved => Err(error),
        }
    }
}
