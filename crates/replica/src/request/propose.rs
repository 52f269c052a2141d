//! The write path: proposes a command locally or forwards it to the leader, and returns [`Committed`].
//!
//! A command is forwarded at most once: the receiver appends it as leader or rejects it. Every retry has the same
//! request id, which the state machine deduplicates. So a lost response is retried until the deadline, and only then is
//! the outcome unknown. Invariant: [`ProposeError::Unavailable`] means that no replica appended the command.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::ClientWriteError;
use palyra_platform as platform;
use palyra_platform::trace::{Kind, Span};
use palyra_proto::peer::v1 as wire;
use palyra_state::reply::Submitted;
use palyra_state::{Command, Envelope, Reject, Reply, dispatch, limits};
use wire::propose_response::Outcome;

use crate::net::peer::{Method, PeerError, Refusal};
use crate::raft::core::Core;
use crate::raft::types::{Decided, LogCommand};
use crate::request::rounds::Urgency;
use crate::store::codec;

/// Delay before retrying a command, unless the leader changes sooner.
const RETRY: Duration = Duration::from_millis(50);

/// How often a follower polls for a leader change while it waits for the result of a forwarded command.
const DEPOSED: Duration = Duration::from_millis(250);

/// The result of a command that the leader has committed and applied.
#[derive(Clone, Debug, PartialEq)]
pub struct Committed {
    /// The command's log index. A replica that has applied this index sees the command's effects.
    pub index: u64,
    /// The state machine's reply or rejection.
    pub reply: Result<Reply, Reject>,
    /// True if an earlier entry had the same request id and `reply` is its stored result. A caller that sent the
    /// request only once can see this too, because the replica retries lost responses.
    pub duplicate: bool,
}

/// The error returned when a proposal gets no reply from the state machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Nothing was appended: there was no leader within the deadline.
    #[error("no leader accepted the command in time; nothing was changed, try again")]
    Unavailable {
        /// The id of the known leader, if any.
        leader_hint: Option<u64>,
    },
    /// The command may have been appended. Retry with the same request id to learn the outcome.
    #[error("the outcome of the command is unknown; retry with the same request id")]
    Unknown,
    /// The encoded command is beyond the limit; nothing was appended.
    #[error("the command has {size} bytes, the limit is {limit}")]
    TooLarge {
        /// Bytes of the encoded command.
        size: usize,
        /// The maximum size of a command in bytes.
        limit: usize,
    },
}

/// The outcome of one attempt to propose a command.
pub(crate) enum Attempt {
    Done {
        index: u64,
        answer: Decided,
    },
    /// The command was not appended. Holds the leader hint, if any.
    NotLeader(Option<u64>),
    Unknown,
    /// Raft has stopped, perhaps after it had appended the command.
    Stopped,
}

impl Core {
    /// Proposes a command, retrying until it gets a reply or `limit` elapses.
    pub(crate) async fn propose(
        self: &Arc<Self>,
        envelope: &Envelope,
        limit: Duration,
    ) -> Result<Committed, ProposeError> {
        let bytes = Bytes::from(envelope.encode());
        if bytes.len() > limits::ENVELOPE_MAX {
            return Err(ProposeError::TooLarge {
                size: bytes.len(),
                limit: limits::ENVELOPE_MAX,
            });
        }
        let end = platform::now() + limit;
        let permits = self.room(bytes.len());
        let unavailable = || ProposeError::Unavailable {
            leader_hint: self.leader_hint(),
        };
        let Ok(Ok(_room)) = platform::timeout(limit, self.in_flight.acquire_many(permits)).await else {
            return Err(unavailable());
        };
        let mut ambiguous = false;
        loop {
            let left = end.saturating_duration_since(platform::now());
            if left.is_zero() || self.stopping() {
                return Err(if ambiguous {
                    ProposeError::Unknown
                } else {
                    unavailable()
                });
            }
            let tried = self.leader_hint();
            match self.attempt(&bytes, Urgency::of(envelope), left).await {
                Attempt::Done { index, answer } => {
                    return Ok(Committed {
                        index,
                        reply: answer.reply,
                        duplicate: answer.duplicate,
                    });
                }
                // Mutant (deliberate bug): a lost response is treated as a rejection.
                Attempt::Unknown => ambiguous = !palyra_fault::planted("unknown-told-as-refused"),
                Attempt::Stopped => ambiguous = true,
                Attempt::NotLeader(_) => {}
            }
            let pause = RETRY.min(end.saturating_duration_since(platform::now()));
            self.changed_from(tried, pause).await;
        }
    }

    /// Makes one attempt: appends locally if this replica leads, otherwise forwards to the known leader.
    async fn attempt(self: &Arc<Self>, bytes: &Bytes, urgency: Urgency, left: Duration) -> Attempt {
        match self.leader() {
            None => Attempt::NotLeader(None),
            Some((_, true)) => {
                let _span = Span::child("raft.commit", Kind::Internal);
                let attempt = platform::timeout(left, self.propose_here(bytes.clone(), urgency)).await;
                // The outcome is unknown after a timeout, because the entry may already be in the log.
                attempt.unwrap_or(Attempt::Unknown)
            }
            Some((leader, false)) => tokio::select! {
                biased;
                attempt = self.forward(leader, bytes.clone(), left) => attempt,
                // The leader was deposed after receiving the command. Its successor deduplicates or appends the retry.
                () = self.deposed(leader) => Attempt::Unknown,
            },
        }
    }

    /// Waits until this replica knows of a leader other than `leader`.
    async fn deposed(&self, leader: u64) {
        while self.leader_hint().is_none_or(|now| now == leader) {
            self.changed(DEPOSED).await;
        }
    }

    /// Appends a command if this replica leads, and rejects it otherwise. Never forwards.
    pub(crate) async fn propose_here(self: &Arc<Self>, bytes: Bytes, urgency: Urgency) -> Attempt {
        if bytes.len() > limits::ENVELOPE_MAX {
            return Attempt::NotLeader(None);
        }
        if let Some(early) = self.answer_early(&bytes) {
            return early;
        }
        platform::io_point("propose.append").await;
        let written = self.write(bytes, urgency).await;
        platform::io_point("propose.appended").await;
        match written {
            Some(Ok(written)) => match written.data.0 {
                Some(answer) => Attempt::Done {
                    index: written.log_id.index,
                    answer,
                },
                None => Attempt::Unknown,
            },
            // Match each error explicitly: openraft's helper treats a discarded entry as never appended.
            Some(Err(ClientWriteError::ForwardToLeader(to))) => {
                Attempt::NotLeader(to.leader_id.filter(|leader| *leader != self.me()))
            }
            Some(Err(
                ClientWriteError::LogEntryDiscarded(_)
                | ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_),
            )) => Attempt::Unknown,
            None => Attempt::Stopped,
        }
    }

    /// Mutant (deliberate bug): the leader acknowledges a job submission before committing it.
    fn answer_early(&self, bytes: &Bytes) -> Option<Attempt> {
        if !palyra_fault::planted("ok-before-commit") {
            return None;
        }
        let envelope = palyra_state::decode(bytes).ok()?;
        let Command::Dispatch(dispatch::Command {
            action: Some(dispatch::Action::Submit(submit)),
        }) = envelope.command
        else {
            return None;
        };
        let raft = self.raft.clone();
        let command = LogCommand {
            at_ms: self
                .machine
                .clock()
                .stamp(platform::wall_ms(), platform::boot_ms()),
            bytes: bytes.clone(),
        };
        platform::spawn(async move { drop(raft.client_write(command).await) }).detach();
        let submitted = Submitted {
            dispatch_id: submit.dispatch_id,
            ..Submitted::default()
        };
        Some(Attempt::Done {
            index: self.metrics().last_log_index.unwrap_or_default() + 1,
            answer: Decided {
                reply: Ok(Reply::Submitted(submitted)),
                duplicate: false,
            },
        })
    }

    async fn forward(&self, leader: u64, envelope: Bytes, left: Duration) -> Attempt {
        platform::io_point("propose.forward").await;
        let mut span = Span::child("raft.forward", Kind::Client);
        span.number("palyra.peer_id", leader);
        let carried = platform::timeout(
            left,
            self.forwarder
                .deliver(leader, envelope.clone(), span.traceparent()),
        )
        .await;
        let answered = match carried {
            // The leader's release has no forwarding stream, so send the command as a unary request.
            Ok(Err(PeerError::Refused {
                refusal: Refusal::Unsupported,
                ..
            })) => self.forward_alone(leader, envelope, left).await,
            Ok(answered) => answered,
            Err(_) => Err(PeerError::Timeout(left)),
        };
        platform::io_point("propose.forwarded").await;
        if let Err(error) = &answered {
            span.fail(error);
        }
        match answered {
            Ok(response) => match response.outcome {
                Some(Outcome::Committed(committed)) => match codec::to_answer(committed.answer) {
                    Ok(reply) => Attempt::Done {
                        index: committed.index,
                        answer: Decided {
                            reply,
                            duplicate: committed.duplicate,
                        },
                    },
                    Err(_) => Attempt::Unknown,
                },
                Some(Outcome::NotLeader(hint)) => Attempt::NotLeader((hint != 0).then_some(hint)),
                Some(Outcome::Unknown(_)) | None => Attempt::Unknown,
            },
            Err(PeerError::Lost(_) | PeerError::Timeout(_)) => Attempt::Unknown,
            // The leader is shutting down, but may already have appended the entry.
            Err(PeerError::Refused {
                refusal: Refusal::Stopped,
                ..
            }) => Attempt::Unknown,
            Err(PeerError::Unreachable(_) | PeerError::Refused { .. }) => Attempt::NotLeader(None),
        }
    }

    /// Forwards one command as a unary request.
    async fn forward_alone(
        &self,
        leader: u64,
        envelope: Bytes,
        left: Duration,
    ) -> Result<wire::ProposeResponse, PeerError> {
        let body = wire::request::Body::Propose(wire::ProposeRequest { envelope });
        match self.links.call(leader, Method::Propose, body, left).await? {
            wire::response::Body::Propose(response) => Ok(response),
            _ => Err(PeerError::Lost(format!(
                "replica {leader} sent a response of the wrong type"
            ))),
        }
    }
}
