//! [`apply()`] turns one log entry into one state change. It is synchronous, infallible and deterministic.
//!
//! It advances the clock, deduplicates the request, checks the actor, runs the domain's handler, appends journal rows
//! and updates the state hash, in that order. A rejected command changes only the clock, deduplication records and
//! hash.

use bytes::Bytes;
use prost::Message as _;

use crate::command::Envelope;
use crate::dedup::{Lookup, Store};
use crate::ids::Checksum;
use crate::journal::Row;
use crate::meta::{Meta, meta};
use crate::read::{Read, Writes};
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::txn::Txn;
use crate::{admit, clock, cluster, dispatch, identity, journal, runs, tables};

/// The typical size in bytes of an entry's hash input, used to preallocate the buffer.
const HASHED: usize = 4 * 1024;

/// The position of an entry in the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Raft term.
    pub term: u64,
    /// Raft log index.
    pub index: u64,
}

/// The result of applying an entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The reply or rejection for the caller.
    pub reply: Result<Reply, Reject>,
    /// The entry's journal rows, which are also included in `writes`.
    pub rows: Vec<Row>,
    /// The changes to store, atomically with the log position.
    pub writes: Writes,
    /// Whether the request was a retry, in which case `reply` is the original one.
    pub duplicate: bool,
}

/// Applies one entry.
///
/// `at_ms` is the entry's [timestamp](crate::clock::stamp). `encoded` is the envelope's bytes as stored in the log.
pub fn apply(base: &dyn Read, pos: Position, at_ms: u64, envelope: &Envelope, encoded: &[u8]) -> Applied {
    execute(base, pos, at_ms, envelope, Some(encoded))
}

/// Returns the reply and the journal rows that [`apply`] would give at the log time `at_ms`. Its writes are incomplete,
/// and must not be stored.
///
/// It does not store the reply for retries, because that evicts the actor's oldest one. On a view, the search for it
/// would step over the storage engine's tombstones of all earlier evictions.
pub fn dry_run(base: &dyn Read, pos: Position, at_ms: u64, envelope: &Envelope) -> Applied {
    execute(base, pos, at_ms, envelope, None)
}

/// Applies a log entry with the bytes `encoded`. Without them, this is a dry run.
fn execute(
    base: &dyn Read,
    pos: Position,
    at_ms: u64,
    envelope: &Envelope,
    encoded: Option<&[u8]>,
) -> Applied {
    // A dry run must decide as the log would, whoever asks for it.
    let base = base.whole();
    let mut meta = meta(base);
    let now = match encoded {
        Some(_) => at_ms.saturating_sub(meta.set_back_ms),
        None => at_ms,
    };
    let has_jumped = clock::note_jump(base, &mut meta, pos.term, now);
    meta.clock = meta.clock.max(now);
    meta.index = pos.index;
    meta.term = pos.term;
    let mut txn = Txn::new(base, pos.index, meta.clock, &envelope.actor, envelope.request_id);
    txn.steady_for_ms = envelope.clocks.steady_for_ms;
    if has_jumped {
        // The hold on deletions applies to this entry too.
        txn.put(&tables::META, (), &meta);
    }
    let (reply, duplicate) = decide(&mut txn, &mut meta, envelope, encoded.is_some());
    if let Some(correction) = txn.correction {
        meta.set_back_ms += correction.by_ms;
        clock::finish_reset(&mut txn, &mut meta);
    }
    let rows = journal::append(&mut txn, &mut meta);
    meta.state_hash = state_hash(&meta, txn.writes(), encoded.unwrap_or_default());
    txn.put(&tables::META, (), &meta);
    Applied {
        reply,
        rows,
        writes: txn.into_writes(),
        duplicate,
    }
}

/// Decides the command. Returns the result, and whether it is the stored result of an earlier attempt.
fn decide(
    txn: &mut Txn<'_>,
    meta: &mut Meta,
    envelope: &Envelope,
    stores_reply: bool,
) -> (Result<Reply, Reject>, bool) {
    let store = Store::of(txn, envelope);
    match store.look_up(txn, envelope) {
        Lookup::New => {}
        Lookup::Decided(answer) => return (answer, true),
        Lookup::Unusable(reject) => return (Err(reject), false),
    }
    if !tables::CLUSTER.has(txn, ()) && envelope.command.name() != "cluster.genesis" {
        return (Err(Reject::new(Code::NoCluster, [])), false);
    }
    // Do not store this rejection: an unauthorised actor must not evict other actors' stored replies.
    let first_use = match admit::admit(txn, txn.now, envelope) {
        Ok(first_use) => first_use,
        Err(reject) => return (Err(reject), false),
    };
    let answer = cluster::check_level(txn, &envelope.command).and_then(|()| envelope.command.apply(txn));
    if answer.is_ok() && first_use {
        identity::note_use(txn);
    }
    if answer.is_err() {
        txn.roll_back();
    } else if txn.has_news() {
        dispatch::forget_finished(txn);
        runs::forget(txn);
    }
    if stores_reply {
        store.remember(txn, meta, envelope, &answer);
    }
    (answer, false)
}

/// Computes the new state hash from the previous one (in `meta`), the entry's bytes, and all writes in key order.
pub(crate) fn state_hash(meta: &Meta, writes: &Writes, encoded: &[u8]) -> Checksum {
    let mut all = Vec::with_capacity(HASHED);
    let mut field = |bytes: &[u8]| {
        all.extend_from_slice(&(bytes.len() as u64).to_be_bytes());
        all.extend_from_slice(bytes);
    };
    field(&meta.encode_to_vec());
    field(encoded);
    for (key, value) in writes {
        field(key);
        field(&[u8::from(value.is_some())]);
        field(value.as_ref().map_or(&[], Bytes::as_ref));
    }
    Checksum::of(&all)
}
