//! The start of a stream connection: reads `Hello` from an operator or a node, and responds with `Welcome`.
//!
//! `Hello` is limited in size and time. Nothing after it is read here, so no byte of the stream is lost.

use std::io;

use palyra_pki::PeerIdentity;
use palyra_platform as platform;
use palyra_proto::stream::v1::{Accept, Hello, Welcome, hello::Body};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::base::caller::Caller;
use crate::base::convert;
use crate::base::error::Error;
use crate::base::error::stream::StreamRefusal;
use crate::base::limits::STREAM_HELLO;
use crate::components::blob_store::TransferRequest;
use crate::components::streams::{Expected, Party, Pipe};
use crate::control::Control;

/// The maximum number of characters of a node's refusal that the operator sees.
const CAUSE_SHOWN: usize = 512;

impl Control {
    /// Serves a stream connection of the operator or node `peer` at the address `source`, which this call authorises.
    ///
    /// For an operator, it returns when the stream has ended. For a node, it returns once the operator's call has taken
    /// over `pipe`. A blob transfer is passed to the blob store, and the call returns when the transfer has ended.
    pub async fn serve_stream(&self, peer: PeerIdentity, source: String, mut pipe: Box<dyn Pipe>) {
        let hello = platform::timeout(self.timings().call_timeout, read_hello(&mut pipe)).await;
        let error = match hello.unwrap_or_else(|_| Err(malformed("it did not arrive in time"))) {
            Ok(Body::Open(target)) => match self.connect_stream(peer, source, target).await {
                Ok(open) => {
                    // If the operator is gone, the relay fails at once and records that.
                    let _ = self.send(&mut pipe, &welcome(open.stream.id)).await;
                    return open.relay(pipe).await;
                }
                Err(error) => error,
            },
            Ok(Body::Accept(accept)) => match self.redeem(peer, &source, &accept) {
                Ok((expected, node)) => {
                    if self.send(&mut pipe, &welcome(expected.stream_id)).await.is_ok() {
                        let arrival = refusal_of(&accept).map_or(Ok((pipe, node)), Err);
                        drop(expected.arrive.send(arrival));
                    }
                    return;
                }
                Err(error) => error,
            },
            Ok(Body::Get(get)) => {
                return self
                    .serve_transfer(peer, source, TransferRequest::Get(get), pipe)
                    .await;
            }
            Ok(Body::GetRanges(get)) => {
                return self
                    .serve_transfer(peer, source, TransferRequest::GetRanges(get), pipe)
                    .await;
            }
            Ok(Body::Put(put)) => {
                return self
                    .serve_transfer(peer, source, TransferRequest::Put(put), pipe)
                    .await;
            }
            Err(error) => error,
        };
        self.refuse_stream(pipe, &error).await;
    }

    async fn serve_transfer(
        &self,
        peer: PeerIdentity,
        source: String,
        request: TransferRequest,
        pipe: Box<dyn Pipe>,
    ) {
        match self.blob_store() {
            Some(store) => store.serve(peer, source, request, pipe).await,
            None => {
                self.refuse_stream(pipe, &Error::Unavailable { leader_hint: None })
                    .await
            }
        }
    }

    async fn refuse_stream(&self, mut pipe: Box<dyn Pipe>, error: &Error) {
        if self.send(&mut pipe, &self.stream_refusal(error)).await.is_ok() {
            let _ = platform::timeout(self.timings().call_timeout, pipe.shutdown()).await;
        }
    }

    /// Encodes an error as a `Welcome`, with its length prefix.
    #[must_use]
    pub fn stream_refusal(&self, error: &Error) -> Vec<u8> {
        tracing::debug!(cause = error.for_log(), "a stream is refused");
        let detail = convert::detail(error, self.replica_id());
        framed(&Welcome {
            code: detail.code,
            message: detail.message,
            next: detail.next,
            retry: detail.retryable,
            class: detail.class,
            ..Welcome::default()
        })
    }

    fn redeem(&self, peer: PeerIdentity, source: &str, accept: &Accept) -> Result<(Expected, Party), Error> {
        let guard = self.connections().enter_stream(peer.clone(), source.to_owned())?;
        guard.follow_renewals();
        let admitted = self.admit_node(&peer);
        let noted =
            admitted.inspect_err(|error| self.note_denial(Some(peer.id.id()), source, "stream", error));
        let expected = match noted? {
            Caller::Node { device_id, .. } => self.streams().redeem(&accept.ticket, device_id),
            _ => None,
        };
        Ok((
            expected.ok_or(StreamRefusal::UnknownTicket)?,
            Party { peer, guard },
        ))
    }

    async fn send(&self, pipe: &mut Box<dyn Pipe>, frame: &[u8]) -> io::Result<()> {
        let sent = async {
            pipe.write_all(frame).await?;
            pipe.flush().await
        };
        platform::timeout(self.timings().call_timeout, sent).await?
    }
}

async fn read_hello(pipe: &mut Box<dyn Pipe>) -> Result<Body, Error> {
    let incomplete = |_| malformed("it is incomplete");
    let length = pipe.read_u32().await.map_err(incomplete)? as usize;
    if length > STREAM_HELLO {
        return Err(malformed(&format!(
            "it has {length} bytes; the limit is {STREAM_HELLO}"
        )));
    }
    let mut message = vec![0; length];
    pipe.read_exact(&mut message).await.map_err(incomplete)?;
    let hello = Hello::decode(message.as_slice()).ok();
    hello
        .and_then(|hello| hello.body)
        .ok_or_else(|| malformed("it cannot be decoded"))
}

fn malformed(cause: &str) -> Error {
    Error::invalid("hello", cause, "send a Hello as proto/stream.proto describes it")
}

/// Returns the node's reason for not opening the target, made safe for the operator's terminal.
fn refusal_of(accept: &Accept) -> Option<String> {
    let text = || format!("[{}] {}", accept.code, accept.message);
    let shown = |c: char| if c.is_control() { ' ' } else { c };
    (!accept.code.is_empty()).then(|| text().chars().take(CAUSE_SHOWN).map(shown).collect())
}

fn welcome(stream_id: palyra_state::Id) -> Vec<u8> {
    framed(&Welcome {
        stream_id: stream_id.to_string(),
        ..Welcome::default()
    })
}

fn framed(welcome: &Welcome) -> Vec<u8> {
    let message = welcome.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes()[..], &message].concat()
}
