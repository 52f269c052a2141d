//! The data directory's [`Identity`] and Raft's metadata records in `Family::Meta`.
//!
//! There is one record each for: identity, vote, committed, purged, applied (with the active generation), snapshot,
//! standings (peer progress) and diverged. Invariant: a data directory belongs to one cluster and one replica for ever.
//! Opening it as another replica, or with a binary that is too old, fails before anything is written.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use palyra_proto::peer::v1 as wire;
use palyra_state::Id;
use palyra_storage::{Batch, Engine, Family, Snapshot};
use prost::Message;

use crate::raft::types::{LogId, StoredMembership, Vote};
use crate::store::codec::{self, Malformed};

/// The format version of a new data directory.
pub(crate) const FORMAT: u32 = 1;
/// The newest data directory format that this release reads. Formats are numbered like feature levels.
const NEWEST_FORMAT: u32 = palyra_state::limits::FEATURE_LEVEL;

const IDENTITY: &[u8] = b"identity";
const VOTE: &[u8] = b"vote";
const COMMITTED: &[u8] = b"committed";
const PURGED: &[u8] = b"purged";
const APPLIED: &[u8] = b"applied";
const SNAPSHOT: &[u8] = b"snapshot";
const STANDINGS: &[u8] = b"standings";
const DIVERGED: &[u8] = b"diverged";

/// The cluster and replica that own a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's id, assigned at bootstrap.
    pub cluster_id: Id,
    /// The replica's id. Ids are never reused within a cluster.
    pub replica_id: u64,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "replica {} of cluster {}", self.replica_id, self.cluster_id)
    }
}

#[derive(Clone, PartialEq, Message)]
struct WireIdentity {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(bytes = "bytes", tag = "2")]
    cluster_id: Bytes,
    #[prost(uint64, tag = "3")]
    replica_id: u64,
}

/// Position of the state machine; written with the state itself.
#[derive(Clone, PartialEq, Message)]
struct WireApplied {
    #[prost(message, optional, tag = "1")]
    last: Option<wire::LogId>,
    #[prost(message, optional, tag = "2")]
    membership: Option<wire::StoredMembership>,
    #[prost(uint32, tag = "3")]
    generation: u32,
}

/// The fields of [`WireApplied`] that a view needs. Decoding skips the membership.
#[derive(Clone, PartialEq, Message)]
struct WirePosition {
    #[prost(message, optional, tag = "1")]
    last: Option<wire::LogId>,
    #[prost(uint32, tag = "3")]
    generation: u32,
}

/// The progress that other replicas have reported, for rollback detection.
#[derive(Clone, PartialEq, Message)]
struct WireStandings {
    #[prost(btree_map = "uint64, message", tag = "1")]
    replicas: BTreeMap<u64, wire::Standing>,
}

/// A view's last applied entry and the key prefix of its state.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct ViewPosition {
    /// The last entry that was applied.
    pub(crate) last: Option<LogId>,
    /// Prefix of the state's keys.
    pub(crate) generation: u32,
}

/// The state machine's last applied entry, membership and key prefix.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Applied {
    /// The last entry that was applied.
    pub(crate) last: Option<LogId>,
    /// The last membership among applied entries.
    pub(crate) membership: StoredMembership,
    /// Prefix of the state's keys.
    pub(crate) generation: u32,
}

/// The error returned when a data directory cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory belongs to another replica or cluster.
    #[error(
        "the data directory belongs to {found}, but the configuration says {expected}; point the \
         configuration at the right directory, or join with an empty one"
    )]
    NotOurs {
        /// The identity stored in the directory.
        found: Identity,
        /// The identity in the configuration.
        expected: Identity,
    },
    /// A newer release wrote the directory.
    #[error(
        "the data directory has format {found}, because its cluster is at that feature level, and this binary \
         reads up to {supported}; start the version that wrote it, or a newer one"
    )]
    FromTheFuture {
        /// The directory's format version.
        found: u32,
        /// Newest format that this binary knows.
        supported: u32,
    },
    /// A record cannot be read.
    #[error(
        "the data directory is damaged: {0}; remove this replica, and join again with an empty directory"
    )]
    Damaged(String),
    /// The storage engine failed.
    #[error("the storage engine failed: {0}; check the disk and the directory's permissions")]
    Storage(String),
    /// The configuration is invalid.
    #[error("the replica's configuration is wrong: {0}")]
    Config(String),
}

impl From<palyra_storage::EngineError> for OpenError {
    fn from(error: palyra_storage::EngineError) -> Self {
        OpenError::Storage(error.to_string())
    }
}

impl From<Malformed> for OpenError {
    fn from(error: Malformed) -> Self {
        OpenError::Damaged(error.to_string())
    }
}

/// Returns the identity stored in an engine, or `None` if the engine is empty.
///
/// # Errors
/// [`OpenError::FromTheFuture`], [`OpenError::Damaged`] or [`OpenError::Storage`].
pub fn identity(engine: &dyn Engine) -> Result<Option<Identity>, OpenError> {
    let Some(frame) = engine.get(Family::Meta, IDENTITY)? else {
        return Ok(None);
    };
    let record: WireIdentity = codec::unseal(&frame)?;
    if record.format > NEWEST_FORMAT {
        return Err(OpenError::FromTheFuture {
            found: record.format,
            supported: NEWEST_FORMAT,
        });
    }
    let cluster_id = Id::from_slice(&record.cluster_id)
        .ok_or_else(|| OpenError::Damaged("its cluster id is invalid".to_owned()))?;
    Ok(Some(Identity {
        cluster_id,
        replica_id: record.replica_id,
    }))
}

/// Checks that the engine has the expected identity. If the engine is empty, writes that identity durably.
pub(crate) fn claim(engine: &dyn Engine, expected: Identity) -> Result<(), OpenError> {
    match identity(engine)? {
        Some(found) if found == expected => Ok(()),
        Some(found) => Err(OpenError::NotOurs { found, expected }),
        None => {
            engine.write(identity_batch(expected, FORMAT))?;
            engine.sync()?;
            Ok(())
        }
    }
}

pub(crate) fn identity_batch(identity: Identity, format: u32) -> Batch {
    let record = WireIdentity {
        format,
        cluster_id: Bytes::copy_from_slice(&identity.cluster_id.to_bytes()),
        replica_id: identity.replica_id,
    };
    let mut batch = Batch::new();
    batch.put(Family::Meta, IDENTITY, codec::seal(&record));
    batch
}

/// The log index at which the engine's state was found to differ from a majority's, if it ever was.
///
/// # Errors
/// [`OpenError::Damaged`] or [`OpenError::Storage`].
pub fn diverged_at(engine: &dyn Engine) -> Result<Option<u64>, OpenError> {
    Ok(record::<wire::LogId>(engine, DIVERGED)?.map(|entry| entry.index))
}

pub(crate) fn put_diverged(batch: &mut Batch, entry: &wire::LogId) {
    batch.put(Family::Meta, DIVERGED, codec::seal(entry));
}

fn record<M: Message + Default>(engine: &dyn Engine, key: &[u8]) -> Result<Option<M>, OpenError> {
    Ok(engine
        .get(Family::Meta, key)?
        .map(|frame| codec::unseal(&frame))
        .transpose()?)
}

pub(crate) fn load_vote(engine: &dyn Engine) -> Result<Option<Vote>, OpenError> {
    Ok(record::<wire::Vote>(engine, VOTE)?.map(|vote| codec::to_vote(&vote)))
}

pub(crate) fn load_committed(engine: &dyn Engine) -> Result<Option<LogId>, OpenError> {
    Ok(record::<wire::LogId>(engine, COMMITTED)?.map(|id| codec::to_log_id(&id)))
}

pub(crate) fn load_purged(engine: &dyn Engine) -> Result<Option<LogId>, OpenError> {
    Ok(record::<wire::LogId>(engine, PURGED)?.map(|id| codec::to_log_id(&id)))
}

/// Whether a snapshot was ever recorded. If so, the live state may be sent to followers as a snapshot.
pub(crate) fn has_snapshot(engine: &dyn Engine) -> Result<bool, OpenError> {
    Ok(engine.get(Family::Meta, SNAPSHOT)?.is_some())
}

pub(crate) fn load_standings(engine: &dyn Engine) -> Result<BTreeMap<u64, wire::Standing>, OpenError> {
    let known = record::<WireStandings>(engine, STANDINGS)?;
    Ok(known.unwrap_or_default().replicas)
}

pub(crate) fn load_applied(engine: &dyn Engine) -> Result<Applied, OpenError> {
    decode_applied(engine.get(Family::Meta, APPLIED)?)
}

/// Reads a view's position without decoding the membership, because a view is created for every read.
pub(crate) fn pinned_position(snapshot: &dyn Snapshot) -> Result<ViewPosition, OpenError> {
    let Some(frame) = snapshot.get(Family::Meta, APPLIED)? else {
        return Ok(ViewPosition::default());
    };
    let record: WirePosition = codec::unseal(&frame)?;
    Ok(ViewPosition {
        last: codec::to_maybe_log_id(record.last.as_ref()),
        generation: record.generation,
    })
}

/// Reads the applied record from a storage snapshot, so that it matches the state in that snapshot.
pub(crate) fn pinned_applied(snapshot: &Arc<dyn Snapshot>) -> Result<Applied, OpenError> {
    decode_applied(snapshot.get(Family::Meta, APPLIED)?)
}

/// A decoded metadata record, for the `inspect` module.
pub(crate) enum Watched {
    Vote(wire::Vote),
    Purged(wire::LogId),
    Applied(wire::LogId),
}

/// Decodes a `Family::Meta` record if it is the vote, the purge point or the applied position.
pub(crate) fn watched(key: &[u8], frame: &Bytes) -> Option<Watched> {
    match key {
        VOTE => codec::unseal(frame).ok().map(Watched::Vote),
        PURGED => codec::unseal(frame).ok().map(Watched::Purged),
        APPLIED => codec::unseal::<WirePosition>(frame)
            .ok()?
            .last
            .map(Watched::Applied),
        _ => None,
    }
}

fn decode_applied(frame: Option<Bytes>) -> Result<Applied, OpenError> {
    let Some(frame) = frame else {
        return Ok(Applied::default());
    };
    let record: WireApplied = codec::unseal(&frame)?;
    Ok(Applied {
        last: codec::to_maybe_log_id(record.last.as_ref()),
        membership: codec::to_stored_membership(record.membership.as_ref())?,
        generation: record.generation,
    })
}

pub(crate) fn put_vote(batch: &mut Batch, vote: &Vote) {
    batch.put(Family::Meta, VOTE, codec::seal(&codec::vote(vote)));
}

pub(crate) fn put_committed(batch: &mut Batch, committed: &LogId) {
    batch.put(Family::Meta, COMMITTED, codec::seal(&codec::log_id(committed)));
}

pub(crate) fn put_purged(batch: &mut Batch, purged: &LogId) {
    batch.put(Family::Meta, PURGED, codec::seal(&codec::log_id(purged)));
}

pub(crate) fn put_applied(batch: &mut Batch, applied: &Applied) {
    let record = WireApplied {
        last: codec::maybe_log_id(applied.last.as_ref()),
        membership: Some(codec::stored_membership(&applied.membership)),
        generation: applied.generation,
    };
    batch.put(Family::Meta, APPLIED, codec::seal(&record));
}

pub(crate) fn put_standings(batch: &mut Batch, known: &BTreeMap<u64, wire::Standing>) {
    let record = WireStandings {
        replicas: known.clone(),
    };
    batch.put(Family::Meta, STANDINGS, codec::seal(&record));
}

pub(crate) fn put_snapshot(batch: &mut Batch, last: Option<&LogId>) {
    let last = last.map(codec::log_id).unwrap_or_default();
    batch.put(Family::Meta, SNAPSHOT, codec::seal(&last));
}
