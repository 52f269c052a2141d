//! Queries of rollouts, and the one function that writes targets.
//!
//! Only [`put_target`] writes a target, so the counts, indexes and journal cannot fall out of step with the
//! targets.

use bytes::Bytes;
use prost::Message as _;

use super::{
    Batch, Output, Retries, Rollout, Selection, State, Target, TargetState, Totals, limits, reasons,
};
use crate::dispatch::Failure;
use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::tables::{self, Text};
use crate::txn::Txn;
use crate::{Feature, cluster};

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
    let silence = (it.counts.silent + it.counts.settling > 0).then(|| timers(r, it.id, 1).pop());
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

/// The first `limit` timers of a rollout's targets, each as a time and a device id.
pub(super) fn timers(r: &dyn Read, id: Id, limit: usize) -> Vec<(u64, Id)> {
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
    let blamed = before.and_then(|before| blame(txn, it, before, after));
    let after = blamed.as_ref().unwrap_or(after);
    txn.put(&tables::TARGETS, (id, device_id), after);
    let mut retries = it.retries.unwrap_or_default();
    if let Some(before) = before {
        journal(txn, it, before, after);
        it.counts.count(before, -1);
        retries.count(before, it.resumes, -1);
    }
    it.counts.count(after, 1);
    retries.count(after, it.resumes, 1);
    it.retries = (retries != Retries::default()).then_some(retries);
    let queued = |target: &Target| target.is_queued().then_some((id, device_id));
    txn.reindex(&tables::TARGETS_QUEUED, before.and_then(queued), queued(after));
    let silent = |target: &Target| Some((id, target.timer()?, device_id));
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

/// Keeps track of which failures a resume has accepted. Returns the target to store, if that differs from `after`.
fn blame(r: &dyn Read, it: &mut Rollout, before: &Target, after: &Target) -> Option<Target> {
    let has_recovered = after.failed_in != 0 && after.state() == TargetState::Succeeded;
    if (before.is_failure() == after.is_failure() && !has_recovered)
        || !cluster::has(r, Feature::RolloutEvidence)
    {
        return None;
    }
    // A failure from before feature level 6 has no number, and is taken for an accepted one if there is any.
    let was_accepted = before.is_failure() && before.failed_in <= it.resumes && it.accepted_failures > 0;
    it.accepted_failures -= u32::from(was_accepted);
    let is_settled = was_accepted || after.state() == TargetState::Succeeded;
    Some(Target {
        failed_in: if is_settled { 0 } else { it.resumes + 1 },
        ..after.clone()
    })
}

/// Lists the target's node in the journal when its job starts, and when it has an outcome.
fn journal(txn: &mut Txn<'_>, it: &Rollout, before: &Target, after: &Target) {
    // A stop skips all pending targets, which `rollout.finished` counts.
    let is_left_out = (before.state(), after.state()) == (TargetState::Pending, TargetState::Skipped)
        && it.state() == State::Stopping;
    let is_news = before.state() != after.state() && after.state() != TargetState::Pending && !is_left_out;
    if !is_news || !cluster::has(txn, Feature::TargetRows) {
        return;
    }
    let is_start = after.state() == TargetState::Running;
    let at_start = |text: &dyn ToString| if is_start { text.to_string() } else { String::new() };
    let detail = [
        ("name", it.name.clone()),
        ("capability", it.capability.clone()),
        ("state", after.state().as_str().to_owned()),
        ("reason", after.reason.clone()),
        ("owner", it.owner.operator.clone()),
        ("owner_token", it.owner.token.clone()),
        // The access policy's dry run needs these.
        ("role", at_start(&it.owner.role().as_str())),
        ("check", at_start(&it.pace.check)),
        ("targets", at_start(&it.counts.total())),
    ];
    let node = (after.device_id, if is_start { "" } else { after.name.as_str() });
    txn.emit_for_device("rollout.targets", it.id, detail, node);
    if after.reason == reasons::DENIED {
        let detail = [
            ("code", "E0220".to_owned()),
            ("calls", "StartRollout".to_owned()),
            ("work", it.id.to_string()),
        ];
        txn.emit_for_device("access.denied", &it.owner.operator, detail, node);
    }
}

/// Frees a place in a group, and reserves it for the first target that waits there.
fn free_place(txn: &mut Txn<'_>, it: &mut Rollout, group: &str) {
    let key = || (it.id, Text(group));
    match group_load(txn, it.id, group).saturating_sub(1) {
        0 => txn.delete(&tables::TARGET_GROUPS, key()),
        load => txn.put(&tables::TARGET_GROUPS, key(), &u64::from(load)),
    }
    // Missing nodes can take more places than the group has.
    let has_room = group_load(txn, it.id, group) < it.pace.per_label.as_ref().map_or(0, |it| it.limit);
    let next = tables::TARGETS_BLOCKED
        .ids(txn, key(), None, 1)
        .pop()
        .filter(|_| has_room);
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

/// Whether a rollout has failed only because nodes were offline or cordoned. Of a large one, only the first targets'
/// reasons for a skip are read, so that the log entry stays short.
#[must_use]
pub fn lacks_only_absent_nodes(r: &dyn Read, it: &Rollout) -> bool {
    let is_absent =
        |it: &Target| [super::reasons::OFFLINE, super::reasons::CORDONED].contains(&it.reason.as_str());
    let (counts, first) = (it.counts, || targets(r, it.id, None, 2_000));
    it.state() == super::State::Failed
        && counts.succeeded > 0
        && counts.succeeded + counts.skipped == counts.total()
        && first()
            .iter()
            .all(|it| it.state() == super::TargetState::Succeeded || is_absent(it))
}
