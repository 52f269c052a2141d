//! The checks of what ran on each node: `rollout.once` and `rollout.true-state`.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::{Job, Rollout};
use super::operator::Change;
use super::{End, ONCE, TRUE_STATE, Target, conclude, is_finished, node};
use crate::evidence::violation;
use crate::{Check, Op, Violation};

pub(super) fn once(all: &[Rollout<'_>]) -> Check {
    let (mut found, mut retried) = (Vec::new(), 0);
    for it in all.iter().filter(|it| it.spec.capability == node::ONCE) {
        for device in it.spec.sites.keys() {
            let attempts = it.jobs_on(device).into_iter().flat_map(|job| &job.attempts);
            let runs: Vec<_> = attempts
                .filter(|it| !matches!(it.end, Some((_, End::Rejected))))
                .collect();
            let began: Vec<_> = runs.iter().map(|run| &run.began).collect();
            if let [run] = runs[..] {
                let mut retries = it.changes.iter().filter(|it| it.change == Change::Retry);
                let is_retried = retries.any(|retry| retry.from > run.began.invoke.time);
                retried += usize::from(is_retried && !matches!(run.end, Some((_, End::Succeeded))));
            } else if runs.len() > 1 {
                let what = format!(
                    "{device} ran the `once` program of {} {} times",
                    it.name,
                    runs.len()
                );
                found.push(violation(what, &began));
            }
        }
    }
    conclude(ONCE, found, &[("retries_of_once_targets_that_had_run", retried)])
}

pub(super) fn true_state(all: &[Rollout<'_>]) -> Check {
    let (mut found, mut seen) = (Vec::new(), BTreeMap::<&str, BTreeSet<_>>::new());
    for it in all {
        let listed = it.listings.iter();
        let mut wrong = BTreeSet::new();
        for (op, target) in listed.flat_map(|(op, targets)| targets.iter().map(move |target| (op, target))) {
            let (name, device) = (it.name, &target.device_id);
            seen.entry(&target.state).or_default().insert((name, device));
            let cause = wrong_state(it, op, target).or_else(|| wrong_tries(it, op, target));
            if let Some(cause) = cause.filter(|_| wrong.insert(device)) {
                let state = [target.state.as_str(), &target.reason].join(" ");
                let what = format!("{device} in {name} is listed as {}, but {cause}", state.trim());
                found.push(violation(what, &[op]));
            }
        }
        found.extend(wrong_end(it));
    }
    let count = |state| seen.get(state).map_or(0, BTreeSet::len);
    let cases = [
        ("succeeded_targets", count("succeeded")),
        ("failed_targets", count("failed")),
        ("unknown_targets", count("unknown")),
        ("skipped_targets", count("skipped")),
    ];
    conclude(TRUE_STATE, found, &cases)
}

/// Describes how a target's state contradicts its node.
fn wrong_state(it: &Rollout<'_>, listing: &Op<'_>, target: &Target) -> Option<String> {
    let now = listing.returned()?;
    let job = it.jobs.get(target.job_id.as_str());
    let job = job.filter(|job| job.device == target.device_id);
    // The attempts may have different outcomes, and a late result may be an earlier attempt's.
    let ended = |job: &Job<'_>, end: End| {
        let attempts = job
            .attempts
            .iter()
            .rev()
            .take(if job.is_abandoned { usize::MAX } else { 1 });
        attempts
            .filter_map(|it| it.end)
            .any(|(time, found)| found == end && time <= now)
    };
    let did = |end| job.is_some_and(|job| ended(job, end));
    let has_worked = it
        .jobs_on(&target.device_id)
        .iter()
        .any(|job| ended(job, End::Succeeded));
    let is_abandoned = it.abandoned.contains(&target.job_id);
    let is_cancelled = it.periods(&[Change::Cancel]).iter().any(|(from, _)| *from <= now);
    let is_last_step = job.is_some_and(|job| job.is_check != it.spec.check.is_empty());
    let is_true = match (target.state.as_str(), target.reason.as_str()) {
        ("pending" | "running" | "skipped", _) => true,
        ("succeeded", _) => has_worked && is_last_step && did(End::Succeeded),
        ("failed", "error") => did(End::Failed) || did(End::FailedTemporarily),
        ("failed", "rejected") => did(End::Rejected),
        // A node also confirms the cancellation of a job that it does not have.
        ("failed", "cancelled") => did(End::Cancelled) || is_cancelled,
        ("failed", "check_failed") => has_worked && (is_abandoned || !did(End::Succeeded)),
        ("failed", "silent") => has_worked,
        ("unknown", _) => is_abandoned || is_cancelled,
        _ => false,
    };
    (!is_true).then(|| {
        let ends = job.iter().flat_map(|job| &job.attempts);
        let ends: Vec<_> = ends
            .map(|it| it.end.filter(|it| it.0 <= now).map(|it| it.1))
            .collect();
        format!(
            "the attempts of job {} ended as {ends:?} on the node",
            target.job_id
        )
    })
}

/// Describes how a node got more jobs than its target has tries. A skipped or pending target ran in no current try.
fn wrong_tries(it: &Rollout<'_>, listing: &Op<'_>, target: &Target) -> Option<String> {
    let (from, to) = (listing.invoke.time, listing.returned()?);
    let retries = it.periods(&[Change::Retry]);
    let may_start_later = target.is_open() || retries.iter().any(|(_, by)| *by >= from);
    let jobs = it.jobs_on(&target.device_id).into_iter();
    let jobs = jobs
        .filter(|job| !may_start_later || job.began().invoke.time < from)
        .count();
    let has_started = !matches!(target.state.as_str(), "pending" | "skipped");
    let possible = retries.iter().filter(|(from, _)| *from <= to).count() + usize::from(has_started);
    let tries = possible.min(target.tries as usize);
    (jobs > tries).then(|| format!("the node got {jobs} jobs in {tries} tries"))
}

/// Checks the last reads of a rollout, which the operator repeats after the faults until the rollout has finished.
fn wrong_end(it: &Rollout<'_>) -> Option<Violation> {
    let name = it.name;
    let Some(((get, state), (list, targets))) = it.states.last().zip(it.listings.last()) else {
        let what = format!("{name} was started, but could not be read");
        return it.start.is_ok().then(|| violation(what, &[&it.start]));
    };
    let devices: BTreeSet<&String> = targets.iter().map(|target| &target.device_id).collect();
    let all_succeeded = !targets.is_empty() && targets.iter().all(|target| target.state == "succeeded");
    let what = if !is_finished(state) {
        format!("{name} is still {state} at the end")
    } else if let Some(open) = targets.iter().find(|target| target.is_open()) {
        format!("{name} has finished, but {} is {}", open.device_id, open.state)
    } else if *state == "succeeded" && !all_succeeded {
        format!("{name} has succeeded, but not all its targets have")
    // A rollout that is stopped before it has selected its nodes has no targets.
    } else if !(devices.iter().copied().eq(it.spec.sites.keys()) || targets.is_empty() && it.jobs.is_empty())
    {
        format!(
            "the targets of {name} are not the {} nodes it selects",
            it.spec.sites.len()
        )
    } else {
        return None;
    };
    Some(violation(what, &[get, list]))
}
