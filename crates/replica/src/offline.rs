//! Offline recovery tools for a stopped replica's database: read its progress, replay its log, or start a new Raft
//! group from its state.
//!
//! Run the writing functions only on a copy, and open that copy only after they have returned.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use openraft::EntryPayload;
use palyra_proto::peer::v1 as wire;
use palyra_state::{Position, Writes};
use palyra_storage::{Batch, Engine, Family};

use crate::cache::apply::ApplyCache;
use crate::inspect::LogPosition;
use crate::raft::types::{Entry, Membership, StoredMembership};
use crate::store::codec;
use crate::store::machine::apply_entry;
use crate::store::meta::{self, Applied, Identity, OpenError};
use crate::store::view::{Generation, Overlay, disk_key};

/// A key that sorts after all log and metadata keys.
pub(crate) const END: [u8; 9] = [u8::MAX; 9];

/// The size at which a batch of changes is written. It is far below the engine's limit.
const BATCH_BYTES: usize = 4 << 20;

/// The Raft progress stored in a replica's database.
#[derive(Clone, Debug, Default)]
pub struct Reach {
    /// The position of the last log entry. Raft compares these positions in elections.
    pub last: LogPosition,
    /// The timestamp of the last unapplied command, or 0 if all are applied.
    pub last_at_ms: u64,
    /// The term and candidate of the replica's vote.
    pub vote: (u64, u64),
    /// Every voter set that may be in effect: the applied ones and those in later entries.
    pub voters: Vec<BTreeSet<u64>>,
    /// The highest index that another replica has reported as committed.
    pub reported: u64,
}

/// Visits the log entries that have not been applied.
fn each_unapplied(
    engine: &dyn Engine,
    applied: &Applied,
    visit: &mut dyn FnMut(Entry) -> Result<(), OpenError>,
) -> Result<(), OpenError> {
    let mut next = applied.last.map_or(0, |id| id.index + 1);
    let from = next.to_be_bytes();
    let mut one = |frame: &[u8]| {
        let entry = codec::unseal_entry(&Bytes::copy_from_slice(frame))?;
        if entry.log_id.index != next {
            return Err(OpenError::Damaged(format!("log entry {next} is missing")));
        }
        next += 1;
        visit(entry)
    };
    let mut outcome = Ok(());
    engine.scan(Family::Log, &from, &END, &mut |_, frame| {
        outcome = one(frame);
        if outcome.is_ok() {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    outcome
}

/// Reads the Raft progress stored in a database.
///
/// # Errors
/// [`OpenError::Damaged`], [`OpenError::Storage`].
pub fn reach(engine: &dyn Engine) -> Result<Reach, OpenError> {
    let applied = meta::load_applied(engine)?;
    let vote = meta::load_vote(engine)?
        .map(|vote| codec::vote(&vote))
        .unwrap_or_default();
    let mut reach = Reach {
        vote: (vote.term, vote.replica),
        voters: applied.membership.membership().get_joint_config().clone(),
        reported: meta::load_standings(engine)?
            .values()
            .map(|told| told.index)
            .max()
            .unwrap_or(0),
        ..Reach::default()
    };
    let mut last = applied.last;
    each_unapplied(engine, &applied, &mut |entry| {
        last = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Membership(members) => reach.voters.extend_from_slice(members.get_joint_config()),
            EntryPayload::Normal(command) => {
                palyra_state::decode(&command.bytes)
                    .map_err(|error| OpenError::Damaged(error.to_string()))?;
                reach.last_at_ms = command.at_ms;
            }
            EntryPayload::Blank => {}
        }
        Ok(())
    })?;
    reach.last = crate::inspect::place(&codec::maybe_log_id(last.as_ref()).unwrap_or_default());
    Ok(reach)
}

fn batch_of(writes: impl IntoIterator<Item = (Vec<u8>, Option<Bytes>)>, applied: &Applied) -> Batch {
    let mut batch = Batch::new();
    for (key, value) in writes {
        let key = disk_key(applied.generation, &key);
        match value {
            Some(value) => batch.put(Family::State, key, value),
            None => batch.delete(Family::State, key),
        };
    }
    meta::put_applied(&mut batch, applied);
    batch
}

/// Writes changes of any size, in several batches.
pub(crate) fn write_state(engine: &dyn Engine, writes: Writes, applied: &Applied) -> Result<(), OpenError> {
    let mut pending = Vec::new();
    let mut bytes = 0;
    for (key, value) in writes {
        bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        pending.push((key, value));
        if bytes >= BATCH_BYTES {
            engine.write(batch_of(std::mem::take(&mut pending), applied))?;
            bytes = 0;
        }
    }
    Ok(engine.write(batch_of(pending, applied))?)
}

/// Applies every log entry, even those not known to be committed, because the lost leader may have acknowledged them.
///
/// # Errors
/// As [`reach`].
pub fn replay(engine: &dyn Engine) -> Result<(), OpenError> {
    let mut applied = meta::load_applied(engine)?;
    let mut cache = ApplyCache::default();
    each_unapplied(engine, &applied.clone(), &mut |entry| {
        let base = Generation {
            source: engine,
            number: applied.generation,
        };
        let mut overlay = Overlay::new(base, std::mem::take(&mut cache));
        apply_entry(&mut overlay, &mut applied, &mut Vec::new(), entry);
        let writes;
        (writes, cache) = overlay.into_writes();
        Ok(engine.write(batch_of(writes, &applied))?)
    })
}

/// Turns the database into the only voter of a new Raft group, starting from the current state plus `writes`. That
/// state has the feature level `level`.
///
/// # Errors
/// As [`reach`].
pub fn refound(
    engine: &dyn Engine,
    identity: Identity,
    at: Position,
    writes: Writes,
    level: u32,
) -> Result<(), OpenError> {
    let (term, replica) = (at.term, identity.replica_id);
    let last = codec::to_log_id(&wire::LogId {
        term,
        replica,
        index: at.index,
    });
    let members = Membership::new_with_defaults(vec![BTreeSet::from([replica])], []);
    let applied = Applied {
        last: Some(last),
        membership: StoredMembership::new(Some(last), members),
        generation: meta::load_applied(engine)?.generation,
    };
    write_state(engine, writes, &applied)?;
    let mut batch = Batch::new();
    batch.delete_range(Family::Log, Vec::new(), END.to_vec());
    batch.delete_range(Family::Meta, Vec::new(), END.to_vec());
    meta::put_vote(
        &mut batch,
        &codec::to_vote(&wire::Vote {
            term,
            replica,
            ..Default::default()
        }),
    );
    meta::put_committed(&mut batch, &last);
    meta::put_purged(&mut batch, &last);
    meta::put_snapshot(&mut batch, Some(&last));
    meta::put_applied(&mut batch, &applied);
    engine.write(batch)?;
    engine.write(meta::identity_batch(identity, level))?;
    Ok(engine.sync()?)
}
