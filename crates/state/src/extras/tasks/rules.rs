//! Applies the commands that start, claim and cancel tasks.

use prost::Message as _;

use super::tape::{count, forget, record};
use super::{
    Action, Cancel, Claim, HISTORY_BYTES, History, Kind, Occasion, Spec, Start, State, Task, memory,
    open_tasks, steps, task,
};
use crate::ids::{Digest, Id};
use crate::reject::{Code, Reject};
use crate::reply::{Reply, TaskStarted};
use crate::shares::{self, Pool};
use crate::tables::{TASK_HISTORIES, TASK_SPECS, TASKS_OPEN};
use crate::txn::Txn;
use crate::{access, check, cluster, limits, models, rights};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::Start(command) => return start(txn, command),
        Action::Cancel(command) => cancel(txn, command)?,
        Action::Claim(command) => claim(txn, command),
        Action::Append(command) => {
            if palyra_fault::planted("memory-write-not-fenced") {
                memory::write_unfenced(txn, command);
            }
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
    if let Some(history) = &command.history {
        let size: usize = history.chats.iter().map(String::len).sum();
        if size > HISTORY_BYTES {
            return Err(Reject::new(Code::PayloadTooLarge, [&size, &HISTORY_BYTES]));
        }
        if task(txn, history.task_id).is_some_and(|earlier| earlier.is_open()) {
            return Err(Reject::new(Code::TaskNotFinished, [&history.task_id]));
        }
    }
    steps::check_tools(txn, &command.spec.tools)
}

fn check_room(txn: &Txn<'_>) -> Result<(), Reject> {
    let open = TASKS_OPEN.ids(txn, (), None, limits::TASKS_OPEN).len();
    if open < limits::TASKS_OPEN {
        shares::check(txn, Pool::Tasks, 1)
    } else {
        Err(Reject::new(Code::TooManyTasks, [&open]))
    }
}

fn start(txn: &mut Txn<'_>, command: &Start) -> Result<Reply, Reject> {
    check_start(txn, command)?;
    accept(txn, command, None)
}

/// Starts the task of a schedule's occurrence. Its tools were checked when the schedule was set. A tool that has become
/// unusable since is refused when the model calls it, so that one lost node does not stop the checks of the others.
pub(crate) fn start_for(txn: &mut Txn<'_>, command: &Start, occasion: Occasion) -> Result<(), Reject> {
    models::check_model(txn, &command.model)?;
    accept(txn, command, Some(occasion)).map(drop)
}

/// The text of a [`Kind::Continued`] entry. Its digest makes the tape's hash cover the history.
fn describe(history: &History) -> String {
    let mut text = format!(
        "after task {}; earlier tasks in the conversation: {}",
        history.task_id,
        history.chats.len()
    );
    if history.dropped > 0 {
        text += &format!("; older tasks dropped for lack of room: {}", history.dropped);
    }
    if history.is_shortened {
        text += "; its messages were shortened for lack of room";
    }
    format!(
        "{text}\nSHA-256 of the messages: {}",
        Digest::of(history.chats.concat().as_bytes())
    )
}

/// Checks that the actor may use the project and the memory of a scheduled task that another operator has set.
pub(crate) fn check_new_owner(txn: &Txn<'_>, spec: &Spec) -> Result<(), Reject> {
    let (who, _) = access::owner::caller(txn)?;
    models::project_of(txn, &who, &spec.project)?;
    memory::checked(txn, spec).map(drop)
}

fn accept(txn: &mut Txn<'_>, command: &Start, occasion: Option<Occasion>) -> Result<Reply, Reject> {
    check_room(txn)?;
    let (who, token) = access::owner::caller(txn)?;
    let mut spec = Spec {
        project: models::project_of(txn, &who, &command.spec.project)?,
        memory: memory::checked(txn, &command.spec)?,
        ..command.spec.clone()
    };
    for target in spec.targets() {
        *target.policy_decision() = None;
    }
    let history = command.history.as_deref();
    let after = history.map(|history| history.task_id);
    let mut it = Task {
        id: command.task_id,
        model: command.model.clone(),
        owner: who.operator,
        token,
        created_at: txn.now,
        deadline_at: txn.now + command.timeout_ms,
        driver: command.driver,
        bytes: (spec.encoded_len() + history.map_or(0, History::encoded_len)) as u64,
        after,
        scopes: memory::scopes(txn, &spec, after)?,
        occasion,
        ..Task::default()
    };
    let totals = count(txn, 1, it.bytes as i64);
    forget(txn, totals);
    txn.put(&TASK_SPECS, it.id, &spec);
    txn.mark(&TASKS_OPEN, it.id);
    rights::record(txn, rights::Kind::Task, it.id);
    let detail = [
        ("model", it.model.clone()),
        ("tools", Vec::from_iter(spec.functions()).join(",")),
        ("after", it.after.map(|id| id.to_string()).unwrap_or_default()),
        ("schedule", it.occasion.clone().unwrap_or_default().schedule),
    ];
    txn.emit("task.accepted", it.id, detail);
    if !command.instructions.is_empty() {
        record(txn, &mut it, Kind::Instructions, &command.instructions);
    }
    if let Some(history) = history {
        txn.put(&TASK_HISTORIES, it.id, history);
        record(txn, &mut it, Kind::Continued, &describe(history));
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

/// Cancels a task of a schedule, and returns its model's name; `None` if `id` is not an open task.
pub(crate) fn stop_for(txn: &mut Txn<'_>, id: Id, reason: &str) -> Option<String> {
    let it = task(txn, id).filter(Task::is_open)?;
    let model = it.model.clone();
    end(txn, it, Kind::Cancelled, reason);
    Some(model)
}

/// Cancels all open tasks after a restore, because the old cluster may already have executed their next steps.
pub(crate) fn on_restore(txn: &mut Txn<'_>, reason: &str) {
    for it in open_tasks(txn) {
        end(txn, it, Kind::Cancelled, reason);
    }
}
