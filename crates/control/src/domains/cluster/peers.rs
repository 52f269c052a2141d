//! RPCs between the control planes of two replicas: revocation progress, status, leadership transfer, program output
//! and addresses.
//!
//! These calls are separate from Raft's. They do not change the replicated state, and are safe to retry.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use palyra_platform as platform;
use palyra_replica::{PeerError, PeerHandler, Refusal as PeerRefusal};
use palyra_state::cluster::{self, ReplicaStatus};
use prost::Message;

use crate::base::error::Error;
use crate::components::outputs::{Piece, RELAY_PAUSE};
use crate::components::peer_messages::{Answer, AskStatus, Call, Enforced, LastUses};
use crate::control::{Control, WeakControl};

/// The topic under which the peer transport routes these calls.
const TOPIC: &str = "control";

#[derive(Clone, PartialEq, prost::Message)]
struct CallFrame {
    #[prost(
        oneof = "Call",
        tags = "1, 2, 3, 4, 5, 6, 10, 30, 50, 60, 65, 75, 80, 85, 86, 90, 91, 92, 93"
    )]
    call: Option<Call>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AnswerFrame {
    #[prost(
        oneof = "Answer",
        tags = "1, 2, 3, 4, 5, 6, 10, 50, 60, 65, 75, 80, 85, 86, 87, 90, 91, 92, 93"
    )]
    answer: Option<Answer>,
}

impl Control {
    /// Starts serving calls from other replicas, and announces this replica's address to them.
    pub(crate) fn serve_peers(&self) {
        self.replica()
            .set_peer_handler(Arc::new(Handler(self.downgrade())));
        if let Some(book) = self.replica().address_book() {
            let telling = self.clone().gossip_addresses(book);
            platform::spawn(platform::vital("the address gossip", telling)).detach();
        }
    }

    /// Sends a call to another replica and returns its response.
    pub(crate) async fn call_peer(
        &self,
        to: u64,
        call: Call,
        timeout: Duration,
    ) -> Result<Answer, PeerError> {
        let body = Bytes::from(CallFrame { call: Some(call) }.encode_to_vec());
        let answer = self.replica().call_peer(to, TOPIC, body, timeout).await?;
        self.liveness().heard(to);
        let malformed = || PeerError::Lost("the answer cannot be decoded".to_owned());
        AnswerFrame::decode(answer)
            .map_err(|_| malformed())?
            .answer
            .ok_or_else(malformed)
    }

    async fn answer_peer(&self, from: u64, body: Bytes) -> Result<Bytes, PeerError> {
        let unsupported = || PeerError::Refused {
            refusal: PeerRefusal::Unsupported,
            message: "this version does not support the call".to_owned(),
        };
        let frame = CallFrame::decode(body).map_err(|_| unsupported())?;
        if self.replica().diverged_at().is_some() && !matches!(frame.call, Some(Call::Status(_))) {
            return Err(PeerError::Refused {
                refusal: PeerRefusal::Stopped,
                message: "this replica's state has diverged".to_owned(),
            });
        }
        let answer = match frame.call.ok_or_else(unsupported)? {
            Call::Enforce(ask) => {
                let wait = Duration::from_millis(ask.wait_ms).min(self.timings().call_timeout);
                let done = platform::timeout(wait, self.enforced_here(ask.index, &ask.subject))
                    .await
                    .is_ok();
                let stale = self.check_quorum_contact().is_err();
                Answer::Enforced(Enforced { done, stale })
            }
            Call::Status(AskStatus {}) => Answer::Status(self.own_status()),
            Call::Addresses(said) => Answer::Addresses(self.hear_addresses(said)),
            Call::Digest(digest) => Answer::Digest(self.take_digest(from, digest)),
            Call::LastUses(ask) => Answer::LastUses(LastUses {
                at_ms: self.token_uses().of(&ask.keys),
            }),
            Call::Kek(ask) => Answer::Kek(self.kek_for_peer(from, &ask.id).await),
            Call::ProbeTarget(schedule) => Answer::TargetProbed(self.probe_target_here(*schedule).await),
            Call::Report(ask) => Answer::Report(Box::new(self.own_report(&ask).await)),
            Call::Dial(ask) => self.dial_here(*ask),
            Call::Copies(ask) => Answer::Copies(Box::new(self.copies_here(&ask))),
            Call::Seen(ask) => Answer::Seen(self.seen_ages(&ask)),
            Call::Output(ask) => {
                let wait = Duration::from_millis(ask.wait_ms).min(self.timings().call_timeout);
                let piece = self
                    .output_here(ask.dispatch_id, (ask.attempt, ask.line), wait)
                    .await;
                Answer::Output(or_later(piece, wait).await)
            }
            Call::RunOutput(ask) => {
                let wait = Duration::from_millis(ask.wait_ms).min(self.timings().call_timeout);
                let piece = self
                    .run_output_here(ask.dispatch_id, (ask.attempt, ask.line), wait)
                    .await;
                Answer::Output(or_later(piece, wait).await)
            }
            Call::AwaitArchive(ask) => {
                let wait = Duration::from_millis(ask.wait_ms).min(self.timings().call_timeout);
                Answer::Archival(self.await_archive_here(ask.index, wait).await.into())
            }
            Call::ArchiveStatus(AskStatus {}) => {
                Answer::ArchiveStatus(self.archive_status_here().unwrap_or_default())
            }
            Call::SeesFile(ask) => {
                Answer::SeesFile(self.sees_archive_file(ask).await.ok_or_else(unsupported)?)
            }
            Call::SilentSessions(ms) => {
                Answer::SilentSessions(self.silent_sessions(Duration::from_millis(ms)))
            }
            Call::HandOver(ask) => Answer::HandedOver(self.hand_over_here(ask.to).await.into()),
            Call::TakeVote(ask) => Answer::VoteTaken(self.take_vote_here(ask.replica_id).await.into()),
        };
        Ok(Bytes::from(AnswerFrame { answer: Some(answer) }.encode_to_vec()))
    }
}

/// Returns the output or, on error, empty output after a delay, so that the peer does not retry in a tight loop.
async fn or_later(piece: Result<Piece, Error>, wait: Duration) -> Piece {
    match piece {
        Ok(piece) => piece,
        Err(_) => {
            platform::sleep(RELAY_PAUSE.min(wait)).await;
            Piece::default()
        }
    }
}

/// The peer handler that the replica owns. The reference is weak, to avoid a cycle with [`Control`].
struct Handler(WeakControl);

impl PeerHandler for Handler {
    fn admits(&self, from: u64) -> bool {
        let Some(control) = self.0.upgrade() else {
            return true;
        };
        cluster::replica(&control.replica().view(), from)
            .is_none_or(|record| record.status() != ReplicaStatus::Removed)
    }

    fn handle(&self, from: u64, topic: String, body: Bytes) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let control = self.0.upgrade();
        async move {
            if topic != TOPIC {
                let message =
                    format!("replica {from} asked about {topic:?}, which this version does not know");
                return Err(PeerError::Refused {
                    refusal: PeerRefusal::Unsupported,
                    message,
                });
            }
            let stopped = || PeerError::Refused {
                refusal: PeerRefusal::Stopped,
                message: "the control plane has stopped".to_owned(),
            };
            let control = control.ok_or_else(stopped)?;
            control.liveness().heard(from);
            control.answer_peer(from, body).await
        }
        .boxed()
    }
}

#[cfg(test)]
mod golden;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::peer_messages::Enforce;

    #[test]
    fn known_peer_call_round_trips_and_unknown_call_decodes_as_none() {
        let call = Call::Enforce(Enforce {
            index: 7,
            subject: "x".to_owned(),
            wait_ms: 9,
        });
        let bytes = CallFrame {
            call: Some(call.clone()),
        }
        .encode_to_vec();
        assert_eq!(CallFrame::decode(bytes.as_slice()).unwrap().call, Some(call));
        // These bytes encode field 9, as a future release might send it.
        assert_eq!(CallFrame::decode([0x4a, 0].as_slice()).unwrap().call, None);
    }
}
