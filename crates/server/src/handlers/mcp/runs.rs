//! The tool `run`: requests a grant that is bound to the run, and starts the run once a person has approved it.
//!
//! The replica that served `run` or `wait` watches the grant and starts the run as the caller. If that replica stops,
//! the caller's next `wait` at any replica takes over, with the run that the approver saw. A grant starts only one run,
//! so both may try. Only grants with the caller's own session name are started, never those made in other ways.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use palyra_control::{Class, Error};
use palyra_proto::approval::v1::{CreateGrantRequest, GetGrantRequest, GrantInfo, WaitApprovalRequest};
use palyra_proto::calls;
use palyra_proto::common::v1::{Consistency, ReadOptions};
use palyra_proto::policy::v1::ExplainPolicyRequest;
use palyra_proto::run::v1::{Limits, StartRequest, WaitRunRequest};
use palyra_state::approvals::{self, GrantState};
use palyra_state::runs::{self, RunState};
use palyra_state::{Id, Read};
use serde_json::json;
use tokio::time::Instant;

use super::catalog::Arguments;
use super::message::quoted;
use super::output::{Failure, Outcome, Reported, compact};
use super::work::{CALL_WAIT, finish};
use super::{Exchange, left_ms};

pub(super) const ASK_PERSON: &str =
    "a person must approve this; show them the link, then call wait with this id";
/// How often a replica looks at a grant that it watches.
const WATCH: Duration = Duration::from_millis(500);
/// The runs whose grants this process watches. The limit on pending grants bounds the set.
static WATCHED: Mutex<BTreeSet<Id>> = Mutex::new(BTreeSet::new());

/// The options for reading this replica's own state.
pub(super) fn local() -> ReadOptions {
    ReadOptions {
        consistency: Consistency::Local.into(),
        min_index: 0,
    }
}

pub(super) fn approval_page(id: &str) -> String {
    format!("approvals?text={id}")
}

fn request_of(tool: String, params: bytes::Bytes, network: bool, timeout_ms: u64) -> StartRequest {
    StartRequest {
        tool,
        params,
        limits: Some(Limits {
            network,
            ..Limits::default()
        }),
        timeout_ms,
        ..StartRequest::default()
    }
}

/// The run that the approver saw. `None` if an earlier approval covered it, or if it is large and already decided.
fn approved_run(view: &dyn Read, id: Id) -> Option<StartRequest> {
    let grant = approvals::grant_of_run(view, id)?;
    let run = approvals::run_of_approval(view, grant.approval_id).filter(|run| run.run_id == id)?;
    let network = run.limits.is_some_and(|limits| limits.network);
    Some(request_of(run.tool, run.params, network, run.timeout_ms))
}

/// Refuses a run that could not start, so that nobody is asked to approve it.
async fn check(exchange: &Exchange, tool: &str) -> Result<(), Failure> {
    let request = ExplainPolicyRequest {
        tool: tool.to_owned(),
        ..ExplainPolicyRequest::default()
    };
    let (cause, next) = match exchange.call(calls::EXPLAIN_POLICY, request).await {
        Ok(decision) if decision.allowed => return Ok(()),
        Ok(decision) => (
            decision.reason,
            "ask an admin; palyra policy explain --tool NAME shows the rules",
        ),
        Err(error) if error.class() == Class::Invalid => {
            ("no worker offers it".to_owned(), "call list_run_tools")
        }
        Err(error) => return Err(error.into()),
    };
    Err(Failure::new(
        "E2283",
        &format!("the tool {} cannot run: {cause}", quoted(tool)),
        next,
    ))
}

pub(super) async fn run(exchange: &Exchange, arguments: &Arguments) -> Outcome {
    let (tool, timeout_ms) = (
        arguments.text("tool").trim().to_owned(),
        arguments.millis("timeout_seconds"),
    );
    let write = exchange.write(arguments).await?;
    // A viewer skips the check, so that the call below refuses it and records the denial.
    if !write.is_repeat && exchange.may(calls::CREATE_GRANT.path) {
        check(exchange, &tool).await?;
    }
    let run = request_of(tool, arguments.input(), arguments.flag("network"), timeout_ms);
    let request = CreateGrantRequest {
        request_id: write.request_id,
        session: exchange.session().await?,
        summary: arguments.text("reason"),
        // As for the runs of tasks, because a model chose the input.
        risk: "high".to_owned(),
        run: Some(run.clone()),
        ..CreateGrantRequest::default()
    };
    let grant = exchange
        .call(calls::CREATE_GRANT, request)
        .await?
        .grant
        .unwrap_or_default();
    let id = Id::parse(&grant.run_id).unwrap_or(Id::ZERO);
    watch(exchange, id, run.clone());
    if grant.state == "pending" {
        return grant_report(exchange, &grant).await;
    }
    match follow(exchange, id, Some(run), exchange.deadline(arguments), 0).await {
        Err(Failure::Call(error)) if error.is_retryable() || error.is_unknown() => {
            Ok(json!({"id": grant.run_id, "state": "approved", "next": CALL_WAIT}))
        }
        outcome => outcome,
    }
}

async fn start(exchange: &Exchange, id: Id, run: &StartRequest) -> Result<(), Error> {
    let request = StartRequest {
        run_id: id.to_string(),
        ..run.clone()
    };
    exchange.call(calls::START_RUN, request).await.map(drop)
}

/// Starts the run in the background when its grant becomes active. The caller is authorised again at that time.
fn watch(exchange: &Exchange, id: Id, run: StartRequest) {
    if !WATCHED.lock().unwrap_or_else(PoisonError::into_inner).insert(id) {
        return;
    }
    let exchange = Exchange {
        control: exchange.control.clone(),
        origin: exchange.origin.clone(),
        request_id: String::new(),
        capabilities: Vec::new(),
        console: None,
        until: exchange.until,
    };
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(WATCH).await;
            let grant = exchange
                .control
                .read(Some(local()))
                .await
                .map(|(view, _)| approvals::grant_of_run(&view, id));
            match grant.ok().flatten().map(|grant| grant.state()) {
                Some(GrantState::Pending) => {}
                Some(GrantState::Active) => match start(&exchange, id, &run).await {
                    Err(error) if error.is_retryable() || error.is_unknown() => {}
                    // The caller's next `wait` meets the same refusal, and reports it.
                    _ => break,
                },
                _ => break,
            }
        }
        WATCHED.lock().unwrap_or_else(PoisonError::into_inner).remove(&id);
    });
}

async fn grant_report(exchange: &Exchange, grant: &GrantInfo) -> Outcome {
    let (state, next) = match grant.state.as_str() {
        "pending" => ("awaiting_approval", ASK_PERSON),
        "active" => (
            "approved",
            "it has not started; its requester can call run again with the same arguments and key",
        ),
        "used" => (
            "unknown",
            "the run was started, and its record has since been deleted",
        ),
        state => (
            state,
            "the run did not start; ask the user before you request it again",
        ),
    };
    let report = compact(json!({
        "id": grant.run_id, "state": state, "approval": grant.approval_id, "by": grant.ended_by,
        "link": exchange.link(&approval_page(&grant.approval_id)).await, "next": next,
        "untrusted_data": compact(json!({"reason": grant.reason})),
    }));
    match grant.state.as_str() {
        "pending" | "active" => Ok(report),
        _ => Err(Failure::Report(report)),
    }
}

/// Waits for a run's approval, starts the run if the caller requested it, and waits for its end.
pub(super) async fn follow(
    exchange: &Exchange,
    id: Id,
    mut run: Option<StartRequest>,
    until: Instant,
    offset: usize,
) -> Outcome {
    let (caller, session) = (exchange.origin.peer.id.id(), exchange.session().await?);
    let (mut refusal, mut was_used) = (None::<Error>, false);
    loop {
        let grant = {
            let view = exchange.view().await?;
            run = run.or_else(|| approved_run(&view, id));
            approvals::grant_of_run(&view, id).filter(|_| runs::run(&view, id).is_none())
        };
        let Some(grant) = grant else { break };
        // The refusal of a start counts only if no other call has started the run meanwhile.
        if let Some(refusal) = refusal {
            return Err(refusal.into());
        }
        let request = GetGrantRequest {
            read: None,
            id: grant.id.to_string(),
        };
        let is_own =
            grant.requested_by == caller && grant.session == session && exchange.may(calls::START_RUN.path);
        let grant = exchange
            .call(calls::GET_GRANT, request)
            .await?
            .grant
            .unwrap_or_default();
        let own = run.as_ref().filter(|_| is_own);
        if let Some(run) = own.filter(|_| grant.state == "pending") {
            watch(exchange, id, run.clone());
        }
        match (grant.state.as_str(), own) {
            ("active", Some(run)) => refusal = start(exchange, id, run).await.err(),
            ("used", _) if !was_used => was_used = true,
            ("active", None) if left_ms(until) > 0 => tokio::time::sleep(WATCH).await,
            ("pending", _) if left_ms(until) > 0 => {
                let request = WaitApprovalRequest {
                    id: grant.approval_id,
                    wait_ms: left_ms(until),
                };
                exchange.call(calls::WAIT_APPROVAL, request).await?;
            }
            _ => return grant_report(exchange, &grant).await,
        }
    }
    await_end(exchange, id, until, offset).await
}

async fn await_end(exchange: &Exchange, id: Id, until: Instant, offset: usize) -> Outcome {
    let request = WaitRunRequest {
        id: id.to_string(),
        wait_ms: left_ms(until).max(1),
        known_state: String::new(),
    };
    let run = exchange
        .call(calls::WAIT_RUN, request)
        .await?
        .run
        .unwrap_or_default();
    let report = json!({
        "id": run.id, "state": run.state, "worker": run.worker_name, "waits_for": run.waits_for,
        "exit_code": run.has_exit_code.then_some(run.exit_code),
        "output_files": run.outputs.map(|files| files.entries.len()).filter(|count| *count > 0),
        "link": exchange.link(&format!("runs/{id}")).await,
    });
    let reported = Reported {
        result: &run.result,
        error_code: &run.error_code,
        error_message: &run.error_message,
        log: &run.log_tail,
    };
    finish(
        report,
        RunState::parse(&run.state).is_some_and(RunState::is_terminal),
        &reported,
        offset,
    )
}
