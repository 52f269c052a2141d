//! Queries of rollouts, and the one function that writes targets.
//!
//! Only [`put_target`] writes a target, so the counts and indexes cannot fall out of step with the targets.

use bytes::Bytes;
use prost::Message as _;

use super::{Batch, Output, Rollout, Selection, State, Target, Totals, limits};
use crate::dispatch::Failure;
use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::tables::{self, Text};
use crate::txn::Txn;

/// The cluster-wide counters.
#[must_use]
pub fn totals(r: &dyn Read) -> Totals {
    tables::ROLLOUT_TOTALS.get(r, ()).unwrap_or_default()
}

/// The rollout with this id.
#[must_use]
pub fn rollout(r: &dyn Read, id: Id) -> Option<Rollout> {
    tables::ROLLOUTS.get(r, id).filter(|it| !it.is_pruned)
}

/// The rollout that was last started under this name.
#[must_use]
pub fn by_name(r: &dyn Read, name: &str) -> Option<Rollout> {
    rollout(r, tables::ROLLOUT_NAMES.get(r, name)?)
}

/// Up to `limit` rollouts whose id starts with `prefix`.
#[must_use]
pub fn by_id_prefix(r: &dyn Read, prefix: &str, limit: usize) -> Vec<Rollout> {
    let mut found = tables::ROLLOUTS.by_id_prefix(r, prefix, limit);
    found.retain(|it| !it.is_pruned);
    found
}

/// All rollouts, in id order.
#[must_use]
pub fn all(r: &dyn Read) -> Vec<Rollout> {
    let mut found = tables::ROLLOUTS.list(r, (), usize::MAX);
    found.retain(|it| !it.is_pruned);
    found
}

/// The rollouts that have not finished.
#[must_use]
pub fn open(r: &dyn Read) -> Vec<Rollout> {
    totals(r).open.iter().filter_map(|id| rollout(r, *id)).collect()
}

/// A rollout's selection, without the list of named nodes.
#[must_use]
pub fn selection(r: &dyn Read, id: Id) -> Selection {
    tables::ROLLOUT_SELECTIONS.get(r, id).unwrap_or_default()
}

/// A rollout's input.
#[must_use]
pub fn input(r: &dyn Read, id: Id) -> Option<Bytes> {
    tables::ROLLOUT_INPUTS.get(r, id).map(|blob| blob.bytes)
}

/// A rollout's target on this node.
#[must_use]
pub fn target(r: &dyn Read, id: Id, device_id: Id) -> Option<Target> {
    tables::TARGETS.get(r, (id, device_id))
}

/// Up to `limit` targets of a rollout in device id order, starting after `after`.
#[must_use]
pub fn targets(r: &dyn Read, id: Id, after: Option<Id>, limit: usize) -> Vec<Target> {
    tables::TARGETS.page(r, id, after, limit)
}

/// The device ids of up to `limit` targets that the leader may try to start, starting after `after`.
///
/// Continue from the last id instead of starting over: the storage engine is slow to skip deleted keys.
#[must_use]
pub fn queued(r: &dyn Read, id: Id, after: Option<Id>, limit: usize) -> Vec<Id> {
    tables::TARGETS_QUEUED.ids(r, id, after, limit)
}

/// A result or log tail of a rollout.
#[must_use]
pub fn output(r: &dyn Read, id: Id, key: Digest) -> Option<Output> {
    tables::ROLLOUT_OUTPUTS.get(r, (id, key))
}

/// The released batch with this number; `None` if it is older than the last [`limits::BATCHES_KEPT`].
#[must_use]
pub fn batch(r: &dyn Read, number: u64) -> Option<Batch> {
    let found = tables::ROLLOUT_BATCHES.get(r, number % limits::BATCHES_KEPT);
    found.filter(|batch| batch.number == number)
}

/// The log time from which [`super::Advance`] changes an open rollout.
#[must_use]
pub fn next_due(r: &dyn Read, it: &Rollout) -> Option<u64> {
    let silence = (it.counts.silent > 0).then(|| silent(r, it.id, 1).pop());
    [
        it.sweep.map(|_| 0),
        (it.state() < State::Stopping).then_some(it.until_at),
        it.waits_for_soak().then_some(it.soak_until),
        silence.flatten().map(|(at, _)| at),
    ]
    .into_iter()
    .flatten()
    .min()
}

/// The first `limit` silence timeouts of a rollout, each as a time and a device id.
pub(super) fn silent(r: &dyn Read, id: Id, limit: usize) -> Vec<(u64, Id)> {
    let decode = |key: Vec<u8>| {
        let (at, device_id) = key.split_first_chunk()?;
        Some((u64::from_be_bytes(*at), Id::from_slice(device_id)?))
    };
    let keys = tables::TARGETS_SILENT.suffixes(r, id, limit);
    keys.into_iter().filter_map(decode).collect()
}

/// The number of places that are taken in a group.
pub(super) fn group_load(r: &dyn Read, id: Id, group: &str) -> u32 {
    tables::TARGET_GROUPS
        .get(r, (id, Text(group)))
        .unwrap_or_default() as u32
}

/// Applies `change` to a stored target.
pub(super) fn change(txn: &mut Txn<'_>, it: &mut Rollout, before: &Target, change: impl FnOnce(&mut Target)) {
    let mut after = before.clone();
    change(&mut after);
    put_target(txn, it, Some(before), &after);
}

/// Stores a target, and updates the indexes and the rollout's counts. The caller stores the rollout.
pub(super) fn put_target(txn: &mut Txn<'_>, it: &mut Rollout, before: Option<&Target>, after: &Target) {
    let (id, device_id) = (it.id, after.device_id);
    txn.put(&tables::TARGETS, (id, device_id), after);
    if let Some(before) = before {
        it.counts.count(before, -1);
    }
    it.counts.count(after, 1);
    let queued = |target: &Target| target.is_queued().then_some((id, device_id));
    txn.reindex(&tables::TARGETS_QUEUED, before.and_then(queued), queued(after));
    let silent = |target: &Target| (target.silent_at != 0).then_some((id, target.silent_at, device_id));
    txn.reindex(&tables::TARGETS_SILENT, before.and_then(silent), silent(after));
    let blocked = |group| (id, Text(group), device_id);
    let (waited, waits) = (before.and_then(Target::blocked_in), after.blocked_in());
    if let Some(group) = waited.filter(|_| waited != waits) {
        txn.delete(&tables::TARGETS_BLOCKED, blocked(group));
    }
    if let Some(group) = waits.filter(|_| waited != waits) {
        txn.mark(&tables::TARGETS_BLOCKED, blocked(group));
    }
    let (held, holds) = (before.and_then(Target::place), after.place());
    if let Some(group) = holds.filter(|_| held != holds) {
        let load = u64::from(group_load(txn, id, group));
        txn.put(&tables::TARGET_GROUPS, (id, Text(group)), &(load + 1));
    }
    if let Some(group) = held.filter(|_| held != holds) {
        free_place(txn, it, group);
    }
}

/// Frees a place in a group, and reserves it for the first target that waits there.
fn free_place(txn: &mut Txn<'_>, it: &mut Rollout, group: &str) {
    let key = || (it.id, Text(group));
    match group_load(txn, it.id, group).saturating_sub(1) {
        0 => txn.delete(&tables::TARGET_GROUPS, key()),
        load => txn.put(&tables::TARGET_GROUPS, key(), &u64::from(load)),
    }
    let next = tables::TARGETS_BLOCKED.ids(txn, key(), None, 1).pop();
    if let Some(next) = next.and_then(|device_id| target(txn, it.id, device_id)) {
        change(txn, it, &next, |next| next.is_blocked = false);
    }
}

/// Stores an output unless the rollout has an equal one, and returns its key. Past the rollout's limit, only the start
/// of the output is stored.
pub(super) fn put_output(
    txn: &mut Txn<'_>,
    it: &mut Rollout,
    bytes: &Bytes,
    error: Option<Failure>,
) -> Digest {
    let mut output = Output {
        bytes: bytes.clone(),
        size: bytes.len() as u32,
        error,
    };
    let key = Digest::of(&output.encode_to_vec());
    if tables::ROLLOUT_OUTPUTS.has(txn, (it.id, key)) {
        return key;
    }
    let limit = limits::RESULT_BYTES + limits::RESULT_BYTES_PER_TARGET * u64::from(it.counts.total());
    if it.bytes + output.encoded_len() as u64 > limit {
        output.bytes.truncate(limits::RESULT_START);
        if let Some(error) = &mut output.error {
            error.message = crate::check::cut(std::mem::take(&mut error.message), limits::RESULT_START);
        }
        if !std::mem::replace(&mut it.is_full, true) {
            super::progress::pause(
                txn,
                it,
                "its results are too large, and further ones are truncated",
            );
        }
    }
    it.bytes += output.encoded_len() as u64;
    txn.put(&tables::ROLLOUT_OUTPUTS, (it.id, key), &output);
    key
}
