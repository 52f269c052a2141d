//! Schedules of callers who are limited to teams. Such a schedule starts a job or a rollout within those teams.

use super::{Action, Schedule, Spec, Target, schedule};
use crate::check;
use crate::ids::Id;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::tables::SCHEDULES;
use crate::teams::records::{self, Stamped};
use crate::teams::{self, Teams, absent_or};
use crate::txn::Txn;

fn device_of(spec: &Spec) -> Option<Id> {
    match &spec.target {
        Some(Target::Job(job)) => Some(job.device_id),
        _ => None,
    }
}

/// The teams of a schedule that the actor sets. Without a limit, a schedule of a job belongs to the cluster, unless it
/// was with the team of its device `before`.
pub(super) fn of_spec(txn: &Txn<'_>, spec: &Spec, before: Option<&Teams>) -> Option<Teams> {
    if let Some(start) = &spec.rollout {
        return start.selection.teams.clone();
    }
    let of_device = records::device(txn, device_of(spec)?);
    of_device.filter(|teams| Some(teams) == before || teams::limit_of(txn, txn.actor).is_some())
}

/// The teams that somebody needs to start the schedule's work: its own, and the present one of its device.
pub(crate) fn teams_needed(r: &dyn Read, schedule: Schedule) -> Option<Teams> {
    let own = schedule.teams?;
    let device = device_of(&schedule.spec);
    let of_device = match device {
        Some(id) => records::device(r, id)?,
        None => own.clone(),
    };
    Teams::of([own.names(), of_device.names()].concat())
}

/// The names of the teams' schedules that start a job on this device.
pub(crate) fn of_teams_on(r: &dyn Read, device_id: Id) -> Vec<String> {
    let mut found = Vec::new();
    SCHEDULES.visit(r, (), None, &mut |_, value| {
        if SCHEDULES.parts::<Stamped>().decode(value).teams.is_some() {
            let schedule = SCHEDULES.decode(value);
            if device_of(&schedule.spec) == Some(device_id) {
                found.push(schedule.name);
            }
        }
        std::ops::ControlFlow::Continue(())
    });
    found
}

/// Checks a command of a caller with the teams `own`; `None` if it is not for such callers.
pub(crate) fn judge(r: &dyn Read, own: &Teams, action: &Action) -> Option<Result<(), Reject>> {
    let stamp = |name: &str| records::stamp(r, &SCHEDULES, name);
    let check_visible = |name: &str| absent_or(own, stamp(name), Code::NoSuchSchedule, &check::quoted(name));
    let may_start = |name: &str| {
        check_visible(name)?;
        let device = schedule(r, name).and_then(|schedule| device_of(&schedule.spec));
        device.map_or(Ok(()), |id| teams::check_device(r, Some(own), id))
    };
    Some(match action {
        Action::Set(set) if SCHEDULES.has(r, set.name.as_str()) && check_visible(&set.name).is_err() => {
            Err(Reject::new(Code::NameOutsideTeams, [&set.name]))
        }
        Action::Set(set) if set.spec.task.is_some() => return None,
        Action::Set(set) => match (&set.spec.target, &set.spec.rollout) {
            (None, Some(start)) => teams::check_record(own, start.selection.teams.as_ref(), "a rollout"),
            _ => teams::check_device(r, Some(own), device_of(&set.spec)?),
        },
        Action::Pause(pause) => check_visible(&pause.name),
        Action::Remove(remove) => check_visible(&remove.name),
        Action::Resume(resume) => may_start(&resume.name),
        Action::Trigger(trigger) => may_start(&trigger.name),
        Action::Backfill(backfill) => may_start(&backfill.name),
        Action::Fire(_) => return None,
    })
}
