//! [`PeerService`] is the server side of the peer protocol. It decodes requests, passes them to Raft and responds.
//!
//! The transport identifies the caller by its certificate. Each message also names its sender, cluster and recipient,
//! and all must match before Raft sees it. A message that fails to decode closes its stream, because skipping it would
//! leave a gap that the sender does not know about.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use palyra_platform as platform;
use palyra_proto::peer::v1 as wire;
use prost::Message;
use wire::{request, response};

use crate::MutexExt;
use crate::net::links::Links;
use crate::net::network::own_commit;
use crate::net::peer::{Bodies, PeerError, Refusal};
use crate::raft::core::Core;
use crate::raft::types::{AppendResult, Entry, LogId, TypeConfig, Vote};
use crate::request::forward_session;
use crate::request::propose::Attempt;
use crate::request::rounds::Urgency;
use crate::store::codec::{self, Malformed};
use crate::store::machine::SnapshotData;
use crate::store::snapshot;

/// The longest time for which the reply to a bare commit index waits for the next reply.
const NEXT_REPLY: Duration = Duration::from_millis(5);

/// Serves requests from other replicas. Cheap to clone.
#[derive(Clone)]
pub struct PeerService {
    core: Arc<Core>,
}

pub(crate) fn malformed(error: impl std::fmt::Display) -> PeerError {
    PeerError::refused(Refusal::Malformed, error)
}

impl From<Malformed> for PeerError {
    fn from(error: Malformed) -> Self {
        malformed(error)
    }
}

fn stopped(error: impl std::fmt::Display) -> PeerError {
    PeerError::refused(Refusal::Stopped, error)
}

/// The leader's commit index, quorum age and time from an append request. Used only once Raft accepts the request.
struct Claim {
    commit: Option<u64>,
    age_ms: Option<u64>,
    echo: Option<u64>,
    log_ms: Option<u64>,
    has_entries: bool,
}

/// State shared by the request and response halves of an append stream.
#[derive(Default)]
struct Exchange {
    /// The sender ended the stream, or Raft rejected a request. Any other end can mean that the sender has exited.
    closed_in_order: AtomicBool,
    claims: Mutex<VecDeque<Claim>>,
    broken: Mutex<Option<PeerError>>,
}

/// The requests of an append stream from replica `from`.
struct AppendRequests {
    core: Arc<Core>,
    from: u64,
    bodies: Bodies,
    exchange: Arc<Exchange>,
}

impl AppendRequests {
    async fn next(mut self) -> Option<(AppendEntriesRequest<TypeConfig>, Self)> {
        let Some(body) = self.bodies.next().await else {
            self.exchange.close_in_order();
            return None;
        };
        let request = body.and_then(|body| decode_append(&self.core.links, self.from, body));
        match request.and_then(|request| agreed(&self.core, request)) {
            Ok((request, claim)) => {
                self.exchange.push(claim);
                Some((request, self))
            }
            Err(error) => {
                self.exchange.fail(error);
                None
            }
        }
    }
}

impl Drop for AppendRequests {
    /// A broken connection does not always show as an error among the requests: if the transport drops the responses
    /// first, openraft drops the requests unread.
    fn drop(&mut self) {
        if !self.exchange.closed_in_order.load(Ordering::Acquire) {
            self.core.cut_off(self.from);
        }
    }
}

impl Exchange {
    fn close_in_order(&self) {
        self.closed_in_order.store(true, Ordering::Release);
    }

    fn push(&self, claim: Claim) {
        self.claims.locked().push_back(claim);
    }

    fn pop(&self) -> Option<Claim> {
        self.claims.locked().pop_front()
    }

    fn fail(&self, error: PeerError) {
        *self.broken.locked() = Some(error);
    }

    fn take_failure(&self) -> Option<PeerError> {
        self.broken.locked().take()
    }
}

impl PeerService {
    pub(crate) fn new(core: Arc<Core>) -> PeerService {
        PeerService { core }
    }

    fn links(&self) -> &Links {
        &self.core.links
    }

    /// Handles one unary request from replica `from`.
    ///
    /// # Errors
    /// [`PeerError::Refused`] if the message has the wrong sender or recipient, or fails to decode.
    pub fn handle_call(&self, from: u64, body: Bytes) -> BoxFuture<'_, Result<Bytes, PeerError>> {
        self.answer_call(from, body).boxed()
    }

    async fn answer_call(&self, from: u64, body: Bytes) -> Result<Bytes, PeerError> {
        let message = wire::Request::decode(body).map_err(malformed)?;
        self.links().check(from, message.origin.as_ref())?;
        let body = message
            .body
            .ok_or_else(|| malformed("the request is empty, or of a kind not known here"))?;
        let answer = match body {
            request::Body::Vote(asked) => response::Body::Vote(self.vote(from, asked, false).await?),
            request::Body::PreVote(asked) => response::Body::Vote(self.vote(from, asked, true).await?),
            request::Body::Transfer(asked) => response::Body::Transfer(self.transfer(from, asked).await?),
            request::Body::Propose(asked) => {
                self.core.check_admitted(from)?;
                response::Body::Propose(self.propose(asked).await?)
            }
            request::Body::ReadIndex(_) => response::Body::ReadIndex(self.read_index().await?),
            request::Body::Application(asked) => {
                self.core.check_admitted(from)?;
                let _span = platform::trace::Span::remote("peer.answer", &asked.traceparent);
                let answer = self.core.handle_application(from, asked.topic, asked.body);
                response::Body::Application(answer.await?)
            }
            request::Body::Recall(asked) => {
                // Skip the removal check for voters: a rejection would stop one that may be needed to commit its
                // removal.
                if !self.core.has_vote(from) {
                    self.core.check_admitted(from)?;
                }
                response::Body::Recall(self.core.exchange_progress(from, &asked).await)
            }
            request::Body::SnapshotPosition(_) => {
                response::Body::SnapshotPosition(self.core.incoming.position().await)
            }
        };
        Ok(wire::Response { body: Some(answer) }.encode_to_vec().into())
    }

    async fn vote(
        &self,
        from: u64,
        asked: wire::VoteRequest,
        pre: bool,
    ) -> Result<wire::VoteResponse, PeerError> {
        let vote = codec::need_vote(asked.vote.as_ref())?;
        Links::check_vote(from, &vote)?;
        let raft = &self.core.raft;
        // The wire has only a flag, and openraft wants the leader that authorised the transfer. A successor campaigns
        // in the term after its predecessor's, so a late transfer from an earlier term does not override the lease.
        let own = raft.server_metrics().borrow_watched().vote;
        let is_next_term = vote.leader_id.term.checked_sub(1) == Some(own.leader_id.term);
        let request = VoteRequest {
            vote,
            last_log_id: codec::to_maybe_log_id(asked.last.as_ref()),
            leadership_transfer_from: (asked.leadership_transfer && is_next_term).then_some(own),
        };
        let answer = if pre {
            raft.pre_vote(request).await
        } else {
            raft.vote(request).await
        };
        let answer = answer.map_err(stopped)?;
        Ok(wire::VoteResponse {
            vote: Some(codec::vote(&answer.vote)),
            last: codec::maybe_log_id(answer.last_log_id.as_ref()),
            granted: answer.vote_granted,
            log_ms: self.core.machine.clock().shared(platform::boot_ms()),
        })
    }

    async fn transfer(
        &self,
        from: u64,
        asked: wire::TransferRequest,
    ) -> Result<wire::TransferResponse, PeerError> {
        let leader = codec::need_vote(asked.from_leader.as_ref())?;
        Links::check_vote(from, &leader)?;
        let request =
            TransferLeaderRequest::new(leader, asked.to, codec::to_maybe_log_id(asked.last.as_ref()));
        let result = self
            .core
            .raft
            .handle_transfer_leader(request)
            .await
            .map_err(stopped)?;
        Ok(wire::TransferResponse {
            refused: result.err().map(|error| error.to_string()).unwrap_or_default(),
        })
    }

    /// Serves a stream of commands from replica `from`, responding to each when it is decided. A misaddressed or
    /// malformed message closes the stream; commands without a response may or may not have been appended.
    pub fn handle_forward(&self, from: u64, bodies: Bodies) -> Bodies {
        forward_session::serve(self.clone(), from, bodies)
    }

    /// Checks that a message is for us, and from the replica `from`.
    pub(crate) fn check(&self, from: u64, origin: Option<&wire::Origin>) -> Result<(), PeerError> {
        self.links().check(from, origin)
    }

    /// Whether commands from replica `from` are accepted.
    pub(crate) fn admits(&self, from: u64) -> bool {
        self.core.check_admitted(from).is_ok()
    }

    /// Appends a forwarded command if this replica leads. Never forwards it again.
    pub(crate) async fn propose(
        &self,
        asked: wire::ProposeRequest,
    ) -> Result<wire::ProposeResponse, PeerError> {
        use wire::propose_response::Outcome;
        // Validate the command first, because a log entry that cannot be decoded would stop every replica.
        let urgency = Urgency::of(&palyra_state::decode(&asked.envelope).map_err(malformed)?);
        // Each follower limits its own commands, but their sum could still pile up on the leader. Reject at once; the
        // follower retries shortly.
        let room = self.core.room(asked.envelope.len());
        let Ok(_room) = self.core.forwarded.try_acquire_many(room) else {
            return Ok(wire::ProposeResponse {
                outcome: Some(Outcome::NotLeader(0)),
            });
        };
        let outcome = match self.core.propose_here(asked.envelope, urgency).await {
            Attempt::Done { index, answer } => Outcome::Committed(wire::Committed {
                index,
                answer: codec::answer(&answer.reply),
                duplicate: answer.duplicate,
            }),
            Attempt::NotLeader(hint) => Outcome::NotLeader(hint.unwrap_or(0)),
            Attempt::Unknown => Outcome::Unknown(wire::Blank {}),
            Attempt::Stopped => return Err(stopped("the replica is stopping")),
        };
        Ok(wire::ProposeResponse {
            outcome: Some(outcome),
        })
    }

    async fn read_index(&self) -> Result<wire::ReadIndexResponse, PeerError> {
        use wire::read_index_response::Result as Outcome;
        let result = match self.core.read_index_here().await {
            Ok(id) => Outcome::Index(codec::log_id(&id)),
            Err(hint) => Outcome::NotLeader(hint.unwrap_or(0)),
        };
        Ok(wire::ReadIndexResponse { result: Some(result) })
    }

    /// Serves a stream of AppendEntries requests from replica `from`, in order. The stream closes after the first
    /// request that is invalid or that Raft rejects.
    pub fn handle_append(&self, from: u64, bodies: Bodies) -> Bodies {
        let exchange = Arc::new(Exchange::default());
        let requests = AppendRequests {
            core: self.core.clone(),
            from,
            bodies,
            exchange: exchange.clone(),
        };
        let requests = stream::unfold(requests, AppendRequests::next);
        let core = self.core.clone();
        let failed = exchange.clone();
        // Heartbeats have no entries either, and reads wait for their replies. They come on a stream of their own.
        let mut is_replication = false;
        let replies = self.core.raft.stream_append(requests).map(move |result| {
            let result = match result {
                Ok(result) => result,
                Err(fatal) => return (Err(stopped(fatal)), false),
            };
            if result.is_err() {
                exchange.close_in_order();
            }
            let claim = exchange.pop();
            let has_entries = claim.as_ref().is_some_and(|claim| claim.has_entries);
            is_replication |= has_entries;
            let may_wait = is_replication && !has_entries && result.is_ok();
            (Ok(encode_append_reply(&core.links, result, claim)), may_wait)
        });
        let last = stream::once(async move { failed.take_failure() })
            .filter_map(|error| async move { error.map(Err) });
        in_pairs(replies.boxed()).chain(last).boxed()
    }

    /// Receives a snapshot from replica `from`, and responds after installing it.
    ///
    /// # Errors
    /// [`PeerError::Refused`], or the error that broke the stream.
    pub fn handle_snapshot(&self, from: u64, bodies: Bodies) -> BoxFuture<'_, Result<Bytes, PeerError>> {
        self.answer_snapshot(from, bodies).boxed()
    }

    async fn answer_snapshot(&self, from: u64, mut bodies: Bodies) -> Result<Bytes, PeerError> {
        let header = self.snapshot_header(from, &mut bodies).await?;
        let vote = codec::need_vote(header.vote.as_ref())?;
        Links::check_vote(from, &vote)?;
        let meta = header
            .meta
            .as_ref()
            .ok_or_else(|| malformed("a snapshot without position"))?;
        let meta = codec::to_snapshot_meta(meta)?;
        // openraft would panic on a snapshot from a later term than the sender's vote.
        if meta
            .last_log_id
            .is_some_and(|last| last.leader_id > vote.leader_id)
        {
            return Err(malformed("the snapshot's term is later than its sender's vote"));
        }
        self.core.check_agrees(&vote, &meta.last_log_id)?;
        let receiver = self.core.incoming.receive(&header, &mut bodies).await?;
        platform::io_point("snapshot.received").await;
        let data = SnapshotData::Received(receiver.generation());
        let snapshot = openraft::Snapshot { meta, snapshot: data };
        let (raft, guard) = (self.core.raft.clone(), self.core.log.installing());
        // Install in a separate task, so that the guard is held even if the caller disconnects.
        let installed = platform::spawn(async move {
            let answer = raft.install_full_snapshot(vote, snapshot).await;
            drop(guard);
            answer
        });
        let answer = installed.await.map_err(stopped)?.map_err(stopped)?;
        // Raft responds after installing the snapshot, or at once if it does not need it.
        if self.core.machine.generation() != receiver.generation() {
            receiver.discard();
        }
        Ok(wire::SnapshotReply {
            vote: Some(codec::vote(&answer.vote)),
        }
        .encode_to_vec()
        .into())
    }

    async fn snapshot_header(
        &self,
        from: u64,
        bodies: &mut Bodies,
    ) -> Result<wire::SnapshotHeader, PeerError> {
        let first = bodies
            .next()
            .await
            .ok_or_else(|| malformed("an empty snapshot stream"))??;
        let frame = wire::SnapshotFrame::decode(first).map_err(malformed)?.frame;
        let Some(wire::snapshot_frame::Frame::Header(header)) = frame else {
            return Err(malformed("a snapshot must begin with its header"));
        };
        self.links().check(from, header.origin.as_ref())?;
        if header.format != snapshot::FORMAT {
            return Err(malformed(format_args!(
                "the snapshot has format {}, this replica reads {}",
                header.format,
                snapshot::FORMAT
            )));
        }
        Ok(header)
    }
}

/// Lets each reply that may wait share its packet with the next one, if that follows within [`NEXT_REPLY`].
fn in_pairs<T>(replies: BoxStream<'static, (T, bool)>) -> impl Stream<Item = T> {
    let pairs = stream::unfold(replies.fuse(), |mut replies| async move {
        let (first, may_wait) = replies.next().await?;
        let mut second = None;
        if may_wait && let Ok(Some((next, _))) = platform::timeout(NEXT_REPLY, replies.next()).await {
            second = Some(next);
        }
        Some((stream::iter(std::iter::once(first).chain(second)), replies))
    });
    pairs.flatten()
}

type Append = (AppendEntriesRequest<TypeConfig>, Claim);

/// Returns the request unchanged, unless it contradicts an entry that this replica has committed.
fn agreed(core: &Arc<Core>, (request, claim): Append) -> Result<Append, PeerError> {
    let entries = request.entries.iter().map(|entry| &entry.log_id);
    let ids = request.prev_log_id.iter().chain(entries);
    core.check_agrees(&request.vote, ids.chain(&request.leader_commit))?;
    Ok((request, claim))
}

/// Drops a commit position that a later leader than the request's sender has set.
///
/// A leader of release 0.3 or earlier checks that it still leads, and then reads the commit position. If it stalls in
/// between while it loses an election and wins another, it sends an old term's entry with the new term's commit. A
/// lagging follower would commit that entry although it was replaced (openraft issue 2245).
fn valid_commit(vote: &Vote, commit: Option<LogId>) -> Option<LogId> {
    commit.filter(|id| id.leader_id <= vote.leader_id)
}

fn decode_append(links: &Links, from: u64, body: Bytes) -> Result<Append, PeerError> {
    let message = wire::AppendRequest::decode(body).map_err(malformed)?;
    links.check(from, message.origin.as_ref())?;
    let vote: Vote = codec::need_vote(message.vote.as_ref())?;
    Links::check_vote(from, &vote)?;
    let leader_commit = valid_commit(&vote, codec::to_maybe_log_id(message.leader_commit.as_ref()));
    let claim = Claim {
        commit: own_commit(&vote, leader_commit.as_ref()),
        age_ms: message.quorum_age_ms,
        echo: message.echo,
        log_ms: message.log_ms,
        has_entries: !message.entries.is_empty(),
    };
    let entries = message
        .entries
        .into_iter()
        .map(codec::to_entry)
        .collect::<Result<Vec<_>, _>>()?;
    let prev_log_id = codec::to_maybe_log_id(message.prev.as_ref());
    in_sequence(prev_log_id.as_ref(), &entries)?;
    let request = AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit,
    };
    Ok((request, claim))
}

/// Checks that the entry indexes are consecutive. openraft does not, so a gap would stay in the log.
fn in_sequence(prev: Option<&LogId>, entries: &[Entry]) -> Result<(), PeerError> {
    let mut next = prev.map_or(Some(0), |id| id.index.checked_add(1));
    for entry in entries {
        let index = entry.log_id.index;
        if next != Some(index) {
            return Err(malformed(format_args!(
                "entry {index} does not follow the one before it"
            )));
        }
        next = index.checked_add(1);
    }
    Ok(())
}

fn encode_append_reply(links: &Links, result: AppendResult, claim: Option<Claim>) -> Bytes {
    use wire::append_reply::Result as Outcome;
    // Use the request's quorum age and log time only if its sender is still the leader.
    if let Some(claim) = claim.filter(|_| !matches!(result, Err(AppendError::HigherVote(_)))) {
        links.freshness.note_leader(platform::boot_ms());
        if let (Some(commit), Some(echo), Some(age)) = (claim.commit, claim.echo, claim.age_ms) {
            links.freshness.heard(commit, echo, age);
        }
        if let Some(log_ms) = claim.log_ms {
            links.clock.heard(log_ms, platform::boot_ms());
        }
    }
    let result = match result {
        Ok(matched) => Outcome::Matched(wire::Matched {
            log_id: codec::maybe_log_id(matched.as_ref()),
        }),
        Err(AppendError::Conflict { log_id, .. }) => Outcome::Conflict(codec::log_id(&log_id)),
        Err(AppendError::HigherVote(vote)) => Outcome::HigherVote(codec::vote(&vote)),
    };
    wire::AppendReply {
        result: Some(result),
        stamp: links.freshness.stamp(platform::boot_ms()),
    }
    .encode_to_vec()
    .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_reply_that_may_wait_is_held_until_the_next_one_or_the_limit() {
        let (sender, replies) = futures::channel::mpsc::unbounded();
        let mut sent = in_pairs(replies.boxed()).boxed();
        let reply = |number: u8, may_wait: bool| assert!(sender.unbounded_send((number, may_wait)).is_ok());

        reply(1, false);
        assert_eq!(sent.next().now_or_never(), Some(Some(1)));

        reply(2, true);
        assert_eq!(sent.next().now_or_never(), None);
        reply(3, true);
        assert_eq!(sent.next().now_or_never(), Some(Some(2)));
        assert_eq!(sent.next().now_or_never(), Some(Some(3)));

        reply(4, true);
        let began = platform::now();
        assert_eq!(sent.next().await, Some(4));
        assert!((NEXT_REPLY..2 * NEXT_REPLY).contains(&began.elapsed()));

        reply(5, true);
        sender.close_channel();
        assert_eq!(sent.collect::<Vec<_>>().await, [5]);
    }
}
