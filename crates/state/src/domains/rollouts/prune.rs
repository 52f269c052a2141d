//! Deletes finished rollouts that are too old or too many, a batch of rows for each log entry.
//!
//! Invariant: an operator's rollout is deleted for lack of space only while no other operator holds more.

use std::collections::BTreeMap;

use super::limits::{self, Usage};
use super::{Rollout, store};
use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::tables;
use crate::txn::Txn;

/// The finished rollout that the leader should delete next. Reads every rollout's record.
#[must_use]
pub fn next_to_prune(r: &dyn Read, now: u64) -> Option<Id> {
    let mut finished = tables::ROLLOUTS.list(r, (), usize::MAX);
    finished.retain(|it| !it.state().is_open());
    finished.sort_by_key(|it| (!it.is_pruned, it.ended_at));
    let first = finished.first()?;
    if first.is_pruned || crate::clock::deletion_time(r, now) >= first.ended_at + limits::KEPT_FOR {
        return Some(first.id);
    }
    let (used, limit) = (Usage::of(finished.iter()).parts(), limits::KEPT.parts());
    let exceeded = (0..used.len()).find(|part| used[*part].0 > limit[*part].0)?;
    let mut by_operator: BTreeMap<&str, Vec<&Rollout>> = BTreeMap::new();
    for it in &finished {
        by_operator.entry(&it.owner.operator).or_default().push(it);
    }
    let held = |own: &Vec<&Rollout>| Usage::of(own.iter().copied()).parts()[exceeded].0;
    Some(by_operator.into_values().max_by_key(held)?.first()?.id)
}

pub(super) fn prune(txn: &mut Txn<'_>, id: Id) -> Result<Reply, Reject> {
    let found = tables::ROLLOUTS.get(txn, id).filter(|it| !it.state().is_open());
    let mut it = found.ok_or_else(|| Reject::new(Code::NoSuchRollout, [&id]))?;
    // The leader may have chosen the rollout before the jump of log time was recorded.
    let is_held = crate::clock::deletion_time(txn, txn.now) < txn.now;
    if is_held && next_to_prune(txn, txn.now) != Some(id) {
        return Ok(Reply::done());
    }
    txn.emit("rollout.pruned", id, [("name", it.name.clone())]);
    // Continue after the deleted targets, because the storage engine is slow to skip them.
    let targets = store::targets(
        txn,
        id,
        it.selected_to.filter(|_| it.is_pruned),
        limits::TARGET_BATCH,
    );
    for target in &targets {
        txn.delete(&tables::TARGETS, (id, target.device_id));
        if let Some(group) = target.place() {
            txn.delete(&tables::TARGET_GROUPS, (id, tables::Text(group)));
        }
        crate::files::forget_target(txn, id, target.device_id);
        if let Some(job) = target
            .dispatch_id
            .filter(|job| tables::ROLLOUT_UNREPORTED.has(txn, *job))
        {
            txn.delete(&tables::ROLLOUT_UNREPORTED, job);
        }
    }
    let outputs = tables::ROLLOUT_OUTPUTS.suffixes(txn, id, limits::TARGET_BATCH);
    for key in outputs.iter().filter_map(|key| Digest::from_slice(key)) {
        txn.delete(&tables::ROLLOUT_OUTPUTS, (id, key));
    }
    if targets.len().max(outputs.len()) == limits::TARGET_BATCH {
        it.selected_to = targets.last().map(|target| target.device_id).or(it.selected_to);
        it.is_pruned = true;
        txn.put(&tables::ROLLOUTS, id, &it);
        return Ok(Reply::done());
    }
    txn.delete(&tables::ROLLOUTS, id);
    txn.delete(&tables::ROLLOUT_SELECTIONS, id);
    txn.delete(&tables::ROLLOUT_INPUTS, id);
    crate::blobs::release(txn, &crate::blobs::Holder::Rollout(id));
    if tables::ROLLOUT_NAMES.get(txn, it.name.as_str()) == Some(id) {
        txn.delete(&tables::ROLLOUT_NAMES, it.name.as_str());
    }
    Ok(Reply::done())
}
