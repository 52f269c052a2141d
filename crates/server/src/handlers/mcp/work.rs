//! The tools `invoke`, `start_rollout` and `wait`.
//!
//! Once work is committed, a tool returns its id even if waiting fails, because an error would invite a second start.

use palyra_proto::calls;
use palyra_proto::dispatch::v1::{DispatchInfo, InvokeRequest, WaitRequest};
use palyra_proto::rollout::v1::{
    GetRolloutRequest, GroupRolloutResultsRequest, PreviewRolloutRequest, ResultGroup, RolloutInfo,
    RolloutSpec, StartRolloutRequest,
};
use palyra_state::{Id, approvals, dispatch, limits, rollouts};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::catalog::Arguments;
use super::output::{Failure, IMAGES, Outcome, RESULT_MAX, Reported, compact, split_images};
use super::{Exchange, left_ms, runs};

pub(super) const CALL_WAIT: &str = "it has not finished; call wait with this id";
/// How many groups of equal results a rollout's report shows.
const GROUPS: u32 = 8;

/// Completes the report of a job or run. Work that ended without success is a tool error.
pub(super) fn finish(mut report: Value, has_ended: bool, reported: &Reported<'_>, offset: usize) -> Outcome {
    if !has_ended {
        report["next"] = CALL_WAIT.into();
    } else if let Some(next) = reported.add_to(&mut report, offset, RESULT_MAX) {
        report["next"] = format!("the result continues; call wait with this id and offset {next}").into();
    }
    match has_ended && report["state"] != "succeeded" {
        true => Err(Failure::Report(compact(report))),
        false => Ok(compact(report)),
    }
}

async fn job_report(exchange: &Exchange, job: DispatchInfo, offset: usize) -> Outcome {
    let has_ended = dispatch::State::parse(&job.state).is_some_and(dispatch::State::is_terminal);
    let mut report =
        json!({"id": job.id, "state": job.state, "node": job.device_name, "waits_for": job.waits_for});
    if job.state != "succeeded" {
        report["link"] = exchange.link(&format!("jobs/{}", job.id)).await.into();
    }
    if job.state == "session_lost" {
        report["next"] = "the job may have run; check the node before you repeat it".into();
    }
    let (images, rest) = split_images(&job.result).unzip();
    report[IMAGES] = json!(images.filter(|_| offset == 0));
    let reported = Reported {
        result: rest.as_ref().map_or(&job.result[..], String::as_bytes),
        error_code: &job.error_code,
        error_message: &job.error_message,
        log: &job.log_tail,
    };
    finish(report, has_ended, &reported, offset)
}

pub(super) async fn invoke(exchange: &Exchange, arguments: &Arguments) -> Outcome {
    let request = InvokeRequest {
        request_id: exchange.write(arguments).await?.request_id,
        device_id: arguments.text("node").trim().to_owned(),
        capability: arguments.text("capability").trim().to_owned(),
        payload: arguments.input(),
        timeout_ms: arguments.millis("timeout_seconds"),
        wait_ms: left_ms(exchange.deadline(arguments)),
        omit_payload: true,
        ..InvokeRequest::default()
    };
    let response = exchange.call(calls::INVOKE, request).await?;
    let outcome = job_report(exchange, response.dispatch.unwrap_or_default(), 0).await;
    with_warnings(outcome, &response.warnings)
}

/// Adds the warnings that the CLI would print. They may quote the names and labels that nodes claim.
fn with_warnings(mut outcome: Outcome, warnings: &[String]) -> Outcome {
    if let (Ok(report) | Err(Failure::Report(report)), [_, ..]) = (&mut outcome, warnings) {
        report["warnings"] = json!({"untrusted_data": warnings});
    }
    outcome
}

pub(super) async fn start_rollout(exchange: &Exchange, arguments: &Arguments) -> Outcome {
    let spec = RolloutSpec {
        capability: arguments.text("capability"),
        input: arguments.input(),
        selector: arguments.text("selector"),
        nodes: arguments.texts("nodes"),
        waves: arguments.texts("waves"),
        max_failures: arguments.text("max_failures"),
        timeout_ms: arguments.millis("timeout_seconds"),
        // The API's default is a week, but nobody expects work from a conversation to start days later.
        until_ms: Some(arguments.millis("until_seconds"))
            .filter(|ms| *ms > 0)
            .unwrap_or(limits::HOUR),
        ..RolloutSpec::default()
    };
    if spec.selector.trim().is_empty() == spec.nodes.is_empty() {
        let next = "try a selector with list_nodes; fact.os matches every node that reports facts";
        return Err(Failure::new("E2280", "give either selector or nodes", next));
    }
    let request = PreviewRolloutRequest {
        read: None,
        spec: Some(spec.clone()),
    };
    // The start gives the same refusal, unless it repeats a request that was accepted.
    let preview = exchange
        .call(calls::PREVIEW_ROLLOUT, request)
        .await
        .unwrap_or_default();
    let request = StartRolloutRequest {
        request_id: exchange.write(arguments).await?.request_id,
        name: String::new(),
        spec: Some(spec),
        max_targets: arguments.count("max_targets", 0, u32::MAX),
    };
    let rollout = exchange.call(calls::START_ROLLOUT, request).await?.rollout;
    let stops_at = ["paused", "awaiting_approval"];
    let until = exchange.deadline(arguments);
    let outcome = follow_rollout(exchange, rollout.unwrap_or_default(), until, &stops_at).await;
    with_warnings(outcome, &preview.warnings)
}

/// Waits until a rollout ends or reaches a state in `stops_at`, and reports it with its results so far.
async fn follow_rollout(
    exchange: &Exchange,
    mut it: RolloutInfo,
    until: Instant,
    stops_at: &[&str],
) -> Outcome {
    // A deployment's rollout does not end. It has done what it can once only offline nodes are left.
    let is_busy = |it: &RolloutInfo| {
        let is_idle = it
            .targets
            .is_some_and(|it| it.running == 0 && it.pending == it.offline);
        it.ended_at_ms == 0 && !(is_idle && it.state == "running" && !it.deployment.is_empty())
    };
    while is_busy(&it) && !stops_at.contains(&it.state.as_str()) && left_ms(until) > 0 {
        let request = GetRolloutRequest {
            read: None,
            rollout: it.id.clone(),
            wait_ms: left_ms(until).min(30_000),
            known_revision: it.revision,
        };
        match exchange.call(calls::GET_ROLLOUT, request).await {
            Ok(newer) => it = newer.rollout.unwrap_or_default(),
            Err(_) => break,
        }
    }
    let request = GroupRolloutResultsRequest {
        read: None,
        rollout: it.id.clone(),
        limit: GROUPS,
    };
    let grouped = exchange.call(calls::GROUP_ROLLOUT_RESULTS, request).await;
    let (page, next) = match it.state.as_str() {
        "awaiting_approval" => (runs::approval_page(&it.approval_id), runs::ASK_PERSON),
        "paused" => (
            format!("rollouts/{}", it.id),
            "a person can resume or cancel it at the link",
        ),
        _ if grouped.is_err() => (
            format!("rollouts/{}", it.id),
            "call wait with this id for the results",
        ),
        _ => (
            format!("rollouts/{}", it.id),
            if is_busy(&it) { CALL_WAIT } else { "" },
        ),
    };
    let (grouped, counts) = (grouped.unwrap_or_default(), it.targets.unwrap_or_default());
    let groups = grouped
        .groups
        .iter()
        .map(|one| group(one, RESULT_MAX / grouped.groups.len()));
    let report = compact(json!({
        "id": it.id, "state": it.state, "reason": it.reason, "waits_for": it.waits_for,
        "targets": {
            "total": counts.total, "succeeded": counts.succeeded, "failed": counts.failed, "unknown": counts.unknown,
            "skipped": counts.skipped, "running": counts.running, "pending": counts.pending,
        },
        "groups": groups.collect::<Vec<_>>(), "more_groups": Some(grouped.more_groups).filter(|more| *more > 0),
        "link": exchange.link(&page).await, "next": next,
    }));
    match it.ended_at_ms == 0 || it.state == "succeeded" {
        true => Ok(report),
        false => Err(Failure::Report(report)),
    }
}

fn group(group: &ResultGroup, bytes: usize) -> Value {
    let mut report =
        json!({"state": group.state, "reason": group.reason, "count": group.count, "nodes": group.nodes});
    if let Some(result) = &group.result {
        let reported = Reported {
            result: &result.output,
            error_code: &result.error_code,
            error_message: &result.error_message,
            log: &[],
        };
        if reported.add_to(&mut report, 0, bytes).is_some() || result.truncated {
            report["result_bytes"] = result.size.into();
        }
    }
    compact(report)
}

pub(super) async fn wait(exchange: &Exchange, arguments: &Arguments) -> Outcome {
    let (typed, until) = (
        arguments.text("id").trim().to_owned(),
        exchange.deadline(arguments),
    );
    let offset = arguments.count("offset", 0, u32::MAX) as usize;
    let (run, is_rollout) = {
        let view = exchange.view().await?;
        let id = Id::parse(&typed);
        let is_run = |id: &Id| {
            palyra_state::runs::run(&view, *id).is_some() || approvals::grant_of_run(&view, *id).is_some()
        };
        let rollout = id.and_then(|id| rollouts::rollout(&view, id));
        (
            id.filter(is_run),
            rollout.or_else(|| rollouts::by_name(&view, &typed)).is_some(),
        )
    };
    if let Some(id) = run {
        return runs::follow(exchange, id, None, until, offset).await;
    }
    if is_rollout {
        let request = GetRolloutRequest {
            rollout: typed,
            ..GetRolloutRequest::default()
        };
        let rollout = exchange.call(calls::GET_ROLLOUT, request).await?.rollout;
        return follow_rollout(exchange, rollout.unwrap_or_default(), until, &["paused"]).await;
    }
    let request = WaitRequest {
        id: typed,
        wait_ms: left_ms(until),
        omit_payload: true,
        ..WaitRequest::default()
    };
    let job = exchange.call(calls::WAIT_DISPATCH, request).await?.dispatch;
    job_report(exchange, job.unwrap_or_default(), offset).await
}
