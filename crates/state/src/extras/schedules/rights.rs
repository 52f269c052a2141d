//! Stops a schedule, or a manually requested occurrence, when its operator loses the right to it ([`crate::rights`]).

use super::store::put;
use super::{Schedule, Target, fire, schedule};
use crate::access::owner::caller;
use crate::ids::Id;
use crate::policy::{self, PolicyDecision, Resource};
use crate::read::Read;
use crate::reject::Reject;
use crate::rights::{self, Kind};
use crate::txn::Txn;
use crate::{Feature, approvals, cluster};

/// The occurrence time of the work in progress, if an operator requested it.
fn current_requested(it: &Schedule) -> Option<u64> {
    let work = it.current.filter(|_| it.current_by_hand)?;
    let occurrence = it
        .history
        .iter()
        .find(|occurrence| occurrence.work == Some(work))?;
    Some(occurrence.at)
}

/// The times of the occurrences that operators asked for and that have not ended.
pub(crate) fn requested(it: &Schedule) -> impl Iterator<Item = u64> {
    let waiting = it.waiting.iter().filter(|occurrence| occurrence.by_hand);
    waiting
        .map(|occurrence| occurrence.at)
        .chain(current_requested(it))
}

/// The id of a record of [`Kind::Occurrence`].
pub(crate) fn occurrence_id(it: &Schedule, at: u64) -> String {
    format!("{}@{at}", it.name)
}

/// Deletes the [`rights::Origin`] records of the manual occurrences, or of the schedule, that this update removes.
pub(super) fn release(txn: &mut Txn<'_>, before: &Schedule, after: Option<&Schedule>) {
    for at in requested(before) {
        if !after.is_some_and(|after| requested(after).any(|kept| kept == at)) {
            rights::release(txn, Kind::Occurrence, occurrence_id(before, at));
        }
    }
    if after.is_none() {
        rights::release(txn, Kind::Schedule, &before.name);
    }
}

/// Pauses a schedule and withdraws its approval. If it is already paused, `reason` replaces the earlier reason.
pub(crate) fn suspend(txn: &mut Txn<'_>, name: &str, reason: &str) -> bool {
    let Some(mut it) = schedule(txn, name) else {
        return false;
    };
    it.paused.clear();
    fire::pause(txn, &mut it, reason);
    approvals::end_of_schedule(txn, it.approval_id, reason);
    put(txn, name, Some(&it));
    true
}

/// Pauses a schedule, and leaves its owner's right and its approval in place. `None` if it was not active.
pub(crate) fn pause_for(txn: &mut Txn<'_>, name: &str, reason: &str) -> Option<()> {
    let mut it = schedule(txn, name).filter(|it| it.paused.is_empty())?;
    fire::pause(txn, &mut it, reason);
    put(txn, name, Some(&it));
    Some(())
}

/// Skips a requested occurrence. Returns whether it was waiting, and its job or run if it has started.
pub(crate) fn drop_occurrence(txn: &mut Txn<'_>, id: &str, reason: &str) -> Option<(bool, Option<Id>)> {
    let (name, at) = id.split_once('@')?;
    let (mut it, at) = (schedule(txn, name)?, at.parse().ok()?);
    let dropped: Vec<_> = (it.waiting)
        .extract_if(.., |occurrence| occurrence.by_hand && occurrence.at == at)
        .collect();
    for occurrence in &dropped {
        fire::skip(txn, &mut it, *occurrence, reason);
    }
    put(txn, name, Some(&it));
    let work = it.current.filter(|_| current_requested(&it) == Some(at));
    Some((!dropped.is_empty(), work))
}

/// Whether the owner has lost the right that the schedule was created with.
pub(super) fn is_suspended(r: &dyn Read, it: &Schedule) -> bool {
    cluster::has(r, Feature::RecordOrigins) && rights::origin(r, Kind::Schedule, &it.name).is_none()
}

/// Reactivates a suspended schedule for its owner, if the owner's current credential has enough rights.
pub(super) fn reclaim(txn: &mut Txn<'_>, it: &Schedule) -> Result<(), Reject> {
    let (who, token) = caller(txn)?;
    if is_suspended(txn, it) && who.operator == it.owner && (token.is_none() || token == it.token) {
        rights::record(txn, Kind::Schedule, &it.name);
    }
    Ok(())
}

/// Rejects the caller unless the access policy would allow them to start the schedule's work directly.
pub(super) fn check_caller(
    txn: &Txn<'_>,
    it: &Schedule,
    policy_decision: Option<&PolicyDecision>,
) -> Result<(), Reject> {
    if it.spec.target.is_none() {
        return policy::check_continuation(txn, policy_decision, format_args!("start schedule {}", it.name));
    }
    let Some(mut target) = it
        .spec
        .target
        .clone()
        .filter(|_| cluster::has(txn, Feature::ScheduleCallerPolicy))
    else {
        return Ok(());
    };
    *target.policy_decision() = policy_decision.cloned().map(Box::new);
    match target {
        // An unregistered node has no policy decision, and no job can start on it.
        Target::Job(job) if Resource::of(txn, job.device_id).is_none() => Ok(()),
        Target::Job(job) => policy::check_invoke(txn, &job),
        Target::Run(run) => policy::check_run(txn, &run),
    }
}

/// Under an access policy, lets only the owner request an extra rollout or task. The policy judges their jobs and runs
/// for the owner, and might deny them to the caller.
pub(super) fn check_extra_caller(txn: &Txn<'_>, it: &Schedule) -> Result<(), Reject> {
    let work = match (&it.spec.rollout, &it.spec.task) {
        (None, None) => return Ok(()),
        (Some(_), _) => "rollout",
        (_, Some(_)) => "task",
    };
    if policy::head(txn).in_force && caller(txn)?.0.operator != it.owner {
        let cause = format!("an access policy is in force, so only its owner can start an extra {work}");
        return Err(fire::stopped(it, &cause));
    }
    Ok(())
}
