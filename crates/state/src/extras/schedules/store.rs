//! Storage of schedules, and the index of their due times.

use std::ops::ControlFlow;

use super::Schedule;
use crate::ids::Id;
use crate::limits;
use crate::read::Read;
use crate::tables::{SCHEDULES, SCHEDULES_DUE, SCHEDULES_SETTLED};
use crate::txn::Txn;

/// The schedule of this name.
#[must_use]
pub fn schedule(r: &dyn Read, name: &str) -> Option<Schedule> {
    SCHEDULES.get(r, name)
}

/// Up to `limit` schedules in name order, starting after `after`.
#[must_use]
pub fn schedules(r: &dyn Read, after: &str, limit: usize) -> Vec<Schedule> {
    SCHEDULES.page(r, (), Some(after), limit)
}

/// The schedule names between two keys of a time index.
fn names(r: &dyn Read, from: &[u8], to: &[u8], limit: usize) -> Vec<String> {
    let mut names = Vec::new();
    r.scan(from, to, &mut |key, _| {
        names.push(String::from_utf8_lossy(&key[from.len()..]).into_owned());
        if names.len() < limit {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    names
}

fn due_names(r: &dyn Read, from: u64, until: u64, limit: usize) -> Vec<String> {
    names(
        r,
        &SCHEDULES_DUE.key(from),
        &SCHEDULES_DUE.key(until.saturating_add(1)),
        limit,
    )
}

/// The names of unpaused schedules that have already handled occurrences after this wall time ([`Schedule::is_ahead`]).
#[must_use]
pub fn ahead(r: &dyn Read, wall_ms: u64) -> Vec<String> {
    let from = SCHEDULES_SETTLED.key(wall_ms.saturating_add(limits::OCCURRENCE_OVERDUE));
    names(r, &from, &SCHEDULES_SETTLED.key(u64::MAX), usize::MAX)
}

/// A batch of the schedules that have work to start at this wall time.
#[must_use]
pub fn due(r: &dyn Read, wall_ms: u64) -> Vec<Schedule> {
    due_names(r, 0, wall_ms, limits::FIRE_BATCH)
        .iter()
        .filter_map(|name| schedule(r, name))
        .collect()
}

/// The names of the schedules whose next occurrence is overdue at this wall time.
#[must_use]
pub fn overdue(r: &dyn Read, wall_ms: u64) -> Vec<String> {
    due_names(
        r,
        1,
        wall_ms.saturating_sub(limits::OCCURRENCE_OVERDUE),
        usize::MAX,
    )
}

/// The wall time at which the leader must next fire a schedule.
#[must_use]
pub fn next_due(r: &dyn Read) -> Option<u64> {
    SCHEDULES_DUE.next_due(r)
}

/// Stores a schedule, or deletes it if `after` is `None`, and updates the indexes.
pub(super) fn put(txn: &mut Txn<'_>, name: &str, after: Option<&Schedule>) {
    let key = |it: &Schedule| it.due_at().map(|at| (at, name));
    let before = schedule(txn, name);
    crate::shares::track(txn, before.as_ref(), after);
    txn.reindex(&SCHEDULES_DUE, before.as_ref().and_then(key), after.and_then(key));
    let key = |it: &Schedule| it.paused.is_empty().then_some((it.settled_at, name));
    txn.reindex(
        &SCHEDULES_SETTLED,
        before.as_ref().and_then(key),
        after.and_then(key),
    );
    if let Some(before) = &before {
        super::rights::release(txn, before, after);
    }
    match after {
        Some(after) => txn.put(&SCHEDULES, name, after),
        None => txn.delete(&SCHEDULES, name),
    }
}

/// A deterministic id for a record that this entry creates for a schedule. `what` names the kind of record.
pub(super) fn new_id(txn: &Txn<'_>, it: &Schedule, what: &str) -> Id {
    txn.new_id(&format!("{what} {} {}", it.name, it.started))
}
