//! Converts a dispatch (job) to the wire message for operators.

use palyra_proto::dispatch::v1 as wire;
use palyra_state::dispatch::{self as records, Attempt, Dispatch, Late, State};
use palyra_state::{Id, Read};

use crate::base::error::Error;
use crate::base::{files, selector};
use crate::domains::work::rollouts::jobs;

/// Returns a job's record. That of a rollout's finished job is rebuilt from its target.
pub(crate) fn record_of(view: &dyn Read, id: Id) -> Result<Dispatch, Error> {
    records::dispatch(view, id).map_or_else(|| Ok(jobs::finished(view, id)?.record), Ok)
}

/// Converts a dispatch with its result and last log lines, and with its payload unless `omit_payload` is set.
pub(crate) fn whole_dispatch(
    view: &dyn Read,
    id: Id,
    omit_payload: bool,
) -> Result<wire::DispatchInfo, Error> {
    let Some(record) = records::dispatch(view, id) else {
        let finished = jobs::finished(view, id)?;
        return Ok(wire::DispatchInfo {
            result: finished.result,
            log_tail: finished.log_tail,
            files: files::of_job(view, id),
            ..dispatch_info(view, finished.record)
        });
    };
    let payload = if omit_payload {
        None
    } else {
        records::payload(view, id)
    };
    Ok(wire::DispatchInfo {
        payload: payload.unwrap_or_default(),
        result: records::result(view, id).unwrap_or_default(),
        log_tail: records::log_tail(view, id).unwrap_or_default(),
        files: record.has_files.then(|| files::of_job(view, id)).flatten(),
        ..dispatch_info(view, record)
    })
}

/// Builds the wire form of a job for lists, which leaves out its payload, result and log tail.
pub(crate) fn dispatch_info(view: &dyn Read, record: Dispatch) -> wire::DispatchInfo {
    let device_name = selector::device_name(view, record.device_id);
    let mediation = mediation(&record, &device_name);
    let waits_for = waits_for(view, &record);
    let failure = record.error.clone().unwrap_or_default();
    // Show the cancellation reason as the error message, so that users have one field to check.
    let error_message = if failure.message.is_empty() && record.state() != State::Cancelling {
        record.reason.clone()
    } else {
        failure.message
    };
    let retry = record.retry.clone().unwrap_or_default();
    let cancel = record.cancel.clone().unwrap_or_default();
    wire::DispatchInfo {
        id: record.id.to_string(),
        device_id: record.device_id.to_string(),
        state: record.state().as_str().to_owned(),
        effect: record.effect().as_str().to_owned(),
        epoch: record.epoch,
        attempt: record.attempt,
        submitted_at_ms: record.submitted_at,
        deadline_at_ms: record.deadline_at,
        ended_at_ms: record.ended_at,
        replica_id: record.replica_id,
        priority: record.priority().as_str().to_owned(),
        not_before_ms: record.not_before,
        max_attempts: retry.max_attempts.max(1),
        backoff_ms: retry.backoff_ms,
        retry_on: retry.on,
        mediation,
        cancel_reason: if record.cancel.is_some() {
            record.reason
        } else {
            String::new()
        },
        cancel_asked_at_ms: cancel.at,
        cancel_asked_by: cancel.by,
        assigned_at_ms: record.assigned_at,
        deliver_by_ms: record.deliver_by,
        run_timeout_ms: record.run_timeout_ms,
        attempts: record.attempts.into_iter().map(attempt_info).collect(),
        late: record.late.map(|late| late_info(&late)),
        capability: record.capability,
        submitted_by: record.submitted_by,
        device_name,
        waits_for,
        error_code: failure.code,
        error_message,
        ..wire::DispatchInfo::default()
    }
}

fn attempt_info(attempt: Attempt) -> wire::AttemptInfo {
    wire::AttemptInfo {
        number: attempt.number,
        epoch: attempt.epoch,
        replica_id: attempt.replica_id,
        assigned_at_ms: attempt.assigned_at,
        ended_at_ms: attempt.ended_at,
        why: attempt.why,
        message: attempt.message,
    }
}

fn late_info(late: &Late) -> wire::LateInfo {
    wire::LateInfo {
        at_ms: late.at,
        outcome: late.outcome().as_str().to_owned(),
        error_code: late.code.clone(),
        size: late.size,
        digest: late.digest.to_string(),
    }
}

/// Describes what a job is waiting for a person to allow, including the CLI command that allows it.
fn mediation(record: &Dispatch, device_name: &str) -> Option<wire::MediationInfo> {
    let waits = record.mediation.clone()?;
    Some(wire::MediationInfo {
        since_ms: waits.since,
        host: waits.host,
        device: device_name.to_owned(),
        prompt: waits.prompt,
        command: format!("palyra node mediation allow {}", record.id),
    })
}

/// Explains why a job is still queued. Gives no queue position or time estimate, because both would be unreliable.
fn waits_for(view: &dyn Read, record: &Dispatch) -> String {
    if record.state() != State::Queued {
        return String::new();
    }
    if record.not_before != 0 {
        return "its next attempt".to_owned();
    }
    let Some(node) = palyra_state::nodes::node(view, record.device_id) else {
        return String::new();
    };
    if node.session.is_none() {
        return "the node, which has no session".to_owned();
    }
    let (load, queue) = (
        records::load(view, record.device_id, &record.capability),
        records::queue_length(view, record.device_id),
    );
    let slots = records::capability_slots(&node, &record.capability);
    if load.bound >= slots {
        let waiting = load.waiting;
        return format!(
            "one of {slots} slots of {}, all taken; {waiting} wait",
            record.capability
        );
    }
    let (slots, waiting) = (records::device_slots(&node), queue.open - queue.bound);
    format!("one of {slots} slots of the node, all taken; {waiting} wait")
}
