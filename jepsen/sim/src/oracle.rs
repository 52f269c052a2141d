//! The [`Oracle`] checks invariants across replicas, independently of what clients saw.
//!
//! Replicas must have the same state at each log index, and their term and index must not decrease. Each replica's last
//! quorum contact must be at least as recent as it reports. Final states must be equal and satisfy the state machine's
//! invariants. The oracle uses only the replicas' public API; the `raft` module checks logs and votes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use palyra_replica::{Role, Status, View};
use palyra_state::invariants::{self, Violation};
use palyra_state::{Checksum, MemRead, Read};

use crate::world::Life;

/// A replica's status at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Glimpse {
    term: u64,
    applied: u64,
    hash: Checksum,
    leads: bool,
    quorum_age: Option<Duration>,
}

impl Glimpse {
    /// Whether the replica considers itself leader.
    pub(crate) fn leads(&self) -> bool {
        self.leads
    }

    /// The replica's Raft term.
    pub(crate) fn term(&self) -> u64 {
        self.term
    }

    /// The replica's applied index.
    pub(crate) fn applied(&self) -> u64 {
        self.applied
    }

    /// Extracts the compared fields from a status.
    pub(crate) fn of(status: &Status) -> Glimpse {
        Glimpse {
            term: status.term,
            applied: status.applied,
            hash: status.state_hash,
            leads: status.role == Role::Leader,
            quorum_age: status.quorum_age,
        }
    }
}

/// Number of log entries between full invariant checks. Each check reads one replica's whole state, which is enough
/// because all replicas have the same state at each index.
const STRIDE: u64 = 100;

/// Records the replicas' statuses and detects contradictions between them.
#[derive(Default)]
pub(crate) struct Oracle {
    /// The last index selected for a full invariant check.
    checked: u64,
    hashes: BTreeMap<u64, (u64, Checksum)>,
    progress: BTreeMap<Life, (u64, u64)>,
    leaders: BTreeSet<(u64, u64)>,
    /// The maximum clock drift of any replica, in parts per thousand.
    drift: u64,
    /// The highest index acknowledged to any client, by virtual millisecond.
    acknowledged: BTreeMap<u64, u64>,
}

impl Oracle {
    /// Creates an oracle for clocks that drift by at most `drift` parts per thousand.
    pub(crate) fn new(drift: u64) -> Oracle {
        Oracle {
            drift,
            ..Oracle::default()
        }
    }

    /// Records that a client received an acknowledgement at this index.
    pub(crate) fn acknowledged(&mut self, now_ms: u64, index: u64) {
        let before = self.acknowledged.last_key_value().map_or(0, |(_, index)| *index);
        self.acknowledged.insert(now_ms, before.max(index));
    }

    /// Whether a full invariant check is due at this index.
    pub(crate) fn is_due(&mut self, applied: u64) -> bool {
        let due = applied >= self.checked + STRIDE;
        if due {
            self.checked = applied;
        }
        due
    }

    /// Whether this status shows a leader and term that were not seen before.
    pub(crate) fn leads(&mut self, id: u64, seen: &Glimpse) -> bool {
        seen.leads && self.leaders.insert((seen.term, id))
    }

    /// Checks a status against all earlier statuses, and returns the violations.
    pub(crate) fn look(&mut self, life: Life, seen: &Glimpse, now_ms: u64) -> Vec<String> {
        let mut problems = Vec::new();
        let id = life.replica();
        let (other, hash) = *self.hashes.entry(seen.applied).or_insert((id, seen.hash));
        if hash != seen.hash {
            problems.push(format!(
                "replica.same-state: r{id} has another state at index {} than r{other} had",
                seen.applied
            ));
        }
        let before = self
            .progress
            .insert(life, (seen.term, seen.applied))
            .unwrap_or_default();
        if before.0 > seen.term || before.1 > seen.applied {
            let now = (seen.term, seen.applied);
            problems.push(format!(
                "replica.progress: r{id} went back from term and index {before:?} to {now:?}"
            ));
        }
        problems.extend(self.too_young(id, seen, now_ms));
        problems
    }

    /// Checks that a replica has applied everything acknowledged before its reported last quorum contact. This matters
    /// because a partitioned replica uses that time to stop serving nodes, including revoked ones.
    fn too_young(&self, id: u64, seen: &Glimpse, now_ms: u64) -> Option<String> {
        let age = u64::try_from(seen.quorum_age?.as_millis()).unwrap_or(u64::MAX);
        // Allow for clock drift: a slow clock measures too small an age, and the age may be measured by two clocks.
        let slack = if self.drift == 0 {
            0
        } else {
            2 + age.saturating_mul(2 * self.drift) / (1_000 - self.drift)
        };
        let at = now_ms.saturating_sub(age + slack);
        let (_, index) = self.acknowledged.range(..at).next_back()?;
        (seen.applied < *index).then(|| {
            format!(
                "replica.freshness: r{id} says that a quorum stood behind index {} {age} ms ago, \
                 when {index} had been answered",
                seen.applied
            )
        })
    }
}

/// A copy of a whole state.
pub(crate) fn state_of(view: &View) -> MemRead {
    let mut pairs = Vec::new();
    view.scan(&[], &[0xff; 64], &mut |key, value| {
        pairs.push((key.to_vec(), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    });
    pairs.into_iter().collect()
}

/// Formats violated state machine invariants as problems.
pub(crate) fn unsound(found: Vec<Violation>) -> Vec<String> {
    found
        .into_iter()
        .map(|violation| format!("invariant {}: {}", violation.rule, violation.detail))
        .collect()
}

/// Checks that the replicas' final states are byte-identical and satisfy the invariants.
pub(crate) fn agreement(states: &[(u64, MemRead)]) -> Vec<String> {
    let mut problems = Vec::new();
    for (at, (id, state)) in states.iter().enumerate() {
        // A state equal to the first needs no separate invariant check.
        if at > 0 {
            if state.iter().eq(states[0].1.iter()) {
                continue;
            }
            problems.push(format!(
                "replica.same-state: r{id} ended with another state than r{}",
                states[0].0
            ));
        }
        problems.extend(
            unsound(invariants::check(state))
                .into_iter()
                .map(|what| format!("replica.invariants: r{id}: {what}")),
        );
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;
    use palyra_state::Writes;

    fn glimpse(term: u64, applied: u64, state: &[u8]) -> Glimpse {
        Glimpse {
            term,
            applied,
            hash: Checksum::of(state),
            leads: false,
            quorum_age: None,
        }
    }

    #[test]
    fn simulator_detects_a_replica_that_diverges_or_goes_backwards() {
        let (one, two) = (Life::of(1, 1), Life::of(2, 2));
        let mut oracle = Oracle::default();
        let mut look = |life, seen: Glimpse| oracle.look(life, &seen, 0).len();
        assert_eq!(look(one, glimpse(1, 5, b"a")), 0);
        assert_eq!(look(two, glimpse(1, 5, b"a")), 0);
        assert_eq!(look(two, glimpse(2, 5, b"b")), 1, "two states at an index");
        assert_eq!(look(two, glimpse(2, 4, b"c")), 1, "back in time");
        let restarted = Life::of(2, 3);
        assert_eq!(look(restarted, glimpse(2, 3, b"d")), 0);
    }

    #[test]
    fn full_invariant_check_runs_once_every_hundred_log_entries() {
        let mut oracle = Oracle::default();
        let shown = [99, 100, 101, 260, 199, 359, 360];
        let due: Vec<u64> = shown.into_iter().filter(|index| oracle.is_due(*index)).collect();
        assert_eq!(due, [100, 260, 360]);
    }

    #[test]
    fn simulator_detects_a_replica_that_claims_to_be_fresher_than_it_is() {
        let mut oracle = Oracle::default();
        oracle.acknowledged(1_000, 7);
        oracle.acknowledged(2_000, 9);
        let aged = |applied, ms| Glimpse {
            quorum_age: Some(Duration::from_millis(ms)),
            ..glimpse(1, applied, b"a")
        };
        assert_eq!(
            oracle.too_young(1, &aged(7, 600), 2_500),
            None,
            "at 1900, 9 was not answered"
        );
        assert!(
            oracle.too_young(1, &aged(7, 400), 2_500).is_some(),
            "at 2100 it was"
        );
        assert_eq!(oracle.too_young(1, &aged(9, 0), 2_500), None);
        assert_eq!(
            oracle.too_young(1, &glimpse(1, 7, b"a"), 2_500),
            None,
            "it claims nothing"
        );
    }

    #[test]
    fn simulator_detects_replicas_with_different_final_states() {
        let mut other = MemRead::new();
        other.absorb(&Writes::from([(vec![0xee], Some(Bytes::from_static(b"x")))]));
        let found = agreement(&[(1, MemRead::new()), (2, other)]);
        assert!(
            found.iter().any(|what| what.contains("another state")),
            "{found:?}"
        );
        assert!(
            found
                .iter()
                .any(|what| what.starts_with("replica.invariants: r2: invariant")),
            "{found:?}"
        );
        assert!(!found.iter().any(|what| what.contains(" r1:")), "{found:?}");
    }
}
