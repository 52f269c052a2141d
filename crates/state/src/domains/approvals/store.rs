//! Storage of approvals and grants: the records and their indexes.
//!
//! Only [`put_approval`], [`put_grant`] and the `forget` functions write them, so an index cannot fall out of step with
//! its record. Each index key is computed from the record alone.

use std::ops::ControlFlow;

use super::{
    Approval, ApprovalState, Grant, GrantOfRun, GrantState, Scope, Subject, Totals, approval, grant, totals,
};
use crate::ids::Id;
use crate::limits;
use crate::read::Read;
use crate::rights::{self, Kind};
use crate::tables::{self, Key, Present, Table, Text};
use crate::txn::Txn;

/// Inserts or updates an approval and its index entries.
pub(super) fn put_approval(txn: &mut Txn<'_>, before: Option<&Approval>, after: &Approval) {
    txn.put(&tables::APPROVALS, after.id, after);
    crate::shares::track(txn, before, Some(after));
    let by_state = |it: &Approval| (it.state as u32, it.id);
    txn.reindex(
        &tables::APPROVALS_BY_STATE,
        before.map(by_state),
        Some(by_state(after)),
    );
    txn.reindex(
        &tables::APPROVALS_DUE,
        before.and_then(approval_due),
        approval_due(after),
    );
    let ended = |it: &Approval| (it.over_at != 0).then_some((it.over_at, it.id));
    txn.reindex(&tables::APPROVALS_ENDED, before.and_then(ended), ended(after));
    txn.reindex(
        &tables::APPROVALS_STANDING,
        before.and_then(standing_key),
        standing_key(after),
    );
    let allows = |it: &Approval| it.state() == ApprovalState::Allowed;
    match (
        before.is_some_and(allows),
        allows(after) && txn.now < after.over_at,
    ) {
        (false, true) => rights::record(txn, Kind::Decision, after.id),
        (true, false) => rights::release(txn, Kind::Decision, after.id),
        _ => {}
    }
    match (
        before.is_some_and(Approval::is_open_access),
        after.is_open_access(),
    ) {
        (false, true) => rights::record(txn, Kind::PortAccess, after.id),
        (true, false) => rights::release(txn, Kind::PortAccess, after.id),
        _ => {}
    }
    let waits = |it: &Approval| u64::from(it.state() == ApprovalState::Pending);
    let (waited, waits) = (before.map_or(0, waits), waits(after));
    if waited > waits {
        super::approved_run::drop_large_run(txn, after);
    }
    change_totals(txn, |sums| {
        sums.approvals += u64::from(before.is_none());
        sums.pending = (sums.pending + waits).saturating_sub(waited);
    });
}

/// Inserts or updates a grant and its index entries.
pub(super) fn put_grant(txn: &mut Txn<'_>, before: Option<&Grant>, after: &Grant) {
    txn.put(&tables::GRANTS, after.id, after);
    let by_state = |it: &Grant| (it.state as u32, it.id);
    txn.reindex(
        &tables::GRANTS_BY_STATE,
        before.map(by_state),
        Some(by_state(after)),
    );
    txn.reindex(&tables::GRANTS_DUE, before.and_then(grant_due), grant_due(after));
    txn.reindex(
        &tables::GRANTS_LIVE_OF,
        before.and_then(live_key),
        live_key(after),
    );
    let ended = |it: &Grant| (it.ended_at != 0).then_some((it.ended_at, it.id));
    txn.reindex(&tables::GRANTS_ENDED, before.and_then(ended), ended(after));
    match (before.is_some_and(is_live), is_live(after)) {
        (false, true) => rights::record(txn, Kind::Grant, after.id),
        (true, false) => rights::release(txn, Kind::Grant, after.id),
        _ => {}
    }
    if before.is_none() {
        txn.put(
            &tables::GRANTS_OF_RUNS,
            after.run_id,
            &GrantOfRun { grant_id: after.id },
        );
        change_totals(txn, |sums| sums.grants += 1);
    }
}

/// The approval's key in the deadline index, if it has a deadline.
pub(crate) fn approval_due(it: &Approval) -> Option<(u64, Id)> {
    if it.state() == ApprovalState::Pending {
        // A pairing's approval expires with its request, which has its own deadline.
        (it.subject() != Subject::Pairing).then_some((it.expires_at, it.id))
    } else {
        it.standing.then_some((it.valid_until, it.id))
    }
}

/// The grant's key in the deadline index, if it has a deadline.
pub(crate) fn grant_due(it: &Grant) -> Option<(u64, Id)> {
    is_live(it).then_some((it.expires_at, it.id))
}

/// The approval's key in the index of standing decisions.
pub(crate) fn standing_key(it: &Approval) -> Option<impl Key + PartialEq + use<'_>> {
    let session = if it.scope() == Scope::Session {
        it.session.as_str()
    } else {
        ""
    };
    it.standing.then(|| {
        (
            standing_prefix(&it.requested_by, &it.tool, session, it.prompt.risk as u32),
            (u64::MAX - it.valid_until, it.id),
        )
    })
}

/// The key prefix shared by decisions for the same requester, tool, session and risk.
type StandingPrefix<'a> = (Text<'a>, Text<'a>, Text<'a>, u32);

fn standing_prefix<'a>(asker: &'a str, tool: &'a str, session: &'a str, risk: u32) -> StandingPrefix<'a> {
    (Text(asker), Text(tool), Text(session), risk)
}

pub(crate) fn live_key(it: &Grant) -> Option<impl Key + PartialEq + use<'_>> {
    is_live(it).then(|| (Text(&it.requested_by), it.id))
}

/// Whether the grant's stored state is pending or active.
pub(super) fn is_live(it: &Grant) -> bool {
    matches!(it.state(), GrantState::Pending | GrantState::Active)
}

fn change_totals(txn: &mut Txn<'_>, change: impl FnOnce(&mut Totals)) {
    let mut sums = totals(txn);
    let before = sums;
    change(&mut sums);
    if sums != before {
        txn.put(&tables::APPROVAL_TOTALS, (), &sums);
    }
}

/// An operator's pending and active grants, in id order.
pub(super) fn live_of(r: &dyn Read, operator: &str) -> Vec<Grant> {
    let ids = tables::GRANTS_LIVE_OF.ids(r, Text(operator), None, usize::MAX);
    ids.into_iter().filter_map(|id| grant(r, id)).collect()
}

/// Counts an operator's pending and active grants, up to the limit.
pub(super) fn count_live(r: &dyn Read, operator: &str) -> usize {
    let limit = limits::GRANTS_LIVE;
    tables::GRANTS_LIVE_OF.ids(r, Text(operator), None, limit).len()
}

/// The decisions that still cover later requests by this requester.
pub(super) fn standing_of(r: &dyn Read, asker: &str) -> Vec<Approval> {
    let mut ids = Vec::new();
    tables::APPROVALS_STANDING.visit(r, Text(asker), None, &mut |key, _| {
        ids.extend(key.last_chunk::<16>().map(|bytes| Id::from_bytes(*bytes)));
        ControlFlow::Continue(())
    });
    ids.into_iter().filter_map(|id| approval(r, id)).collect()
}

/// The standing decisions for this requester, tool, session (or none) and risk that are valid at `now`, latest expiry
/// first.
pub(super) fn standing(
    r: &dyn Read,
    asker: &str,
    tool: &str,
    session: &str,
    risk: u32,
    now: u64,
) -> Vec<Approval> {
    let mut found = Vec::new();
    let prefix = standing_prefix(asker, tool, session, risk);
    tables::APPROVALS_STANDING.visit(r, prefix, None, &mut |key, _| {
        let Some(known) = key
            .last_chunk::<16>()
            .and_then(|bytes| approval(r, Id::from_bytes(*bytes)))
        else {
            return ControlFlow::Continue(());
        };
        if known.valid_until <= now {
            return ControlFlow::Break(());
        }
        found.push(known);
        ControlFlow::Continue(())
    });
    found
}

/// Deletes the oldest finished approvals and grants when their table is full.
pub(super) fn forget(txn: &mut Txn<'_>) {
    let sums = totals(txn);
    if sums.approvals >= limits::APPROVALS {
        for id in ended(txn, &tables::APPROVALS_ENDED) {
            if let Some(old) = approval(txn, id) {
                forget_approval(txn, &old);
            }
        }
    }
    if sums.grants >= limits::APPROVALS {
        for id in ended(txn, &tables::GRANTS_ENDED) {
            if let Some(old) = grant(txn, id) {
                forget_grant(txn, &old);
            }
        }
    }
}

/// The first few ids in `table` whose time has passed.
fn ended(txn: &Txn<'_>, table: &Table<Present>) -> Vec<Id> {
    table.due(txn, txn.now, limits::APPROVALS_FORGET)
}

fn forget_approval(txn: &mut Txn<'_>, old: &Approval) {
    txn.delete(&tables::APPROVALS, old.id);
    if old.binding.is_some() {
        txn.delete(&tables::APPROVAL_RUNS, old.id);
    }
    rights::release(txn, Kind::Decision, old.id);
    if old.is_open_access() {
        rights::release(txn, Kind::PortAccess, old.id);
    }
    txn.delete(&tables::APPROVALS_BY_STATE, (old.state as u32, old.id));
    txn.delete(&tables::APPROVALS_ENDED, (old.over_at, old.id));
    if let Some(due) = approval_due(old) {
        txn.delete(&tables::APPROVALS_DUE, due);
    }
    if let Some(key) = standing_key(old) {
        txn.delete(&tables::APPROVALS_STANDING, key);
    }
    change_totals(txn, |sums| sums.approvals -= 1);
}

fn forget_grant(txn: &mut Txn<'_>, old: &Grant) {
    txn.delete(&tables::GRANTS, old.id);
    txn.delete(&tables::GRANTS_BY_STATE, (old.state as u32, old.id));
    txn.delete(&tables::GRANTS_ENDED, (old.ended_at, old.id));
    let named = tables::GRANTS_OF_RUNS.get(txn, old.run_id);
    if named.is_some_and(|named| named.grant_id == old.id) {
        txn.delete(&tables::GRANTS_OF_RUNS, old.run_id);
    }
    change_totals(txn, |sums| sums.grants -= 1);
}
