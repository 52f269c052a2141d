//! The lifecycle of an approval: opening, deciding, withdrawing and expiring.

use palyra_types::rights::permissions::APPROVE;

use super::approved_run::is_forbidden;
use super::queries::may_decide;
use super::store::{live_of, put_approval, standing, standing_of};
use super::{
    Approval, ApprovalState, Decide, Grant, GrantState, Prompt, Risk, Scope, Subject, Withdraw, approval,
    approval_status, grant, grants, policy, totals,
};
use crate::access::Owner;
use crate::actor::Actor;
use crate::ids::Id;
use crate::policy::Principal;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::shares::{self, Pool};
use crate::txn::Txn;
use crate::{Feature, check, cluster, limits, rights};

/// Stores a new pending approval.
pub(super) fn open(txn: &mut Txn<'_>, subject: Subject, subject_id: Id, new: Approval) {
    let new = Approval {
        subject: subject as i32,
        subject_id,
        state: ApprovalState::Pending as i32,
        requested_at: txn.now,
        covered: u64::from(subject == Subject::Grant),
        requested_by_token: requesting_token(txn, &new),
        ..new
    };
    put_approval(txn, None, &new);
    txn.emit(
        "approval.opened",
        new.id,
        [
            ("subject", subject.as_str().to_owned()),
            ("subject_id", new.subject_id.to_string()),
            ("title", new.prompt.title.clone()),
            ("risk", new.prompt.risk().as_str().to_owned()),
            ("requested_by", new.requested_by.clone()),
            ("tool", new.tool.clone()),
            ("session", new.session.clone()),
            ("expires_at", new.expires_at.to_string()),
            (
                "digest",
                new.digest().map(|digest| digest.to_string()).unwrap_or_default(),
            ),
        ],
    );
}

/// The value of [`Approval::requested_by_token`]. The leader opens the approval of a rollout for its owner.
fn requesting_token(txn: &Txn<'_>, new: &Approval) -> String {
    match &new.rollout {
        Some(scope) if cluster::has(txn, Feature::NamedRights) => scope.owner.token.clone(),
        _ => txn.owning_token(),
    }
}

/// The operator or token that asked for an approval.
fn requester(approval: &Approval) -> Owner<'_> {
    Owner {
        operator: approval
            .requested_by
            .strip_prefix("operator/")
            .unwrap_or_default(),
        token: &approval.requested_by_token,
        since: approval.requested_at,
    }
}

/// Rejects a new approval for a grant if too many approvals are pending or stored.
pub(super) fn check_room(txn: &Txn<'_>) -> Result<(), Reject> {
    let sums = totals(txn);
    if sums.pending >= limits::APPROVALS_PENDING {
        return Err(Reject::new(
            Code::TooManyApprovals,
            [&sums.pending, &"wait for a person"],
        ));
    }
    if sums.approvals >= limits::APPROVALS {
        return Err(Reject::new(
            Code::TooManyApprovals,
            [&sums.approvals, &"are kept because something rests on them"],
        ));
    }
    shares::check(txn, Pool::Approvals, 1)
}

/// The earlier decision that also covers this request. If several do, returns the one that expires last.
pub(super) fn covering(txn: &Txn<'_>, asker: &str, asked: &super::Grant, risk: Risk) -> Option<Approval> {
    let four_eyes = policy(txn).four_eyes;
    let (tool, session) = (asked.tool.as_str(), asked.session.as_str());
    let showed_secrets = |known: &Approval| {
        let showed = |wanted| known.secrets.iter().any(|shown| shown.covers(wanted));
        asked.secrets.iter().all(showed)
    };
    let showed_run = |known: &Approval| match (&known.binding, &asked.binding) {
        (Some(shown), Some(wanted)) => shown.covers(wanted),
        (Some(_), None) => false,
        (None, _) => !policy(txn).forbid_unbound(),
    };
    // The approver saw who asked, so a decision for a person does not cover their tokens.
    let caller = Principal::of(txn, txn.actor).filter(|_| cluster::has(txn, Feature::NamedRights));
    let showed_caller = |known: &Approval| caller.as_ref().is_none_or(|who| requester(known).is(txn, who));
    let covers = |known: &Approval| {
        showed_secrets(known)
            && showed_caller(known)
            && showed_run(known)
            && may_decide(txn, known)
            && !(four_eyes && known.decided_by == asker)
    };
    let sessions = [Some(""), Some(session).filter(|session| !session.is_empty())];
    let risks = risk as u32..=Risk::Critical as u32;
    sessions
        .into_iter()
        .flatten()
        .flat_map(|session| risks.clone().map(move |risk| (session, risk)))
        .filter_map(|(session, risk)| {
            let known = standing(txn, asker, tool, session, risk, txn.now);
            known.into_iter().find(covers)
        })
        .max_by_key(|known| (known.valid_until, known.id))
}

/// Returns the approval, or rejects the command if the approval is missing, expired or already decided.
fn waiting(txn: &Txn<'_>, id: Id) -> Result<Approval, Reject> {
    let found = approval(txn, id).ok_or_else(|| Reject::new(Code::NoSuchApproval, [&id]))?;
    match (found.state(), approval_status(&found, txn.now)) {
        (_, ApprovalState::Pending) => Ok(found),
        (ApprovalState::Pending, _) => Err(Reject::new(Code::ApprovalExpired, [&id, &found.expires_at])),
        (state, _) => Err(Reject::new(Code::ApprovalDecided, [&id, &state.as_str()])),
    }
}

/// Under the four-eyes rule, rejects an operator who tries to allow their own request.
pub(super) fn check_four_eyes(txn: &Txn<'_>, found: &Approval) -> Result<(), Reject> {
    let own = matches!(txn.actor, Actor::Operator { .. }) && found.requested_by == txn.actor.to_string();
    if own && policy(txn).four_eyes {
        return Err(Reject::new(Code::FourEyes, [&found.requested_by, &found.id]));
    }
    Ok(())
}

pub(super) fn decide(txn: &mut Txn<'_>, command: &Decide) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let found = waiting(txn, command.approval_id)?;
    if found.subject() == Subject::Schedule {
        return super::schedules::decide(txn, found, command).map(|()| Reply::done());
    }
    if found.subject() == Subject::Rollout {
        return super::rollouts::decide(txn, found, command).map(|()| Reply::done());
    }
    if found.subject() == Subject::Connection {
        return super::connections::decide(txn, found, command).map(|()| Reply::done());
    }
    if found.subject() != Subject::Grant {
        return Err(Reject::new(Code::ApprovalOfPairing, [&found.id]));
    }
    let Some(asked) = grant(txn, found.subject_id).filter(|asked| asked.state() == GrantState::Pending)
    else {
        return Err(Reject::new(Code::NoSuchGrant, [&found.subject_id]));
    };
    if !command.allow {
        let found = end(txn, found, ApprovalState::Denied, &command.reason);
        grants::end(txn, asked, GrantState::Denied, &found.reason);
        return Ok(Reply::done());
    }
    check_four_eyes(txn, &found)?;
    if is_forbidden(txn, &asked, &found) {
        return Err(Reject::new(Code::GrantUnbound, [&asked.tool]));
    }
    let valid_until = validity(txn, command, &found)?;
    let standing = valid_until != 0;
    if standing {
        check_standing_room(txn, &found)?;
    }
    let allowed = Approval {
        scope: command.scope,
        valid_until,
        standing,
        over_at: asked.expires_at.max(valid_until),
        ..found.clone()
    };
    close(txn, &found, allowed, ApprovalState::Allowed, &command.reason);
    grants::activate(txn, asked);
    Ok(Reply::done())
}

/// Rejects a standing decision if its requester has too many.
pub(super) fn check_standing_room(txn: &Txn<'_>, found: &Approval) -> Result<(), Reject> {
    if standing_of(txn, &found.requested_by).len() < limits::STANDING {
        return Ok(());
    }
    Err(Reject::new(
        Code::TooManyGrants,
        [
            &found.requested_by,
            &limits::STANDING,
            &"decisions that stand for it",
        ],
    ))
}

/// When the decision expires; 0 if it covers only this request.
fn validity(txn: &Txn<'_>, command: &Decide, found: &Approval) -> Result<u64, Reject> {
    let scope = command.scope();
    if scope == Scope::Once {
        return Ok(0);
    }
    if scope == Scope::Session && found.session.is_empty() {
        return Err(check::invalid("the scope", &"the grant names no session"));
    }
    let longest = policy(txn).max_timebox;
    let ttl = match command.ttl_ms {
        0 => limits::TIMEBOX.min(longest),
        asked => asked,
    };
    if ttl == 0 || ttl > longest {
        return Err(Reject::new(Code::DecisionTtl, [&ttl, &longest]));
    }
    Ok(txn.now + ttl)
}

/// Closes an approval, after which it cannot allow any request.
pub(super) fn end(txn: &mut Txn<'_>, found: Approval, state: ApprovalState, reason: &str) -> Approval {
    let ended = Approval {
        standing: false,
        over_at: txn.now,
        ..found.clone()
    };
    let ended = close(txn, &found, ended, state, reason);
    if ended.subject() == Subject::Rollout {
        super::rollouts::stop_rollout(txn, &ended, reason);
    }
    ended
}

/// Stores an approval that leaves the pending or standing state, and writes a journal row.
pub(super) fn close(
    txn: &mut Txn<'_>,
    before: &Approval,
    after: Approval,
    state: ApprovalState,
    reason: &str,
) -> Approval {
    let mut after = after;
    after.set_state(state);
    // Withdrawing a decision keeps the original approver on record; the journal shows who withdrew it.
    if before.state() == ApprovalState::Pending {
        after.decided_by = txn.actor.to_string();
        after.decided_by_token = txn.owning_token();
        after.decided_at = txn.now;
        after.reason = reason.to_owned();
    }
    put_approval(txn, Some(before), &after);
    let action = match state {
        ApprovalState::Expired => "approval.expired",
        ApprovalState::Withdrawn => "approval.withdrawn",
        ApprovalState::Pending | ApprovalState::Allowed | ApprovalState::Denied => "approval.decided",
    };
    let allowed = state == ApprovalState::Allowed;
    let until = (after.valid_until != 0 && allowed).then(|| after.valid_until.to_string());
    txn.emit(
        action,
        after.id,
        [
            ("subject", after.subject().as_str().to_owned()),
            ("subject_id", after.subject_id.to_string()),
            ("state", state.as_str().to_owned()),
            (
                "scope",
                if allowed {
                    after.scope().as_str().to_owned()
                } else {
                    String::new()
                },
            ),
            ("valid_until", until.unwrap_or_default()),
            ("requested_by", after.requested_by.clone()),
            ("tool", after.tool.clone()),
            ("reason", reason.to_owned()),
        ],
    );
    after
}

pub(super) fn withdraw(txn: &mut Txn<'_>, command: &Withdraw) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let id = command.approval_id;
    let found = approval(txn, id).ok_or_else(|| Reject::new(Code::NoSuchApproval, [&id]))?;
    if found.subject() == Subject::Pairing {
        return Err(Reject::new(Code::ApprovalOfPairing, [&id]));
    }
    check_no_veto(txn, requester(&found))?;
    match (found.state(), approval_status(&found, txn.now)) {
        (ApprovalState::Withdrawn, _) => Ok(Reply::done()),
        (_, ApprovalState::Pending) => {
            take_back(txn, found, &command.reason);
            Ok(Reply::done())
        }
        (ApprovalState::Pending, _) => Err(Reject::new(Code::ApprovalExpired, [&id, &found.expires_at])),
        (ApprovalState::Allowed, _) if found.standing || txn.now < found.over_at => {
            take_back(txn, found, &command.reason);
            Ok(Reply::done())
        }
        (state, _) => Err(Reject::new(Code::ApprovalDecided, [&id, &state.as_str()])),
    }
}

/// Lets only a credential that may approve withdraw another's request, because that amounts to denying it.
pub(super) fn check_no_veto(txn: &Txn<'_>, requester: Owner<'_>) -> Result<(), Reject> {
    let Some(caller) = Principal::of(txn, txn.actor) else {
        return Ok(());
    };
    let is_own = match cluster::has(txn, Feature::NamedRights) {
        true => requester.is(txn, &caller),
        false => requester.operator == caller.operator,
    };
    if is_own {
        return Ok(());
    }
    rights::require(txn, txn.actor, APPROVE)
}

/// Makes a decision rest on another operator than its approver.
pub(crate) fn uphold(txn: &mut Txn<'_>, id: Id, operator: &str) {
    if let Some(before) = approval(txn, id) {
        let after = Approval {
            upheld_by: operator.to_owned(),
            ..before.clone()
        };
        put_approval(txn, Some(&before), &after);
    }
}

/// Withdraws an approval and revokes the unused grants that depend on it.
pub(super) fn take_back(txn: &mut Txn<'_>, found: Approval, reason: &str) {
    let asker = found.requested_by.clone();
    let found = end(txn, found, ApprovalState::Withdrawn, reason);
    let asker = asker.strip_prefix("operator/").unwrap_or(&asker);
    let resting = |it: &Grant| it.approval_id == found.id;
    for it in live_of(txn, asker).into_iter().filter(resting) {
        grants::end(txn, it, GrantState::Revoked, reason);
    }
}

/// Prefix of the reason stored in an approval and its grants when the approver has lost the right to decide.
pub(super) const VOID: &str = "the decision is void: ";

/// Withdraws a decision whose approver lost the right to decide. Returns the tool's name if the decision was in effect.
pub(crate) fn void(txn: &mut Txn<'_>, id: Id, reason: &str) -> Option<String> {
    let found = approval(txn, id).filter(|found| txn.now < found.over_at)?;
    let of_rollout = found.rollout.as_ref().map(|it| format!("rollout {}", it.name));
    let of_ports = found.access.as_ref().map(|it| it.description());
    let tool = of_rollout.or(of_ports).unwrap_or_else(|| found.tool.clone());
    let reason = format!("{VOID}{reason}");
    if found.valid_until != 0 {
        take_back(txn, found, &reason);
        return Some(tool);
    }
    // At most one grant depends on this approval, so the requester's other grants need not be read.
    let only = grant(txn, found.subject_id).filter(|it| it.state() == GrantState::Active);
    end(txn, found, ApprovalState::Withdrawn, &reason);
    if let Some(only) = only {
        grants::end(txn, only, GrantState::Revoked, &reason);
    }
    Some(tool)
}

/// Expires a pending approval or standing decision that is past its deadline. Returns whether it did.
pub(super) fn expire(txn: &mut Txn<'_>, id: Id) -> bool {
    let Some(found) = approval(txn, id) else {
        return false;
    };
    if found.state() == ApprovalState::Pending && txn.now >= found.expires_at {
        if found.subject() == Subject::Pairing {
            // A pairing's approval is expired together with its pairing request, not here.
            return false;
        }
        let found = end(txn, found, ApprovalState::Expired, "nobody decided in time");
        if let Some(asked) = grant(txn, found.subject_id).filter(|asked| asked.state() == GrantState::Pending)
        {
            grants::end(txn, asked, GrantState::Expired, &found.reason);
        }
        return true;
    }
    if found.standing && txn.now >= found.valid_until {
        let lapsed = Approval {
            standing: false,
            ..found.clone()
        };
        put_approval(txn, Some(&found), &lapsed);
        txn.emit(
            "approval.lapsed",
            id,
            [
                ("scope", found.scope().as_str().to_owned()),
                ("requested_by", found.requested_by.clone()),
                ("tool", found.tool.clone()),
                ("covered", found.covered.to_string()),
            ],
        );
        return true;
    }
    false
}

/// Builds the prompt for a grant's approval, with the available choices.
pub(super) fn grant_prompt(
    title: String,
    risk: Risk,
    summary: &str,
    has_session: bool,
    longest: u64,
) -> Prompt {
    let option = |id: &str, label: &str, allow, scope| super::PromptOption {
        id: id.to_owned(),
        label: label.to_owned(),
        allow,
        scope: scope as i32,
    };
    let mut options = vec![option("allow-once", "Allow this run", true, Scope::Once)];
    if has_session && longest > 0 {
        options.push(option(
            "allow-session",
            "Allow this tool in this session, for a time",
            true,
            Scope::Session,
        ));
    }
    if longest > 0 {
        options.push(option(
            "allow-timeboxed",
            "Allow this tool to this operator, for a time",
            true,
            Scope::Timeboxed,
        ));
    }
    options.push(option("deny", "Deny", false, Scope::Once));
    Prompt {
        title,
        risk: risk as i32,
        summary: summary.to_owned(),
        options,
    }
}
