//! [`PeerTransport`] is the interface between Raft and the network. [`PeerHandler`] serves application requests.
//!
//! Production uses `transport` (gRPC over mTLS) and the simulation uses a message bus. Message bodies are opaque here;
//! `network` and `service` decode and validate them. An implementation must guarantee that a response comes from the
//! addressed replica, that the service learns the caller's authenticated id, that streams keep their order, and that a
//! request that was never sent fails with [`PeerError::Unreachable`].

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;

use crate::transport::AddressBook;

/// A stream of message bodies received from a peer.
pub type Bodies = BoxStream<'static, Result<Bytes, PeerError>>;

/// A class of peer traffic. Each lane has its own connection, so that bulk data never delays heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Log entries.
    Replication,
    /// Heartbeats: one empty append request and its response.
    Heartbeat,
    /// Snapshots.
    Snapshot,
    /// Unary requests.
    Call,
    /// Commands for the leader.
    Forward,
}

/// The kind of a unary request, for metrics and tracing. The receiver dispatches on the body instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Method {
    /// A request for a vote.
    Vote,
    /// A pre-vote: asks whether a vote would be granted.
    PreVote,
    /// A leadership transfer.
    Transfer,
    /// A forwarded command.
    Propose,
    /// Asks the leader which index a linearizable read must wait for.
    ReadIndex,
    /// An application request for the [`PeerHandler`].
    Application,
    /// Exchanges progress and state hashes, to detect rollback and divergence.
    Recall,
    /// Asks from where a broken snapshot transfer can resume.
    SnapshotPosition,
}

/// The reason why a replica rejected a peer's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Refusal {
    /// The caller belongs to another cluster.
    WrongCluster,
    /// The call was meant for another replica.
    WrongReplica,
    /// The caller's claimed replica id does not match its certificate.
    Impostor,
    /// The body cannot be decoded.
    Malformed,
    /// The replica is stopping.
    Stopped,
    /// The receiver has no handler for this request.
    Unsupported,
    /// The caller was removed from the cluster.
    Removed,
}

/// The error returned by a request to another replica.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The request never reached the peer, so it had no effect.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The request was sent but the response was lost, so its effect is unknown.
    #[error("the response was lost: {0}")]
    Lost(String),
    /// No response arrived in time, so the request's effect is unknown.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The peer rejected the request.
    #[error("refused ({refusal}): {message}")]
    Refused {
        /// The reason for the rejection.
        refusal: Refusal,
        /// A human-readable description.
        message: String,
    },
}

impl PeerError {
    /// The error returned to a replica that was removed from the cluster.
    pub(crate) fn removed(id: u64) -> PeerError {
        let message = format_args!("replica {id} was removed from the cluster; stop it");
        PeerError::refused(Refusal::Removed, message)
    }

    pub(crate) fn refused(refusal: Refusal, message: impl fmt::Display) -> PeerError {
        PeerError::Refused {
            refusal,
            message: message.to_string(),
        }
    }
}

/// Sends opaque messages to other replicas.
pub trait PeerTransport: Send + Sync + 'static {
    /// Sends one request and waits up to `timeout` for the response.
    fn call(
        &self,
        to: u64,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>>;

    /// Opens a bidirectional stream of ordered AppendEntries requests or, on [`Lane::Forward`], of commands. Either
    /// side can close it. A release without [`Lane::Forward`] rejects that lane with [`Refusal::Unsupported`].
    fn stream(
        &self,
        to: u64,
        lane: Lane,
        requests: BoxStream<'static, Bytes>,
    ) -> BoxFuture<'static, Result<Bodies, PeerError>>;

    /// Streams the frames of a snapshot and returns the single response that follows the last frame.
    fn snapshot(
        &self,
        to: u64,
        frames: BoxStream<'static, Bytes>,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>>;

    /// Reports that a stream has timed out, so that the next one need not use the same connection.
    fn report_stall(&self, to: u64, lane: Lane) {
        let _ = (to, lane);
    }

    /// Whether a replica's process has certainly exited, because its host refuses connections. A timeout does not
    /// count.
    fn is_gone(&self, id: u64) -> BoxFuture<'static, bool> {
        let _ = id;
        Box::pin(std::future::ready(false))
    }

    /// The transport's address book, if it uses addresses.
    fn address_book(&self) -> Option<Arc<AddressBook>> {
        None
    }
}

/// The application's side of the peer protocol. It serves other replicas' [`crate::Replica::call_peer`] requests and
/// knows which replicas were removed.
pub trait PeerHandler: Send + Sync + 'static {
    /// Whether to accept commands and application requests from replica `from`. Raft messages skip this check, because
    /// a removed leader must still transfer leadership.
    fn admits(&self, from: u64) -> bool {
        let _ = from;
        true
    }

    /// Handles an application request from replica `from`.
    fn handle(&self, from: u64, topic: String, body: Bytes) -> BoxFuture<'static, Result<Bytes, PeerError>>;
}
