//! Membership changes: bootstrap, adding learners, promotion, demotion, removal and leader transfer.
//!
//! Most changes add or remove one replica, which openraft writes as one entry. A change is conditional on the
//! membership that it was computed from, so two changes cannot interleave. Moving a vote writes a joint configuration
//! first, as does every change of release 0.4.0 or earlier. If the leader dies before the second entry, the next leader
//! completes it. Only the leader makes changes; other replicas reject them with the leader's id.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, InitializeError, RaftError};
use openraft::{ChangeMembers, EmptyNode, Precondition, RaftTypeConfig, ServerState};
use palyra_platform::{self as platform, Instant};

use crate::raft::core::Core;
use crate::raft::types::{LeaderId, LogId, Metrics, TypeConfig};

/// Timeout for one membership change.
const CHANGE: Duration = Duration::from_secs(10);
/// How long a leader that is shutting down waits for a successor.
pub(crate) const HAND_OVER: Duration = Duration::from_secs(2);
/// Timeout for a requested leader transfer. It leaves time for a second target, if the first is down.
pub(crate) const TRANSFER: Duration = Duration::from_secs(4);
/// How often a leader transfer checks whether it has completed.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

type Change = ChangeMembers<u64, EmptyNode>;
type ChangeError = ChangeMembershipError<LeaderId, u64, <TypeConfig as RaftTypeConfig>::ErrorSource>;

/// The error returned by a membership change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// Only the leader changes the membership.
    #[error("this replica is not the leader; send the request to the leader")]
    NotLeader {
        /// The id of the known leader, if any.
        leader_hint: Option<u64>,
    },
    /// Another membership change is in progress or was committed first, or the leader has only just been elected.
    #[error("another membership change is in progress ({0}); check `palyra cluster status` and retry")]
    Busy(String),
    /// The change is invalid for the current membership.
    #[error("{0}")]
    Impossible(String),
    /// The change may or may not have been committed.
    #[error("the outcome of the membership change is unknown; check `palyra cluster status`")]
    Unknown,
}

impl MemberError {
    /// Names every cause, so that a new one in openraft fails the build instead of counting as permanent.
    fn refused(error: &ChangeError) -> MemberError {
        match error {
            // A new leader changes the membership only after it has committed an entry of its own term.
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_) => {
                MemberError::Busy(error.to_string())
            }
            ChangeMembershipError::EmptyMembership(_)
            | ChangeMembershipError::LearnerNotFound(_)
            | ChangeMembershipError::UnsupportedMembershipTransition(_)
            | ChangeMembershipError::NodeMetadataChanged(_)
            | ChangeMembershipError::UnprovenReadWriteIntersection(_)
            | ChangeMembershipError::WriteVoterWithoutReceiveLogs(_)
            | ChangeMembershipError::UserDefined(_) => MemberError::Impossible(error.to_string()),
        }
    }
}

impl Core {
    /// Makes this replica the first voter of a new cluster. Idempotent.
    pub(crate) async fn initialize(&self) -> Result<(), MemberError> {
        let alone = BTreeMap::from([(self.me(), EmptyNode {})]);
        match self.raft.initialize(alone).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
                if self
                    .metrics()
                    .membership_config
                    .membership()
                    .nodes()
                    .next()
                    .is_some()
                {
                    return Ok(());
                }
                Err(MemberError::Impossible(
                    "the log is not empty, but holds no membership".to_owned(),
                ))
            }
            Err(RaftError::APIError(
                error @ (InitializeError::NotInMembers(_) | InitializeError::InvalidMembership(_)),
            )) => Err(MemberError::Impossible(error.to_string())),
            Err(RaftError::Fatal(fatal)) => {
                self.raft_died(&fatal);
                Err(MemberError::Unknown)
            }
        }
    }

    /// Adds a replica that gets the log and has no vote. Does not wait for it to catch up.
    pub(crate) async fn add_learner(&self, id: u64) -> Result<(), MemberError> {
        if self
            .metrics()
            .membership_config
            .membership()
            .get_node(&id)
            .is_some()
        {
            return Ok(());
        }
        self.change(
            ChangeMembers::AddNodes(BTreeMap::from([(id, EmptyNode {})])),
            true,
        )
        .await
    }

    /// Gives a learner a vote.
    pub(crate) async fn promote(&self, id: u64) -> Result<(), MemberError> {
        let metrics = self.metrics();
        let members = metrics.membership_config.membership();
        if members.get_node(&id).is_none() {
            return Err(MemberError::Impossible(format!(
                "replica {id} is not a learner; add it first"
            )));
        }
        if members.get_joint_config().len() == 1 && members.voter_ids().any(|voter| voter == id) {
            return Ok(());
        }
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id])), true)
            .await
    }

    /// Demotes a voter to a learner. The leader cannot demote itself and must transfer leadership first.
    pub(crate) async fn demote(&self, id: u64) -> Result<(), MemberError> {
        let metrics = self.metrics();
        let members = metrics.membership_config.membership();
        if id == self.me() {
            return Err(MemberError::Impossible(
                "the leader cannot demote itself; transfer leadership first".into(),
            ));
        }
        if members.get_joint_config().len() == 1 && !members.voter_ids().any(|voter| voter == id) {
            return Ok(());
        }
        self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id])), true)
            .await
    }

    /// Makes `learner` a voter and `voter` a learner. With a promotion and then a demotion, the majority would grow in
    /// between, and a failure of the new voter would stop a cluster whose old voter is dead.
    pub(crate) async fn move_vote(&self, voter: u64, learner: u64) -> Result<(), MemberError> {
        let stored = self.metrics().membership_config;
        let mut voters: BTreeSet<u64> = stored.voter_ids().collect();
        let is_joint = stored.get_joint_config().len() > 1;
        if is_joint || voter == self.me() || !voters.contains(&voter) || voters.contains(&learner) {
            return Err(MemberError::Busy(format!(
                "the vote of replica {voter} cannot move now"
            )));
        }
        voters.remove(&voter);
        voters.insert(learner);
        self.change_from(*stored.log_id(), ChangeMembers::ReplaceAllVoters(voters), true)
            .await
    }

    /// Removes a voter or learner. The leader cannot remove itself and must transfer leadership first.
    pub(crate) async fn remove(&self, id: u64) -> Result<(), MemberError> {
        let metrics = self.metrics();
        let members = metrics.membership_config.membership();
        if members.get_node(&id).is_none() {
            return Ok(());
        }
        if id == self.me() && metrics.state == ServerState::Leader {
            return Err(MemberError::Impossible(
                "the leader cannot remove itself; transfer leadership first".into(),
            ));
        }
        let change = if members.voter_ids().any(|voter| voter == id) {
            if members.voter_ids().count() == 1 {
                return Err(MemberError::Impossible(format!("replica {id} is the only voter")));
            }
            ChangeMembers::RemoveVoters(BTreeSet::from([id]))
        } else {
            ChangeMembers::RemoveNodes(BTreeSet::from([id]))
        };
        self.change(change, false).await
    }

    /// Completes a joint configuration that an earlier leader left. Returns true if there was one.
    pub(crate) async fn flatten(&self) -> Result<bool, MemberError> {
        if self.metrics().membership_config.get_joint_config().len() < 2 {
            return Ok(false);
        }
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new()), true)
            .await
            .map(|()| true)
    }

    async fn change(&self, change: Change, retain: bool) -> Result<(), MemberError> {
        let seen = *self.metrics().membership_config.log_id();
        self.change_from(seen, change, retain).await
    }

    /// Makes a change unless the membership is no longer that of the entry `seen`.
    async fn change_from(
        &self,
        seen: Option<LogId>,
        change: Change,
        retain: bool,
    ) -> Result<(), MemberError> {
        let condition: Precondition<TypeConfig> = Precondition::LastMembershipLogId {
            last_membership_log_id: seen,
        };
        platform::io_point("members.change").await;
        let changed = self.raft.change_membership_if(change, retain, [condition]);
        let Ok(result) = platform::timeout(CHANGE, changed).await else {
            return Err(MemberError::Unknown);
        };
        platform::io_point("members.changed").await;
        match result {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => Err(MemberError::NotLeader {
                leader_hint: to.leader_id.filter(|leader| *leader != self.me()),
            }),
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => Err(MemberError::Unknown),
            Err(RaftError::APIError(ClientWriteError::PreconditionFailed(error))) => {
                Err(MemberError::Busy(error.to_string()))
            }
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => {
                Err(MemberError::refused(&error))
            }
            Err(RaftError::Fatal(fatal)) => {
                self.raft_died(&fatal);
                Err(MemberError::Unknown)
            }
        }
    }

    /// Transfers leadership to `to`, or to the most up-to-date voter, and waits until another replica leads. If that
    /// voter does not take over, the next most up-to-date one is tried.
    pub(crate) async fn transfer_leader(&self, to: Option<u64>, limit: Duration) -> Result<(), MemberError> {
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader {
            return Err(MemberError::NotLeader {
                leader_hint: metrics.current_leader,
            });
        }
        let mut voters: BTreeSet<u64> = metrics
            .membership_config
            .voter_ids()
            .filter(|id| *id != self.me())
            .collect();
        let mut target = match to {
            Some(id) if voters.contains(&id) => id,
            Some(id) if id == self.me() => {
                return Err(MemberError::Impossible(format!(
                    "replica {id} is already the leader"
                )));
            }
            Some(id) => {
                return Err(MemberError::Impossible(format!(
                    "replica {id} is not one of the other voters"
                )));
            }
            None => furthest(&metrics, &voters)
                .ok_or_else(|| MemberError::Impossible("there is no other voter".to_owned()))?,
        };
        let end = platform::now() + limit;
        while !self.offer_leadership(target, end).await? {
            voters.remove(&target);
            let next = furthest(&self.metrics(), &voters).filter(|_| platform::now() < end);
            target =
                next.ok_or_else(|| MemberError::Busy(format!("replica {target} did not take over in time")))?;
        }
        Ok(())
    }

    /// Asks `target` to take over. Returns whether another replica leads by `end`.
    async fn offer_leadership(&self, target: u64, end: Instant) -> Result<bool, MemberError> {
        let vote = self.metrics().vote;
        if let Err(fatal) = self.raft.trigger().transfer_leader(target).await {
            self.raft_died(&fatal);
            return Err(MemberError::Unknown);
        }
        loop {
            let now = self.raft.server_metrics().borrow_watched().clone();
            if now.current_leader.is_some_and(|leader| leader != self.me()) {
                return Ok(true);
            }
            // A leader whose transfer times out steps down, campaigns, and usually wins.
            let leads_again = now.state == ServerState::Leader && now.vote != vote;
            let left = end.saturating_duration_since(platform::now());
            if leads_again || left.is_zero() {
                return Ok(false);
            }
            // Use a short timeout, because a change just before the wait starts would be missed.
            self.changed(left.min(LOOK_AGAIN)).await;
        }
    }
}

/// Returns the voter with the highest replicated index. Among equals it is the one that answered last, because in an
/// idle cluster a dead voter has every entry too.
fn furthest(metrics: &Metrics, voters: &BTreeSet<u64>) -> Option<u64> {
    let replication = metrics.replication.as_ref()?;
    let heartbeats = metrics.heartbeat.as_ref()?;
    voters.iter().copied().max_by_key(|id| {
        let matched = replication.get(id).copied().flatten().map(|last| last.index);
        (matched, heartbeats.get(id).copied().flatten())
    })
}
