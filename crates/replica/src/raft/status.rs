//! A replica's [`Status`], used by `cluster status`, metrics, health checks and the reconcilers.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant, ServerState};
use palyra_platform as platform;
use palyra_state::Checksum;

use crate::raft::core::Core;
use crate::raft::types::{LogId, Metrics};

/// A replica's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Role {
    /// Accepts commands and replicates them.
    Leader,
    /// A voter that replicates the leader's log.
    Follower,
    /// Is campaigning to become leader.
    Candidate,
    /// Replicates the leader's log but does not vote.
    Learner,
    /// Raft has stopped on this replica.
    Stopped,
}

impl Role {
    /// Stable text form.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl From<ServerState> for Role {
    fn from(state: ServerState) -> Self {
        match state {
            ServerState::Leader => Role::Leader,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Learner => Role::Learner,
            ServerState::Shutdown => Role::Stopped,
        }
    }
}

/// The group's membership as this replica knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// Replicas with a vote.
    pub voters: BTreeSet<u64>,
    /// Replicas that get the log and have no vote.
    pub learners: BTreeSet<u64>,
    /// True in a joint configuration: a change is in progress or was interrupted.
    pub joint: bool,
}

/// A peer as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Replica id.
    pub id: u64,
    /// The index of the last entry known to be replicated to the peer.
    pub matched: Option<u64>,
    /// Time since the peer last responded, or `None` if it never has.
    pub silent_for: Option<Duration>,
}

/// A replica's Raft status at one point in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// Replica id.
    pub id: u64,
    /// The replica's Raft role.
    pub role: Role,
    /// Raft term.
    pub term: u64,
    /// The id of the known leader, if any.
    pub leader: Option<u64>,
    /// Index of the last log entry.
    pub last_log: u64,
    /// Index of the last entry known to be committed.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Hash of the state at `applied`: equal on all replicas at equal index.
    pub state_hash: Checksum,
    /// The voters and learners.
    pub members: Members,
    /// The replication progress of the other replicas. Empty unless this replica leads.
    pub peers: Vec<Peer>,
    /// Index that the last snapshot covers.
    pub snapshot: u64,
    /// Index up to which the log is purged.
    pub purged: u64,
    /// Time since a quorum last confirmed the applied state; `None` before the first contact.
    pub quorum_age: Option<Duration>,
}

fn index(id: Option<&LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}

impl Core {
    pub(crate) fn status(&self) -> Status {
        let view = self.machine.view();
        let (leader, quorum_age) = (self.leader_hint(), self.quorum_age());
        let state_hash = palyra_state::state_hash(&view);
        // Borrowing the metrics blocks Raft, so do no other work while holding them.
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        Status {
            id: self.me(),
            role: metrics.state.into(),
            term: metrics.current_term,
            leader,
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: index(metrics.local_committed.as_ref()),
            applied: view.index(),
            state_hash,
            members: members(&metrics),
            peers: peers(&metrics, self.me()),
            snapshot: index(metrics.snapshot.as_ref()),
            purged: index(metrics.purged.as_ref()),
            quorum_age,
        }
    }

    pub(crate) fn quorum_age(&self) -> Option<Duration> {
        if self.machine.hashes().diverged_at().is_some() {
            return None;
        }
        let now = platform::boot_ms();
        let metrics = self.raft.metrics();
        let alone = committed_alone(&metrics.borrow_watched(), self.me());
        if let Some(committed) = alone {
            self.links.freshness.alone(committed, now);
        }
        let applied = *self.machine.watch().borrow();
        self.links.freshness.age(applied, now)
    }
}

/// Returns the commit index of a sole voter that has committed an entry in its own term. That index covers all
/// acknowledged writes; an older one may miss writes acknowledged before a restart.
fn committed_alone(metrics: &Metrics, me: u64) -> Option<u64> {
    // Mutant (deliberate bug): every leader treats itself as a quorum.
    let believed = palyra_fault::planted("leader-always-fresh");
    let configs = metrics.membership_config.membership().get_joint_config();
    let alone = believed || configs.iter().all(|voters| voters.iter().eq([&me]));
    let committed = metrics.local_committed.as_ref()?;
    let own = committed.leader_id.term == metrics.current_term;
    (metrics.state == ServerState::Leader && alone && own).then_some(committed.index)
}

fn members(metrics: &Metrics) -> Members {
    let membership = metrics.membership_config.membership();
    Members {
        voters: membership.voter_ids().collect(),
        learners: membership.non_write_voter_ids().collect(),
        joint: membership.get_joint_config().len() > 1,
    }
}

fn peers(metrics: &Metrics, me: u64) -> Vec<Peer> {
    let Some(replication) = &metrics.replication else {
        return Vec::new();
    };
    let heartbeat = metrics.heartbeat.as_ref();
    let others = replication.iter().filter(|(id, _)| **id != me);
    others
        .map(|(id, matched)| Peer {
            id: *id,
            matched: matched.as_ref().map(|id| id.index),
            silent_for: heartbeat
                .and_then(|times| times.get(id))
                .and_then(|at| at.as_ref().map(|at| at.elapsed())),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::raft::types::{LeaderId, Membership, StoredMembership};

    /// Builds the metrics of a leader in term 3 with the given commit position and voters.
    fn leads(committed: Option<(u64, u64)>, voters: &[u64]) -> Metrics {
        let voters = vec![voters.iter().copied().collect()];
        let membership = Membership::new_with_defaults(voters, []);
        let mut metrics = Metrics::new_initial(1);
        metrics.state = ServerState::Leader;
        metrics.current_term = 3;
        metrics.local_committed =
            committed.map(|(term, index)| LogId::new(LeaderId { term, node_id: 1 }, index));
        metrics.membership_config = Arc::new(StoredMembership::new(None, membership));
        metrics
    }

    #[test]
    fn sole_voter_is_up_to_date_only_after_a_commit_in_its_own_term() {
        assert_eq!(committed_alone(&leads(Some((3, 8)), &[1]), 1), Some(8));
        assert_eq!(committed_alone(&leads(None, &[1]), 1), None);
        let before = leads(Some((2, 7)), &[1]);
        assert_eq!(committed_alone(&before, 1), None, "more was answered, perhaps");
        assert_eq!(committed_alone(&leads(Some((3, 8)), &[1, 2]), 1), None);
        let mut follows = leads(Some((3, 8)), &[1]);
        follows.state = ServerState::Follower;
        assert_eq!(committed_alone(&follows, 1), None);
    }
}
