//! Validates and starts new runs.

use super::files::{check_files, check_limits, check_scope};
use super::store::put_run;
use super::{Run, RunState, StartRun, artifacts, large, run, select, totals};
use crate::actor::Actor;
use crate::dispatch::Effect;
use crate::reject::{Code, Reject};
use crate::reply::{Reply, RunStarted};
use crate::shares::{self, Pool};
use crate::tables::{self, Blob};
use crate::txn::Txn;
use crate::{approvals, check, limits, policy, workers};

/// Refuses a run that could not start even with a grant.
pub(crate) fn check_start(txn: &Txn<'_>, command: &StartRun) -> Result<(), Reject> {
    check_asked(txn, command)?;
    policy::check_run(txn, command)?;
    opened(txn, command).map(drop)
}

pub(crate) fn start(txn: &mut Txn<'_>, command: &StartRun) -> Result<Reply, Reject> {
    let Actor::Operator { name, .. } = txn.actor else {
        return Err(Reject::new(Code::NotAllowed, [txn.actor, &"leases.start_run"]));
    };
    let id = command.run_id;
    check::id("the run id", id)?;
    if run(txn, id).is_some() {
        return Err(Reject::new(Code::RunExists, [&id]));
    }
    check_asked(txn, command)?;
    policy::check_run(txn, command)?;
    let mut new = opened(txn, command)?;
    check_open(txn, &new)?;
    let grant = approvals::use_grant(txn, command, name)?;
    shares::charge_job(txn)?;
    new.grant_id = grant.id;
    new.secrets = grant.secrets;
    large::hold_inputs(txn, &new)?;
    if !artifacts::missing(txn, &new).is_empty() {
        new.set_state(RunState::AwaitingInput);
    }
    let params = Blob {
        bytes: command.params.clone(),
    };
    txn.put(&tables::RUN_PARAMS, id, &params);
    put_run(txn, None, &new);
    let [token, role, version, rule] = policy::audit(txn, command.policy_decision.as_deref());
    txn.emit(
        "run.submitted",
        id,
        [
            ("tool", new.tool.clone()),
            ("grant", grant.id.to_string()),
            ("state", new.state().as_str().to_owned()),
            ("effect", new.effect().as_str().to_owned()),
            ("deadline_at", new.deadline_at.to_string()),
            token,
            role,
            version,
            rule,
        ],
    );
    if let Some(policy_decision) = &command.policy_decision {
        policy::add_permits(
            txn,
            &policy_decision.principal,
            &command.tool,
            policy_decision.target.as_slice(),
        );
    }
    select::place(txn, id);
    let state = run(txn, id).map_or(new.state, |run| run.state);
    Ok(Reply::RunStarted(RunStarted {
        run_id: id,
        state,
        deadline_at: new.deadline_at,
    }))
}

impl StartRun {
    /// The number of attempts, with the default filled in.
    pub(crate) fn attempts(&self) -> u32 {
        match (self.max_attempts, self.effect()) {
            (0, Effect::Once) => 1,
            (0, Effect::Idempotent) => limits::RUN_ATTEMPTS,
            (asked, _) => asked,
        }
    }

    /// The run's timeout in milliseconds from acceptance, with the default filled in.
    pub(crate) fn timeout(&self) -> u64 {
        match self.timeout_ms {
            0 => limits::RUN_TIMEOUT,
            asked => asked,
        }
    }
}

/// Validates the fields of the request, and that its large inputs have been uploaded.
fn check_asked(txn: &Txn<'_>, command: &StartRun) -> Result<(), Reject> {
    if !check::is_short_name(&command.tool) {
        let cause = format_args!("{} is no name of a tool", check::quoted(&command.tool));
        return Err(check::invalid("the tool", &cause));
    }
    let size = command.params.len();
    if size > limits::RUN_PARAMS {
        let cause = format_args!("they have {size} bytes; the limit is {}", limits::RUN_PARAMS);
        return Err(check::invalid("the parameters", &cause));
    }
    if let Some(inputs) = &command.inputs {
        check_files(txn, "input", inputs)?;
    }
    if let Some(scope) = &command.scope {
        check_scope(scope)?;
    }
    if let Some(wanted) = &command.limits {
        check_limits(wanted)?;
    }
    if command.max_attempts > limits::RUN_ATTEMPTS_MAX {
        let cause = format_args!(
            "they are {}; the limit is {}",
            command.max_attempts,
            limits::RUN_ATTEMPTS_MAX
        );
        return Err(check::invalid("the attempts", &cause));
    }
    check::count("the list of labels", command.labels.len(), limits::LABELS)?;
    for (name, value) in &command.labels {
        check::filled("a label's name", name, limits::NAME_MAX)?;
        check::text("a label's value", value, limits::NAME_MAX)?;
    }
    large::check_inputs(txn, command.inputs.as_ref())
}

/// Returns the requested duration if it is in range, or the default if `asked` is 0.
fn time(what: &str, asked: u64, usual: u64, least: u64, most: u64) -> Result<u64, Reject> {
    match asked {
        0 => Ok(usual.min(most)),
        asked if (least..=most).contains(&asked) => Ok(asked),
        asked => Err(Reject::new(Code::BadRunTime, [&what, &asked, &least, &most])),
    }
}

fn opened(txn: &Txn<'_>, command: &StartRun) -> Result<Run, Reject> {
    let longest = workers::max_ttl(txn).min(limits::LEASE_TTL_MAX);
    let ttl = time(
        "lease's life",
        command.ttl_ms,
        limits::LEASE_TTL,
        limits::LEASE_TTL_MIN.min(longest),
        longest,
    )?;
    let timeout = time(
        "timeout",
        command.timeout_ms,
        limits::RUN_TIMEOUT,
        limits::LEASE_TTL_MIN,
        limits::RUN_TIMEOUT_MAX,
    )?;
    Ok(Run {
        id: command.run_id,
        tool: command.tool.clone(),
        state: RunState::Queued as i32,
        requested_by: txn.actor.to_string(),
        effect: command.effect,
        max_attempts: command.attempts(),
        submitted_at: txn.now,
        deadline_at: txn.now + timeout,
        ttl,
        inputs: command.inputs.clone(),
        scope: command.scope.clone(),
        limits: command.limits,
        min_evidence: command.min_evidence,
        min_isolation: command.min_isolation,
        prefer_local: command.prefer_local,
        labels: command.labels.clone(),
        order: txn.index,
        params_size: command.params.len() as u32,
        principal: command
            .policy_decision
            .as_ref()
            .map(|policy_decision| Box::new(policy_decision.principal.clone())),
        ..Run::default()
    })
}

fn check_open(txn: &Txn<'_>, new: &Run) -> Result<(), Reject> {
    let sums = totals(txn);
    let open = sums.open_runs();
    if open >= limits::RUNS_OPEN {
        return Err(Reject::new(Code::TooManyRuns, [&open, &limits::RUNS_OPEN]));
    }
    if sums.open_bytes + new.weight() > limits::RUNS_OPEN_BYTES {
        return Err(Reject::new(
            Code::RunsFull,
            [&sums.open_bytes, &limits::RUNS_OPEN_BYTES],
        ));
    }
    shares::check(txn, Pool::Runs, 1)?;
    shares::check(txn, Pool::RunBytes, new.weight())
}
