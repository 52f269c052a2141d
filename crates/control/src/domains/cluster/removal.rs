//! Removes a replica permanently, in three steps: demote it, mark its record as removed, drop it from the Raft group.
//!
//! The order matters, because an operator may stop the replica as soon as its record is marked. If it were still a
//! voter and another voter were down, the cluster would lose its quorum and could not even finish the removal.
//!
//! The leader's reconciler does the last step. An interrupted removal leaves a learner, which the reconciler promotes
//! again.

use palyra_proto::cluster::v1 as wire;
use palyra_replica::{PeerError, Refusal as PeerRefusal};
use palyra_state::cluster::{self, RemoveReplica};

use crate::base::caller::Caller;
use crate::base::error::{Error, Refusal};
use crate::components::peer_messages::{Answer, Call, TakeVote};
use crate::control::Control;
use crate::domains::cluster::status::{is_dependable, is_voter, takes_part};

/// How many leader changes a removal tolerates. A leader that is being removed first transfers leadership.
const TRIES: u32 = 4;

/// Checks that the remaining voters have a live majority plus one spare voter; with `force`, no spare is needed.
/// Without a live majority, the membership change could not commit and would block all writes.
fn check_majority(replica_id: u64, left: &[&wire::ReplicaStatus], force: bool) -> Result<(), Refusal> {
    // A replica that could not start again helps to commit the change, but is no spare.
    let counts = if force { takes_part } else { is_dependable };
    let alive = left.iter().filter(|replica| counts(replica)).count();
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
    /// Removes a replica permanently. The replica may be stopped once this returns. Requires the admin role.
    ///
    /// Fails with [`Refusal::WouldLoseMajority`] (`force` overrides it only while a bare majority remains), or with
    /// [`Error::Unavailable`] if the demotion does not commit in time. After an error the replica is still a member.
    pub async fn remove_replica(
        &self,
        caller: &Caller,
        request: wire::RemoveReplicaRequest,
    ) -> Result<wire::RemoveReplicaResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let replica_id = request.replica_id;
        self.check_last_copies(replica_id, request.force).await?;
        if self.check_vote_is_dispensable(replica_id, request.force).await? {
            self.take_vote(replica_id).await?;
        }
        let written = self
            .propose(request_id, caller.actor(), RemoveReplica { replica_id })
            .await?;
        Ok(wire::RemoveReplicaResponse {
            write: Some(written.info),
        })
    }

    /// Fails if the other voters would be too few. Returns whether the replica has a vote that can be taken.
    pub(super) async fn check_vote_is_dispensable(
        &self,
        replica_id: u64,
        force: bool,
    ) -> Result<bool, Error> {
        let mut records = cluster::replicas(&self.replica().view());
        cluster::check_not_replacing(&records, replica_id)?;
        records.retain(|record| record.id == replica_id || record.keeps_vote());
        let replicas = self.replica_statuses(records).await;
        let (going, left): (Vec<_>, Vec<_>) = replicas
            .iter()
            .filter(is_voter)
            .partition(|replica| replica.id == replica_id);
        // The state machine rejects the loss of the last voter.
        if going.is_empty() || left.is_empty() {
            return Ok(false);
        }
        check_majority(replica_id, &left, force)?;
        Ok(true)
    }

    /// Asks the leader to demote a replica to learner, and retries if the leader changes.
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
                    // The leader runs an older release. Its reconciler removes the replica once the record is marked.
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

    /// Demotes a replica, on the leader. To demote itself, the leader transfers leadership and returns `Unavailable`,
    /// so that the caller asks the next leader.
    pub(crate) async fn take_vote_here(&self, replica_id: u64) -> Result<(), Error> {
        if replica_id == self.replica_id() {
            self.hand_over_here(0).await?;
            return Err(Error::Unavailable { leader_hint: None });
        }
        self.leaving().note(replica_id);
        let demoted = self.replica().demote(replica_id);
        let demoted = self.change(replica_id, "demote", demoted).await;
        if demoted.is_err() {
            self.leaving().forget(replica_id);
        }
        demoted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_that_could_not_start_again_is_no_spare_voter() {
        let healthy = wire::ReplicaStatus {
            reachable: true,
            ..Default::default()
        };
        let keyless = wire::ReplicaStatus {
            conditions: vec!["KeyUnavailable".to_owned()],
            ..healthy.clone()
        };
        assert!(check_majority(4, &[&healthy, &healthy, &healthy], false).is_ok());
        assert!(check_majority(4, &[&healthy, &healthy, &keyless], false).is_err());
        assert!(check_majority(3, &[&healthy, &keyless], true).is_ok());
    }
}
