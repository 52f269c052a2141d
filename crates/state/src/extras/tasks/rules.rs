//! Applies the commands that start, claim and cancel tasks.

use prost::Message as _;

use super::tape::{count, forget, record};
use super::{Action, Cancel, Claim, Kind, Spec, Start, State, Task, open_tasks, steps, task};
use crate::ids::Id;
use crate::reject::{Code, Reject};
use crate::reply::{Reply, TaskStarted};
use crate::shares::{self, Pool};
use crate::tables::{TASK_SPECS, TASKS_OPEN};
use crate::txn::Txn;
use crate::{access, check, cluster, limits, models, rights};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::Start(command) => return start(txn, command),
        Action::Cancel(command) => cancel(txn, command)?,
        Action::Claim(command) => claim(txn, command),
        Action::Append(command) => {
            let is_next = |it: &Task| it.entries + 1 == command.number;
            if let Some(it) = going_on(txn, command.task_id, command.epoch).filter(is_next) {
                steps::append(txn, it, command)?;
            }
        }
    }
    Ok(Reply::done())
}

fn open(txn: &Txn<'_>, id: Id) -> Result<Task, Reject> {
    let it = task(txn, id).ok_or_else(|| Reject::new(Code::NoSuchTask, [&id]))?;
    if it.is_open() {
        Ok(it)
    } else {
        Err(Reject::new(Code::TaskEnded, [&id, &it.state().as_str()]))
    }
}

/// Returns the task if it is open in this epoch. A task that cannot continue is finished here instead.
fn going_on(txn: &mut Txn<'_>, id: Id, epoch: u64) -> Option<Task> {
    let it = task(txn, id).filter(|it| it.is_open() && it.epoch == epoch)?;
    let Some((kind, cause)) = it.lapse(txn, txn.now) else {
        return Some(it);
    };
    end(txn, it, kind, cause);
    None
}

/// Runs `body` with the rights of an open task's owner.
pub(crate) fn as_owner(
    txn: &mut Txn<'_>,
    id: Id,
    body: impl FnOnce(&mut Txn<'_>) -> Result<Reply, Reject>,
) -> Result<Reply, Reject> {
    let it = open(txn, id)?;
    match it.lapse(txn, txn.now) {
        Some((_, cause)) => Err(Reject::new(Code::TaskEnded, [&id, &cause])),
        None => txn.nested(&it.actor(), body),
    }
}

fn check_start(txn: &Txn<'_>, command: &Start) -> Result<(), Reject> {
    check::bytes("the prompt", command.prompt.as_bytes(), limits::TAPE_TEXT)?;
    let size = command.spec.encoded_len().max(command.instructions.len());
    if size > limits::TAPE_TEXT {
        return Err(Reject::new(Code::PayloadTooLarge, [&size, &limits::TAPE_TEXT]));
    }
    if !(1..=limits::TASK_TIMEOUT_MAX).contains(&command.timeout_ms) {
        return Err(check::invalid("the deadline", &"it is not within seven days"));
    }
    if task(txn, command.task_id).is_some() {
        return Err(check::invalid("the task id", &"it exists already"));
    }
    models::check_model(txn, &command.model)?;
    steps::check_tools(txn, &command.spec.tools)?;
    let open = TASKS_OPEN.ids(txn, (), None, limits::TASKS_OPEN).len();
    if open < limits::TASKS_OPEN {
        shares::check(txn, Pool::Tasks, 1)
    } else {
        Err(Reject::new(Code::TooManyTasks, [&open]))
    }
}

fn start(txn: &mut Txn<'_>, command: &Start) -> Result<Reply, Reject> {
    check_start(txn, command)?;
    let (who, token) = access::owner::caller(txn)?;
    let mut spec = Spec {
        project: models::project_of(txn, &who, &command.spec.project)?,
        ..command.spec.clone()
    };
    for target in spec.tools.iter_mut().filter_map(|tool| tool.target.as_mut()) {
        *target.policy_decision() = None;
    }
    let mut it = Task {
        id: command.task_id,
        model: command.model.clone(),
        owner: who.operator,
        token,
        created_at: txn.now,
        deadline_at: txn.now + command.timeout_ms,
        driver: command.driver,
        bytes: spec.encoded_len() as u64,
        ..Task::default()
    };
    let totals = count(txn, 1, it.bytes as i64);
    forget(txn, totals);
    txn.put(&TASK_SPECS, it.id, &spec);
    txn.mark(&TASKS_OPEN, it.id);
    rights::record(txn, rights::Kind::Task, it.id);
    let tools: Vec<_> = spec.tools.iter().map(|tool| tool.name.as_str()).collect();
    txn.emit(
        "task.accepted",
        it.id,
        [("model", it.model.clone()), ("tools", tools.join(","))],
    );
    if !command.instructions.is_empty() {
        record(txn, &mut it, Kind::Instructions, &command.instructions);
    }
    record(txn, &mut it, Kind::Prompt, &command.prompt);
    Ok(Reply::TaskStarted(TaskStarted { task_id: it.id }))
}

fn claim(txn: &mut Txn<'_>, command: &Claim) {
    if let Some(mut it) = going_on(txn, command.task_id, command.epoch) {
        (it.state, it.driver, it.epoch) = (State::Running.into(), command.driver, txn.index);
        let name = cluster::replica(txn, it.driver).unwrap_or_default().name;
        record(txn, &mut it, Kind::Claimed, &name);
    }
}

fn cancel(txn: &mut Txn<'_>, command: &Cancel) -> Result<(), Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let (it, reason) = (
        open(txn, command.task_id)?,
        format!("by {}: {}", txn.actor, command.reason),
    );
    end(txn, it, Kind::Cancelled, reason.trim_end_matches(": "));
    Ok(())
}

fn end(txn: &mut Txn<'_>, mut it: Task, kind: Kind, cause: &str) {
    if let Some(work) = it.work.take() {
        steps::stop(txn, work);
    }
    record(txn, &mut it, kind, cause);
}

/// Fails an open task whose owner lost the right to run it, and returns its model's name.
pub(crate) fn fail(txn: &mut Txn<'_>, id: Id, cause: &str) -> Option<String> {
    let it = open(txn, id).ok()?;
    let model = it.model.clone();
    end(txn, it, Kind::Failed, cause);
    Some(model)
}

/// Cancels all open tasks after a restore, because the old cluster may already have executed their next steps.
pub(crate) fn on_restore(txn: &mut Txn<'_>, reason: &str) {
    for it in open_tasks(txn) {
        end(txn, it, Kind::Cancelled, reason);
    }
}
