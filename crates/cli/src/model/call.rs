//! A model call that moves to another replica for as long as the client has received nothing but comments.

use palyra_client::{Client, Error, ModelResponse};
use palyra_openai::front::KEEP_ALIVE;
use palyra_proto::model::v1::{CallModelRequest, CallModelResponse};

/// How often a call is sent again after its replica was lost.
const RETRIES: u32 = 3;

/// The pieces of a model's response.
pub(super) struct Call {
    client: Client,
    request: CallModelRequest,
    pieces: ModelResponse,
    /// Zero once a part of the answer has come.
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

    /// The next piece; none after the last.
    pub(super) async fn next(&mut self) -> Result<Option<CallModelResponse>, Error> {
        let piece = match self.pieces.next().await {
            Err(lost) if self.retries > 0 => {
                self.retries -= 1;
                self.pieces = self.client.call_model(self.request.clone()).await?;
                // The client has the first head already, so only a stream can follow it.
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
