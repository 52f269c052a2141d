//! Sends a unary call, given its entry in the table of calls ([`Call`]).
//!
//! The retry loop handles messages as encoded bytes. So the loop and the gRPC client are compiled only once, rather
//! than for each message type in each calling crate.

use std::pin::Pin;
use std::sync::OnceLock;

use bytes::{Buf as _, BufMut as _, Bytes};
use hyper::http::uri::PathAndQuery;
use palyra_proto::calls::Call;
use prost::{DecodeError, Message};
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Request, Response, Status};

use crate::client::Client;
use crate::error::Error;
use crate::pool::{Limits, Repeat};

/// The largest response that the client accepts, in bytes. It fits a full page of nodes, or a job's payload and result.
pub const MAX_ANSWER: usize = 32 * 1024 * 1024;

/// Where to send a call, and how to retry it.
pub(super) struct Plan {
    path: &'static str,
    repeat: Repeat,
    limits: Limits,
    /// The request id of a mutation, to include in its errors.
    request_id: Option<String>,
}

impl Client {
    /// Makes a call: as a mutation if its request has a request id field, and otherwise as a read.
    pub(super) async fn call<Q: Message, A: Message + Default + 'static>(
        &self,
        call: Call<Q, A>,
        mut request: Q,
    ) -> Result<A, Error> {
        let plan = self.prepare(&call, &mut request);
        self.send(plan, &|| request.encode_to_vec()).await
    }

    /// Makes a call that must not be applied twice and has no request id. One attempt may use the whole timeout.
    pub(super) async fn call_once<Q: Message, A: Message + Default + 'static>(
        &self,
        call: Call<Q, A>,
        request: Q,
    ) -> Result<A, Error> {
        let plan = Plan {
            path: call.path,
            repeat: Repeat::Once,
            limits: Limits {
                total: self.timeout(),
                attempt: self.timeout(),
            },
            request_id: None,
        };
        self.send(plan, &|| request.encode_to_vec()).await
    }

    /// Fills in the request's read options and request id, if it has those fields.
    pub(super) fn prepare<Q, A>(&self, call: &Call<Q, A>, request: &mut Q) -> Plan {
        if let Some(read) = call.read.map(|field| field(request))
            && (call.overwrite_read || read.is_none())
        {
            *read = Some(self.read_options());
        }
        let request_id = call.request_id.map(|field| {
            let id = field(request);
            if id.is_empty() {
                *id = crate::ids::new_ulid();
            }
            id.clone()
        });
        Plan {
            path: call.path,
            repeat: match request_id {
                Some(_) => Repeat::WithRequestId,
                None => Repeat::Read,
            },
            limits: self.limits(call.wait),
            request_id,
        }
    }

    /// Sends a call and decodes its response. `encode` returns the request of each attempt.
    pub(super) async fn send<A: Message + Default + 'static>(
        &self,
        plan: Plan,
        encode: &(dyn Fn() -> Vec<u8> + Sync),
    ) -> Result<A, Error> {
        let response = OnceLock::new();
        let path = plan.path;
        let decode = |bytes| A::decode(self.as_asked(path, bytes)).map(|message| drop(response.set(message)));
        let began = tokio::time::Instant::now();
        self.send_bytes(plan, encode, &decode).await?;
        let mut response = response
            .into_inner()
            .expect("a successful call has decoded a response");
        if let Some(write) = palyra_proto::calls::ending(path, &mut response) {
            self.await_archival(write, began).await;
        }
        Ok(response)
    }

    /// Applies [`Client::without_failed_results`] to the encoded response of the call at `path`.
    fn as_asked(&self, path: &str, response: Bytes) -> Bytes {
        if !self.omits_failed_results {
            return response;
        }
        palyra_proto::failed_results::omit(path, &response).map_or(response, Bytes::from)
    }

    /// Runs the retry loop. The future is boxed so that other crates do not compile it again.
    #[inline(never)]
    fn send_bytes<'a>(
        &'a self,
        plan: Plan,
        encode: &'a (dyn Fn() -> Vec<u8> + Sync),
        decode: &'a (dyn Fn(Bytes) -> Result<(), DecodeError> + Sync),
    ) -> Pin<Box<dyn Future<Output = Result<(), Error>> + Send + 'a>> {
        let path = plan.path;
        let attempt = move |channel| async move {
            let request = Request::new(encode());
            let mut grpc =
                Grpc::<tonic::transport::Channel>::new(channel).max_decoding_message_size(MAX_ANSWER);
            let ready = grpc.ready().await;
            ready.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
            let response = grpc
                .unary(request, PathAndQuery::from_static(path), RawCodec)
                .await?;
            decode(response.into_inner()).map_err(|error| Status::internal(error.to_string()))?;
            Ok(Response::new(()))
        };
        Box::pin(async move {
            let mut result = self.pool().call(plan.repeat, plan.limits, attempt).await;
            if let (Err(error), Some(id)) = (&mut result, plan.request_id) {
                error.trail.request_id = id;
            }
            result
        })
    }
}

/// A gRPC codec for messages that are already encoded.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
