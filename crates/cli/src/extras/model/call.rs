//! A model call that can fail over to another replica until the first part of the response arrives.

use palyra_client::{Client, Error, ModelResponse};
use palyra_openai::front::KEEP_ALIVE;
use palyra_proto::model::v1::{CallModelRequest, CallModelResponse};

/// How many times a call is retried after its replica is lost.
const RETRIES: u32 = 3;

/// A model's streamed response.
pub(super) struct Call {
    client: Client,
    request: CallModelRequest,
    pieces: ModelResponse,
    /// The retries left. Set to zero once part of the response has arrived.
    retries: u32,
}

impl Call {
    pub(super) async fn start(client: Client, request: CallModelRequest) -> Result<Call, Error> {
        Ok(Call {
            pieces: client.call_model(request.clone()).await?,
            client,
            request: CallModelRequest {
                is_retry: true,
                ..request
            },
            retries: RETRIES,
        })
    }

    /// The next chunk, or `None` after the last.
    pub(super) async fn next(&mut self) -> Result<Option<CallModelResponse>, Error> {
        let piece = match self.pieces.next().await {
            Err(lost) if self.retries > 0 => {
                self.retries -= 1;
                self.pieces = self.client.call_model(self.request.clone()).await?;
                // The caller already has the first attempt's headers, so accept the retry only if its status is 200.
                let first = self.pieces.next().await?.filter(|first| first.status == 200);
                Some(first.ok_or(lost)?)
            }
            piece => piece?,
        };
        if piece.as_ref().is_none_or(|piece| piece.body != KEEP_ALIVE) {
            self.retries = 0;
        }
        Ok(piece)
    }
}
