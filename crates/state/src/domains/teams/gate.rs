//! Checks each command of a restricted caller. A command that is not named here is refused to one who has teams.
//!
//! Another team's record gets the refusal of a record that does not exist.

use super::records::{self, stamp};
use super::{Teams, reaches};
use crate::ids::Id;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::rights::Rights;
use crate::tables::{APPROVALS, BUNDLE_OWNERS, BUNDLE_TEAMS, DEPLOYMENTS, ROLLOUTS};
use crate::{
    Command, access, approvals, blobs, bundles, check, deployments, dispatch, extras, identity, journal,
    nodes, pairing, ports, rollouts,
};

/// The result of checking a command; `None` if a caller with teams may not send such a command at all.
type Verdict = Option<Result<(), Reject>>;

pub(crate) fn admit(r: &dyn Read, rights: &Rights, command: &Command) -> Result<(), Reject> {
    // Deliberate bug for the fault harness: only reads are limited to teams.
    let Some(own) = rights
        .teams()
        .filter(|_| !palyra_fault::planted("teams-gate-open"))
    else {
        return Ok(());
    };
    match judge(r, &own, command) {
        Some(verdict) => verdict,
        None => Err(Reject::new(Code::NotForTeams, [&rights.operator().name, &own])),
    }
}

/// Checks that a device is in one of the teams `own`.
///
/// # Errors
/// [`Code::NoSuchDevice`].
pub fn check_device(r: &dyn Read, own: Option<&Teams>, id: Id) -> Result<(), Reject> {
    if !reaches(r, own, id) {
        return Err(Reject::new(Code::NoSuchDevice, [&id]));
    }
    Ok(())
}

/// Checks the teams that a caller with the teams `own` gives to a new record.
///
/// # Errors
/// [`Code::NoSuchTeam`], [`Code::TeamNeeded`].
pub fn check_record(own: &Teams, asked: Option<&Teams>, noun: &str) -> Result<(), Reject> {
    let asked = asked.ok_or_else(|| Reject::new(Code::TeamNeeded, [&noun, own]))?;
    match asked.names().iter().find(|name| !own.has(name)) {
        Some(foreign) => Err(Reject::new(Code::NoSuchTeam, [foreign])),
        None => asked.check(),
    }
}

/// Passes if a record of the teams `of` is the caller's, and otherwise refuses with `code` and the record's name.
pub(crate) fn absent_or(
    own: &Teams,
    of: Option<Teams>,
    code: Code,
    name: &dyn std::fmt::Display,
) -> Result<(), Reject> {
    if !own.covers(of.as_ref()) {
        return Err(Reject::new(code, [name]));
    }
    Ok(())
}

fn judge(r: &dyn Read, own: &Teams, command: &Command) -> Verdict {
    let device = |id: Id| check_device(r, Some(own), id);
    let by_id = |of: Option<Teams>, code: Code, id: Id| absent_or(own, of, code, &id);
    let approval = |id: Id| by_id(stamp(r, &APPROVALS, id), Code::NoSuchApproval, id);
    Some(match command {
        Command::Access(command) => match command.action.as_ref()? {
            access::Action::CreateToken(_) | access::Action::RevokeToken(_) => Ok(()),
            _ => return None,
        },
        Command::Identity(command) => match command.action.as_ref()? {
            identity::Action::RenewOperatorCertificate(_) | identity::Action::ConfirmCertificate(_) => Ok(()),
            identity::Action::RevokeDevice(revoke) => device(revoke.device_id),
            identity::Action::RemoveDevice(remove) => device(remove.device_id),
            identity::Action::ReplaceDevice(replace) => device(replace.old_id).and(device(replace.new_id)),
            identity::Action::RotateDevice(rotate) => device(rotate.device_id),
            identity::Action::RenameDevice(rename) => {
                // Two devices with one name make it ambiguous for those who see both.
                let namesakes = identity::devices_by_name(r, &rename.name, None, usize::MAX);
                let is_taken = namesakes.iter().any(|other| device(other.id).is_err());
                device(rename.device_id).and(check_name_free(is_taken, &rename.name))
            }
            identity::Action::ClearClone(clear) => device(clear.device_id),
            _ => return None,
        },
        Command::Nodes(command) => match command.action.as_ref()? {
            nodes::Action::Cordon(cordon) => device(cordon.device_id),
            nodes::Action::Uncordon(uncordon) => device(uncordon.device_id),
            nodes::Action::Label(label) => device(label.device_id),
            _ => return None,
        },
        Command::Dispatch(command) => match command.action.as_ref()? {
            dispatch::Action::Submit(submit) => device(submit.device_id),
            dispatch::Action::Cancel(cancel) => check_cancel(r, own, cancel.dispatch_id),
            _ => return None,
        },
        Command::Approvals(command) => match command.action.as_ref()? {
            approvals::Action::Decide(decide) => approval(decide.approval_id),
            approvals::Action::Withdraw(withdraw) => approval(withdraw.approval_id),
            _ => return None,
        },
        Command::Ports(command) => match command.action.as_ref()? {
            ports::Action::RequestAccess(request) => request.devices.iter().try_for_each(|id| device(*id)),
            ports::Action::Cut(cut) => by_id(records::connection(r, cut.id), Code::NoSuchConnection, cut.id),
            ports::Action::Abandon(_) => return None,
        },
        Command::Journal(command) => match command.action.as_ref()? {
            journal::Action::OpenStream(open) if open.stream.run_id.is_none() => {
                device(open.stream.device_id)
            }
            _ => return None,
        },
        // An upload belongs to its operator, and the replica has checked a download through the caller's lens.
        Command::Blobs(command) => match command.action.as_ref()? {
            blobs::Action::CommitBlob(_)
            | blobs::Action::RemoveBlob(_)
            | blobs::Action::RecordDownload(_) => Ok(()),
            _ => return None,
        },
        // A silence gets the caller's teams, and ends only those within them.
        Command::Health(command) => match command.action.as_ref()? {
            crate::health::Action::Silence(silence) => silence.scope.device_id.map_or(Ok(()), device),
            crate::health::Action::Unsilence(_) => Ok(()),
        },
        Command::Pairing(command) => return of_pairing(r, own, command.action.as_ref()?),
        Command::Rollouts(command) => return of_rollouts(r, own, command.action.as_ref()?),
        Command::Bundles(command) => of_bundles(r, own, command.action.as_ref()?),
        Command::Deployments(command) => of_deployments(r, own, command.action.as_ref()?),
        other => return extras::judge_for_teams(r, own, other),
    })
}

fn check_cancel(r: &dyn Read, own: &Teams, id: Id) -> Result<(), Reject> {
    // The job may be an admin's, on a device that has left the team since.
    let teams = dispatch::dispatch(r, id)
        .filter(|job| job.state().is_terminal() || reaches(r, Some(own), job.device_id))
        .and_then(|job| records::of_job(r, &job));
    absent_or(own, teams, Code::NoSuchDispatch, &id)
}

fn of_pairing(r: &dyn Read, own: &Teams, action: &pairing::Action) -> Verdict {
    let key = |id: Id| absent_or(own, records::key(r, id), Code::NoSuchKey, &id);
    let request = |id: Id| absent_or(own, records::request(r, id), Code::NoSuchPairing, &id);
    Some(match action {
        pairing::Action::CreateKey(create) => {
            // A new key would replace a revoked one of the same name.
            let is_foreign = pairing::key_by_name(r, &create.name).is_some_and(|old| !own.has(&old.team));
            check_record(own, Teams::of([&create.team]).as_ref(), "an enrolment key")
                .and(check_name_free(is_foreign, &create.name))
        }
        pairing::Action::ExtendKey(extend) => key(extend.key_id),
        pairing::Action::RevokeKey(revoke) => key(revoke.key_id),
        pairing::Action::Approve(approve) => request(approve.pairing_id),
        pairing::Action::Reject(reject) => request(reject.pairing_id),
        _ => return None,
    })
}

fn of_rollouts(r: &dyn Read, own: &Teams, action: &rollouts::Action) -> Verdict {
    let id = match action {
        rollouts::Action::Start(start) => {
            let teams = check_record(own, start.selection.teams.as_ref(), "a rollout");
            let is_foreign =
                rollouts::by_name(r, &start.name).is_some_and(|old| !own.covers(old.teams.as_ref()));
            return Some(teams.and(check_name_free(is_foreign, &start.name)));
        }
        rollouts::Action::Pause(pause) => pause.rollout_id,
        rollouts::Action::Resume(resume) => resume.rollout_id,
        rollouts::Action::Cancel(cancel) => cancel.rollout_id,
        rollouts::Action::Retry(retry) => retry.rollout_id,
        _ => return None,
    };
    Some(absent_or(own, stamp(r, &ROLLOUTS, id), Code::NoSuchRollout, &id))
}

fn check_name_free(is_taken: bool, name: &str) -> Result<(), Reject> {
    if is_taken {
        return Err(Reject::new(Code::NameOutsideTeams, [&name]));
    }
    Ok(())
}

/// Every team may deploy a bundle that has no teams, so none of them may change it.
fn of_bundles(r: &dyn Read, own: &Teams, action: &bundles::Action) -> Result<(), Reject> {
    let is_foreign =
        |name: &str| BUNDLE_OWNERS.has(r, name) && !own.covers(BUNDLE_TEAMS.get(r, name).as_ref());
    match action {
        bundles::Action::Push(push) => {
            check_name_free(is_foreign(&push.content.name), &push.content.name)?;
            check_record(own, push.teams.as_ref().or(Some(own)), "a bundle")?;
            let owner_teams = super::restriction_of(r, &push.owner, crate::Fingerprint::ZERO).teams;
            let shares_team = owner_teams.is_some_and(|teams| teams.names().iter().any(|team| own.has(team)));
            if !push.owner.is_empty() && !shares_team {
                return Err(Reject::new(Code::NoSuchOperator, [&push.owner]));
            }
            Ok(())
        }
        bundles::Action::Remove(remove) if !is_foreign(&remove.name) => Ok(()),
        bundles::Action::Remove(remove) if !bundles::is_visible(r, Some(own), &remove.name) => {
            Err(Reject::new(
                Code::NoSuchBundle,
                [&format!("{}@{}", remove.name, remove.version)],
            ))
        }
        bundles::Action::Remove(remove) => Err(Reject::new(
            Code::BundleNotYours,
            [
                &remove.name,
                &"operators without a limit",
                &format!("the team {own}"),
            ],
        )),
    }
}

fn of_deployments(r: &dyn Read, own: &Teams, action: &deployments::Action) -> Result<(), Reject> {
    let teams = |name: &str| stamp(r, &DEPLOYMENTS, name);
    let name = match action {
        deployments::Action::Set(set) => {
            let name = set.name.as_str();
            let is_foreign = DEPLOYMENTS.has(r, name) && !own.covers(teams(name).as_ref());
            check_name_free(is_foreign, name)?;
            if !bundles::is_visible(r, Some(own), &set.spec.bundle) {
                return Err(Reject::new(
                    Code::NoSuchBundle,
                    [&check::quoted(&set.spec.label())],
                ));
            }
            return check_record(own, set.spec.teams.as_ref(), "a deployment");
        }
        deployments::Action::Pause(pause) => &pause.name,
        deployments::Action::Resume(resume) => &resume.name,
        deployments::Action::Retry(retry) => &retry.name,
        deployments::Action::Remove(remove) => &remove.name,
    };
    absent_or(own, teams(name), Code::NoSuchDeployment, &check::quoted(name))
}
