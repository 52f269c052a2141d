//! Queries on approvals and grants. Their effective state depends on the time and on the approver's current rights.

use palyra_types::rights::Right;

use super::approved_run::is_forbidden;
use super::{Approval, ApprovalState, Grant, GrantState, Policy, Totals};
use crate::access::{self, OperatorStatus};
use crate::ids::Id;
use crate::limits;
use crate::read::Read;
use crate::tables;

/// The approval with this id.
#[must_use]
pub fn approval(r: &dyn Read, id: Id) -> Option<Approval> {
    tables::APPROVALS.get(r, id)
}

/// The grant with this id.
#[must_use]
pub fn grant(r: &dyn Read, id: Id) -> Option<Grant> {
    tables::GRANTS.get(r, id)
}

/// The run's current or most recent grant.
#[must_use]
pub fn grant_of_run(r: &dyn Read, run_id: Id) -> Option<Grant> {
    tables::GRANTS_OF_RUNS
        .get(r, run_id)
        .and_then(|named| grant(r, named.grant_id))
}

/// Counters of approvals and grants.
#[must_use]
pub fn totals(r: &dyn Read) -> Totals {
    tables::APPROVAL_TOTALS.get(r, ()).unwrap_or_default()
}

/// The current approval policy.
#[must_use]
pub fn policy(r: &dyn Read) -> Policy {
    tables::APPROVAL_POLICY.get(r, ()).unwrap_or(Policy {
        four_eyes: false,
        timeout: limits::APPROVAL_TIMEOUT,
        max_timebox: limits::TIMEBOX_MAX,
        set_at: 0,
        set_by: String::new(),
        forbid_unbound: None,
        rollouts_above: None,
        connections: None,
    })
}

/// Up to `limit` approvals in id order, starting after `after`.
#[must_use]
pub fn approvals(r: &dyn Read, after: Option<Id>, limit: usize) -> Vec<Approval> {
    tables::APPROVALS.page(r, (), after, limit)
}

/// Approvals with this stored state, in id order.
#[must_use]
pub fn approvals_by_state(
    r: &dyn Read,
    state: ApprovalState,
    after: Option<Id>,
    limit: usize,
) -> Vec<Approval> {
    let ids = tables::APPROVALS_BY_STATE.ids(r, state as u32, after, limit);
    ids.into_iter().filter_map(|id| approval(r, id)).collect()
}

/// Approvals whose id begins with `prefix` (text form, either case), at most `limit`.
#[must_use]
pub fn approvals_by_prefix(r: &dyn Read, prefix: &str, limit: usize) -> Vec<Approval> {
    tables::APPROVALS.by_id_prefix(r, prefix, limit)
}

/// Up to `limit` grants in id order, starting after `after`.
#[must_use]
pub fn grants(r: &dyn Read, after: Option<Id>, limit: usize) -> Vec<Grant> {
    tables::GRANTS.page(r, (), after, limit)
}

/// Grants with this stored state, in id order.
#[must_use]
pub fn grants_by_state(r: &dyn Read, state: GrantState, after: Option<Id>, limit: usize) -> Vec<Grant> {
    let ids = tables::GRANTS_BY_STATE.ids(r, state as u32, after, limit);
    ids.into_iter().filter_map(|id| grant(r, id)).collect()
}

/// Grants whose id begins with `prefix` (text form, either case), at most `limit`.
#[must_use]
pub fn grants_by_prefix(r: &dyn Read, prefix: &str, limit: usize) -> Vec<Grant> {
    tables::GRANTS.by_id_prefix(r, prefix, limit)
}

/// The approval's effective state at `now`: a pending approval past its deadline counts as expired.
#[must_use]
pub fn approval_status(approval: &Approval, now: u64) -> ApprovalState {
    match approval.state() {
        ApprovalState::Pending if now >= approval.expires_at => ApprovalState::Expired,
        state => state,
    }
}

/// The grant's effective state at `now`. A pending or active grant past its deadline counts as expired. It counts as
/// revoked if its approver lost the right to decide, or if the policy forbids that kind of decision.
#[must_use]
pub fn grant_status(r: &dyn Read, grant: &Grant, now: u64) -> GrantState {
    let resting_on = approval(r, grant.approval_id);
    let waits = |known: &Approval| approval_status(known, now) == ApprovalState::Pending;
    let holds = |known: &Approval| known.state() == ApprovalState::Allowed && may_decide(r, known);
    match grant.state() {
        GrantState::Pending | GrantState::Active if now >= grant.expires_at => GrantState::Expired,
        GrantState::Pending if !resting_on.as_ref().is_some_and(waits) => GrantState::Expired,
        GrantState::Active if !resting_on.as_ref().is_some_and(holds) => GrantState::Revoked,
        GrantState::Active if resting_on.is_some_and(|known| is_forbidden(r, grant, &known)) => {
            GrantState::Revoked
        }
        state => state,
    }
}

/// Whether the approver has been active ever since the decision and still has a role that may decide approvals.
pub(super) fn may_decide(r: &dyn Read, approval: &Approval) -> bool {
    if !approval.upheld_by.is_empty() {
        // The entry that ends this operator's access also withdraws the decision.
        return true;
    }
    let name = approval.decided_by.strip_prefix("operator/");
    name.and_then(|name| access::operator(r, name))
        .is_some_and(|known| {
            known.status() == OperatorStatus::Active
                && known.role() >= Right::Approve.role()
                && known.created_at <= approval.decided_at
        })
}

/// Up to `limit` pending approvals and standing decisions that are past their deadline at `now`, earliest first.
#[must_use]
pub fn due_approvals(r: &dyn Read, now: u64, limit: usize) -> Vec<Id> {
    tables::APPROVALS_DUE.due(r, now, limit)
}

/// Up to `limit` pending or active grants that are past their deadline at `now`, earliest first.
#[must_use]
pub fn due_grants(r: &dyn Read, now: u64, limit: usize) -> Vec<Id> {
    tables::GRANTS_DUE.due(r, now, limit)
}

/// The earliest deadline of any approval or grant, which is when the sweeper must run next.
#[must_use]
pub fn next_due(r: &dyn Read) -> Option<u64> {
    [tables::APPROVALS_DUE, tables::GRANTS_DUE]
        .iter()
        .filter_map(|index| index.next_due(r))
        .min()
}
