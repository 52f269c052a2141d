//! The leader's side of a forwarding stream. [`ForwardSession`] proposes a follower's commands and responds to each as
//! soon as it is decided, in any order.
//!
//! Invariants: a message with a wrong sender or recipient closes the stream before any of its commands is proposed;
//! rejecting one command does not affect the others; no more messages are read while too many commands are pending.

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, FuturesUnordered, StreamExt};
use palyra_platform::trace::Span;
use palyra_proto::peer::v1 as wire;
use prost::Message;
use wire::propose_response::Outcome;

use crate::net::peer::{Bodies, PeerError, Refusal};
use crate::net::service::{PeerService, malformed};
use crate::request::forwarder::FRAME_COMMANDS;

/// Reading from a stream pauses while this many of its commands are pending.
const MAX_PENDING: usize = 4_096;

type Work = BoxFuture<'static, wire::ForwardAnswer>;

/// The server state of one forwarding stream.
struct ForwardSession {
    service: PeerService,
    from: u64,
    /// Incoming messages. `None` after the sender has closed its side.
    bodies: Option<Bodies>,
    work: FuturesUnordered<Work>,
}

/// Serves a stream of commands forwarded by replica `from`.
pub(crate) fn serve(service: PeerService, from: u64, bodies: Bodies) -> Bodies {
    let session = ForwardSession {
        service,
        from,
        bodies: Some(bodies),
        work: FuturesUnordered::new(),
    };
    stream::unfold(Some(session), |session| async move {
        let mut session = session?;
        match session.next().await? {
            Ok(body) => Some((Ok(body), Some(session))),
            Err(error) => Some((Err(error), None)),
        }
    })
    .boxed()
}

impl ForwardSession {
    /// Returns the next batch of responses, or `None` after the last.
    async fn next(&mut self) -> Option<Result<Bytes, PeerError>> {
        loop {
            let reads = self.work.len() < MAX_PENDING;
            tokio::select! {
                biased;
                Some(first) = self.work.next() => return Some(Ok(self.answers(first))),
                body = read(&mut self.bodies), if reads && self.bodies.is_some() => match body {
                    Some(body) => if let Err(error) = body.and_then(|body| self.take(body)) {
                        return Some(Err(error));
                    },
                    None => self.bodies = None,
                },
                else => return None,
            }
        }
    }

    /// Validates a message and starts proposing its commands.
    fn take(&mut self, body: Bytes) -> Result<(), PeerError> {
        let message = wire::ForwardRequest::decode(body).map_err(malformed)?;
        self.service.check(self.from, message.origin.as_ref())?;
        let admitted = self.service.admits(self.from);
        if message.commands.len() > FRAME_COMMANDS {
            return Err(malformed(format_args!(
                "{} commands in one message, the limit is {FRAME_COMMANDS}",
                message.commands.len()
            )));
        }
        for command in message.commands {
            let service = self.service.clone();
            let (number, envelope) = (command.number, command.envelope);
            let span = Span::remote("raft.commit", &command.traceparent);
            let work = async move {
                let outcome = if admitted {
                    decide(&service, envelope).await
                } else {
                    Outcome::NotLeader(0)
                };
                drop(span);
                let response = wire::ProposeResponse {
                    outcome: Some(outcome),
                };
                wire::ForwardAnswer {
                    number,
                    response: Some(response),
                }
            };
            self.work.push(work.boxed());
        }
        Ok(())
    }

    /// Builds a message from `first` and any other responses that are ready.
    fn answers(&mut self, first: wire::ForwardAnswer) -> Bytes {
        let mut answers = vec![first];
        while answers.len() < FRAME_COMMANDS
            && let Some(Some(next)) = self.work.next().now_or_never()
        {
            answers.push(next);
        }
        wire::ForwardReply { answers }.encode_to_vec().into()
    }
}

/// Proposes one forwarded command and returns its outcome.
async fn decide(service: &PeerService, envelope: Bytes) -> Outcome {
    match service.propose(wire::ProposeRequest { envelope }).await {
        Ok(response) => response.outcome.unwrap_or(Outcome::Unknown(wire::Blank {})),
        // The command comes from a newer release. Its sender must wait for a leader that can decode it.
        Err(PeerError::Refused {
            refusal: Refusal::Malformed,
            ..
        }) => Outcome::NotLeader(0),
        Err(_) => Outcome::Unknown(wire::Blank {}),
    }
}

async fn read(bodies: &mut Option<Bodies>) -> Option<Result<Bytes, PeerError>> {
    bodies.as_mut()?.next().await
}
