//! Makes in-process gRPC calls on behalf of HTTP requests, passing encoded messages in both directions.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::Frame;
use palyra_control::Error;
use prost::Message as _;
use prost_reflect::DynamicMessage;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::service::Routes;
use tonic::{Status, Streaming};
use tower::ServiceExt as _;

use super::Api;
use super::auth::{self, Principal};
use super::calls::Call;
use crate::base::status;
use crate::handlers::grpc::Encoded;
use crate::net::inbound_limit;
use crate::net::listener::Peer;

/// The maximum response size. List responses can be large.
const ANSWER: usize = 16 << 20;

impl Api {
    /// Makes a unary call.
    pub(super) async fn ask(
        &self,
        call: &Call,
        peer: Arc<Peer>,
        message: &DynamicMessage,
    ) -> Result<DynamicMessage, Status> {
        let mut grpc = self.grpc();
        let answer = grpc
            .unary(request(peer, message), call.rpc.clone(), Encoded)
            .await?;
        decoded(call, answer.into_inner())
    }

    /// Makes a server-streaming call.
    pub(super) async fn follow(
        &self,
        call: &Call,
        peer: Arc<Peer>,
        message: &DynamicMessage,
    ) -> Result<Streaming<Bytes>, Status> {
        let mut grpc = self.grpc();
        let answers = grpc
            .server_streaming(request(peer, message), call.rpc.clone(), Encoded)
            .await?;
        Ok(answers.into_inner())
    }

    fn grpc(&self) -> Grpc<Routes> {
        Grpc::new(self.routes.clone()).max_decoding_message_size(ANSWER)
    }

    /// Serves a gRPC call that came with a bearer token.
    pub(super) async fn pass_on(&self, request: Request) -> Response {
        let answered = self.forward(request).await;
        answered.unwrap_or_else(|error| status::status(&error, self.control.replica_id()).into_http())
    }

    async fn forward(&self, request: Request) -> Result<Response, Error> {
        let served_by = self.control.replica_id();
        let (mut parts, body) = request.into_parts();
        let principal = self.authenticate(&parts, auth::bearer(&parts)?).await?;
        let unary = self.calls.get(parts.uri.path()).filter(|call| !call.streams);
        let ended = unary.is_none().then(|| self.watch(&principal)).transpose()?;
        parts.extensions.insert(Arc::clone(&principal.peer));
        let request = inbound_limit::hold(Request::from_parts(parts, Body::new(body)), served_by);
        let Ok(response) = self.routes.clone().oneshot(request).await;
        let response = crate::net::serve::explained(response, served_by);
        if let Some(call) = unary {
            self.confirm_read(call, &principal)?;
        }
        Ok(response.map(|inner| {
            axum::body::Body::new(Watched {
                inner,
                ended,
                served_by,
            })
        }))
    }

    /// Validates the token again after a read, because it may have been revoked while the read waited. Writes need no
    /// such check, since the state machine validates them.
    pub(super) fn confirm_read(&self, call: &Call, principal: &Principal) -> Result<(), Error> {
        if call.method.is_safe() {
            self.control.identify(principal.secret)?;
        }
        Ok(())
    }
}

/// A gRPC response body that is terminated with an error status when `ended` resolves.
struct Watched {
    inner: Body,
    ended: Option<BoxFuture<'static, Error>>,
    served_by: u64,
}

impl hyper::body::Body for Watched {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(ended) = &mut self.ended
            && let Poll::Ready(error) = ended.as_mut().poll(cx)
        {
            (self.inner, self.ended) = (Body::empty(), None);
            let mut trailers = http::HeaderMap::new();
            let added = status::status(&error, self.served_by).add_header(&mut trailers);
            return Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))));
        }
        Pin::new(&mut self.inner).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}

pub(super) fn decoded(call: &Call, bytes: Bytes) -> Result<DynamicMessage, Status> {
    DynamicMessage::decode(call.output.clone(), bytes)
        .map_err(|error| Status::internal(format!("E1015: cannot decode the response: {error}")))
}

fn request(peer: Arc<Peer>, message: &DynamicMessage) -> tonic::Request<Bytes> {
    let mut request = tonic::Request::new(Bytes::from(message.encode_to_vec()));
    request.extensions_mut().insert(peer);
    request
}
