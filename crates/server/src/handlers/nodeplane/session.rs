//! Runs a node session over one bidirectional stream. A [`Reader`] task handles the node's messages, and the response
//! stream carries the server's messages.
//!
//! The first message, and only the first, must be `Attach`. The session ends as soon as either direction closes.
//! Nothing is buffered here, so a slow node delays only itself. `control::sessions` interprets the messages.

use std::sync::{Arc, Mutex, PoisonError};

use futures::{Stream, StreamExt, stream};
use palyra_control::{AttachRequest, Inbound, Outgoing, Output, Session};
use palyra_control::{Endpoint, Error, Refusal};
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use palyra_proto::node::v1::server_message;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Answers, NodePlane, Origin, completion, registration, worker};
use crate::base::convert;

/// The reason why a node's inbound stream failed.
#[derive(Debug)]
pub(crate) enum Broken {
    /// The node sent an invalid message. The error is returned to the node.
    Refused(Error),
    /// The connection or the stream was lost.
    Lost,
}

/// The error that ends the response stream, if any. The reader task sets it, and it is sent after the last message.
type FinalError = Arc<Mutex<Option<Error>>>;
type Answer = Result<wire::ServerMessage, Error>;

impl NodePlane {
    /// Handles `Session`: attaches the node using the stream's first message, and starts both directions.
    pub(crate) async fn session<S>(
        self,
        from: Origin,
        mut inbound: S,
    ) -> Result<Answers<wire::ServerMessage>, Error>
    where
        S: Stream<Item = Result<wire::NodeMessage, Broken>> + Send + Unpin + 'static,
    {
        // Authorise before waiting for the first message, so that an unknown node cannot hold a stream open.
        self.control.admit_node(&from.peer)?;
        let connection = from.connection.ok_or(Error::Busy {
            what: "unregistered connections",
        })?;
        let (attach, trust_generation, link, may_move) =
            self.first_message(&from, &mut inbound, connection).await?;
        let device_id = attach.device_id.clone();
        let session = self.control.attach(&from.peer, attach).await?;
        self.control
            .node_trusts(&from.peer, &device_id, trust_generation)?;
        let (attached, endpoints) = (session.attached(), self.control.shared_endpoints());
        let mut attached = wire::Attached {
            epoch: attached.epoch,
            replica_id: attached.replica_id,
            heartbeat_interval_ms: u64::try_from(attached.heartbeat_interval.as_millis()).unwrap_or(u64::MAX),
            endpoints: convert::node_endpoints(endpoints.to_vec()),
            certificate: attached.certificate.map(convert::certificate_times),
            name: self.control.node_name(&device_id),
            facts_digest: self.control.facts_digest(&device_id),
            schemas_digest: self.control.schemas_digest(&device_id),
            hands_over: true,
            ..wire::Attached::default()
        };
        session.grant_link(&link, &mut attached);
        if may_move {
            session.allow_moves();
        }
        let first = wire::ServerMessage {
            body: Some(server_message::Body::Attached(attached)),
        };
        let outgoing = session.outgoing();
        let over = CancellationToken::new();
        let final_error = FinalError::default();
        let reader = Reader {
            from,
            session,
            final_error: Arc::clone(&final_error),
        };
        tokio::spawn(Box::new(reader).run(inbound, over.clone()));
        let add_endpoints = self.clone().endpoint_updates(endpoints);
        let rest = self.outgoing(outgoing, final_error, over.drop_guard());
        let rest = rest.map(add_endpoints);
        Ok(Box::pin(stream::once(async move { Ok(first) }).chain(rest)))
    }

    async fn first_message<S>(
        &self,
        from: &Origin,
        inbound: &mut S,
        connection: u64,
    ) -> Result<(AttachRequest, u64, wire::LinkInfo, bool), Error>
    where
        S: Stream<Item = Result<wire::NodeMessage, Broken>> + Send + Unpin,
    {
        let protocol = |cause| Error::from(Refusal::Protocol { cause });
        let message = tokio::time::timeout(self.control.timings().heartbeat_timeout, inbound.next())
            .await
            .map_err(|_| protocol("the first message did not arrive in time"))?
            .ok_or_else(|| protocol("the stream ended before its first message"))?
            .map_err(|broken| match broken {
                Broken::Refused(error) => error,
                Broken::Lost => protocol("the stream broke before its first message"),
            })?;
        let Some(Body::Attach(attach)) = message.body else {
            return Err(protocol("the first message of a session must be Attach"));
        };
        let request = AttachRequest {
            device_id: message.device_id,
            held: attach.held,
            held_attempts: attach.held_attempts,
            transport: from.transport,
            fallback: attach.fallback,
            connection,
        };
        let usage = attach.usage.unwrap_or_default();
        let link = wire::LinkInfo {
            kind: attach.link,
            heartbeat_interval_ms: attach.heartbeat_interval_ms,
            round_trip_ms: usage.round_trip_ms,
            sent_bytes: usage.sent_bytes,
            received_bytes: usage.received_bytes,
            memory_percent: usage.memory_percent,
            disk_percent: usage.disk_percent,
        };
        Ok((request, attach.trust_generation, link, attach.may_move))
    }

    /// Returns a function that adds the replicas' addresses to a heartbeat's answer if they differ from those `sent`.
    fn endpoint_updates(self, mut sent: Arc<[Endpoint]>) -> impl FnMut(Answer) -> Answer + Send {
        move |answer| {
            let mut message = answer?;
            if let Some(server_message::Body::Heartbeat(heartbeat)) = &mut message.body {
                let current = self.control.shared_endpoints();
                if current != sent {
                    heartbeat.endpoints = convert::node_endpoints(current.to_vec());
                }
                sent = current;
            }
            Ok(message)
        }
    }

    /// Returns the stream of server messages that follow `Attached`. Dropping the stream stops the reader task via
    /// `guard`.
    fn outgoing(
        self,
        outgoing: Outgoing,
        final_error: FinalError,
        guard: DropGuard,
    ) -> impl Stream<Item = Answer> + Send {
        stream::unfold(Some((self, outgoing, final_error, guard)), |state| async move {
            let (plane, outgoing, final_error, guard) = state?;
            match outgoing.next().await {
                Some(message) => {
                    let message = plane.server_message(message);
                    Some((Ok(message), Some((plane, outgoing, final_error, guard))))
                }
                None => {
                    let word = final_error
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .take()?;
                    Some((Err(word), None))
                }
            }
        })
    }
}

/// The task that reads a node's messages. It owns the session.
struct Reader {
    from: Origin,
    session: Session,
    final_error: FinalError,
}

impl Reader {
    async fn run<S>(self: Box<Self>, mut inbound: S, over: CancellationToken)
    where
        S: Stream<Item = Result<wire::NodeMessage, Broken>> + Send + Unpin,
    {
        loop {
            let message = match over.run_until_cancelled(inbound.next()).await {
                Some(Some(Ok(message))) => message,
                // The response stream was dropped, or the node closed or lost its stream. Returning drops the session,
                // which ends it.
                None | Some(None | Some(Err(Broken::Lost))) => return,
                Some(Some(Err(Broken::Refused(error)))) => return self.end(error),
            };
            let received = match &message.body {
                // Fast path: most messages are heartbeats.
                Some(Body::Heartbeat(heartbeat)) => {
                    if let Some(usage) = heartbeat.usage {
                        self.session.report_link(usage);
                    }
                    self.session
                        .heartbeat(&self.from.peer, &message.device_id, heartbeat.sequence)
                }
                // Boxed, because an idle session would otherwise keep the memory of this large future.
                _ => match over.run_until_cancelled(Box::pin(self.take(message))).await {
                    Some(received) => received,
                    None => return,
                },
            };
            if let Err(error) = received {
                return self.end(error);
            }
        }
    }

    async fn take(&self, message: wire::NodeMessage) -> Result<(), Error> {
        let protocol = |cause| Error::from(Refusal::Protocol { cause });
        let inbound = match message.body {
            Some(Body::Heartbeat(heartbeat)) => Inbound::Heartbeat {
                sequence: heartbeat.sequence,
            },
            Some(Body::Ack(ack)) => Inbound::Ack {
                dispatch_id: ack.dispatch_id,
                epoch: ack.epoch,
            },
            Some(Body::Result(result)) => Inbound::Result(completion(result)),
            Some(Body::Register(request)) => Inbound::Register(registration(request)?),
            Some(Body::Mediation(mediation)) => Inbound::Mediation {
                dispatch_id: mediation.dispatch_id,
                epoch: mediation.epoch,
                waiting: mediation.waiting,
                request_id: mediation.request_id,
                prompt: mediation.prompt,
                host: mediation.host,
            },
            Some(Body::Leave(_)) => Inbound::Leave,
            Some(Body::MoveReady(ready)) => Inbound::MoveReady(ready.replica_id),
            Some(Body::TrustAck(ack)) => {
                return self
                    .session
                    .trusts(&self.from.peer, &message.device_id, ack.generation);
            }
            Some(Body::Progress(progress)) => Inbound::Output(Output {
                dispatch_id: progress.dispatch_id,
                epoch: progress.epoch,
                attempt: progress.attempt,
                first: 0,
                lines: Vec::new(),
                progress: Some((progress.percent, progress.message)),
            }),
            Some(Body::LogLines(lines)) => Inbound::Output(Output {
                dispatch_id: lines.dispatch_id,
                epoch: lines.epoch,
                attempt: lines.attempt,
                first: lines.first,
                lines: lines.lines,
                progress: None,
            }),
            Some(Body::Attach(_)) => return Err(protocol("a session can be attached only once")),
            Some(Body::Worker(message)) => Inbound::Worker(worker::inbound(message)?),
            None => return Err(protocol("a message without a body")),
        };
        self.session
            .receive(&self.from.peer, &message.device_id, inbound)
            .await
    }

    /// Ends the session after an invalid message. The node receives a goodbye message and then the error.
    fn end(&self, error: Error) {
        *self.final_error.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
        self.session.refuse();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_session_keeps_a_small_task() {
        fn size<A, B, C, F>(_: fn(A, B, C) -> F) -> usize {
            size_of::<F>()
        }
        let bytes = size(Reader::run::<stream::BoxStream<'static, _>>);
        assert!(bytes <= 1_024, "{bytes} bytes: box what is needed only briefly");
    }
}
