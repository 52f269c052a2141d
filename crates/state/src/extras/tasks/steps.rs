//! Starts and stops a task's jobs, approvals and runs. The model chooses only the tool and its input.

use super::tape::{record, record_step, tape};
use super::{Append, Kind, Task, Tool, spec};
use crate::approvals::{self, CreateGrant, RevokeGrant, Risk};
use crate::dispatch::{self, Submit};
use crate::ids::Id;
use crate::reject::{Code, Reject};
use crate::runs::StartRun;
use crate::schedules::Target;
use crate::txn::Txn;
use crate::{Command, Feature, check, cluster, limits, rights, runs};

/// The maximum length of a function name in the OpenAI API.
const NAME_MAX: usize = 64;

fn work(target: Target, id: Id, input: &str) -> Command {
    match target {
        Target::Job(job) => Submit {
            dispatch_id: id,
            payload: input.to_owned().into(),
            ..job
        }
        .into(),
        Target::Run(run) => run_with(run, id, input).into(),
    }
}

fn run_with(run: StartRun, run_id: Id, input: &str) -> StartRun {
    StartRun {
        run_id,
        params: input.to_owned().into(),
        ..run
    }
}

/// Dry-runs each tool, so that mistakes are reported before any model tokens are spent. A missing grant is ignored.
pub(super) fn check_tools(txn: &Txn<'_>, tools: &[Tool]) -> Result<(), Reject> {
    check::count("the list of tools", tools.len(), limits::TASK_TOOLS)?;
    for (at, tool) in tools.iter().enumerate() {
        check::filled("a tool's name", &tool.name, NAME_MAX)?;
        if tools[..at].iter().any(|other| other.name == tool.name) {
            return Err(check::invalid(
                "the list of tools",
                &format_args!("it has {} twice", tool.name),
            ));
        }
        let target = tool
            .target
            .clone()
            .filter(|target| !matches!(target, Target::Run(run) if run.inputs.is_some()));
        let target =
            target.ok_or_else(|| check::invalid("a tool", &"it is a job, or a run without input files"))?;
        let trial = &mut Txn::new(txn, txn.index, txn.now, txn.actor, txn.request_id);
        match work(target, txn.new_id("trial"), "{}").apply(trial) {
            Err(reject) if reject.kind() != Code::NoGrant => return Err(reject),
            _ => {}
        }
    }
    Ok(())
}

/// Checks that a task with unfinished work gets the step that it waits for: the run after its approval, or the result
/// after a job or run. Any other step would drop the task's reference to that work, so that nothing could cancel it.
fn check_awaited(txn: &Txn<'_>, task: &Task, step: &Append) -> Result<(), Reject> {
    if task.work.is_none() || !cluster::has(txn, Feature::AwaitedSteps) {
        return Ok(());
    }
    let mut newest_first = (0..task.entries)
        .rev()
        .flat_map(|after| tape(txn, task.id, after, 1));
    let Some(started) = newest_first.find(|entry| entry.kind() != Kind::Claimed) else {
        return Ok(());
    };
    let (awaited, cause) = match started.kind() {
        Kind::Approval => (Kind::Run, "the task waits for an approval"),
        _ => (Kind::ToolResult, "the task waits for a result"),
    };
    let is_awaited = step.kind() == awaited && step.tool == started.tool && step.memory.is_none();
    // Mutant (deliberate bug): a new driver gives up the job of the previous one.
    if is_awaited || palyra_fault::planted("job-started-again") {
        return Ok(());
    }
    Err(check::invalid("the step", &cause))
}

/// Records a step. Rejected work becomes a tool result for the model. Only a stale policy decision, or a step that the
/// task does not wait for, is an error.
pub(super) fn append(txn: &mut Txn<'_>, mut it: Task, command: &Append) -> Result<(), Reject> {
    check_awaited(txn, &it, command)?;
    let (kind, earlier) = (command.kind(), it.work.take());
    let spec = spec(txn, it.id);
    if let Some(told) = super::memory::step(txn, &it, &spec, command) {
        record_step(txn, &mut it, Kind::ToolResult, (&command.tool, None), &told);
        return Ok(());
    }
    let Some(Tool {
        name,
        target: Some(target),
        ..
    }) = spec.tools.into_iter().find(|tool| tool.name == command.tool)
    else {
        record(txn, &mut it, kind, &command.text);
        return Ok(());
    };
    if kind == Kind::ToolResult {
        record_step(txn, &mut it, kind, (&name, earlier), &command.text);
        return Ok(());
    }
    // A run keeps the id that it got when its approval was requested.
    let id = earlier.unwrap_or_else(|| txn.new_id("work"));
    match txn.nested(&it.actor(), |txn| begin(txn, &it, target, id, command)) {
        Ok(shown) => {
            it.work = Some(id);
            record_step(txn, &mut it, kind, (&name, Some(shown)), &command.text);
        }
        Err(reject) if reject.kind() == Code::VerdictStale => return Err(reject),
        Err(reject) => {
            stop(txn, id);
            let told = format!("refused: {}: {}", reject.code(), reject.stored_message());
            record_step(txn, &mut it, Kind::ToolResult, (&name, None), &told);
        }
    }
    Ok(())
}

/// Starts a step's work, and returns the id of the approval, job or run for the tape entry.
fn begin(txn: &mut Txn<'_>, it: &Task, mut target: Target, id: Id, command: &Append) -> Result<Id, Reject> {
    rights::act_for(txn, rights::Kind::Task, it.id);
    let (Kind::Approval, Target::Run(run)) = (command.kind(), &target) else {
        target.policy_decision().clone_from(&command.policy_decision);
        if let Target::Job(job) = &mut target {
            job.supersedes.clone_from(&command.supersedes);
            job.parameters.clone_from(&command.parameters);
        }
        let started = match target {
            // Call `start_run` directly, because the `StartRun` command rejects grants that belong to a task.
            Target::Run(run) => runs::start_run(txn, &run_with(run, id, &command.text)),
            job @ Target::Job(_) => work(job, id, &command.text).apply(txn),
        };
        return started.map(|_| id);
    };
    let (origin, whole) = (
        format!("chosen by a model in task {}", it.id),
        format!("palyra task tape {}", it.id),
    );
    let mut asked = CreateGrant {
        grant_id: txn.new_id("grant"),
        run_id: id,
        tool: run.tool.clone(),
        session: it.id.to_string(),
        ttl_ms: it.deadline_at - txn.now,
        summary: approvals::summary_of(&origin, run, &command.text, &whole),
        risk: Risk::High.into(),
        approval_id: txn.new_id("approval"),
        run: None,
    };
    if cluster::has(txn, Feature::BoundApprovals) {
        asked.summary.clear();
        asked.run = Some(Box::new(run_with(run.clone(), id, &command.text)));
    }
    approvals::create_grant(txn, &asked)?;
    Ok(approvals::grant_of_run(txn, id).unwrap_or_default().approval_id)
}

/// Cancels a job, or a run with its grant and approval.
pub(super) fn stop(txn: &mut Txn<'_>, work: Id) {
    let reason = "its task does not wait for it any more".to_owned();
    runs::cancel_by_grant(txn, work, &reason);
    // Ignore the rejection for work that has already finished.
    let _ = match approvals::grant_of_run(txn, work) {
        Some(grant) => {
            let revoke = RevokeGrant {
                grant_id: grant.id,
                reason,
                cancel_run: false,
            };
            txn.nested(txn.actor, |txn| approvals::revoke_grant(txn, &revoke))
        }
        None => {
            let cancel = Command::from(dispatch::Cancel {
                dispatch_id: work,
                reason,
            });
            txn.nested(txn.actor, |txn| cancel.apply(txn))
        }
    };
}
