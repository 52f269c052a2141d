//! Applies the commands that move a device and that restrict an operator, and stops the work that they cut off.

use palyra_types::rights::areas;
use palyra_types::rights::permissions::CONFIGURE;

use super::records::DETAIL;
use super::{Action, Assign, Restrict, Restriction, Team, Teams, check_known, limit_of, of_device, unknown};
use crate::access::{self, Operator, Role};
use crate::actor::Actor;
use crate::ids::Id;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::rights::AllowList;
use crate::rights::{self, Loss};
use crate::tables::{DEVICE_TEAMS, OPERATORS, TEAM_DEVICES, TEAMS, Text};
use crate::txn::Txn;
use crate::vault::{self, Recipient};
use crate::{check, identity, limits, nodes, pairing};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::Assign(command) => assign(txn, command),
        Action::Restrict(command) => change(txn, command),
    }
}

/// Creates those of the teams that are new, if the actor is an admin or the company sign-in. Others name only teams
/// that exist.
pub(crate) fn introduce(txn: &mut Txn<'_>, teams: Option<&Teams>) -> Result<(), Reject> {
    let Some(teams) = teams else { return Ok(()) };
    teams.check()?;
    if matches!(txn.actor, Actor::Operator { .. }) && !txn.may(CONFIGURE.on(areas::ACCESS)) {
        return check_known(txn, Some(teams));
    }
    for name in unknown(txn, Some(teams)) {
        if TEAMS.suffixes(txn, (), limits::TEAMS).len() == limits::TEAMS {
            return Err(Reject::new(Code::TooManyTeams, [&limits::TEAMS]));
        }
        let new = Team {
            name,
            created_at: txn.now,
            created_by: txn.actor.to_string(),
        };
        txn.put(&TEAMS, new.name.as_str(), &new);
        txn.emit("team.created", &new.name, []);
    }
    Ok(())
}

/// Checks the restriction of an operator or token with this role. It may name only teams that the actor has.
pub(crate) fn check_restriction(
    txn: &Txn<'_>,
    role: Role,
    restriction: Option<&Restriction>,
) -> Result<(), Reject> {
    let teams = restriction.and_then(|restriction| restriction.teams.as_ref());
    if restriction.is_some() && role == Role::Admin {
        return Err(Reject::new(Code::AdminRestricted, []));
    }
    match limit_of(txn, txn.actor).filter(|_| teams.is_some()) {
        Some(own) => super::check_record(&own, teams, "a token"),
        None => Ok(()),
    }
}

fn change(txn: &mut Txn<'_>, command: &Restrict) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let mut operator = access::active(txn, &command.operator)?;
    let before = operator.restriction.clone().unwrap_or_default();
    let after = Restriction {
        teams: command
            .teams
            .clone()
            .or(before.teams.filter(|_| !command.all_teams)),
        work_only: command.work_only.unwrap_or(before.work_only),
    };
    // As for a new operator, a list brings the role that it needs. A company's groups decide the role of its people.
    let list = command.terms.as_ref().and_then(|terms| terms.allow.as_ref());
    let needed = list.filter(|_| operator.company.is_none()).map(AllowList::role);
    let role = operator.role().max(needed.unwrap_or(Role::Viewer));
    check_restriction(txn, role, after.clone().if_any().as_ref())?;
    if role != operator.role() {
        access::change_role(txn, operator, role)?;
        operator = access::active(txn, &command.operator)?;
    }
    let after = after.if_any();
    let is_same_restriction = operator.restriction == after;
    let has_new_terms = match &command.terms {
        Some(terms) => access::set_terms(txn, &mut operator, terms, &command.reason)?,
        None => false,
    };
    if has_new_terms && is_same_restriction {
        return Ok(stop_work_beyond(txn, &operator.name));
    }
    restrict(txn, &mut operator, after, &command.reason)
}

/// Replaces an operator's restriction. Revokes the tokens that have no team left, and stops the work beyond it.
pub(crate) fn restrict(
    txn: &mut Txn<'_>,
    operator: &mut Operator,
    after: Option<Restriction>,
    reason: &str,
) -> Result<Reply, Reject> {
    if operator.restriction == after {
        return Ok(Reply::done());
    }
    let teams = after.as_ref().and_then(|restriction| restriction.teams.clone());
    introduce(txn, teams.as_ref())?;
    let [limit, work_only] = Restriction::details(after.as_ref());
    let [(_, before), _] = Restriction::details(operator.restriction.as_ref());
    operator.restriction = after;
    let name = operator.name.as_str();
    txn.put(&OPERATORS, name, operator);
    let detail = [
        limit,
        work_only,
        ("before", before),
        ("reason", reason.to_owned()),
    ];
    txn.emit("access.restricted", name, detail);
    let has_no_team = |token: &access::Token| {
        let own = token
            .restriction
            .as_ref()
            .and_then(|restriction| restriction.teams.as_ref());
        Teams::both(teams.clone(), own).is_some_and(|common| common.names().is_empty())
    };
    access::revoke_tokens(txn, name, "its operator has lost its teams", has_no_team);
    Ok(stop_work_beyond(txn, name))
}

fn stop_work_beyond(txn: &mut Txn<'_>, name: &str) -> Reply {
    // The team that reads this reason must not learn the operator's other teams.
    let reason = format!("operator {name} has lost the right to it");
    rights::end(txn, name, Loss::Restriction, &reason)
}

/// Stores the team of a device; an empty one means none.
pub(crate) fn put_device(txn: &mut Txn<'_>, id: Id, team: &str) {
    forget_device(txn, id);
    if !team.is_empty() {
        txn.put(&DEVICE_TEAMS, id, &team.to_owned());
        txn.mark(&TEAM_DEVICES, (Text(team), id));
    }
}

pub(crate) fn forget_device(txn: &mut Txn<'_>, id: Id) {
    if let Some(team) = DEVICE_TEAMS.get(txn, id) {
        txn.delete(&DEVICE_TEAMS, id);
        txn.delete(&TEAM_DEVICES, (Text(&team), id));
    }
}

fn assign(txn: &mut Txn<'_>, command: &Assign) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let id = command.device_id;
    let team = command.team.as_str();
    introduce(txn, Teams::of([team]).as_ref())?;
    let device = identity::device(txn, id).ok_or_else(|| Reject::new(Code::NoSuchDevice, [&id]))?;
    if of_device(txn, id) == team {
        return Ok(Reply::done());
    }
    let after = Recipient {
        labels: device.labels.clone(),
        team: team.to_owned(),
    };
    nodes::check_losses(txn, id, &after)?;
    vault::check_labelling(txn, &after.labels, team)?;
    Ok(move_device(txn, device, team, &command.reason))
}

/// Moves a device to a team, and stops the work of its former team on it. The reply lists that work.
pub(crate) fn move_device(txn: &mut Txn<'_>, device: identity::Device, team: &str, reason: &str) -> Reply {
    let id = device.id;
    let before = of_device(txn, id);
    if before == team {
        return Reply::done();
    }
    put_device(txn, id, team);
    // Each team has a row of its own, which does not name the other.
    if !before.is_empty() {
        let reason = if team.is_empty() { reason } else { "" };
        txn.emit(
            "node.left_team",
            id,
            [(DETAIL, before.clone()), ("reason", reason.to_owned())],
        );
    }
    if !team.is_empty() {
        txn.emit(
            "node.joined_team",
            id,
            [(DETAIL, team.to_owned()), ("reason", reason.to_owned())],
        );
    }
    pairing::on_team_changed(txn, device, team);
    if before.is_empty() {
        return Reply::done();
    }
    rights::end_on_device(txn, id, "the machine has left the team")
}
