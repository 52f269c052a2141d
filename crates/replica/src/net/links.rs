//! [`Links`] holds the state shared by the client and server sides of the peer protocol: this replica's identity, the
//! transport, and the validation of each message's origin.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use palyra_proto::peer::v1 as wire;
use palyra_state::Envelope;
use prost::Message;
use tokio::sync::watch;

use crate::Replica;
use crate::net::isolation::{self, IsolatingTransport, Isolation};
use crate::net::peer::{Method, PeerError, PeerTransport, Refusal};
use crate::raft::types::{Membership, Metrics, TypeConfig};
use crate::request::rounds::Rounds;
use crate::safety::freshness::Freshness;
use crate::safety::log_clock::LogClock;
use crate::store::meta::Identity;
use crate::transport::AddressBook;

/// A watch on Raft's metrics.
pub(crate) type MetricsReceiver = openraft::alias::WatchReceiverOf<TypeConfig, Metrics>;

impl Replica {
    /// The transport's address book, if it uses addresses.
    #[must_use]
    pub fn address_book(&self) -> Option<Arc<AddressBook>> {
        self.core.links.transport.address_book()
    }

    /// Sends a command directly to replica `to`, and returns true if `to` is the leader and committed it. Use this only
    /// after this replica's address has changed, when the leader cannot reach it. Otherwise use [`Replica::propose`].
    pub fn hand_to(&self, to: u64, envelope: &Envelope, limit: Duration) -> BoxFuture<'_, bool> {
        use wire::propose_response::Outcome;
        let envelope = Bytes::from(envelope.encode());
        async move {
            let body = wire::request::Body::Propose(wire::ProposeRequest { envelope });
            let answer = self.core.links.call(to, Method::Propose, body, limit).await;
            let outcome = match answer {
                Ok(wire::response::Body::Propose(response)) => response.outcome,
                _ => None,
            };
            matches!(outcome, Some(Outcome::Committed(_)))
        }
        .boxed()
    }
}

/// State shared by the network client, the peer service and the replica. Raft owns it, so it holds no Raft handle.
pub(crate) struct Links {
    pub(crate) me: Identity,
    pub(crate) transport: Arc<dyn PeerTransport>,
    pub(super) isolation: Isolation,
    pub(crate) freshness: Freshness,
    pub(crate) rounds: Rounds,
    pub(crate) clock: Arc<LogClock>,
    /// The maximum bytes of keys and values in one snapshot chunk.
    pub(crate) chunk_bytes: usize,
    /// Index of the last entry that is applied here.
    applied: watch::Receiver<u64>,
    metrics: OnceLock<MetricsReceiver>,
}

impl Links {
    pub(crate) fn new(
        me: Identity,
        transport: Arc<dyn PeerTransport>,
        applied: watch::Receiver<u64>,
        clock: Arc<LogClock>,
        chunk_bytes: usize,
    ) -> Links {
        let isolation = Isolation::default();
        Links {
            me,
            transport: Arc::new(IsolatingTransport {
                inner: transport,
                isolation: isolation.clone(),
            }),
            isolation,
            freshness: Freshness::new(),
            rounds: Rounds::default(),
            clock,
            chunk_bytes,
            applied,
            metrics: OnceLock::new(),
        }
    }

    /// Supplies Raft's metrics, after Raft has been built.
    pub(crate) fn connect(&self, metrics: MetricsReceiver) {
        // Ignore the error, because a second call would pass the same receiver.
        let _ = self.metrics.set(metrics);
    }

    /// This replica's current membership configuration.
    pub(crate) fn members(&self) -> Membership {
        // Clone immediately, because holding a reference would block Raft's core task.
        let stored = self
            .metrics
            .get()
            .map(|metrics| metrics.borrow_watched().membership_config.clone());
        stored
            .map(|stored| stored.membership().clone())
            .unwrap_or_default()
    }

    /// Whether `commit` has reached the applied index, and so includes every write that this leader acknowledged.
    pub(crate) fn covers_answers(&self, commit: u64) -> bool {
        commit >= *self.applied.borrow()
    }

    pub(crate) fn origin(&self, to: u64) -> wire::Origin {
        wire::Origin {
            cluster_id: Bytes::copy_from_slice(&self.me.cluster_id.to_bytes()),
            from: self.me.replica_id,
            to,
        }
    }

    /// Checks that a message comes from this cluster and the authenticated replica `from`, and is addressed to us.
    pub(crate) fn check(&self, from: u64, origin: Option<&wire::Origin>) -> Result<(), PeerError> {
        if self.isolation.is_active() {
            return Err(PeerError::refused(Refusal::Stopped, isolation::CAUSE));
        }
        let Some(origin) = origin else {
            return Err(PeerError::refused(
                Refusal::Malformed,
                "the message has no origin",
            ));
        };
        if origin.cluster_id[..] != self.me.cluster_id.to_bytes() {
            let theirs = palyra_state::Id::from_slice(&origin.cluster_id)
                .map_or_else(|| "no id".to_owned(), |id| id.to_string());
            return Err(PeerError::refused(
                Refusal::WrongCluster,
                format_args!(
                    "replica {} belongs to cluster {theirs}, this is {}",
                    origin.from, self.me
                ),
            ));
        }
        if origin.to != self.me.replica_id {
            return Err(PeerError::refused(
                Refusal::WrongReplica,
                format_args!("the message is for replica {}, this is {}", origin.to, self.me),
            ));
        }
        if origin.from != from || from == self.me.replica_id {
            return Err(PeerError::refused(
                Refusal::Impostor,
                format_args!(
                    "the message claims to be from replica {}, but the certificate is replica {from}'s",
                    origin.from
                ),
            ));
        }
        Ok(())
    }

    /// Checks that the vote in a message is the sender's own.
    pub(crate) fn check_vote(from: u64, vote: &crate::raft::types::Vote) -> Result<(), PeerError> {
        if vote.leader_id.node_id == from {
            return Ok(());
        }
        Err(PeerError::refused(
            Refusal::Impostor,
            format_args!("replica {from} sent a vote of replica {}", vote.leader_id.node_id),
        ))
    }

    /// Sends one request to another replica and returns its response.
    pub(crate) async fn call(
        &self,
        to: u64,
        method: Method,
        body: wire::request::Body,
        timeout: Duration,
    ) -> Result<wire::response::Body, PeerError> {
        if to == self.me.replica_id {
            return Err(PeerError::Unreachable(
                "a replica does not call itself".to_owned(),
            ));
        }
        let request = wire::Request {
            origin: Some(self.origin(to)),
            body: Some(body),
        };
        let answer = self
            .transport
            .call(to, method, request.encode_to_vec().into(), timeout)
            .await?;
        wire::Response::decode(answer)
            .ok()
            .and_then(|response| response.body)
            .ok_or_else(|| PeerError::Lost(format!("cannot decode the response of replica {to}")))
    }
}
