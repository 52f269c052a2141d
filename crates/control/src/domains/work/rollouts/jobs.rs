//! Finds what remains of a rollout's job after it has finished, when its record is deleted and only its target is left.
//!
//! No index leads from a job to its target. A job's id holds the time at which it was opened, which narrows the search
//! to the rollouts of that time. Every search is bounded.

use bytes::Bytes;
use palyra_state::bundles::service_output;
use palyra_state::dispatch::{Dispatch, Effect, Priority, State};
use palyra_state::rollouts::{self, Membership, Rollout, Target, reasons};
use palyra_state::{Code, Id, Read, Reject, tables};

use super::results::targets;
use crate::base::error::Error;

/// The most targets that are read to find one job.
const SEARCHED: usize = 20_000;

/// The rollouts that were open when this job was opened, smallest first.
fn rollouts_of(view: &dyn Read, job: Id) -> Vec<Rollout> {
    // The id keeps its time when log time is set back, and the rollouts do not.
    let times = [
        job.time_ms(),
        palyra_state::clock::corrections(view).true_time(0, job.time_ms()),
    ];
    let was_open = |it: &Rollout, at: u64| it.created_at <= at && (it.state().is_open() || at <= it.ended_at);
    let mut found = rollouts::all(view);
    found.retain(|it| times.iter().any(|at| was_open(it, *at)));
    found.sort_by_key(|it| it.counts.total());
    found
}

/// Whether a job that has no record may have been one that a rollout ran on this node.
pub(crate) fn may_have_run(view: &dyn Read, device_id: Id, job: Id) -> bool {
    let has_run =
        |it: &Rollout| rollouts::target(view, it.id, device_id).is_some_and(|target| target.tries > 0);
    rollouts_of(view, job).iter().any(has_run)
}

/// Whether a job that has no record was a rollout's job or check that may still be running on this node.
pub(crate) fn ended_unreported(view: &dyn Read, device_id: Id, job: Id) -> bool {
    let is_failed_check = |id: &Id| {
        let target = rollouts::target(view, *id, device_id);
        let reasons = [reasons::CHECK_FAILED, reasons::SILENT, reasons::CANCELLED];
        target.is_some_and(|it| it.dispatch_id == Some(job) && reasons.contains(&it.reason.as_str()))
    };
    tables::ROLLOUT_UNREPORTED.has(view, job) || rollouts::totals(view).open.iter().any(is_failed_check)
}

/// A finished job of a rollout, rebuilt from its target.
pub(crate) struct Finished {
    pub(crate) record: Dispatch,
    pub(crate) result: Bytes,
    pub(crate) log_tail: Bytes,
}

/// Rebuilds a job that has no record. Fails with `NoSuchDispatch` unless it is the last job of a rollout's target.
pub(crate) fn finished(view: &dyn Read, job: Id) -> Result<Finished, Error> {
    let candidates = rollouts_of(view, job);
    let all = candidates
        .iter()
        .flat_map(|it| targets(view, it.id, None).map(move |target| (it, target)));
    if let Some((it, target)) = all
        .take(SEARCHED)
        .find(|(_, target)| target.dispatch_id == Some(job))
    {
        return Ok(rebuild(view, it, &target, job));
    }
    let shown = match candidates.last() {
        None => job.to_string(),
        Some(it) => format!(
            "{job} (for the finished jobs of a rollout, run `palyra rollout results {}`)",
            it.name
        ),
    };
    Err(Reject::new(Code::NoSuchDispatch, [&shown]).into())
}

fn rebuild(view: &dyn Read, it: &Rollout, target: &Target, job: Id) -> Finished {
    let stored = |key| rollouts::output(view, it.id, key).filter(|it| it.bytes.len() == it.size as usize);
    let check_reasons = ["", reasons::CHECK_FAILED, reasons::SILENT];
    let is_check = !it.pace.check.is_empty() && check_reasons.contains(&target.reason.as_str());
    // The target keeps the output of a check only if the check failed.
    let has_output = !is_check || target.reason == reasons::CHECK_FAILED;
    let [mut output, log_tail] = [target.output, target.log_tail].map(|key| {
        let key = key.filter(|_| has_output);
        key.and_then(stored).unwrap_or_default()
    });
    if is_check {
        // After a check without a result, the target still has the result of the job before it.
        output.bytes = service_output::remove(&it.capability, output.bytes);
    }
    let state = match target.reason.as_str() {
        "" | reasons::UNCHECKED => State::Succeeded,
        reasons::SILENT if !is_check => State::Succeeded,
        reasons::ERROR | reasons::CHECK_FAILED => State::Failed,
        reasons::REJECTED => State::Rejected,
        reasons::TIMED_OUT => State::TimedOut,
        reasons::SESSION_LOST => State::SessionLost,
        _ => State::Cancelled,
    };
    let effect = if target.is_once {
        Effect::Once
    } else {
        Effect::Idempotent
    };
    let record = Dispatch {
        id: job,
        device_id: target.device_id,
        capability: if is_check { &it.pace.check } else { &it.capability }.clone(),
        state: state.into(),
        effect: effect.into(),
        priority: if is_check { Priority::Normal } else { Priority::Low }.into(),
        attempt: 1,
        submitted_by: format!("operator/{}", it.owner.operator),
        submitted_at: job.time_ms(),
        ended_at: target.ended_at,
        error: output.error,
        rollout: Some(Membership {
            rollout_id: it.id,
            is_check,
        }),
        ..Dispatch::default()
    };
    Finished {
        record,
        result: output.bytes,
        log_tail: log_tail.bytes,
    }
}
