//! Decodes storage writes into Raft [`Record`]s for external checkers. The simulation uses it to watch every write of
//! every replica. The replica itself does not use it.

use std::collections::BTreeSet;

use palyra_proto::peer::v1 as wire;
use palyra_storage::{Family, Op};

use crate::store::{codec, meta};

/// A log entry's index, and the leader that created the entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    /// The leader's term.
    pub term: u64,
    /// The leader's replica id.
    pub replica: u64,
    /// Index in the log.
    pub index: u64,
}

/// A Raft record that a storage operation writes, or a log range that it deletes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// An entry of the log.
    Entry {
        /// The entry's position in the log.
        place: LogPosition,
        /// The voter sets, if this is a membership entry. A joint configuration has two.
        voters: Option<Vec<BTreeSet<u64>>>,
        /// A fingerprint of the entry: equal entries have equal values.
        sum: u64,
    },
    /// A range of entries is truncated or purged.
    Cut {
        /// The first index removed.
        from: u64,
        /// The index after the last one removed.
        to: u64,
    },
    /// The replica's vote.
    Vote {
        /// The term of the vote.
        term: u64,
        /// The candidate's replica id.
        replica: u64,
    },
    /// The log is purged up to and including this position.
    Purged(LogPosition),
    /// The state machine has applied all entries up to and including this position.
    Applied(LogPosition),
}

pub(crate) fn place(id: &wire::LogId) -> LogPosition {
    LogPosition {
        term: id.term,
        replica: id.replica,
        index: id.index,
    }
}

fn index(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(..8)?.try_into().ok()?))
}

/// Decodes the Raft record that a storage operation writes. Returns `None` for other operations and for records that
/// fail to decode.
#[must_use]
pub fn record(op: &Op) -> Option<Record> {
    match op {
        Op::Put {
            family: Family::Log,
            value,
            ..
        } => {
            let entry = codec::unseal_entry(value).ok()?;
            let voters = match &entry.payload {
                openraft::EntryPayload::Membership(members) => Some(members.get_joint_config().clone()),
                _ => None,
            };
            // The frame begins with a checksum of the rest.
            let head = value.get(1..5)?.try_into().ok()?;
            Some(Record::Entry {
                place: place(&codec::log_id(&entry.log_id)),
                voters,
                sum: (value.len() as u64) << 32 | u64::from(u32::from_le_bytes(head)),
            })
        }
        Op::Put {
            family: Family::Meta,
            key,
            value,
        } => match meta::watched(key, value)? {
            meta::Watched::Vote(vote) => Some(Record::Vote {
                term: vote.term,
                replica: vote.replica,
            }),
            meta::Watched::Purged(id) => Some(Record::Purged(place(&id))),
            meta::Watched::Applied(id) => Some(Record::Applied(place(&id))),
        },
        Op::DeleteRange {
            family: Family::Log,
            from,
            to,
        } => Some(Record::Cut {
            from: index(from)?,
            to: index(to)?,
        }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use palyra_storage::Batch;

    use super::*;
    use crate::raft::types::{Entry, LeaderId, LogId, Membership, Vote};

    #[test]
    fn storage_operations_decode_to_raft_records() {
        let leader_id = LeaderId { term: 3, node_id: 2 };
        let id = LogId::new(leader_id, 9);
        let members = Membership::new_with_defaults(vec![[1, 2].into()], []);
        let entry = Entry {
            log_id: id,
            payload: openraft::EntryPayload::Membership(members),
        };
        let mut batch = Batch::new();
        batch.put(
            Family::Log,
            9_u64.to_be_bytes().to_vec(),
            codec::seal_entry(&entry),
        );
        meta::put_vote(
            &mut batch,
            &Vote {
                leader_id,
                committed: true,
            },
        );
        meta::put_purged(&mut batch, &id);
        let applied = meta::Applied {
            last: Some(id),
            ..meta::Applied::default()
        };
        meta::put_applied(&mut batch, &applied);
        batch.delete_range(
            Family::Log,
            1_u64.to_be_bytes().to_vec(),
            4_u64.to_be_bytes().to_vec(),
        );
        batch.put(Family::State, &b"k"[..], &b"v"[..]);
        let found: Vec<Option<Record>> = batch.ops().iter().map(record).collect();
        let place = LogPosition {
            term: 3,
            replica: 2,
            index: 9,
        };
        assert!(
            matches!(&found[0], Some(Record::Entry { place: at, voters: Some(voters), .. })
                if *at == place && voters[..] == [[1, 2].into()])
        );
        assert_eq!(found[1], Some(Record::Vote { term: 3, replica: 2 }));
        assert_eq!(found[2], Some(Record::Purged(place)));
        assert_eq!(found[3], Some(Record::Applied(place)));
        assert_eq!(found[4], Some(Record::Cut { from: 1, to: 4 }));
        assert_eq!(found[5], None);
    }
}
