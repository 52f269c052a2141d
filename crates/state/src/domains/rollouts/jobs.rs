//! The dispatches of rollouts: opening them, and turning their ends into the states of targets.
//!
//! Invariant: a target is running exactly while its job or check is an open dispatch. A target is `failed` or
//! `succeeded` only on the node's word, and `skipped` only if the node never got the job.

use std::collections::BTreeMap;

use bytes::Bytes;
use palyra_types::names::{BUNDLE_CAPABILITIES, MACHINE_REBOOT, OS_UPGRADE, PACKAGES_UPGRADE};

use super::progress::save;
use super::{Membership, Report, Reported, ResultAnswer, Rollout, State, Target, TargetState};
use super::{limits, places, presence, reasons, store, sweep};
use crate::dispatch::{self, Complete, Dispatch, Outcome, Priority};
use crate::ids::Id;
use crate::limits::{DEADLINE, DEADLINE_MAX, SECOND};
use crate::nodes::{self, Node};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::txn::Txn;
use crate::{Feature, check, cluster, files, tables};

/// The input of a check.
const CHECK_INPUT: &[u8] = b"{}";

/// How long the cluster waits beyond a capability's own timeout, so that the node can report that timeout itself.
const REPORT_TIME: u64 = 5 * SECOND;

/// Opens the dispatch of a target's job or check.
pub(super) fn open(txn: &mut Txn<'_>, it: &Rollout, node: &Node, is_check: bool) -> Dispatch {
    let name = if is_check { &it.pace.check } else { &it.capability };
    let declared = node.capability(name).map_or(0, |capability| {
        capability.timeout_ms + files::allowance(capability, &it.files)
    });
    let timeout_ms = match it.pace.timeout_ms {
        0 => declared.saturating_add(REPORT_TIME).clamp(DEADLINE, DEADLINE_MAX),
        chosen => chosen,
    };
    let mut job = dispatch::draft(txn, node, name, 0);
    job.id = txn.new_id(&format!("{} {} {is_check}", it.id, node.device_id));
    job.submitted_by = format!("operator/{}", it.owner.operator);
    job.run_timeout_ms = timeout_ms;
    job.rollout = Some(Membership {
        rollout_id: it.id,
        is_check,
    });
    if is_check {
        // The target occupies a place until its check has run, so the check does not yield to single jobs.
        job.not_before = if it.pace.soak_ms == 0 {
            0
        } else {
            txn.now + it.pace.soak_ms
        };
        job.deadline_at = txn.now + it.pace.soak_ms + DEADLINE_MAX;
        job.payload_size = CHECK_INPUT.len() as u32;
    } else {
        job.set_priority(Priority::Low);
        job.deadline_at = it.until_at.min(txn.now + limits::UNTIL_MAX);
        job.payload_size = it.input_size;
        job.has_files = files::open_target(txn, it, node, job.id);
    }
    dispatch::open_for_rollout(txn, node, job, !is_check)
}

/// The payload of a rollout's dispatch.
pub(crate) fn payload(r: &dyn Read, of: Membership) -> Option<Bytes> {
    if of.is_check {
        Some(Bytes::from_static(CHECK_INPUT))
    } else {
        store::input(r, of.rollout_id)
    }
}

/// Whether a queued dispatch of a rollout may be assigned to its node now.
pub(crate) fn may_start(r: &dyn Read, job: &Dispatch, of: Membership) -> bool {
    let is_in_flight = of.is_check || job.attempt > 0;
    store::rollout(r, of.rollout_id)
        .is_some_and(|it| it.state() == State::Running || (is_in_flight && !it.is_cancelled))
}

/// Runs `action`, which may finish the rollout's dispatches. [`on_job_end`] works on the stored rollout, so this stores
/// the caller's copy first and reloads it afterwards.
fn with_stored(txn: &mut Txn<'_>, it: &mut Rollout, action: impl FnOnce(&mut Txn<'_>)) {
    txn.put(&tables::ROLLOUTS, it.id, it);
    action(txn);
    if let Some(stored) = store::rollout(txn, it.id) {
        *it = stored;
    }
}

/// Cancels the dispatch of a running target.
pub(super) fn cancel(txn: &mut Txn<'_>, it: &mut Rollout, target: &Target, reason: &str) {
    if let Some(job) = target.dispatch_id.and_then(|id| dispatch::dispatch(txn, id)) {
        with_stored(txn, it, |txn| dispatch::cancel_open(txn, job, reason));
    }
}

/// Takes back a running target's job if the node never got it. The target becomes pending again.
pub(super) fn withdraw(txn: &mut Txn<'_>, it: &mut Rollout, target: &Target) {
    let job = target.dispatch_id.and_then(|id| dispatch::dispatch(txn, id));
    if job.is_some_and(|job| job.attempt == 0) && target.reason != reasons::CHECKING {
        cancel(txn, it, target, dispatch::WITHDRAWN);
    }
}

pub(super) fn report(txn: &mut Txn<'_>, command: &Report) -> Result<Reply, Reject> {
    check::count("the list of results", command.results.len(), limits::JOB_BATCH)?;
    let mut recorded: BTreeMap<Id, u32> = BTreeMap::new();
    let mut answers = Vec::with_capacity(command.results.len());
    for result in &command.results {
        let id = result.complete.dispatch_id;
        let answer = match dispatch::dispatch(txn, id) {
            None => on_late_result(txn, result.device_id, &result.complete).map(drop),
            Some(job) => match job.rollout {
                None => Err(check::invalid("the result", &"its job is not part of a rollout")),
                Some(of) => dispatch::complete(txn, result.device_id, job, &result.complete)
                    .map(|_| *recorded.entry(of.rollout_id).or_default() += 1),
            },
        };
        answers.push(ResultAnswer { reject: answer.err() });
    }
    for (id, count) in recorded {
        txn.emit("rollout.reported", id, [("results", count.to_string())]);
    }
    Ok(Reply::Reported(Reported { answers }))
}

/// Updates the target of a dispatch that has finished. `report` is the node's result, if it sent one.
pub(crate) fn on_job_end(txn: &mut Txn<'_>, job: &Dispatch, of: Membership, report: Option<&Complete>) {
    let found = store::rollout(txn, of.rollout_id).zip(store::target(txn, of.rollout_id, job.device_id));
    let Some((mut it, before)) = found else { return };
    let (mut target, counts_evidence) = (before.clone(), cluster::has(txn, Feature::RolloutEvidence));
    match report {
        _ if of.is_check => end_check(txn, &mut it, &mut target, job, report),
        Some(report) => {
            target.may_have_run |= job.attempt > 1 || report.outcome() != Outcome::Rejected;
            record(txn, &mut it, &mut target, report);
            target.lacks_evidence |= counts_evidence && !is_evidence(&it, report);
            if target.state() == TargetState::Succeeded {
                after_success(txn, &mut it, &mut target);
            }
        }
        None if job.attempt == 0 => {
            target.tries -= 1;
            target.requeue(target.is_offline);
            let reason = match job.reason.as_str() {
                _ if it.state() == State::Stopping => Some(sweep::why_stopped(&it, &target)),
                reasons::REVOKED => Some(reasons::REVOKED),
                dispatch::WITHDRAWN => None,
                _ => (job.state() == dispatch::State::Cancelled).then_some(reasons::CANCELLED),
            };
            if let Some(reason) = reason {
                target.end(TargetState::Skipped, reason, txn.now);
            } else if target.is_superseded {
                target.supersede(txn.now);
            }
        }
        None => {
            let reason = match job.state() {
                dispatch::State::TimedOut => reasons::TIMED_OUT,
                dispatch::State::Cancelled if job.reason != dispatch::GONE => reasons::CANCELLED,
                _ => reasons::SESSION_LOST,
            };
            // Deliberate bug for the fault harness: a job without a result counts as a success.
            let is_assumed = palyra_fault::planted("rollout-success-assumed");
            let state = if is_assumed {
                TargetState::Succeeded
            } else {
                TargetState::Unknown
            };
            target.may_have_run = true;
            target.lacks_evidence |= counts_evidence;
            target.end(state, reason, txn.now);
            txn.put(&tables::ROLLOUT_UNREPORTED, job.id, &of);
        }
    }
    if target.state() != TargetState::Running && target.has_run() {
        places::hold_after_job(txn, &it, &before, &mut target);
    }
    store::put_target(txn, &mut it, Some(&before), &target);
    save(txn, it);
}

/// Whether a job's result shows what the change does to a node. The agent writes the results of its own capabilities,
/// so their text is fixed.
fn is_evidence(it: &Rollout, report: &Complete) -> bool {
    let unchanged: &[u8] = match it.capability.as_str() {
        PACKAGES_UPGRADE => br#"{"upgraded":0,"#,
        MACHINE_REBOOT => br#"{"rebooted":false}"#,
        name if name == OS_UPGRADE || BUNDLE_CAPABILITIES.contains(&name) => br#""changed":false"#,
        _ => b"",
    };
    let is_unchanged = !unchanged.is_empty()
        && report
            .result
            .windows(unchanged.len())
            .any(|part| part == unchanged);
    match report.outcome() {
        Outcome::Succeeded => !is_unchanged,
        Outcome::Failed => true,
        Outcome::Rejected | Outcome::Cancelled => false,
    }
}

/// Stores a node's result, and gives the target the state that the result means.
fn record(txn: &mut Txn<'_>, it: &mut Rollout, target: &mut Target, report: &Complete) {
    let (state, reason) = match report.outcome() {
        Outcome::Succeeded => (TargetState::Succeeded, ""),
        Outcome::Failed => (TargetState::Failed, reasons::ERROR),
        Outcome::Rejected => (TargetState::Failed, reasons::REJECTED),
        Outcome::Cancelled => (TargetState::Failed, reasons::CANCELLED),
    };
    let error = report.error.clone().filter(|_| state == TargetState::Failed);
    target.output = Some(store::put_output(txn, it, &report.result, error));
    let has_log = !report.log_tail.is_empty();
    target.log_tail = has_log.then(|| store::put_output(txn, it, &report.log_tail, None));
    let group = target.group.clone();
    target.end(state, reason, txn.now);
    if state == TargetState::Succeeded && !it.pace.check.is_empty() {
        // The target keeps its place while the check runs.
        target.group = group;
    }
}

/// Starts the check or the soak time of a target whose job has succeeded.
fn after_success(txn: &mut Txn<'_>, it: &mut Rollout, target: &mut Target) {
    if it.pace.check.is_empty() {
        if !target.lacks_evidence {
            it.soak_until = txn.now + it.pace.soak_ms;
        }
    } else {
        let node = nodes::node(txn, target.device_id).filter(|_| !it.is_cancelled);
        let Some(node) = node else {
            return target.end(TargetState::Unknown, reasons::CANCELLED, txn.now);
        };
        target.set_state(TargetState::Running);
        (target.reason, target.ended_at) = (reasons::CHECKING.to_owned(), 0);
        let check = open(txn, it, &node, true);
        target.dispatch_id = Some(check.id);
        target.is_once |= check.effect() == dispatch::Effect::Once;
    }
    if target.is_offline {
        presence::expect_return(it, target, txn.now);
    }
}

fn end_check(
    txn: &mut Txn<'_>,
    it: &mut Rollout,
    target: &mut Target,
    job: &Dispatch,
    report: Option<&Complete>,
) {
    match report {
        Some(report) if report.outcome() == Outcome::Succeeded => {
            target.end(TargetState::Succeeded, "", txn.now)
        }
        _ if [reasons::SILENT, dispatch::GONE].contains(&job.reason.as_str()) => {
            target.end(TargetState::Failed, reasons::SILENT, txn.now)
        }
        _ if job.state() == dispatch::State::Cancelled => {
            target.end(TargetState::Unknown, reasons::CANCELLED, txn.now)
        }
        _ => {
            if let Some(report) = report {
                record(txn, it, target, report);
            }
            target.end(TargetState::Failed, reasons::CHECK_FAILED, txn.now);
        }
    }
}

/// Records a result for a dispatch that no longer exists. If the dispatch was a rollout's and finished without a
/// result, this resolves its unknown target.
pub(crate) fn on_late_result(txn: &mut Txn<'_>, device_id: Id, report: &Complete) -> Result<Reply, Reject> {
    let id = report.dispatch_id;
    let found = tables::ROLLOUT_UNREPORTED.get(txn, id).and_then(|of| {
        let target = store::target(txn, of.rollout_id, device_id).filter(|it| it.dispatch_id == Some(id));
        store::rollout(txn, of.rollout_id).zip(target)
    });
    let (mut it, before) = found.ok_or_else(|| Reject::new(Code::NoSuchDispatch, [&id]))?;
    dispatch::check_result(report)?;
    txn.delete(&tables::ROLLOUT_UNREPORTED, id);
    let mut target = before.clone();
    record(txn, &mut it, &mut target, report);
    if target.state() == TargetState::Succeeded && !it.pace.check.is_empty() {
        target.end(TargetState::Unknown, reasons::UNCHECKED, txn.now);
    }
    if target.state() == TargetState::Succeeded && !cluster::has(txn, Feature::RolloutEvidence) {
        // A resume may have accepted this target's failure. Its success must not excuse a newer failure instead.
        it.accepted_failures = it.accepted_failures.saturating_sub(1);
    }
    let detail = [
        ("device", device_id.to_string()),
        ("outcome", report.outcome().as_str().to_owned()),
    ];
    txn.emit("rollout.result_late", it.id, detail);
    store::put_target(txn, &mut it, Some(&before), &target);
    save(txn, it);
    Ok(Reply::done())
}
