//! Divergence detection: a replica stops if its state hash differs from a majority's.
//!
//! Replicas exchange [`Hashes`] once a second, in the responses of rollback detection. Each hash covers all earlier
//! entries, so any common entry reveals an earlier difference. Invariants: hashes are compared only at the same log id;
//! a replica stops only itself, and only if a majority of voters agree on another hash; the result is persisted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use palyra_proto::peer::v1::StateHash;
use palyra_state::Checksum;
use palyra_storage::Batch;

use crate::MutexExt;
use crate::Replica;
use crate::raft::core::Core;
use crate::raft::types::LogId;
use crate::safety::rollback::StopReason;
use crate::store::{codec, meta};

/// State hashes are kept at every multiple of this log index, so that replicas have common points to compare.
const CHECKPOINT: u64 = 256;
/// Number of hashes kept. A replica that lags by more checkpoints is compared after it catches up.
const KEPT: usize = 16;

/// Whether the hash after this entry is kept when later entries follow.
pub(crate) fn is_checkpoint(entry: &LogId) -> bool {
    entry.index.is_multiple_of(CHECKPOINT)
}

/// This replica's state hashes at recent checkpoints and at the last applied entry, and whether they diverged.
pub(crate) struct Hashes {
    latest: Mutex<VecDeque<(LogId, Checksum)>>,
    /// The log index at which divergence was detected, or 0.
    diverged_at: AtomicU64,
}

impl Hashes {
    pub(crate) fn new(diverged_at: Option<u64>) -> Hashes {
        Hashes {
            latest: Mutex::default(),
            diverged_at: AtomicU64::new(diverged_at.unwrap_or(0)),
        }
    }

    /// Resets the hashes after the state is opened or a snapshot is installed.
    pub(crate) fn begin(&self, entry: Option<LogId>, hash: Checksum) {
        *self.latest.locked() = entry.map(|entry| (entry, hash)).into_iter().collect();
    }

    pub(crate) fn note(&self, entry: LogId, hash: Checksum) {
        let mut latest = self.latest.locked();
        if latest
            .back()
            .is_some_and(|(last, _)| *last == entry || !is_checkpoint(last))
        {
            latest.pop_back();
        }
        if latest.len() == KEPT {
            latest.pop_front();
        }
        latest.push_back((entry, hash));
    }

    pub(crate) fn to_wire(&self) -> Vec<StateHash> {
        let to_wire = |(entry, hash): &(LogId, Checksum)| StateHash {
            entry: Some(codec::log_id(entry)),
            hash: hash.to_string(),
        };
        self.latest.locked().iter().map(to_wire).collect()
    }

    pub(crate) fn diverged_at(&self) -> Option<u64> {
        Some(self.diverged_at.load(Ordering::Relaxed)).filter(|index| *index != 0)
    }
}

/// Returns the first hash in `own` for which a majority of every voter set agrees on a different hash.
fn outvoted<'a>(
    own: &'a [StateHash],
    others: &BTreeMap<u64, Vec<StateHash>>,
    voters: &[BTreeSet<u64>],
) -> Option<&'a StateHash> {
    let has_majority = |rival: &StateHash| {
        let agrees = |id: &&u64| others.get(id).is_some_and(|hashes| hashes.contains(rival));
        let most_agree = |set: &BTreeSet<u64>| set.iter().filter(agrees).count() * 2 > set.len();
        !voters.is_empty() && voters.iter().all(most_agree)
    };
    own.iter().find(|own| {
        let differs = |other: &&StateHash| other.entry == own.entry && other.hash != own.hash;
        others.values().flatten().filter(differs).any(has_majority)
    })
}

impl Core {
    /// Stops this replica if a majority of voters agree on a state hash that differs from its own.
    pub(crate) async fn compare_hashes(&self, others: &BTreeMap<u64, Vec<StateHash>>) {
        let hashes = self.machine.hashes();
        let (own, members) = (hashes.to_wire(), self.machine.members());
        let Some(wrong) = outvoted(&own, others, members.get_joint_config()) else {
            return;
        };
        let entry = wrong.entry.unwrap_or_default();
        let mut batch = Batch::new();
        meta::put_diverged(&mut batch, &entry);
        // A failed write aborts the process, and the comparison runs again after the restart.
        let _ = self.log.write_durably(batch).await;
        hashes.diverged_at.store(entry.index, Ordering::Relaxed);
        self.retire(StopReason::Diverged { index: entry.index }).await;
    }
}

impl Replica {
    /// The log index at which this replica's state was found to differ from a majority's, now or before a restart.
    #[must_use]
    pub fn diverged_at(&self) -> Option<u64> {
        self.core.machine.hashes().diverged_at()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::LeaderId;

    /// The first log index. The log of a restored cluster starts far above 0.
    const FIRST: u64 = 1 << 40;

    /// Returns the hashes of a replica that has applied `count` entries. Different `state` texts give different hashes.
    fn applied(count: u64, term: u64, state: &str) -> Vec<StateHash> {
        let hashes = Hashes::new(None);
        for index in FIRST + 1..=FIRST + count {
            let entry = LogId::new(LeaderId { term, node_id: 1 }, index);
            hashes.note(entry, Checksum::of(format!("{state}{index}").as_bytes()));
        }
        hashes.to_wire()
    }

    /// Returns the index at which a majority disagrees with replica 1, which has state `a` and 300 applied entries.
    fn outvoted_at(others: &[(u64, u64, &str)], voters: &[&[u64]]) -> Option<u64> {
        let others = others
            .iter()
            .map(|(count, term, state)| applied(*count, *term, state));
        let voters: Vec<_> = voters.iter().map(|set| set.iter().copied().collect()).collect();
        let own = applied(300, 1, "a");
        Some(
            outvoted(&own, &(2..).zip(others).collect(), &voters)?
                .entry?
                .index
                - FIRST,
        )
    }

    #[test]
    fn replicas_at_different_indexes_compare_state_hashes_at_a_checkpoint() {
        assert_eq!(
            outvoted_at(&[(290, 1, "b"), (900, 1, "b")], &[&[1, 2, 3]]),
            Some(256)
        );
        assert_eq!(outvoted_at(&[(290, 1, "a"), (900, 1, "a")], &[&[1, 2, 3]]), None);
        assert_eq!(applied(9_000, 1, "a").len(), KEPT);
    }

    #[test]
    fn replica_is_diverged_only_if_a_majority_agrees_on_a_different_hash() {
        let (b, three): (_, &[&[u64]]) = ((300, 1, "b"), &[&[1, 2, 3]]);
        assert!(outvoted_at(&[b, b], three).is_some());
        assert_eq!(
            outvoted_at(&[b], three),
            None,
            "one is silent, or of the first release"
        );
        assert_eq!(outvoted_at(&[b, (300, 1, "c")], three), None, "all differ");
        assert_eq!(outvoted_at(&[(300, 2, "b"); 2], three), None, "other entries");
        assert_eq!(outvoted_at(&[b, b], &[&[1, 2]]), None, "one is a learner");
        assert_eq!(outvoted_at(&[b, b], &[&[1, 2, 3], &[1, 2, 3, 4]]), None, "joint");
        assert_eq!(outvoted_at(&[b, b], &[]), None, "no members yet");
    }
}
