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

type Verdict = Option<Result<(), Reject>>;

pub(crate) fn admit(r: &dyn Read, rights: &Rights, command: &Command) -> Result<(), Reject> {
    // Deliberate bug for the fault harness: only reads are limited to teams.
    let Some(own) = rights
        .teams()
        .filter(|_| !palyra_fault::planted("teams-gate-open"))
    else {
        return Ok(());
    };
    let closed = || Err(Reject::new(Code::NotForTeams, [&rights.operator().name, &own]));
    judge(r, &own, command).unwrap_or_else(closed)
}

/// Checks that a device is in one of the teams `own`.
///
/// # Errors
/// [`Code::NoSuchDevice`].
pub fn check_device(r: &dyn Read, own: Option<&Teams>, id: Id) -> Result<(), Reject> {
    let is_own = reaches(r, own, id);
    is_own
        .then_some(())
        .ok_or_else(|| Reject::new(Code::NoSuchDevice, [&id]))
}

/// Checks the teams that a caller with the teams `own` gives to a new record.
///
/// # Errors
/// [`Code::NoSuchTeam`], [`Code::TeamNeeded`].
pub fn check_record(own: &Teams, asked: Option<&Teams>, noun: &str) -> Result<(), Reject> {
    let asked = asked.ok_or_else(|| Reject::new(Code::TeamNeeded, [&noun, own]))?;
    let foreign = asked.names().iter().find(|it| !own.has(it));
    foreign.map_or_else(
        || asked.check(),
        |name| Err(Reject::new(Code::NoSuchTeam, [name])),
    )
}

/// Passes if a record of the teams `of` is the caller's, and otherwise refuses with `code` and the record's name.
pub(crate) fn absent_or(
    own: &Teams,
    of: Option<Teams>,
    code: Code,
    name: &dyn std::fmt::Display,
) -> Result<(), Reject> {
    own.covers(of.as_ref())
        .then_some(())
        .ok_or_else(|| Reject::new(code, [name]))
}

fn judge(r: &dyn Read, own: &Teams, command: &Command) -> Verdict {
    let device = |id: Id| check_device(r, Some(own), id);
    let by_id = |of: Option<Teams>, code: Code, id: Id| absent_or(own, of, code, &id);
    let approval = |id: Id| by_id(stamp(r, &APPROVALS, id), Code::NoSuchApproval, id);
    Some(match command {
        Command::Access(it) => match it.action.as_ref()? {
            access::Action::CreateToken(_) | access::Action::RevokeToken(_) => Ok(()),
            _ => return None,
        },
        Command::Identity(it) => match it.action.as_ref()? {
            identity::Action::RenewOperatorCertificate(_) | identity::Action::ConfirmCertificate(_) => Ok(()),
            identity::Action::RevokeDevice(it) => device(it.device_id),
            identity::Action::RemoveDevice(it) => device(it.device_id),
            identity::Action::ReplaceDevice(it) => device(it.old_id).and(device(it.new_id)),
            identity::Action::RotateDevice(it) => device(it.device_id),
            identity::Action::RenameDevice(it) => {
                // Two devices with one name make it ambiguous for those who see both.
                let mut others = identity::devices_by_name(r, &it.name, None, usize::MAX).into_iter();
                device(it.device_id).and(free(others.any(|it| device(it.id).is_err()), &it.name))
            }
            identity::Action::ClearClone(it) => device(it.device_id),
            _ => return None,
        },
        Command::Nodes(it) => match it.action.as_ref()? {
            nodes::Action::Cordon(it) => device(it.device_id),
            nodes::Action::Uncordon(it) => device(it.device_id),
            nodes::Action::Label(it) => device(it.device_id),
            _ => return None,
        },
        Command::Dispatch(it) => match it.action.as_ref()? {
            dispatch::Action::Submit(it) => device(it.device_id),
            dispatch::Action::Cancel(it) => {
                // The job may be an admin's, on a device that has left the team since.
                let (id, job) = (it.dispatch_id, dispatch::dispatch(r, it.dispatch_id));
                let is_reached =
                    |job: &_| dispatch::Dispatch::state(job).is_terminal() || device(job.device_id).is_ok();
                let teams = job.filter(is_reached).and_then(|job| records::of_job(r, &job));
                by_id(teams, Code::NoSuchDispatch, id)
            }
            _ => return None,
        },
        Command::Approvals(it) => match it.action.as_ref()? {
            approvals::Action::Decide(it) => approval(it.approval_id),
            approvals::Action::Withdraw(it) => approval(it.approval_id),
            _ => return None,
        },
        Command::Ports(it) => match it.action.as_ref()? {
            ports::Action::RequestAccess(it) => it.devices.iter().try_for_each(|id| device(*id)),
            ports::Action::Cut(it) => by_id(records::connection(r, it.id), Code::NoSuchConnection, it.id),
            ports::Action::Abandon(_) => return None,
        },
        Command::Journal(it) => match it.action.as_ref()? {
            journal::Action::OpenStream(it) if it.stream.run_id.is_none() => device(it.stream.device_id),
            _ => return None,
        },
        // An upload belongs to its operator, and the replica has checked a download through the caller's lens.
        Command::Blobs(it) => match it.action.as_ref()? {
            blobs::Action::CommitBlob(_)
            | blobs::Action::RemoveBlob(_)
            | blobs::Action::RecordDownload(_) => Ok(()),
            _ => return None,
        },
        // A silence gets the caller's teams, and ends only those within them.
        Command::Health(it) => match it.action.as_ref()? {
            crate::health::Action::Silence(it) => it.scope.device_id.map_or(Ok(()), device),
            crate::health::Action::Unsilence(_) => Ok(()),
        },
        Command::Pairing(it) => return of_pairing(r, own, it.action.as_ref()?),
        Command::Rollouts(it) => return of_rollouts(r, own, it.action.as_ref()?),
        Command::Bundles(it) => of_bundles(r, own, it.action.as_ref()?),
        Command::Deployments(it) => of_deployments(r, own, it.action.as_ref()?),
        other => return extras::judge_for_teams(r, own, other),
    })
}

fn of_pairing(r: &dyn Read, own: &Teams, action: &pairing::Action) -> Verdict {
    let key = |id: Id| absent_or(own, records::key(r, id), Code::NoSuchKey, &id);
    let request = |id: Id| absent_or(own, records::request(r, id), Code::NoSuchPairing, &id);
    Some(match action {
        pairing::Action::CreateKey(it) => {
            // A new key would replace a revoked one of the same name.
            let is_foreign = pairing::key_by_name(r, &it.name).is_some_and(|old| !own.has(&old.team));
            check_record(own, Teams::of([&it.team]).as_ref(), "an enrolment key")
                .and(free(is_foreign, &it.name))
        }
        pairing::Action::ExtendKey(it) => key(it.key_id),
        pairing::Action::RevokeKey(it) => key(it.key_id),
        pairing::Action::Approve(it) => request(it.pairing_id),
        pairing::Action::Reject(it) => request(it.pairing_id),
        _ => return None,
    })
}

fn of_rollouts(r: &dyn Read, own: &Teams, action: &rollouts::Action) -> Verdict {
    let id = match action {
        rollouts::Action::Start(it) => {
            let teams = check_record(own, it.selection.teams.as_ref(), "a rollout");
            let is_foreign =
                rollouts::by_name(r, &it.name).is_some_and(|old| !own.covers(old.teams.as_ref()));
            return Some(teams.and(free(is_foreign, &it.name)));
        }
        rollouts::Action::Pause(it) => it.rollout_id,
        rollouts::Action::Resume(it) => it.rollout_id,
        rollouts::Action::Cancel(it) => it.rollout_id,
        rollouts::Action::Retry(it) => it.rollout_id,
        _ => return None,
    };
    Some(absent_or(own, stamp(r, &ROLLOUTS, id), Code::NoSuchRollout, &id))
}

fn free(is_taken: bool, name: &str) -> Result<(), Reject> {
    (!is_taken)
        .then_some(())
        .ok_or_else(|| Reject::new(Code::NameOutsideTeams, [&name]))
}

/// Every team may deploy a bundle that has no teams, so none of them may change it.
fn of_bundles(r: &dyn Read, own: &Teams, action: &bundles::Action) -> Result<(), Reject> {
    let is_foreign =
        |name: &str| BUNDLE_OWNERS.has(r, name) && !own.covers(BUNDLE_TEAMS.get(r, name).as_ref());
    match action {
        bundles::Action::Push(it) => {
            free(is_foreign(&it.content.name), &it.content.name)?;
            check_record(own, it.teams.as_ref().or(Some(own)), "a bundle")?;
            let theirs = super::restriction_of(r, &it.owner, crate::Fingerprint::ZERO).teams;
            let is_colleague = theirs.is_some_and(|it| it.names().iter().any(|team| own.has(team)));
            let stranger = || Reject::new(Code::NoSuchOperator, [&it.owner]);
            (it.owner.is_empty() || is_colleague)
                .then_some(())
                .ok_or_else(stranger)
        }
        bundles::Action::Remove(it) if !is_foreign(&it.name) => Ok(()),
        bundles::Action::Remove(it) if !bundles::is_visible(r, Some(own), &it.name) => Err(Reject::new(
            Code::NoSuchBundle,
            [&format!("{}@{}", it.name, it.version)],
        )),
        bundles::Action::Remove(it) => Err(Reject::new(
            Code::BundleNotYours,
            [&it.name, &"operators without a limit", &format!("the team {own}")],
        )),
    }
}

fn of_deployments(r: &dyn Read, own: &Teams, action: &deployments::Action) -> Result<(), Reject> {
    let teams = |name: &str| stamp(r, &DEPLOYMENTS, name);
    let name = match action {
        deployments::Action::Set(it) => {
            let name = it.name.as_str();
            free(
                DEPLOYMENTS.has(r, name) && !own.covers(teams(name).as_ref()),
                name,
            )?;
            if !bundles::is_visible(r, Some(own), &it.spec.bundle) {
                return Err(Reject::new(
                    Code::NoSuchBundle,
                    [&check::quoted(&it.spec.label())],
                ));
            }
            return check_record(own, it.spec.teams.as_ref(), "a deployment");
        }
        deployments::Action::Pause(it) => &it.name,
        deployments::Action::Resume(it) => &it.name,
        deployments::Action::Retry(it) => &it.name,
        deployments::Action::Remove(it) => &it.name,
    };
    absent_or(own, teams(name), Code::NoSuchDeployment, &check::quoted(name))
}
