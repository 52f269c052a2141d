//! Implements openraft's network client over a [`PeerTransport`]: appends, votes, snapshots and leader transfer.
//!
//! openraft sets no timeout on append streams or snapshots, and polls a stream to its end before it sends the next
//! heartbeat. So every wait here has a limit, except for an idle stream's wait for its next request. Every failure is
//! reported as `Unreachable`, because openraft retries other errors without backoff. Invariants: a failed vote request
//! never counts as granted; responses are matched to the sent requests by order alone; a replica never connects to
//! itself.

mod outgoing;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Fuse, Stream, StreamExt};
use openraft::errors::{RPCError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetStreamAppend, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{EmptyNode, OptionalSend};
use palyra_platform as platform;
use palyra_proto::peer::v1 as wire;
use prost::Message;
use tokio::sync::Notify;
use wire::append_reply;

use crate::MutexExt;
use crate::net::links::Links;
use crate::net::peer::{Bodies, Lane, Method, PeerError};
use crate::net::progress::transfer_time;
use crate::raft::types::{AppendResult, LogId, TypeConfig, Vote};
use crate::safety::freshness::Ack;
use crate::store::codec;
use crate::store::log::LogStore;
use crate::store::machine::Machine;

/// A replication stream is closed if a response is this much later than the slowest supported link explains.
const REPLICATION_IDLE: Duration = Duration::from_secs(2);
/// A request can share an HTTP/2 frame with this many bytes of later requests, and arrives only with the whole frame.
const SHARED_FRAME_BYTES: usize = 256 << 10;
/// The most bytes under way with which a request still carries the log time: one second on the slowest link.
const TIMELY_BYTES: usize = 50_000;
/// A leader stops sending heartbeats while one disk write takes longer than this. It cannot complete writes, and its
/// heartbeats would prevent the election of another leader.
const DISK_STALL: Duration = Duration::from_millis(500);
/// The longest wait for entries that are about to be appended, in case Raft refuses them.
const NEXT_ROUND: Duration = Duration::from_millis(5);
/// How long setting up a stream may take: dialling the peer's address, then its fallback, and one round trip.
const SETUP: Duration = Duration::from_secs(5);
/// Initial backoff for an unreachable peer. Doubles up to [`BACKOFF_MAX_MS`].
const BACKOFF_MIN_MS: u64 = 50;
/// Maximum backoff, and so the longest time to notice that a peer is back.
const BACKOFF_MAX_MS: u64 = 500;

type RpcError = RPCError<TypeConfig>;

/// Makes clients for peers.
pub(crate) struct Network {
    pub(crate) links: Arc<Links>,
    pub(crate) log: LogStore,
    pub(crate) machine: Machine,
    /// The timeout for a heartbeat or a vote. openraft suggests shorter ones, which a distant peer can never meet, but
    /// it counts a late response.
    pub(crate) response_timeout: Duration,
}

/// A client for one peer on one [`Lane`].
pub(crate) struct Client {
    links: Arc<Links>,
    log: LogStore,
    machine: Machine,
    to: u64,
    lane: Lane,
    response_timeout: Duration,
}

impl Network {
    fn client(&self, to: u64, lane: Lane) -> Client {
        Client {
            links: self.links.clone(),
            log: self.log.clone(),
            machine: self.machine.clone(),
            to,
            lane,
            response_timeout: self.response_timeout,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Client {
        self.client(target, Lane::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &EmptyNode) -> Client {
        self.client(target, Lane::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: u64, _node: &EmptyNode) -> Client {
        self.client(target, Lane::Snapshot)
    }
}

fn gone(error: impl std::fmt::Display) -> Unreachable<TypeConfig> {
    Unreachable::from_string(error)
}

fn unreachable(error: impl std::fmt::Display) -> RpcError {
    RPCError::Unreachable(gone(error))
}

/// The state of one append stream, which its requests and its responses share.
#[derive(Default)]
struct InFlight {
    /// The requests that have no response yet, oldest first.
    sent: Mutex<VecDeque<Sent>>,
    /// The total size of these requests.
    bytes: AtomicUsize,
    /// When the last response arrived.
    answered_at: Mutex<Option<platform::Instant>>,
    /// When and why the requests ended.
    ended: Mutex<Option<(platform::Instant, End)>>,
    /// Notified when a request is sent, and when the requests end.
    changed: Notify,
}

struct Sent {
    at: platform::Instant,
    boot_ms: u64,
    bytes: usize,
    /// The leader's term.
    term: u64,
    /// The request's commit index, if it covers every write acknowledged before the request was sent.
    commit: Option<u64>,
}

/// Why an append stream sends no more requests.
#[derive(Clone, Copy)]
enum End {
    /// openraft has no more requests for this stream.
    Complete,
    /// This replica's disk is stalled: see [`DISK_STALL`].
    DiskStalled,
}

impl InFlight {
    fn push(&self, sent: Sent) {
        self.bytes.fetch_add(sent.bytes, Ordering::Relaxed);
        self.sent.locked().push_back(sent);
        self.changed.notify_one();
    }

    fn pop(&self) -> Option<Sent> {
        let sent = self.sent.locked().pop_front()?;
        self.bytes.fetch_sub(sent.bytes, Ordering::Relaxed);
        *self.answered_at.locked() = Some(platform::now());
        Some(sent)
    }

    fn end(&self, reason: End) {
        *self.ended.locked() = Some((platform::now(), reason));
        self.changed.notify_one();
    }

    /// From when the peer owes a response, or else the end of the stream. `None` while it owes nothing.
    fn due_at(&self) -> Option<platform::Instant> {
        let oldest = self.sent.locked().front().map(|sent| (sent.at, sent.bytes));
        let (sent_at, own_bytes) = oldest.or_else(|| self.ended.locked().map(|(at, _)| (at, 0)))?;
        // A request waits behind the earlier ones, so its time starts with the response to the one before.
        let start = self.answered_at.locked().map_or(sent_at, |at| at.max(sent_at));
        let bytes = self
            .bytes
            .load(Ordering::Relaxed)
            .min(own_bytes + SHARED_FRAME_BYTES);
        Some(start + transfer_time(bytes))
    }
}

/// Returns the commit index only if this leader created that entry. A commit index from an older term may be lower than
/// what the previous leader committed.
pub(crate) fn own_commit(vote: &Vote, commit: Option<&LogId>) -> Option<u64> {
    commit
        .filter(|id| id.leader_id == vote.leader_id)
        .map(|id| id.index)
}

impl Links {
    fn encode_append(&self, to: u64, request: &AppendEntriesRequest<TypeConfig>, flight: &InFlight) -> Bytes {
        let now = platform::boot_ms();
        let term = request.vote.leader_id.term;
        let own = own_commit(&request.vote, request.leader_commit.as_ref());
        let (age, echo) = self.freshness.to_send(to, term, now);
        // openraft may have built this request long ago, before a backoff or reconnect. If writes were acknowledged
        // since, its commit index cannot prove that the follower is up to date. Check this after reading the clock, so
        // that every write acknowledged before `now` is included.
        let commit = own.filter(|commit| self.covers_answers(*commit));
        let quorum_age_ms = age.filter(|_| commit.is_some());
        let mut message = wire::AppendRequest {
            origin: Some(self.origin(to)),
            vote: Some(codec::vote(&request.vote)),
            prev: codec::maybe_log_id(request.prev_log_id.as_ref()),
            entries: request.entries.iter().map(codec::entry).collect(),
            leader_commit: codec::maybe_log_id(request.leader_commit.as_ref()),
            quorum_age_ms,
            echo,
            log_ms: Some(self.clock.tell(platform::wall_ms(), now)),
        };
        // A time that arrives seconds late would set the follower's log clock back. Heartbeats carry it too.
        if flight.bytes.load(Ordering::Relaxed) + message.encoded_len() > TIMELY_BYTES {
            message.log_ms = None;
        }
        let body = message.encode_to_vec();
        let sent = Sent {
            at: platform::now(),
            boot_ms: now,
            bytes: body.len(),
            term,
            commit,
        };
        flight.push(sent);
        body.into()
    }

    /// Decodes an append response and records the acknowledgement in `Freshness`.
    fn take_append_reply(&self, to: u64, body: Bytes, flight: &InFlight) -> Result<AppendResult, PeerError> {
        let lost = |what: &str| PeerError::Lost(format!("replica {to}: {what}"));
        let reply = wire::AppendReply::decode(body).map_err(|error| lost(&error.to_string()))?;
        let sent = flight.pop().ok_or_else(|| lost("a response without a request"))?;
        self.rounds.note_round_trip(to, sent.at.elapsed());
        let result = match reply.result.ok_or_else(|| lost("an empty response"))? {
            append_reply::Result::Matched(matched) => Ok(codec::to_maybe_log_id(matched.log_id.as_ref())),
            // The peer protocol has no conflict hints, so openraft searches for the last matching entry.
            append_reply::Result::Conflict(id) => Err(AppendError::Conflict {
                log_id: codec::to_log_id(&id),
                hint: None,
            }),
            append_reply::Result::HigherVote(vote) => Err(AppendError::HigherVote(codec::to_vote(&vote))),
        };
        if !matches!(result, Err(AppendError::HigherVote(_))) {
            let ack = Ack {
                term: sent.term,
                sent: sent.boot_ms,
                commit: sent.commit,
                stamp: reply.stamp,
            };
            self.freshness
                .acknowledged(to, ack, &self.members(), self.me.replica_id, platform::boot_ms());
        }
        Ok(result)
    }
}

/// The encoded requests of an append stream, until openraft has no more or the disk stays stalled for `idle`.
struct Requests<S> {
    input: Fuse<S>,
    links: Arc<Links>,
    log: LogStore,
    to: u64,
    /// How many queued commands had entered a round when this stream last carried entries. `None` before that.
    taken: Option<u64>,
    flight: Arc<InFlight>,
    idle: Duration,
}

impl<S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin> Requests<S> {
    /// Returns the next request. One that only has a new commit index is left out if a round is about to carry that.
    async fn next_request(&mut self) -> Option<AppendEntriesRequest<TypeConfig>> {
        let mut request = self.input.next().await?;
        let rounds = &self.links.rounds;
        if request.entries.is_empty()
            && self.taken.is_some_and(|taken| rounds.has_more_than(taken))
            && let Ok(Some(next)) = platform::timeout(NEXT_ROUND, self.input.next()).await
        {
            request = next;
        }
        if !request.entries.is_empty() {
            self.taken = Some(rounds.taken());
        }
        Some(request)
    }

    async fn next(mut self) -> Option<(Bytes, Self)> {
        let Some(request) = self.next_request().await else {
            self.flight.end(End::Complete);
            return None;
        };
        let disk_works = self.log.wait_if_disk_stalled(DISK_STALL);
        if platform::timeout(self.idle, disk_works).await.is_err() {
            self.flight.end(End::DiskStalled);
            return None;
        }
        let body = self.links.encode_append(self.to, &request, &self.flight);
        Some((body, self))
    }
}

/// The responses of an append stream, until it closes, fails, or the peer owes a response for `idle`.
struct Replies {
    links: Arc<Links>,
    to: u64,
    lane: Lane,
    bodies: Bodies,
    flight: Arc<InFlight>,
    idle: Duration,
}

impl Replies {
    async fn next_body(&mut self) -> Option<Result<Bytes, PeerError>> {
        loop {
            let expired = async {
                match self.flight.due_at() {
                    Some(at) => platform::sleep_until(at + self.idle).await,
                    None => self.flight.changed.notified().await,
                }
            };
            tokio::select! {
                biased;
                body = self.bodies.next() => return body,
                () = expired => {
                    if self.flight.due_at().is_some_and(|at| at + self.idle <= platform::now()) {
                        self.links.transport.report_stall(self.to, self.lane);
                        return Some(Err(PeerError::Timeout(self.idle)));
                    }
                }
            }
        }
    }

    async fn next(mut self) -> Option<(Result<AppendResult, RpcError>, Option<Replies>)> {
        let Some(body) = self.next_body().await else {
            // If any other end counted as success, openraft would reconnect in a busy loop.
            let cause = match *self.flight.ended.locked() {
                Some((_, End::Complete)) => return None,
                Some((_, End::DiskStalled)) => "this replica's disk is stalled",
                None => "the peer closed the stream",
            };
            return Some((Err(unreachable(cause)), None));
        };
        match body.and_then(|body| self.links.take_append_reply(self.to, body, &self.flight)) {
            Ok(Ok(matched)) => Some((Ok(Ok(matched)), Some(self))),
            Ok(Err(rejected)) => Some((Ok(Err(rejected)), None)),
            Err(error) => Some((Err(unreachable(error)), None)),
        }
    }
}

impl NetStreamAppend<TypeConfig> for Client {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let flight = Arc::new(InFlight::default());
        let idle = if self.lane == Lane::Heartbeat {
            self.response_timeout
        } else {
            REPLICATION_IDLE
        };
        // The transport reads the requests in a task of its own. openraft ends `input` when it drops the responses,
        // which stops that task.
        let requests = Requests {
            input: input.fuse(),
            taken: None,
            links: self.links.clone(),
            log: self.log.clone(),
            to: self.to,
            flight: flight.clone(),
            idle,
        };
        let requests = stream::unfold(requests, Requests::next).fuse().boxed();
        Box::pin(async move {
            let opened = self.links.transport.stream(self.to, self.lane, requests);
            let bodies = match platform::timeout(SETUP, opened).await {
                Ok(Ok(bodies)) => bodies,
                Ok(Err(error)) => return Err(unreachable(error)),
                Err(_) => {
                    self.links.transport.report_stall(self.to, self.lane);
                    return Err(unreachable(PeerError::Timeout(SETUP)));
                }
            };
            let replies = Replies {
                links: self.links.clone(),
                to: self.to,
                lane: self.lane,
                bodies,
                flight,
                idle,
            };
            let answers = stream::unfold(Some(replies), |replies| async move { replies?.next().await });
            Ok(answers.boxed() as BoxStream<'s, _>)
        })
    }
}

impl Client {
    async fn ask(
        &self,
        method: Method,
        body: wire::request::Body,
        option: &RPCOption,
    ) -> Result<wire::response::Body, RpcError> {
        self.links
            .call(
                self.to,
                method,
                body,
                option.hard_ttl().max(self.response_timeout),
            )
            .await
            .map_err(unreachable)
    }

    async fn ask_vote(
        &self,
        method: Method,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        // Mutant (deliberate bug): a restarted leader counts the votes of its old term again. Only under this mutant
        // can a candidate have entries of the term in which it campaigns: see `LogStore::rewind_own_vote`.
        if palyra_fault::planted("leader-restored")
            && request.last_log_id.map(|id| id.leader_id) == Some(request.vote.leader_id)
        {
            return Ok(VoteResponse::new(request.vote, None, true));
        }
        let message = wire::VoteRequest {
            vote: Some(codec::vote(&request.vote)),
            last: codec::maybe_log_id(request.last_log_id.as_ref()),
            leadership_transfer: request.leadership_transfer_from.is_some(),
        };
        let body = match method {
            Method::PreVote => wire::request::Body::PreVote(message),
            _ => wire::request::Body::Vote(message),
        };
        let wire::response::Body::Vote(answer) = self.ask(method, body, &option).await? else {
            return Err(unreachable("the response to a vote request has the wrong type"));
        };
        let vote = codec::need_vote(answer.vote.as_ref()).map_err(unreachable)?;
        // Update the log clock first, because this vote may make this replica the leader, which timestamps entries.
        if let Some(log_ms) = answer.log_ms {
            self.links.clock.heard_of_voter(log_ms, platform::boot_ms());
        }
        Ok(VoteResponse::new(
            vote,
            codec::to_maybe_log_id(answer.last.as_ref()),
            answer.granted,
        ))
    }
}

impl NetVote<TypeConfig> for Client {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.ask_vote(Method::Vote, request, option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.ask_vote(Method::PreVote, request, option).await
    }
}

impl NetTransferLeader<TypeConfig> for Client {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let body = wire::request::Body::Transfer(wire::TransferRequest {
            from_leader: Some(codec::vote(request.from_leader())),
            to: *request.to_node_id(),
            last: codec::maybe_log_id(request.last_log_id()),
        });
        match self.ask(Method::Transfer, body, &option).await? {
            wire::response::Body::Transfer(answer) if answer.refused.is_empty() => Ok(Ok(())),
            // Treat every rejection alike: no transfer happened, and openraft only logs the error.
            wire::response::Body::Transfer(answer) => Err(unreachable(answer.refused)),
            _ => Err(unreachable(
                "the response to a leader transfer has the wrong type",
            )),
        }
    }
}

impl NetBackoff<TypeConfig> for Client {
    fn backoff(&self) -> Option<Backoff> {
        let pauses = std::iter::successors(Some(BACKOFF_MIN_MS), |ms| Some((ms * 2).min(BACKOFF_MAX_MS)));
        // Randomise half of the delay, so that replicas do not all reconnect at the same time.
        let jittered = pauses.map(|ms| Duration::from_millis(ms / 2 + platform::random_below(ms / 2 + 1)));
        Some(Backoff::new(jittered))
    }
}

#[cfg(test)]
mod tests;
