//! Applies the commands that retry, cancel and finish dispatches. See `bulk` for moves between sessions.

use std::collections::BTreeSet;

use super::rollout::say;
use super::slots::{fill, unbind};
use super::store::update;
use super::submit::submit;
use super::{
    Action, Cancel, CancelAsked, Complete, Dispatch, Effect, Expire, Failure, Late, Outcome, Retry, State,
    Wake, dispatch, mediation,
};
use crate::actor::Actor;
use crate::ids::{Digest, Id};
use crate::reject::{Code, Reject};
use crate::reply::{Counted, Reply};
use crate::tables::{self, Blob};
use crate::txn::Txn;
use crate::{check, limits, rollouts};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::Submit(command) => submit(txn, command),
        Action::Complete(command) => match dispatch(txn, command.dispatch_id) {
            Some(found) => complete(txn, reporter(txn), found, command),
            None => rollouts::on_late_result(txn, reporter(txn), command),
        },
        Action::AwaitMediation(command) => mediation::begin(txn, command),
        Action::ResumeFromMediation(command) => mediation::end(txn, command),
        Action::Cancel(command) => cancel(txn, command),
        Action::Expire(command) => expire(txn, command),
        Action::Wake(command) => wake(txn, command),
    }
}

/// Returns the dispatch if it is unfinished, belongs to the calling node and is assigned to this session.
pub(super) fn own(txn: &Txn<'_>, id: Id, epoch: u64) -> Result<Dispatch, Reject> {
    let found = dispatch(txn, id).ok_or_else(|| Reject::new(Code::NoSuchDispatch, [&id]))?;
    check_device(&found, reporter(txn))?;
    check_session(txn, &found, epoch)?;
    Ok(found)
}

fn check_session(txn: &Txn<'_>, found: &Dispatch, epoch: u64) -> Result<(), Reject> {
    let (id, state) = (found.id, found.state());
    if state.is_terminal() {
        return Err(ended(found));
    }
    // The deadline has passed, but the sweeper has not expired the dispatch yet.
    if txn.now >= found.deadline_at {
        return Err(Reject::new(Code::ResultLate, [&id, &overdue(found).as_str()]));
    }
    // Deliberate bug for the fault harness: a result is accepted from any session.
    let any_session = palyra_fault::planted("epoch-ignored");
    if (found.epoch != epoch && !any_session) || state == State::Queued {
        return Err(Reject::new(Code::EpochStale, [&id, &found.epoch, &epoch]));
    }
    Ok(())
}

/// The device id of the calling node; zero for any other actor.
fn reporter(txn: &Txn<'_>) -> Id {
    match txn.actor {
        Actor::Node { device_id, .. } => *device_id,
        _ => Id::ZERO,
    }
}

fn check_device(found: &Dispatch, device_id: Id) -> Result<(), Reject> {
    if found.device_id == device_id {
        Ok(())
    } else {
        Err(Reject::new(Code::DispatchForeign, [&found.id]))
    }
}

/// The rejection for a finished dispatch: a duplicate result if the node already reported one, else a late result.
fn ended(found: &Dispatch) -> Reject {
    let code = if found.reported {
        Code::ResultDuplicate
    } else {
        Code::ResultLate
    };
    Reject::new(code, [&found.id, &found.state().as_str()])
}

/// The final state of an open dispatch whose deadline has passed.
fn overdue(found: &Dispatch) -> State {
    match found.state() {
        State::Cancelling => State::Cancelled,
        _ => State::TimedOut,
    }
}

/// Records the result that the node `device_id` sent.
pub(crate) fn complete(
    txn: &mut Txn<'_>,
    device_id: Id,
    found: Dispatch,
    command: &Complete,
) -> Result<Reply, Reject> {
    check_device(&found, device_id)?;
    check_result(command)?;
    if found.state().is_terminal() {
        return note_late(txn, found, command);
    }
    if txn.now >= found.deadline_at {
        let ended = expire_one(txn, found);
        let late = match ended.rollout {
            Some(_) => rollouts::on_late_result(txn, device_id, command),
            None => note_late(txn, ended, command),
        };
        fill(txn, device_id);
        return late;
    }
    check_session(txn, &found, command.epoch)?;
    if command.attempt != 0 && command.attempt != found.attempt {
        return Err(Reject::new(
            Code::AttemptStale,
            [&found.id, &command.attempt, &found.attempt],
        ));
    }
    if let Some(not_before) = again(txn, &found, command) {
        try_again(txn, found, command, not_before);
    } else {
        end_with(txn, found, command);
    }
    fill(txn, device_id);
    Ok(Reply::done())
}

pub(crate) fn check_result(command: &Complete) -> Result<(), Reject> {
    let size = command.result.len();
    if size > limits::PAYLOAD {
        return Err(Reject::new(Code::PayloadTooLarge, [&size, &limits::PAYLOAD]));
    }
    check::count(
        "the last lines of a log",
        command.log_tail.len(),
        limits::LOG_TAIL,
    )?;
    if let Some(failure) = &command.error {
        check::text("the error code", &failure.code, limits::REASON_MAX)?;
        check_message(&failure.message)?;
    }
    Ok(())
}

/// Finishes a dispatch with the outcome that its node reported.
fn end_with(txn: &mut Txn<'_>, found: Dispatch, command: &Complete) {
    let state = match command.outcome() {
        Outcome::Succeeded => State::Succeeded,
        Outcome::Failed => State::Failed,
        Outcome::Rejected => State::Rejected,
        Outcome::Cancelled if found.state() == State::Cancelling => State::Cancelled,
        // The cluster did not request a cancellation, so this is a failure.
        Outcome::Cancelled => State::Failed,
    };
    let blobs = [
        (&tables::RESULTS, &command.result),
        (&tables::LOG_TAILS, &command.log_tail),
    ];
    for (table, bytes) in blobs
        .into_iter()
        .filter(|(_, bytes)| !bytes.is_empty() && found.rollout.is_none())
    {
        let bytes = bytes.clone();
        txn.put(table, found.id, &Blob { bytes });
    }
    // Keep the cancellation reason only if the dispatch really ended as cancelled.
    let reason = match state {
        State::Cancelled => found.reason.clone(),
        _ => String::new(),
    };
    let ended = Conclusion {
        state,
        reason,
        error: command.error.clone().filter(|_| state != State::Succeeded),
        report: Some(command),
    };
    end(txn, found, ended);
}

/// When the next attempt may start; `None` if the dispatch is not retried.
fn again(txn: &Txn<'_>, found: &Dispatch, command: &Complete) -> Option<u64> {
    let failed = match command.outcome() {
        Outcome::Failed => true,
        // A rejected dispatch never started. It is retried only if the policy lists its error code.
        Outcome::Rejected => false,
        Outcome::Succeeded | Outcome::Cancelled => return None,
    };
    let why = command.error.as_ref().map_or("", |failure| failure.code.as_str());
    next_attempt(found, why, failed, txn.now)
}

/// When the next attempt may start, if the retry policy and the deadline allow one after the failure `why`.
pub(super) fn next_attempt(found: &Dispatch, why: &str, failed: bool, now: u64) -> Option<u64> {
    // Deliberate bug for the fault harness: at-most-once dispatches are retried like idempotent ones.
    let once_more = palyra_fault::planted("once-tried-again").then(|| Retry {
        max_attempts: 3,
        on: vec![why.to_owned()],
        ..Retry::default()
    });
    let policy = found
        .retry
        .as_ref()
        .filter(|_| found.effect() == Effect::Idempotent)
        .or(once_more.as_ref())?;
    let allowed = found.state() != State::Cancelling
        && found.attempt < policy.max_attempts
        && policy.covers(why, failed);
    let at = now + policy.wait(found.attempt);
    (allowed && at < found.deadline_at).then_some(at)
}

fn try_again(txn: &mut Txn<'_>, found: Dispatch, command: &Complete, not_before: u64) {
    let failure = command.error.clone().unwrap_or_default();
    let mut changed = found.clone();
    changed.note_attempt(txn.now, &failure.code, &failure.message);
    unbind(&mut changed, if not_before > txn.now { not_before } else { 0 });
    update(txn, &found, &changed);
    say_requeued(txn, &found, &failure.code, changed.not_before);
}

/// Writes the journal row for an attempt that ended and will be retried.
pub(super) fn say_requeued(txn: &mut Txn<'_>, found: &Dispatch, why: &str, not_before: u64) {
    say(
        txn,
        "dispatch.attempt_ended",
        found,
        [
            ("device", found.device_id.to_string()),
            ("attempt", found.attempt.to_string()),
            ("epoch", found.epoch.to_string()),
            ("replica", found.replica_id.to_string()),
            ("why", why.to_owned()),
            (
                "not_before",
                if not_before == 0 {
                    String::new()
                } else {
                    not_before.to_string()
                },
            ),
        ],
    );
}

/// Records a late result, once, without changing the dispatch's outcome. A repeated report is rejected.
fn note_late(txn: &mut Txn<'_>, found: Dispatch, command: &Complete) -> Result<Reply, Reject> {
    if found.reported || found.late.is_some() {
        return Err(ended(&found));
    }
    let state = found.state;
    let failure = command.error.clone().unwrap_or_default();
    let mut noted = found.clone();
    noted.late = Some(Late {
        at: txn.now,
        outcome: command.outcome,
        code: failure.code.clone(),
        size: command.result.len() as u32,
        digest: Digest::of(&command.result),
    });
    update(txn, &found, &noted);
    txn.emit(
        "dispatch.result_late",
        found.id,
        [
            ("device", found.device_id.to_string()),
            ("state", found.state().as_str().to_owned()),
            ("outcome", command.outcome().as_str().to_owned()),
            ("error", failure.code),
            ("size", command.result.len().to_string()),
            ("digest", Digest::of(&command.result).to_string()),
        ],
    );
    Ok(Reply::Late(crate::reply::Late { state }))
}

/// Validates an error message. Only its length is checked, because a program's output may contain line breaks.
fn check_message(message: &str) -> Result<(), Reject> {
    let size = message.len();
    if size > limits::ERROR_MESSAGE_MAX {
        let cause = format_args!("it has {size} bytes; the limit is {}", limits::ERROR_MESSAGE_MAX);
        return Err(check::invalid("the error message", &cause));
    }
    Ok(())
}

fn cancel(txn: &mut Txn<'_>, command: &Cancel) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let id = command.dispatch_id;
    let found = dispatch(txn, id).ok_or_else(|| Reject::new(Code::NoSuchDispatch, [&id]))?;
    if found.state().is_terminal() {
        return Err(Reject::new(Code::DispatchEnded, [&id, &found.state().as_str()]));
    }
    cancel_open(txn, found, &command.reason);
    Ok(Reply::done())
}

/// Cancels an unfinished dispatch, as [`Cancel`] describes.
pub(crate) fn cancel_open(txn: &mut Txn<'_>, found: Dispatch, reason: &str) {
    match found.state() {
        // Deliberate bug for the fault harness: the cancellation is acknowledged, but the dispatch stays queued.
        State::Queued if palyra_fault::planted("cancelled-delivered") => {}
        State::Queued => {
            finish(txn, found, State::Cancelled, reason);
        }
        // Cancellation is already in progress.
        State::Cancelling => {}
        _ => ask_back(txn, &found, reason),
    }
}

/// Asks the node to stop an assigned dispatch, and shortens the deadline to at most `limits::CANCEL_PATIENCE` from now.
fn ask_back(txn: &mut Txn<'_>, found: &Dispatch, reason: &str) {
    let mut asked = found.clone();
    asked.set_state(State::Cancelling);
    asked.mediation = None;
    asked.reason = reason.to_owned();
    asked.cancel = Some(CancelAsked {
        at: txn.now,
        by: txn.actor.to_string(),
    });
    asked.deadline_at = found.deadline_at.min(txn.now + limits::CANCEL_PATIENCE);
    update(txn, found, &asked);
    say(
        txn,
        "dispatch.cancelling",
        found,
        [
            ("device", found.device_id.to_string()),
            ("epoch", found.epoch.to_string()),
            ("replica", found.replica_id.to_string()),
            ("reason", reason.to_owned()),
            ("until", asked.deadline_at.to_string()),
        ],
    );
}

fn expire(txn: &mut Txn<'_>, command: &Expire) -> Result<Reply, Reject> {
    check::count("the list of dispatches", command.ids.len(), limits::EXPIRE_BATCH)?;
    let mut count = 0;
    let mut devices = BTreeSet::new();
    // Deliberate bug for the fault harness: listed dispatches are expired without checking their deadlines.
    let believed = palyra_fault::planted("deadline-by-sweeper");
    for id in &command.ids {
        let late = |found: &Dispatch| believed || txn.now >= found.deadline_at;
        let due = dispatch(txn, *id).filter(|found| !found.state().is_terminal() && late(found));
        if let Some(found) = due {
            devices.insert(found.device_id);
            expire_one(txn, found);
            count += 1;
        }
    }
    for device_id in devices {
        fill(txn, device_id);
    }
    Ok(Reply::Counted(Counted { count }))
}

/// Finishes a dispatch whose deadline has passed.
pub(super) fn expire_one(txn: &mut Txn<'_>, found: Dispatch) -> Dispatch {
    let state = overdue(&found);
    let reason = found.reason.clone();
    let error = (state == State::Cancelled).then(|| Failure {
        code: "cancel_unconfirmed".to_owned(),
        message:
            "the node did not say in time whether it stopped: whether its program ran to its end is not known"
                .to_owned(),
    });
    let ended = Conclusion {
        state,
        reason,
        error,
        ..Conclusion::default()
    };
    end(txn, found, ended)
}

fn wake(txn: &mut Txn<'_>, command: &Wake) -> Result<Reply, Reject> {
    check::count("the list of dispatches", command.ids.len(), limits::EXPIRE_BATCH)?;
    let mut count = 0;
    for id in &command.ids {
        let due = dispatch(txn, *id).filter(|found| {
            found.state() == State::Queued && found.not_before != 0 && txn.now >= found.not_before
        });
        let Some(found) = due else { continue };
        let mut ready = found.clone();
        ready.not_before = 0;
        update(txn, &found, &ready);
        say(
            txn,
            "dispatch.ready",
            &found,
            [
                ("device", found.device_id.to_string()),
                ("attempts", found.attempt.to_string()),
            ],
        );
        fill(txn, found.device_id);
        count += 1;
    }
    Ok(Reply::Counted(Counted { count }))
}

/// The final state and details of a dispatch.
#[derive(Default)]
pub(super) struct Conclusion<'a> {
    pub(super) state: State,
    pub(super) reason: String,
    pub(super) error: Option<Failure>,
    /// The node's result, if it sent one.
    pub(super) report: Option<&'a Complete>,
}

/// Finishes a dispatch without a report from its node.
pub(super) fn finish(txn: &mut Txn<'_>, found: Dispatch, state: State, reason: &str) -> Dispatch {
    let ended = Conclusion {
        state,
        reason: reason.to_owned(),
        ..Conclusion::default()
    };
    end(txn, found, ended)
}

/// Finishes a dispatch. Every path to a final state goes through this function.
pub(super) fn end(txn: &mut Txn<'_>, found: Dispatch, how: Conclusion<'_>) -> Dispatch {
    let code = how.error.as_ref().map(|error| error.code.clone());
    let message = crate::journal::failure_message(txn, how.error.as_ref().map(|error| &error.message));
    let mut ended = Dispatch {
        ended_at: txn.now,
        not_before: 0,
        mediation: None,
        error: how.error,
        result_size: how.report.map_or(0, |report| report.result.len() as u32),
        tail_size: how.report.map_or(0, |report| report.log_tail.len() as u32),
        reported: how.report.is_some(),
        supersedes: Vec::new(),
        ..found.clone()
    };
    ended.set_state(how.state);
    if how.state == State::Cancelled || found.cancel.is_none() {
        ended.reason = how.reason.clone();
    }
    update(txn, &found, &ended);
    if ended.has_files {
        crate::files::on_end(txn, &ended, how.report);
    }
    if let Some(of) = ended.rollout {
        // A batch of results from a replica gets one row for all of them.
        if !ended.reported || matches!(txn.actor, Actor::Node { .. }) {
            say(txn, "dispatch.finished", &ended, []);
        }
        rollouts::on_job_end(txn, &ended, of, how.report);
        return ended;
    }
    rollouts::on_single_job_end(txn, &found, how.report);
    txn.emit(
        "dispatch.finished",
        ended.id,
        [
            ("state", how.state.as_str().to_owned()),
            ("device", ended.device_id.to_string()),
            ("capability", ended.capability.clone()),
            ("epoch", ended.epoch.to_string()),
            ("replica", ended.replica_id.to_string()),
            ("reason", how.reason),
            ("error", code.unwrap_or_default()),
            ("message", message),
        ],
    );
    if !ended.schedule.is_empty() {
        crate::schedules::on_end(txn, &ended.schedule, ended.id, how.state.as_str());
    }
    ended
}

pub(super) fn say_assigned(txn: &mut Txn<'_>, assigned: &Dispatch) {
    say(
        txn,
        "dispatch.assigned",
        assigned,
        [
            ("device", assigned.device_id.to_string()),
            ("epoch", assigned.epoch.to_string()),
            ("replica", assigned.replica_id.to_string()),
            ("attempt", assigned.attempt.to_string()),
        ],
    );
}
