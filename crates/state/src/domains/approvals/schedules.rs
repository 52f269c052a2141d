//! Approvals of schedules. One decision covers all of a schedule's runs, until the schedule changes.

use super::approved_run::bind;
use super::queries::may_decide;
use super::store::{forget, put_approval, put_grant};
use super::{
    Approval, ApprovalState, Decide, Grant, GrantState, Risk, Scope, Subject, approval, approval_status,
    decide, grants, policy,
};
use crate::ids::Id;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::runs::StartRun;
use crate::schedules::Schedule;
use crate::txn::Txn;
use crate::{Feature, check, cluster, limits, vault};

pub(crate) fn open_for_schedule(
    txn: &mut Txn<'_>,
    id: Id,
    it: &Schedule,
    run: &StartRun,
) -> Result<(), Reject> {
    forget(txn);
    decide::check_room(txn)?;
    let secrets = vault::usages_of_tool(txn, &run.tool);
    let mut title = format!(
        "{} asks to run {} at `{}` ({})",
        it.owner, run.tool, it.spec.rhythm, it.spec.zone
    );
    title.extend(
        secrets
            .iter()
            .map(|usage| format!(", with the secret {}", usage.name)),
    );
    let whole = format!("palyra schedule describe {}", it.name);
    let summary = super::summary_of(
        &format!("schedule {}", it.name),
        run,
        &String::from_utf8_lossy(&run.params),
        &whole,
    );
    let mut prompt = decide::grant_prompt(title, Risk::High, &summary, false, 0);
    "Allow every run, until the schedule changes".clone_into(&mut prompt.options[0].label);
    let mut new = Approval {
        id,
        prompt,
        requested_by: it.actor().to_string(),
        expires_at: txn.now + limits::GRANT_TTL_MAX,
        tool: run.tool.clone(),
        secrets,
        ..Approval::default()
    };
    if cluster::has(txn, Feature::BoundApprovals) {
        bind(txn, &mut new, &format!("schedule {}", it.name), run)?;
    }
    decide::open(txn, Subject::Schedule, id, new);
    Ok(())
}

pub(super) fn decide(txn: &mut Txn<'_>, found: Approval, command: &Decide) -> Result<(), Reject> {
    if !command.allow {
        decide::end(txn, found, ApprovalState::Denied, &command.reason);
        return Ok(());
    }
    decide::check_four_eyes(txn, &found)?;
    check_not_transferred_by_actor(txn, &found)?;
    if command.scope() != Scope::Once {
        return Err(check::invalid(
            "the scope",
            &"the decision covers this schedule and nothing else",
        ));
    }
    let allowed = Approval {
        over_at: u64::MAX,
        ..found.clone()
    };
    decide::close(txn, &found, allowed, ApprovalState::Allowed, &command.reason);
    Ok(())
}

/// `Some(true)` if the approval allows the schedule's runs, `Some(false)` if pending, `None` if it never will.
#[must_use]
pub fn allows_schedule(r: &dyn Read, id: Id, now: u64) -> Option<bool> {
    let found = approval(r, id)?;
    let lacks_eyes = found.decided_by == found.requested_by && policy(r).four_eyes;
    match approval_status(&found, now) {
        ApprovalState::Pending => Some(false),
        ApprovalState::Allowed if may_decide(r, &found) && !lacks_eyes => Some(true),
        _ => None,
    }
}

pub(crate) fn end_of_schedule(txn: &mut Txn<'_>, id: Option<Id>, reason: &str) {
    let is_open = |found: &Approval| matches!(found.state(), ApprovalState::Pending | ApprovalState::Allowed);
    if let Some(found) = id.and_then(|id| approval(txn, id)).filter(is_open) {
        decide::end(txn, found, ApprovalState::Withdrawn, reason);
    }
}

/// Creates the grant for a scheduled run that starts in the same log entry. It permits the secrets in the approval.
pub(crate) fn grant_for_schedule(
    txn: &mut Txn<'_>,
    approval_id: Id,
    id: Id,
    run_id: Id,
    owner: &str,
) -> Result<(), Reject> {
    let known =
        approval(txn, approval_id).ok_or_else(|| Reject::new(Code::NoSuchApproval, [&approval_id]))?;
    grants::make_room(txn)?;
    put_approval(
        txn,
        Some(&known),
        &Approval {
            covered: known.covered + 1,
            ..known.clone()
        },
    );
    let new = Grant {
        id,
        run_id,
        tool: known.tool,
        requested_by: owner.to_owned(),
        approval_id,
        state: GrantState::Active as i32,
        created_at: txn.now,
        expires_at: txn.now + limits::GRANT_TTL,
        covered: true,
        secrets: known.secrets,
        binding: known.binding,
        ..Grant::default()
    };
    put_grant(txn, None, &new);
    grants::say_created(txn, &new);
    Ok(())
}

/// A transfer asks again in the name of the new owner. Under the four-eyes rule, neither a former owner nor the admin
/// who made the transfer may allow that request.
fn check_not_transferred_by_actor(txn: &Txn<'_>, found: &Approval) -> Result<(), Reject> {
    let crate::Actor::Operator { name, .. } = txn.actor else {
        return Ok(());
    };
    let schedule = crate::schedules::schedules(txn, "", usize::MAX)
        .into_iter()
        .find(|schedule| schedule.approval_id == Some(found.id));
    let origin = schedule
        .and_then(|schedule| crate::rights::origin(txn, crate::rights::Kind::Schedule, &schedule.name));
    let is_own =
        origin.is_some_and(|origin| origin.handed_by == *name || origin.former_owners.contains(name));
    if is_own && super::policy(txn).four_eyes {
        return Err(Reject::new(Code::FourEyes, [txn.actor, &found.id]));
    }
    Ok(())
}
