//! Finds browser sessions among runs and grants, and derives their state. Pure functions of the replicated state.

use std::collections::BTreeSet;

use palyra_proto::browser::v1::BrowserInfo;
use palyra_state::approvals::{self, Grant, GrantState};
use palyra_state::runs::{self, Run, RunState, StartRun};
use palyra_state::{Id, Read, tables};

use crate::base::error::Error;
use crate::base::selector;
use crate::domains::work::workers::runs::run_info;

pub(super) const AWAITING_APPROVAL: &str = "awaiting_approval";
pub(super) const APPROVED: &str = "approved";
pub(super) const STARTING: &str = "starting";
pub(super) const READY: &str = "ready";
pub(super) const CLOSING: &str = "closing";

/// Whether runs of this tool are browser sessions.
pub(super) fn is_browser(tool: &str) -> bool {
    tool == "browser" || tool.starts_with("browser.")
}

/// Resolves a session's id or id prefix. Other runs do not make a prefix ambiguous.
pub(super) fn find(view: &dyn Read, text: &str) -> Result<Id, Error> {
    selector::by_prefix("browser", text, |first, last| {
        let grants = tables::GRANTS_OF_RUNS.between(view, first, last, usize::MAX);
        let grants = grants
            .iter()
            .filter_map(|named| approvals::grant(view, named.grant_id));
        ids(
            runs::runs_between(view, first, last, usize::MAX),
            grants.collect(),
        )
        .into_iter()
        .collect()
    })
}

/// The ids of the open sessions, or of all that are stored.
pub(super) fn list(view: &dyn Read, all: bool, now: u64) -> BTreeSet<Id> {
    if all {
        return ids(
            runs::runs(view, None, usize::MAX),
            approvals::grants(view, None, usize::MAX),
        );
    }
    let states = RunState::ALL.iter().filter(|state| !state.is_terminal());
    let runs = states.flat_map(|state| runs::runs_in_state(view, *state, None, usize::MAX));
    let grants = [GrantState::Pending, GrantState::Active]
        .into_iter()
        .flat_map(|state| approvals::grants_by_state(view, state, None, usize::MAX))
        .filter(|grant| approvals::grant_status(view, grant, now) == grant.state());
    ids(runs.collect(), grants.collect())
}

fn ids(runs: Vec<Run>, grants: Vec<Grant>) -> BTreeSet<Id> {
    let started = runs.into_iter().map(|run| (run.id, run.tool));
    let unused = grants.into_iter().filter(|grant| grant.used_at == 0);
    let all = started.chain(unused.map(|grant| (grant.run_id, grant.tool)));
    all.filter(|(_, tool)| is_browser(tool))
        .map(|(id, _)| id)
        .collect()
}

/// The run that a session's approver saw. `None` if an earlier approval covered the session.
pub(super) fn approved_run(view: &dyn Read, grant: &Grant) -> Option<StartRun> {
    approvals::run_of_approval(view, grant.approval_id).filter(|run| run.run_id == grant.run_id)
}

/// Describes a session. A running session is `starting` here, because the replicated state does not show readiness.
pub(super) fn describe(view: &dyn Read, id: Id, now: u64) -> Result<BrowserInfo, Error> {
    let grant = approvals::grant_of_run(view, id);
    let info = match (runs::run(view, id), &grant) {
        (Some(run), _) => Some(of_run(view, run)),
        (None, Some(grant)) if grant.used_at == 0 => Some(of_grant(view, grant, now)),
        (None, _) => None,
    };
    let info = info.filter(|info| is_browser(&info.tool));
    Ok(BrowserInfo {
        id: id.to_string(),
        approval_id: grant
            .map(|grant| grant.approval_id.to_string())
            .unwrap_or_default(),
        ..info.ok_or_else(|| Error::not_found("browser", id))?
    })
}

fn of_grant(view: &dyn Read, grant: &Grant, now: u64) -> BrowserInfo {
    let (state, cause) = match approvals::grant_status(view, grant, now) {
        GrantState::Pending => (AWAITING_APPROVAL, String::new()),
        GrantState::Active | GrantState::Used => (APPROVED, String::new()),
        GrantState::Denied => ("denied", by(&grant.ended_by, &grant.reason)),
        GrantState::Expired => ("expired", "it was not approved and started in time".to_owned()),
        GrantState::Revoked if grant.ended_by.is_empty() => {
            ("denied", "its approval is no longer valid".to_owned())
        }
        GrantState::Revoked => ("closed", by(&grant.ended_by, &grant.reason)),
    };
    BrowserInfo {
        state: state.to_owned(),
        cause,
        tool: grant.tool.clone(),
        owner: grant.requested_by.clone(),
        url: approved_run(view, grant)
            .map(|run| url_of(&run.params))
            .unwrap_or_default(),
        grant_id: grant.id.to_string(),
        created_at_ms: grant.created_at,
        expires_at_ms: grant.expires_at,
        ended_at_ms: grant.ended_at,
        ..BrowserInfo::default()
    }
}

fn of_run(view: &dyn Read, run: Run) -> BrowserInfo {
    let (state, was_started) = (run.state(), run.tried > 0);
    let closed_by = by(&run.cancelled_by, &run.reason);
    let url = url_of(&runs::params(view, run.id).unwrap_or_default());
    let run = run_info(view, run);
    let lease_ended = || {
        let why = run.attempts.last().map_or("", |attempt| &attempt.why);
        format!("its lease ended: {}", why.replace('_', " "))
    };
    let (state, cause) = match state {
        RunState::Fenced if was_started => (CLOSING, lease_ended()),
        RunState::AwaitingInput | RunState::Queued | RunState::Fenced => {
            (STARTING, format!("it waits for {}", run.waits_for))
        }
        RunState::Leased | RunState::Running => (STARTING, String::new()),
        RunState::Cancelling => (CLOSING, closed_by),
        RunState::Cancelled => ("closed", closed_by),
        RunState::Succeeded => ("closed", "the browser exited".to_owned()),
        RunState::TimedOut if was_started => ("expired", "its lifetime has passed".to_owned()),
        RunState::TimedOut => ("expired", "no worker started it in time".to_owned()),
        RunState::Failed | RunState::Refused => {
            ("failed", format!("{}: {}", run.error_code, run.error_message))
        }
        RunState::Lost => ("failed", lease_ended()),
    };
    BrowserInfo {
        state: state.to_owned(),
        cause,
        url,
        owner: name(&run.requested_by).to_owned(),
        tool: run.tool,
        grant_id: run.grant_id,
        worker_id: run.worker_id,
        worker_name: run.worker_name,
        created_at_ms: run.submitted_at_ms,
        expires_at_ms: run.deadline_at_ms,
        ended_at_ms: run.ended_at_ms,
        ..BrowserInfo::default()
    }
}

fn name(actor: &str) -> &str {
    actor.strip_prefix("operator/").unwrap_or(actor)
}

fn by(actor: &str, reason: &str) -> String {
    let colon = if reason.is_empty() { "" } else { ": " };
    format!("by {}{colon}{reason}", name(actor))
}

/// The first page in a run's parameters. It is truncated, because `palyra run start` accepts any parameters.
fn url_of(params: &[u8]) -> String {
    let params: serde_json::Value = serde_json::from_slice(params).unwrap_or_default();
    params["url"]
        .as_str()
        .unwrap_or_default()
        .chars()
        .take(super::request::URL_MAX)
        .collect()
}
