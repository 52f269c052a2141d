//! Memory as functions of a task: [`RECALL`], [`REMEMBER`] and [`FORGET`].
//!
//! Invariants: the scope is fixed when the task starts, and no step names one. A write takes effect in the log entry
//! that records its result, with the owner's rights at that time, and an item names its task. A tape shows items
//! only to those who may read their scope.

use super::{Append, Spec, Task, spec, task};
use crate::actor::Actor;
use crate::ids::Id;
use crate::memory::{self, Access};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::txn::Txn;
use crate::{Command, access, check};

/// The function that searches the task's scope.
pub const RECALL: &str = "recall";
/// The function that stores an item.
pub const REMEMBER: &str = "remember";
/// The function that deletes an item.
pub const FORGET: &str = "forget";
/// The most scopes that the tasks of one conversation may use.
const SCOPES_MAX: usize = 8;

/// The memory that a task's model may use.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Memory {
    /// The scope. A command may have any form that [`memory::resolve`] accepts; a stored spec has the full name.
    #[prost(string, tag = "1")]
    pub scope: String,
    /// Whether the model can only recall.
    #[prost(bool, tag = "2")]
    pub read_only: bool,
}

impl Memory {
    /// The names of the functions that the model gets.
    #[must_use]
    pub fn functions(&self) -> &'static [&'static str] {
        match self.read_only {
            true => &[RECALL],
            false => &[RECALL, REMEMBER, FORGET],
        }
    }
}

/// The arguments of a call of [`REMEMBER`] or [`FORGET`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MemoryWrite {
    /// The key of the item to store or delete; may be empty.
    #[prost(string, tag = "1")]
    pub key: String,
    /// The text to store.
    #[prost(string, tag = "2")]
    pub text: String,
    /// The item to delete.
    #[prost(message, optional, tag = "3")]
    pub id: Option<Id>,
}

/// Checks that the actor may use the spec's memory, and returns it with the scope's full name.
pub(crate) fn checked(txn: &Txn<'_>, spec: &Spec) -> Result<Option<Memory>, Reject> {
    let Some(given) = &spec.memory else {
        return Ok(None);
    };
    if let Some(tool) = spec
        .tools
        .iter()
        .find(|tool| given.functions().contains(&&*tool.name))
    {
        let cause = format_args!("the tool {} has the name of one of memory's functions", tool.name);
        return Err(check::invalid("the list of tools", &cause));
    }
    let access = if given.read_only {
        Access::Read
    } else {
        Access::Write
    };
    Ok(Some(Memory {
        scope: memory::resolve(txn, txn.actor, &given.scope, access)?,
        read_only: given.read_only,
    }))
}

/// Checks that the actor may read each scope whose items may be on the task's tape.
///
/// # Errors
/// [`Code::TapePrivate`].
pub fn check_reader(r: &dyn Read, actor: &Actor, it: &Task) -> Result<(), Reject> {
    let is_namesake = |scope: &str| {
        let operator = scope
            .strip_prefix("operator:")
            .and_then(|name| access::operator(r, name));
        operator.is_some_and(|operator| operator.created_at > it.created_at)
    };
    let is_closed = |scope: &&String| !memory::allows(r, actor, scope, Access::Read) || is_namesake(scope);
    match it.scopes.iter().find(is_closed) {
        Some(scope) => Err(Reject::new(Code::TapePrivate, [&it.id, scope])),
        None => Ok(()),
    }
}

/// The scopes of a new task with this checked spec. The actor must be able to read the task that it continues.
pub(super) fn scopes(txn: &Txn<'_>, spec: &Spec, after: Option<Id>) -> Result<Vec<String>, Reject> {
    let earlier = after.map(|id| task(txn, id).ok_or_else(|| Reject::new(Code::NoSuchTask, [&id])));
    let earlier = earlier.transpose()?.unwrap_or_default();
    check_reader(txn, txn.actor, &earlier)?;
    let mut scopes = earlier.scopes;
    if let Some(own) = spec.memory.as_ref().filter(|own| !scopes.contains(&own.scope)) {
        scopes.push(own.scope.clone());
    }
    check::count(
        "the conversation's list of memory scopes",
        scopes.len(),
        SCOPES_MAX,
    )?;
    Ok(scopes)
}

/// Executes a step's write, if it has one, and returns the result for the model. `None` if the step is not the result
/// of one of the task's memory functions.
pub(super) fn step(txn: &mut Txn<'_>, it: &Task, spec: &Spec, step: &Append) -> Option<String> {
    let Some(MemoryWrite { key, text, id }) = step.memory.as_deref().cloned() else {
        let is_ours = spec.memory.as_ref()?.functions().contains(&&*step.tool);
        return is_ours.then(|| step.text.clone());
    };
    let writable = spec.memory.clone().filter(|memory| !memory.read_only);
    let command = match (writable, step.tool.as_str()) {
        (Some(Memory { scope, .. }), REMEMBER) => Command::from(memory::Remember {
            scope,
            key,
            text,
            ttl_ms: 0,
            task_id: Some(it.id),
        }),
        (Some(Memory { scope, .. }), FORGET) => Command::from(memory::Forget {
            id,
            scope,
            key,
            all: false,
        }),
        _ => return Some("refused: this task cannot change memory".to_owned()),
    };
    Some(match txn.nested(&it.actor(), |txn| command.apply(txn)) {
        Ok(Reply::MemoryStored(stored)) if stored.replaced => {
            format!(
                "remembered as {}, in place of the item with the same key",
                stored.id
            )
        }
        Ok(Reply::MemoryStored(stored)) => format!("remembered as {}", stored.id),
        Ok(_) => "forgotten".to_owned(),
        Err(reject) => format!("refused: {}: {}", reject.code(), reject.stored_message()),
    })
}

/// A mutant: executes the write of a step that comes too late, from a former driver or as a repetition.
pub(super) fn write_unfenced(txn: &mut Txn<'_>, command: &Append) {
    let is_late = |it: &Task| it.epoch != command.epoch || it.entries >= command.number;
    if let Some(it) = task(txn, command.task_id).filter(is_late) {
        step(txn, &it, &spec(txn, it.id), command);
    }
}
