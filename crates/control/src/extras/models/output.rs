//! Writes the response of a model call for its readers: the head, the body, keep-alive comments and errors.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use palyra_openai::{ApiError, EVENT_STREAM, JSON, Request, StreamEnd, front};
use palyra_platform as platform;
use palyra_proto::model::v1::CallModelResponse;
use palyra_state::Id;
use tokio::sync::watch;

use crate::extras::models::in_flight::Progress;

/// The maximum size of one chunk, well below the gRPC message limit.
const PIECE_MAX: usize = 1 << 20;
/// The interval between keep-alive comments in a stream. Once the first is sent, the HTTP status cannot change.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// The writing end of one call's response.
#[derive(Clone, Copy)]
pub(super) struct Output<'a> {
    pub(super) progress: &'a watch::Sender<Progress>,
    pub(super) request: &'a Request,
    pub(super) call_id: Id,
    pub(super) replica_id: u64,
}

impl Output<'_> {
    fn has_head(self) -> bool {
        !self.progress.borrow().pieces.is_empty()
    }

    /// Sends part of the body. The first part carries the status and headers, including the provider if known.
    pub(super) fn send(self, text: String, provider: Option<&str>) {
        let mut rest = Bytes::from(text);
        while !rest.is_empty() {
            let mut piece = CallModelResponse {
                body: rest.split_to(rest.len().min(PIECE_MAX)),
                ..Default::default()
            };
            if !self.has_head() {
                let kind = if self.request.streams { EVENT_STREAM } else { JSON };
                piece.status = 200;
                piece.headers.insert("content-type".to_owned(), kind.to_owned());
                piece
                    .headers
                    .extend(provider.map(|name| ("palyra-provider".to_owned(), name.to_owned())));
            }
            self.publish(piece);
        }
    }

    /// Sends keep-alive comments until dropped, so that load balancers keep the stream open while the model is silent.
    pub(super) async fn keep_alive(self, provider: Option<&str>) -> Infallible {
        loop {
            platform::sleep(KEEP_ALIVE).await;
            if self.request.streams {
                self.send(front::KEEP_ALIVE.to_owned(), provider);
            }
        }
    }

    /// Ends the response with an error: as the HTTP status, or as final events if the stream has already started.
    pub(super) fn refuse(self, error: ApiError) {
        if !self.has_head() {
            return self.publish(error.into());
        }
        let mut end = StreamEnd::new(Some(self.request.route));
        for piece in &self.progress.borrow().pieces {
            end.observe(&piece.body);
        }
        self.send(end.fail(&error), None);
    }

    fn publish(self, mut piece: CallModelResponse) {
        if !self.has_head() {
            piece.headers.extend([
                ("x-request-id".to_owned(), self.call_id.to_string()),
                ("palyra-served-by".to_owned(), self.replica_id.to_string()),
            ]);
        }
        self.progress.send_modify(|progress| progress.pieces.push(piece));
    }
}
