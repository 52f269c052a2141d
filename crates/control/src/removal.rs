//! A replica is removed for good: first it loses its vote, then its record ends, then it leaves the group.
//!
//! The order matters because an operator may stop the replica once its record has ended. Were it still counted, its
//! vote would be missing from every majority, the one that decides on its removal included; with another voter down,
//! the cluster would stand still for good.
//!
//! What never lives here: the last step, which is the leader's reconciler's. Invariants: the record ends only after the
//! group has decided that the replica has no vote; a removal that was broken off leaves a learner, which the reconciler
//! makes a voter again.

use palyra_proto::cluster::v1 as wire;
use palyra_replica::{PeerError, Refusal as PeerRefusal};
use palyra_state::cluster::{self, RemoveReplica};

use crate::base::caller::Caller;
use crate::base::error::{Error, Refusal};
use crate::cluster::{is_voter, takes_part};
use crate::components::peer_messages::{Answer, Call, TakeVote};
use crate::control::Control;

/// Leadership may change as often meanwhile; the leader that is to go hands over first.
const TRIES: u32 = 4;

/// Whether the voters that are left can do without the one that goes: with one to spare, or with `force` just so. A
/// change on which they cannot decide holds everything up from the moment at which it is begun.
fn check_majority(replica_id: u64, left: &[&wire::ReplicaStatus], force: bool) -> Result<(), Refusal> {
    let alive = left.iter().filter(|replica| takes_part(replica)).count();
    let spare = usize::from(!force);
    if alive > left.len() / 2 + spare {
        return Ok(());
    }
    Err(Refusal::WouldLoseMajority {
        replica_id,
        voters_left: left.len() as u64,
        alive: alive as u64,
    })
}

impl Control {
    /// Removes a replica for good. It may be stopped when this is answered. The caller is an admin.
    ///
    /// # Errors
    /// [`Refusal::WouldLoseMajority`], which `force` only answers as long as there is one; [`Error::Unavailable`] when
    /// the group does not decide on it in time; and what the state machine refuses. The replica stays a member then.
    pub async fn remove_replica(
        &self,
        caller: &Caller,
        request: wire::RemoveReplicaRequest,
    ) -> Result<wire::RemoveReplicaResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let replica_id = request.replica_id;
        let records = cluster::replicas(&self.replica().view());
        let replicas = self.replica_statuses(records).await;
        let (going, left): (Vec<_>, Vec<_>) = replicas
            .iter()
            .filter(is_voter)
            .partition(|replica| replica.id == replica_id);
        // That the last one stays is the state machine's to say.
        if !going.is_empty() && !left.is_empty() {
            check_majority(replica_id, &left, request.force)?;
            self.take_vote(replica_id).await?;
        }
        let written = self
            .propose(request_id, caller.actor(), RemoveReplica { replica_id })
            .await?;
        Ok(wire::RemoveReplicaResponse {
            write: Some(written.info),
        })
    }

    /// Has the leader take a replica's vote, whoever leads.
    async fn take_vote(&self, replica_id: u64) -> Result<(), Error> {
        let mut last = Error::Unavailable { leader_hint: None };
        for _ in 0..TRIES {
            match self.ask_for_vote(replica_id).await {
                Err(error @ Error::Unavailable { .. }) => last = error,
                decided => return decided,
            }
            self.barrier().await?;
        }
        Err(last)
    }

    async fn ask_for_vote(&self, replica_id: u64) -> Result<(), Error> {
        let leader = self.replica().leader();
        let unavailable = Error::Unavailable { leader_hint: leader };
        match leader {
            None => Err(unavailable),
            Some(leader) if leader == self.replica_id() => {
                let taken = self.take_vote_here(replica_id).await;
                taken.map_err(|error| {
                    tracing::warn!(
                        replica_id,
                        cause = error.for_log(),
                        "a replica keeps its vote for now"
                    );
                    unavailable
                })
            }
            Some(leader) => {
                let call = Call::TakeVote(TakeVote { replica_id });
                match self.call_peer(leader, call, self.timings().call_timeout).await {
                    Ok(Answer::VoteTaken(answer)) if answer.problem.is_empty() => Ok(()),
                    // A leader of before this: its reconciler takes the replica out after the record.
                    Err(PeerError::Refused {
                        refusal: PeerRefusal::Unsupported,
                        ..
                    }) => Ok(()),
                    answer => {
                        tracing::warn!(replica_id, leader, ?answer, "a replica keeps its vote for now");
                        Err(unavailable)
                    }
                }
            }
        }
    }

    /// Takes a replica's vote; this replica leads. One that is to lose its own hands over, and the next leader is to be
    /// asked.
    pub(crate) async fn take_vote_here(&self, replica_id: u64) -> Result<(), Error> {
        if replica_id == self.replica_id() {
            self.hand_over_here(0).await?;
            return Err(Error::Unavailable { leader_hint: None });
        }
        self.leaving().note(replica_id);
        let demoted = self.replica().demote(replica_id);
        let demoted = self.change(replica_id, "take the vote of", demoted).await;
        if demoted.is_err() {
            self.leaving().forget(replica_id);
        }
        demoted
    }
}
