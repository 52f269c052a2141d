//! Consistency checks on the local log: it must cover the applied state, and no leader may contradict a committed
//! entry. For comparisons with the progress that peers remember, see `safety::rollback`.

use super::LogStore;
use crate::raft::types::{LeaderId, LogId};
use crate::store::meta::OpenError;

impl LogStore {
    /// The vote, and the index of the last entry.
    pub(crate) fn reach(&self) -> (Option<LeaderId>, u64) {
        let mem = self.mem();
        let voted = mem.vote.map(|vote| vote.leader_id);
        (voted, mem.last.map_or(0, |id| id.index))
    }

    /// Mutant (deliberate bug): a replica that led before its restart forgets that term, and so campaigns in it again.
    pub(crate) fn rewind_own_vote(&self, me: u64) {
        if let Some(vote) = &mut self.mem().vote
            && vote.committed
            && vote.leader_id.node_id == me
        {
            vote.leader_id.term = vote.leader_id.term.saturating_sub(1);
        }
    }

    /// Rejects a log that ends before the applied index, which means that its files were replaced or truncated.
    pub(crate) fn check_reaches(&self, applied: u64) -> Result<(), OpenError> {
        let (_, last) = self.reach();
        if applied <= last {
            return Ok(());
        }
        let what = format!("its state reflects log entry {applied}, and its log ends at {last}");
        Err(OpenError::Damaged(what))
    }

    /// Returns the index of the first of a leader's log ids that conflicts with a locally committed entry.
    ///
    /// openraft does not check this, because Raft guarantees that committed entries are the same everywhere. That
    /// guarantee fails if a majority has lost data.
    pub(crate) fn contradicted<'a>(
        &self,
        leader: LeaderId,
        ids: impl IntoIterator<Item = &'a LogId>,
    ) -> Option<u64> {
        let mem = self.mem();
        let committed = mem.committed?;
        // A deposed leader may still send entries that were never committed. Raft rejects those itself.
        if mem.vote.is_some_and(|vote| leader < vote.leader_id) {
            return None;
        }
        let differs = |id: &LogId| {
            let held = mem.tail.get(&id.index);
            id.leader_id > committed.leader_id || held.is_some_and(|held| held.entry.log_id != *id)
        };
        let mut settled = ids.into_iter().filter(|id| id.index <= committed.index);
        settled.find(|id| differs(id)).map(|id| id.index)
    }
}
