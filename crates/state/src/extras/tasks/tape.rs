//! A task's tape: its hash-chained event history ([`Entry`]). The journal records the final hash.

use super::{State, Task, Totals, task};
use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::tables::{TAPES, TASK_HISTORIES, TASK_SPECS, TASK_TOTALS, TASKS, TASKS_ENDED, TASKS_OPEN};
use crate::txn::Txn;
use crate::{approvals, check, limits};

/// The kind of a tape entry, which also determines what its text holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Kind {
    /// The system message.
    Instructions = 0,
    /// The user's prompt.
    Prompt = 1,
    /// A replica became the task's driver. The text is the replica's name.
    Claimed = 2,
    /// The model was called. The text is the model's name.
    ModelCall = 3,
    /// The model's response message, in JSON.
    ModelAnswer = 4,
    /// A model call failed with a retryable error. The text is the cause.
    ModelError = 5,
    /// A run is waiting for approval. The text is the run's arguments.
    Approval = 6,
    /// A job was started. The text is the job's arguments.
    Job = 7,
    /// A run was started. The text is the run's arguments.
    Run = 8,
    /// The result of a tool call, as sent to the model.
    ToolResult = 9,
    /// The task succeeded. The text is the model's answer.
    Succeeded = 10,
    /// The task failed. The text is the cause.
    Failed = 11,
    /// The task was cancelled. The text is the reason.
    Cancelled = 12,
    /// The task timed out. The text is the cause.
    TimedOut = 13,
    /// The task continues a conversation. The text names the earlier task, and says what was left out.
    Continued = 14,
    /// A schedule started the task. The text names the occurrence, and is added to the prompt.
    Scheduled = 15,
}

named!(Kind);

/// One event of a task.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Entry {
    /// The entry's position on the tape, from 1.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// When the entry was recorded.
    #[prost(uint64, tag = "2")]
    pub at: u64,
    /// The kind of entry.
    #[prost(enumeration = "Kind", tag = "3")]
    pub kind: i32,
    /// The tool that the entry is about, if any.
    #[prost(string, tag = "4")]
    pub tool: String,
    /// The id of the entry's approval, job or run.
    #[prost(message, optional, tag = "5")]
    pub work: Option<Id>,
    /// The entry's content, whose meaning depends on its [`Kind`].
    #[prost(string, tag = "6")]
    pub text: String,
    /// The hash that chains this entry to the previous one, computed by [`link`].
    #[prost(message, required, tag = "7")]
    pub hash: Digest,
}

/// Hashes an entry's values, one per line. For the first entry, `previous` is the task's id.
#[must_use]
pub fn link(previous: &str, number: u32, at: u64, [kind, tool, work, text]: [&str; 4]) -> Digest {
    Digest::of(format!("{previous}\n{number}\n{at}\n{kind}\n{tool}\n{work}\n{text}").as_bytes())
}

/// Up to `limit` entries of a task's tape, skipping the first `after`.
#[must_use]
pub fn tape(r: &dyn Read, id: Id, after: u32, limit: usize) -> Vec<Entry> {
    TAPES.page(r, id, Some(after), limit)
}

pub(super) fn count(txn: &mut Txn<'_>, tasks: i64, bytes: i64) -> Totals {
    let before = TASK_TOTALS.get(txn, ()).unwrap_or_default();
    let after = Totals {
        tasks: before.tasks.saturating_add_signed(tasks),
        bytes: before.bytes.saturating_add_signed(bytes),
    };
    txn.put(&TASK_TOTALS, (), &after);
    after
}

impl Kind {
    fn end(self) -> Option<State> {
        match self {
            Kind::Succeeded => Some(State::Succeeded),
            Kind::Failed => Some(State::Failed),
            Kind::Cancelled => Some(State::Cancelled),
            Kind::TimedOut => Some(State::TimedOut),
            _ => None,
        }
    }
}

/// Appends an entry that involves no tool to the task's tape.
pub(super) fn record(txn: &mut Txn<'_>, it: &mut Task, kind: Kind, text: &str) {
    record_step(txn, it, kind, ("", None), text);
}

/// Appends an entry to the tape and stores the task.
pub(super) fn record_step(
    txn: &mut Txn<'_>,
    it: &mut Task,
    kind: Kind,
    (tool, work): (&str, Option<Id>),
    text: &str,
) {
    let previous = match it.entries {
        0 => it.id.to_string(),
        _ => it.head.to_string(),
    };
    let (work_id, text) = (
        work.map(|id| id.to_string()).unwrap_or_default(),
        check::cut(text.to_owned(), limits::TAPE_TEXT),
    );
    it.entries += 1;
    it.bytes += text.len() as u64;
    count(txn, 0, text.len() as i64);
    it.head = link(
        &previous,
        it.entries,
        txn.now,
        [kind.as_str(), tool, &work_id, &text],
    );
    let entry = Entry {
        number: it.entries,
        at: txn.now,
        kind: kind.into(),
        tool: tool.to_owned(),
        work,
        text,
        hash: it.head,
    };
    txn.put(&TAPES, (it.id, it.entries), &entry);
    let place = ("entry", it.entries.to_string());
    if let Some(state) = kind.end() {
        (it.state, it.ended_at) = (state.into(), txn.now);
        txn.delete(&TASKS_OPEN, it.id);
        crate::rights::release(txn, crate::rights::Kind::Task, it.id);
        approvals::end_session(
            txn,
            &it.actor().to_string(),
            &it.id.to_string(),
            "its task has ended",
        );
        txn.mark(&TASKS_ENDED, (it.ended_at, it.id));
        txn.emit(
            "task.finished",
            it.id,
            [
                place,
                ("state", state.as_str().to_owned()),
                ("hash", it.head.to_string()),
            ],
        );
        if let Some(occasion) = &it.occasion {
            crate::schedules::on_end(txn, &occasion.schedule, it.id, state.as_str());
        }
    } else {
        txn.emit(
            "task.recorded",
            it.id,
            [place, ("kind", kind.as_str().to_owned()), ("work", work_id)],
        );
    }
    if kind != Kind::Claimed {
        it.set_step(kind);
    }
    txn.put(&TASKS, it.id, it);
}

/// Deletes the oldest finished tasks while the limits are exceeded. One call deletes about `TAPE_ENTRIES` entries.
pub(super) fn forget(txn: &mut Txn<'_>, mut totals: Totals) {
    let mut deleted = 0;
    while (totals.tasks > limits::TASKS || totals.bytes > limits::TAPES_BYTES)
        && deleted < limits::TAPE_ENTRIES
    {
        let Some(old) = TASKS_ENDED
            .due(txn, u64::MAX, 1)
            .pop()
            .and_then(|id| task(txn, id))
        else {
            return;
        };
        for number in 1..=old.entries {
            txn.delete(&TAPES, (old.id, number));
        }
        txn.delete(&TASKS_ENDED, (old.ended_at, old.id));
        txn.delete(&TASK_SPECS, old.id);
        if old.after.is_some() {
            txn.delete(&TASK_HISTORIES, old.id);
        }
        txn.delete(&TASKS, old.id);
        totals = count(txn, -1, -(old.bytes as i64));
        deleted += old.entries;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::actor::Actor;
    use crate::read::MemRead;

    #[test]
    fn pruning_deletes_only_finished_tasks_oldest_first() {
        let (state, ids) = (MemRead::new(), [1, 2, 3].map(|byte| Id::from_bytes([byte; 16])));
        let txn = &mut Txn::new(&state, 1, 9, &Actor::System, Id::ZERO);
        for (id, kind) in ids.into_iter().zip([Kind::Failed, Kind::Succeeded, Kind::Prompt]) {
            txn.now -= 1;
            record(
                txn,
                &mut Task {
                    id,
                    ..Task::default()
                },
                kind,
                "text",
            );
        }
        for (tasks, bytes, kept) in [
            (limits::TASKS + 1, 0, [1, 0, 1]),
            (0, limits::TAPES_BYTES, [0, 0, 1]),
        ] {
            let totals = count(txn, tasks as i64, bytes as i64);
            forget(txn, totals);
            assert_eq!(ids.map(|id| tape(txn, id, 0, 9).len()), kept);
        }
    }
}
