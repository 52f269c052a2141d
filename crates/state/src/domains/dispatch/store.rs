//! Storage of dispatches: the record, its payload and result, and the indexes derived from its state.
//!
//! Only this module writes them, so an index cannot fall out of step with its record.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::{Dispatch, QueueLength, State, Totals, dispatch, outcomes, totals};
use crate::ids::Id;
use crate::read::Read;
use crate::rights::{self, Kind};
use crate::tables::{self, Blob, Key, Text};
use crate::txn::Txn;
use crate::{limits, rollouts};

/// The number of finished dispatches that pruning reads at a time.
const FORGET_PAGE: usize = 64;

/// The payload of a dispatch.
#[must_use]
pub fn payload(r: &dyn Read, id: Id) -> Option<Bytes> {
    let own = tables::PAYLOADS.get(r, id).map(|blob| blob.bytes);
    own.or_else(|| rollouts::payload(r, dispatch(r, id)?.rollout?))
}

/// The result of a dispatch, once it has one.
#[must_use]
pub fn result(r: &dyn Read, id: Id) -> Option<Bytes> {
    tables::RESULTS.get(r, id).map(|blob| blob.bytes)
}

/// The last lines that a finished dispatch's program wrote.
#[must_use]
pub fn log_tail(r: &dyn Read, id: Id) -> Option<Bytes> {
    tables::LOG_TAILS.get(r, id).map(|blob| blob.bytes)
}

/// Counts a device's unfinished dispatches, and how many of them are assigned.
#[must_use]
pub fn queue_length(r: &dyn Read, device_id: Id) -> QueueLength {
    tables::QUEUE_LENGTHS.get(r, device_id).unwrap_or_default()
}

/// Up to `limit` dispatches whose retry backoff has elapsed at `now`.
#[must_use]
pub fn due_again(r: &dyn Read, now: u64, limit: usize) -> Vec<Id> {
    tables::DELAYED.due(r, now, limit)
}

/// Up to `limit` dispatches in id order, starting after `after`.
#[must_use]
pub fn list(r: &dyn Read, after: Option<Id>, limit: usize) -> Vec<Dispatch> {
    tables::DISPATCHES.page(r, (), after, limit)
}

/// A device's dispatches in id order, including finished ones.
#[must_use]
pub fn list_of_device(r: &dyn Read, device_id: Id, after: Option<Id>, limit: usize) -> Vec<Dispatch> {
    let ids = tables::DISPATCHES_OF.ids(r, device_id, after, limit);
    ids.into_iter().filter_map(|id| dispatch(r, id)).collect()
}

/// The dispatches in a state, in id order.
#[must_use]
pub fn by_state(r: &dyn Read, state: State, after: Option<Id>, limit: usize) -> Vec<Dispatch> {
    let ids = tables::DISPATCHES_BY_STATE.ids(r, state as u32, after, limit);
    ids.into_iter().filter_map(|id| dispatch(r, id)).collect()
}

/// A device's unfinished dispatches, in id order.
#[must_use]
pub fn open_of_device(r: &dyn Read, device_id: Id, after: Option<Id>, limit: usize) -> Vec<Dispatch> {
    let ids = tables::QUEUES.ids(r, device_id, after, limit);
    ids.into_iter().filter_map(|id| dispatch(r, id)).collect()
}

/// Up to `limit` unfinished dispatches that are past their deadline at `now`, earliest first.
#[must_use]
pub fn due(r: &dyn Read, now: u64, limit: usize) -> Vec<Id> {
    tables::DEADLINES.due(r, now, limit)
}

/// The earliest dispatch deadline or end of a retry backoff in `times`. No entry sets one before its own log time.
#[must_use]
pub fn next_deadline(r: &dyn Read, times: &Range<u64>) -> Option<u64> {
    [tables::DEADLINES, tables::DELAYED]
        .iter()
        .filter_map(|index| index.first_in(r, times))
        .min()
}

/// The stage of a dispatch, which decides the index and counters that include it. Derived from its record alone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Waiting for a slot or a session.
    Waiting,
    /// In retry backoff until this time.
    Delayed(u64),
    /// Assigned to its node.
    Bound,
    /// Finished.
    Ended,
}

fn stage(found: &Dispatch) -> Stage {
    match found.state() {
        State::Queued if found.not_before > 0 => Stage::Delayed(found.not_before),
        State::Queued => Stage::Waiting,
        state if state.is_bound() => Stage::Bound,
        _ => Stage::Ended,
    }
}

/// Stores a new dispatch with the index entries that every dispatch has, including a rollout's.
pub(super) fn insert_shared(txn: &mut Txn<'_>, new: &Dispatch) {
    txn.put(&tables::DISPATCHES, new.id, new);
    txn.mark(&tables::QUEUES, (new.device_id, new.id));
    txn.mark(&tables::DEADLINES, (new.deadline_at, new.id));
    enter(txn, new);
}

/// Stores a new single dispatch, its payload and its index entries.
pub(super) fn insert(txn: &mut Txn<'_>, new: &Dispatch, payload: &Bytes) {
    insert_shared(txn, new);
    txn.put(
        &tables::PAYLOADS,
        new.id,
        &Blob {
            bytes: payload.clone(),
        },
    );
    rights::record(txn, Kind::Job, new.id);
    txn.mark(&tables::DISPATCHES_BY_STATE, (new.state as u32, new.id));
    txn.mark(&tables::DISPATCHES_OF, (new.device_id, new.id));
    crate::shares::track(txn, None, Some(new));
    let mut sums = totals(txn);
    sums.open += 1;
    sums.open_bytes += u64::from(new.payload_size);
    txn.put(&tables::DISPATCH_TOTALS, (), &sums);
}

/// Updates a dispatch and its index entries. A finished dispatch is removed from the queue.
pub(super) fn update(txn: &mut Txn<'_>, before: &Dispatch, changed: &Dispatch) {
    if before.rollout.is_some() && changed.state().is_terminal() {
        txn.delete(&tables::DISPATCHES, before.id);
        txn.delete(&tables::QUEUES, (before.device_id, before.id));
        txn.delete(&tables::DEADLINES, (before.deadline_at, before.id));
        // A check is not a job of its own, and neither is a job that was taken back before its node got it.
        if changed.attempt > 0 && before.rollout.is_some_and(|of| !of.is_check) {
            let mut sums = totals(txn);
            outcomes::count(txn, &mut sums, changed);
            txn.put(&tables::DISPATCH_TOTALS, (), &sums);
        }
        return leave(txn, before);
    }
    txn.put(&tables::DISPATCHES, changed.id, changed);
    let by_state = |it: &Dispatch| it.rollout.is_none().then_some((it.state as u32, it.id));
    txn.reindex(&tables::DISPATCHES_BY_STATE, by_state(before), by_state(changed));
    let deadline = |it: &Dispatch| Some((it.deadline_at, it.id));
    txn.reindex(&tables::DEADLINES, deadline(before), deadline(changed));
    if stage(before) != stage(changed) {
        leave(txn, before);
        enter(txn, changed);
    }
    if !before.state().is_terminal() && changed.state().is_terminal() {
        close(txn, changed);
        crate::shares::track(txn, Some(before), None);
    }
}

/// Adds an open dispatch to the index and counters of its current stage.
fn enter(txn: &mut Txn<'_>, found: &Dispatch) {
    match stage(found) {
        Stage::Ended => return,
        Stage::Bound => {}
        Stage::Waiting => txn.mark(&tables::WAITING, waiting_key(found)),
        Stage::Delayed(until) => txn.mark(&tables::DELAYED, (until, found.id)),
    }
    change_counts(txn, found, true);
}

/// Removes a dispatch from the index and counters of its previous stage.
fn leave(txn: &mut Txn<'_>, found: &Dispatch) {
    match stage(found) {
        Stage::Ended => return,
        Stage::Bound => {}
        Stage::Waiting => txn.delete(&tables::WAITING, waiting_key(found)),
        Stage::Delayed(until) => txn.delete(&tables::DELAYED, (until, found.id)),
    }
    change_counts(txn, found, false);
}

/// The key of a waiting dispatch: node, capability, then its rank in that queue.
pub(crate) fn waiting_key(found: &Dispatch) -> impl Key + '_ {
    ((found.device_id, Text(&found.capability)), found.rank())
}

fn change_counts(txn: &mut Txn<'_>, found: &Dispatch, more: bool) {
    let change = |count: &mut u32| *count = if more { *count + 1 } else { count.saturating_sub(1) };
    let (device_id, bytes) = (found.device_id, u64::from(found.payload_size));
    let mut queue = queue_length(txn, device_id);
    change(&mut queue.open);
    queue.bytes = if more {
        queue.bytes + bytes
    } else {
        queue.bytes.saturating_sub(bytes)
    };
    let key = (device_id, Text(&found.capability));
    let mut load = tables::LOADS.get(txn, key).unwrap_or_default();
    if found.state().is_bound() {
        change(&mut queue.bound);
        change(&mut load.bound);
    } else {
        change(&mut load.waiting);
    }
    if queue.open == 0 {
        txn.delete(&tables::QUEUE_LENGTHS, device_id);
    } else {
        txn.put(&tables::QUEUE_LENGTHS, device_id, &queue);
    }
    if load.bound + load.waiting == 0 {
        txn.delete(&tables::LOADS, key);
    } else {
        txn.put(&tables::LOADS, key, &load);
    }
}

fn close(txn: &mut Txn<'_>, ended: &Dispatch) {
    txn.delete(&tables::QUEUES, (ended.device_id, ended.id));
    txn.delete(&tables::DEADLINES, (ended.deadline_at, ended.id));
    rights::release(txn, Kind::Job, ended.id);
    txn.mark(&tables::FINISHED, (ended.ended_at, ended.id));
    let mut sums = totals(txn);
    sums.open = sums.open.saturating_sub(1);
    sums.open_bytes = sums.open_bytes.saturating_sub(u64::from(ended.payload_size));
    sums.finished += 1;
    sums.finished_bytes += size(ended);
    outcomes::count(txn, &mut sums, ended);
    txn.put(&tables::DISPATCH_TOTALS, (), &sums);
}

/// Deletes the oldest finished dispatches until their count and total size are within the limits. The work is not
/// capped per entry, because one entry can finish a whole queue.
pub(crate) fn forget_finished(txn: &mut Txn<'_>) {
    let mut sums = totals(txn);
    let full =
        |sums: &Totals| sums.finished > limits::FINISHED || sums.finished_bytes > limits::FINISHED_BYTES;
    if !full(&sums) {
        return;
    }
    let mut after = sums.finished_oldest.to_be_bytes().to_vec();
    while full(&sums) {
        let mut oldest = Vec::new();
        tables::FINISHED.visit(txn, (), Some(&after), &mut |key, _| {
            oldest.push(key.to_vec());
            if oldest.len() < FORGET_PAGE {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        for id in oldest.iter().filter_map(|key| Id::from_slice(&key[8..])) {
            let Some(old) = dispatch(txn, id).filter(|_| full(&sums)) else {
                break;
            };
            sums.finished = sums.finished.saturating_sub(1);
            sums.finished_bytes = sums.finished_bytes.saturating_sub(size(&old));
            sums.finished_oldest = old.ended_at;
            remove(txn, &old);
        }
        let Some(last) = oldest.pop() else { break };
        after = last;
    }
    txn.put(&tables::DISPATCH_TOTALS, (), &sums);
}

fn remove(txn: &mut Txn<'_>, old: &Dispatch) {
    txn.delete(&tables::DISPATCHES, old.id);
    txn.delete(&tables::PAYLOADS, old.id);
    txn.delete(&tables::RESULTS, old.id);
    txn.delete(&tables::LOG_TAILS, old.id);
    txn.delete(&tables::DISPATCHES_BY_STATE, (old.state as u32, old.id));
    txn.delete(&tables::DISPATCHES_OF, (old.device_id, old.id));
    txn.delete(&tables::FINISHED, (old.ended_at, old.id));
    if old.has_files {
        crate::files::forget(txn, old.id);
    }
}

fn size(dispatch: &Dispatch) -> u64 {
    u64::from(dispatch.payload_size) + u64::from(dispatch.result_size) + u64::from(dispatch.tail_size)
}
