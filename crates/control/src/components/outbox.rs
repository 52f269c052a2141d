//! [`Outbox`]: the bounded queue of messages for one node session. Also the message types, and [`End`], the reasons for
//! closing a session.
//!
//! An assignment is queued as an id and its payload is read when it is sent, so a stalled node costs a few bytes per
//! job. Queueing never blocks: a full outbox closes the session instead. A closed outbox yields one goodbye and nothing
//! after it. Queued messages are delivered before the goodbye only on a graceful close.

use std::collections::VecDeque;
use std::fmt;
use std::sync::MutexGuard;
use std::time::Duration;

use bytes::Bytes;
use palyra_platform::{self as platform, Instant};
use palyra_proto::common::v1::WriteInfo;
use palyra_proto::stream::v1::Dial;
use palyra_state::Id;
use tokio::sync::Notify;

use crate::base::pace::Pace;
use crate::base::sync::Mutex;
use crate::components::worker_messages::{ChunkAsk, ToWorker};

/// Why a session or connection ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum End {
    /// The stream ended on the node's side.
    Disconnected,
    /// A newer session of the same device replaced this one.
    Superseded,
    /// The device, operator or certificate was revoked.
    Revoked,
    /// The certificate has expired or, by this replica's clock, is not valid yet.
    Expired,
    /// A newer certificate for the same identity is in use.
    #[strum(serialize = "certificate_superseded")]
    Replaced,
    /// No heartbeat for too long.
    Silent,
    /// The node does not read its messages fast enough.
    SlowReader,
    /// This replica is cut off from the quorum.
    Stale,
    /// This replica is shutting down.
    Draining,
    /// The node has accepted an offer to move to a replica with fewer sessions.
    Moved,
    /// The node is changing its connection, for a new certificate or a better transport.
    Reconnecting,
    /// The node broke the protocol.
    Protocol,
    /// The node announced that it is shutting down.
    Left,
    /// The leader closed the session, because this replica was silent for too long.
    Lost,
}

impl End {
    /// Returns the stable name that is used in the `Goodbye` message and in the journal.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns the human-readable reason.
    #[must_use]
    pub fn message(self) -> &'static str {
        match self {
            End::Disconnected => "the stream ended",
            End::Superseded => "a newer session of this device replaced this one",
            End::Revoked => "the device or its certificate is revoked",
            End::Expired => "the certificate is not valid at this time; reconnect with a new one",
            End::Replaced => "a newer certificate of this identity is in use; this one is superseded",
            End::Silent => "no heartbeat arrived for too long",
            End::SlowReader => "the node did not read its messages for too long",
            End::Stale => "this replica is cut off from the others; connect to another",
            End::Draining => "this replica is shutting down; connect to another",
            End::Moved => "another replica has fewer sessions; attach there",
            End::Reconnecting => "the node is changing its connection",
            End::Protocol => "a message violated the session protocol",
            End::Left => "the node is shutting down",
            End::Lost => "the cluster has closed this session; attach again",
        }
    }

    /// Whether the queued messages are dropped and the connection is closed as well.
    pub(crate) fn drops_queue(self) -> bool {
        matches!(
            self,
            End::SlowReader | End::Silent | End::Revoked | End::Expired | End::Replaced
        )
    }

    /// Whether the replicated state already records the session as closed, so that no detach has to be committed.
    pub(crate) fn is_settled(self) -> bool {
        matches!(self, End::Superseded | End::Revoked | End::Lost)
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A job for the node to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// The dispatch.
    pub dispatch_id: Id,
    /// The epoch of the session that the job is assigned to.
    pub epoch: u64,
    /// The capability to run.
    pub capability: String,
    /// The job's input, as JSON.
    pub payload: Bytes,
    /// `once` or `idempotent`.
    pub effect: &'static str,
    /// The job's deadline, in Unix milliseconds.
    pub deadline_at_ms: u64,
    /// Milliseconds until the deadline, by this replica's clock.
    pub remaining_ms: u64,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// The job's files, if its capability declares any.
    pub files: Option<Box<palyra_proto::files::v1::JobFiles>>,
    /// The settings and the secrets' values for a deployment's job; otherwise empty. Never log it.
    pub configuration: Bytes,
    /// Whether the result may have a service's output, which replicas before 0.5 would show to viewers.
    pub takes_service_output: bool,
}

/// The response to a result that the node reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResultAnswer {
    /// The dispatch.
    pub dispatch_id: Id,
    /// Whether the result was committed.
    pub accepted: bool,
    /// Code of the refusal; empty when accepted.
    pub error_code: String,
    /// The message of the refusal; empty when accepted.
    pub error_message: String,
    /// Whether the node should resend the result with the same request id. Otherwise it discards the result.
    pub retry: bool,
    /// The result was only recorded, because the dispatch had already ended.
    pub late: bool,
    /// Whether the node may return to its idle heartbeat interval.
    pub may_rest: bool,
}

/// The response to a registration sent in a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisterAnswer {
    /// The request id that the node sent.
    pub request_id: String,
    /// The registration's generation and log entry, or the refusal.
    pub outcome: Result<(u64, WriteInfo), Failed>,
}

/// A refusal that is sent to a node in its session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failed {
    /// The stable error code.
    pub code: String,
    /// The human-readable message.
    pub message: String,
    /// Whether the node should retry with the same request id.
    pub retry: bool,
}

/// A message to the node.
#[derive(Debug, Clone, PartialEq)]
pub enum Outbound {
    /// A job to run.
    Assignment(Assignment),
    /// Acknowledges a heartbeat.
    Heartbeat {
        /// The heartbeat's sequence number.
        sequence: u64,
    },
    /// The response to a result.
    Result(ResultAnswer),
    /// The response to a registration.
    Registered(Box<RegisterAnswer>),
    /// Tells the node to stop a job, whose result is no longer wanted.
    Cancel {
        /// The dispatch.
        dispatch_id: Id,
        /// Why the job is cancelled.
        reason: String,
        /// The session epoch and attempt number. Set only if the job is unfinished and the node must report its
        /// outcome.
        confirm: Option<(u64, u32)>,
    },
    /// A new trust bundle. The node must store it before acknowledging it.
    Trust(TrustUpdate),
    /// An operator wants the node to change its certificate and key now.
    Rotate {
        /// The log index of the request, by which the node recognises a repeat.
        index: u64,
        /// The operator's reason.
        reason: String,
        /// When the rotation becomes overdue, in Unix milliseconds.
        deadline_at_ms: u64,
    },
    /// A message for the node in its role as a worker.
    Worker(Box<ToWorker>),
    /// Asks the node to connect to a replica for a byte stream.
    Dial(Box<Dial>),
    /// Tells the node to delete the secrets with these sources.
    Forget(Vec<String>),
    /// Offers the node a move to this replica.
    Move(u64),
    /// The last message of a session that is closed.
    Goodbye {
        /// Why the session is closed.
        end: End,
        /// When the node should reconnect.
        pace: Pace,
        /// The replica that the node should try first; 0 for any.
        to: u64,
    },
}

/// A trust bundle for a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustUpdate {
    /// The bundle's generation number.
    pub generation: u64,
    /// The root CA certificates in DER, starting with the root that currently signs.
    pub roots: Vec<Vec<u8>>,
}

/// A message in its queued form, without payloads.
#[derive(Debug, Clone)]
pub(crate) enum Waiting {
    Assign(Id),
    Heartbeat(u64),
    Result(ResultAnswer),
    Registered(Box<RegisterAnswer>),
    Cancel {
        dispatch_id: Id,
        reason: String,
        confirm: Option<(u64, u32)>,
    },
    Rotate {
        index: u64,
        reason: String,
        deadline_at_ms: u64,
    },
    Trust,
    Worker(Box<ToWorker>),
    /// A lease offer, which is read from the state when it is sent.
    Offer(Id),
    Chunk(Box<ChunkAsk>),
    Dial(Box<Dial>),
    Forget(Vec<String>),
    Move(u64),
}

/// The result of reading from an [`Outbox`].
#[derive(Debug)]
pub(crate) enum Taken {
    Message(Waiting),
    Goodbye(End),
    Over,
}

#[derive(Debug, Default)]
struct Queue {
    queue: VecDeque<(Instant, Waiting)>,
    end: Option<(End, Instant)>,
    said_goodbye: bool,
}

/// The queue of messages from the control plane to one session.
#[derive(Debug)]
pub(crate) struct Outbox {
    inside: Mutex<Queue>,
    arrived: Notify,
    limit: usize,
}

impl Outbox {
    pub(crate) fn new(limit: usize) -> Outbox {
        Outbox {
            inside: Mutex::new(Queue::default()),
            arrived: Notify::new(),
            limit,
        }
    }

    /// Queues a message. Returns false if the outbox is full. A closed outbox drops the message and returns true.
    pub(crate) fn put(&self, message: Waiting) -> bool {
        let mut inside = self.inside.lock();
        if inside.end.is_some() {
            return true;
        }
        if inside.queue.len() >= self.limit {
            return false;
        }
        // If the node reads slowly, keep only the newest heartbeat in the queue.
        if matches!(message, Waiting::Heartbeat(_)) {
            inside
                .queue
                .retain(|(_, waiting)| !matches!(waiting, Waiting::Heartbeat(_)));
        }
        inside.queue.push_back((platform::now(), message));
        drop(inside);
        self.arrived.notify_one();
        true
    }

    /// Closes the outbox and drops its messages. Returns false if it was already closed; the first reason is kept.
    pub(crate) fn close(&self, end: End) -> bool {
        let mut inside = self.inside.lock();
        if inside.end.is_none() || end.drops_queue() {
            inside.queue.clear();
        }
        self.end_with(inside, end)
    }

    /// Closes the outbox gracefully: the queued messages are sent before the goodbye. Returns false if it was already
    /// closed.
    pub(crate) fn finish(&self, end: End) -> bool {
        self.end_with(self.inside.lock(), end)
    }

    fn end_with(&self, mut inside: MutexGuard<'_, Queue>, end: End) -> bool {
        if inside.end.is_some() {
            return false;
        }
        inside.end = Some((end, platform::now()));
        drop(inside);
        self.arrived.notify_waiters();
        self.arrived.notify_one();
        true
    }

    pub(crate) fn end(&self) -> Option<End> {
        self.inside.lock().end.map(|(end, _)| end)
    }

    /// Returns the reason for closing, once only the goodbye is left to send.
    pub(crate) fn is_over(&self) -> Option<End> {
        let inside = self.inside.lock();
        let end = inside.end.filter(|_| inside.queue.is_empty());
        end.map(|(end, _)| end)
    }

    /// Returns how long ago the outbox was closed, or `None` if it is open.
    pub(crate) fn ended_for(&self) -> Option<Duration> {
        self.inside.lock().end.map(|(_, at)| at.elapsed())
    }

    /// How long the oldest message has been waiting.
    pub(crate) fn stalled(&self) -> Duration {
        self.inside
            .lock()
            .queue
            .front()
            .map_or(Duration::ZERO, |(since, _)| since.elapsed())
    }

    /// Returns the next message if there is one, without waiting.
    pub(crate) fn try_take(&self) -> Option<Taken> {
        let mut inside = self.inside.lock();
        if let Some((_, message)) = inside.queue.pop_front() {
            return Some(Taken::Message(message));
        }
        let (end, _) = inside.end?;
        if inside.said_goodbye {
            return Some(Taken::Over);
        }
        inside.said_goodbye = true;
        Some(Taken::Goodbye(end))
    }

    /// Waits for the next message.
    pub(crate) async fn take(&self) -> Taken {
        loop {
            let arrived = self.arrived.notified();
            if let Some(taken) = self.try_take() {
                return taken;
            }
            arrived.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn full_outbox_rejects_messages_and_sends_one_goodbye_when_closed() {
        let outbox = Outbox::new(2);
        assert!(outbox.put(Waiting::Assign(Id::ZERO)));
        assert!(outbox.put(Waiting::Assign(Id::ZERO)));
        assert!(!outbox.put(Waiting::Assign(Id::ZERO)));
        assert!(outbox.close(End::SlowReader));
        assert!(!outbox.close(End::Silent), "the first reason stays");
        assert!(matches!(outbox.take().await, Taken::Goodbye(End::SlowReader)));
        assert!(matches!(outbox.take().await, Taken::Over));
    }

    #[tokio::test]
    async fn graceful_close_delivers_queued_messages_unless_node_is_revoked() {
        let outbox = Outbox::new(8);
        assert!(outbox.put(Waiting::Assign(Id::ZERO)) && outbox.put(Waiting::Assign(Id::ZERO)));
        assert!(outbox.finish(End::Draining));
        assert!(outbox.put(Waiting::Trust), "what comes later is swallowed");
        assert_eq!((outbox.end(), outbox.is_over()), (Some(End::Draining), None));
        assert!(!outbox.close(End::Protocol));
        assert!(matches!(outbox.take().await, Taken::Message(Waiting::Assign(_))));
        assert!(!outbox.close(End::Revoked), "the first reason stays");
        assert!(matches!(outbox.take().await, Taken::Goodbye(End::Draining)));
        assert_eq!(outbox.is_over(), Some(End::Draining));
    }

    #[tokio::test]
    async fn outbox_keeps_only_the_newest_heartbeat() {
        let outbox = Outbox::new(8);
        for sequence in 1..=20 {
            assert!(outbox.put(Waiting::Heartbeat(sequence)));
        }
        assert!(matches!(
            outbox.take().await,
            Taken::Message(Waiting::Heartbeat(20))
        ));
        assert!(outbox.try_take().is_none());
    }
}
