//! Records a run's history in the format of `palyra_jepsen_check`, with virtual time, for the shared checkers.
//!
//! Each workload records the operations that its checker's module defines. The simulator's own, separate history is in
//! `history`. An operation is recorded before it is sent and completed after its response arrives, and each operation
//! has its own process.

use palyra_jepsen_check::Kind;
use palyra_jepsen_check::history::{Answer as Told, Pending};
use palyra_state::journal::{self, Row};
use palyra_state::{Cursor, Envelope, Id, MemRead};
use serde_json::{Value, json};

use crate::cluster::{Answer, Cluster};
use crate::history::{Asked, Deed, Outcome};

/// Converts an outcome to the shared history's event kind.
pub(crate) fn kind(outcome: &Outcome) -> Kind {
    match outcome {
        Outcome::Ok(_) | Outcome::Told | Outcome::Quiet(_) => Kind::Ok,
        Outcome::Refused => Kind::Fail,
        Outcome::Unknown => Kind::Info,
    }
}

/// Builds a response that has only this value.
pub(crate) fn told(value: Value) -> Told {
    Told {
        value,
        ..Told::default()
    }
}

/// Formats a journal cursor as JSON.
pub(crate) fn place(cursor: Cursor) -> Value {
    json!([cursor.index, cursor.ordinal])
}

/// Formats a journal row as JSON.
pub(crate) fn row(row: &Row) -> Value {
    json!({
        "index": row.index,
        "ordinal": row.ordinal,
        "at_ms": row.at_ms,
        "actor": row.actor,
        "action": row.action,
        "subject": row.subject,
        "request": row.request_id.to_string(),
        "detail": row.detail,
        "prev": row.prev_hash.to_string(),
        "hash": row.hash.to_string(),
    })
}

impl Cluster {
    /// Records an invocation under a new process.
    pub(crate) fn invoke(&self, f: &str, value: Value, at: Option<u64>, request: Option<Id>) -> Pending {
        let (node, request) = (at.map(|at| format!("r{at}")), request.map(|id| id.to_string()));
        self.world.note(format_args!("{f} {value} {node:?}"));
        let now = self.world.elapsed_ns();
        let mut tape = self.tape.borrow_mut();
        let process = tape.process();
        tape.invoke(now, process, f, value, node, request)
    }

    /// Records a completion and adds it to the trace.
    pub(crate) fn complete(&self, pending: &Pending, kind: Kind, answer: Told) {
        self.world.note(format_args!(
            "{:?} {kind:?} {} {:?}",
            pending, answer.value, answer.error
        ));
        self.complete_unsaid(pending, kind, answer);
    }

    /// Records a completion without tracing it, for responses that are too large or already traced.
    pub(crate) fn complete_unsaid(&self, pending: &Pending, kind: Kind, answer: Told) {
        let now = self.world.elapsed_ns();
        self.tape.borrow_mut().complete(now, pending, kind, answer);
    }

    /// Records an instantaneous, successful operation.
    pub(crate) fn happened(&self, f: &str, value: Value) {
        let call = self.invoke(f, value.clone(), None, None);
        self.complete_unsaid(&call, Kind::Ok, told(value));
    }

    /// Sends a command and records it in both histories. `value` is the request, and `more` adds response fields.
    pub(crate) async fn send(
        &self,
        at: u64,
        envelope: Envelope,
        deed: Deed,
        (f, value): (&str, Value),
        more: impl FnOnce(&Answer) -> Value,
    ) -> Answer {
        let call = self.invoke(f, value.clone(), Some(at), Some(envelope.request_id));
        let answer = self
            .ask_noted(at, envelope, |answer| Asked::Command {
                deed,
                request: answer.request,
            })
            .await;
        self.sent(&call, value, &answer, more);
        answer
    }

    /// Records a command's completion in the shared history.
    pub(crate) fn sent(
        &self,
        call: &Pending,
        mut value: Value,
        answer: &Answer,
        more: impl FnOnce(&Answer) -> Value,
    ) {
        let kind = kind(&answer.outcome);
        if kind == Kind::Ok {
            merge(&mut value, more(answer));
        }
        if answer.again {
            value["duplicate"] = true.into();
        }
        if matches!(answer.outcome, Outcome::Quiet(_)) {
            value["quiet"] = true.into();
        }
        let refused = answer.reply.as_ref().and_then(|reply| reply.as_ref().err());
        let answer = Told {
            value,
            rev: answer.outcome.index(),
            error: refused.map(ToString::to_string),
            ..Told::default()
        };
        self.complete(call, kind, answer);
    }

    /// Records each replica's final journal. If the states are identical, only the first replica's rows are recorded,
    /// and the others are read from its last cursor.
    pub(crate) fn close_journal(&self, states: &[(u64, MemRead)], are_equal: bool) {
        let mut last = None;
        for (id, state) in states {
            let rows = match last {
                Some(_) if are_equal => Vec::new(),
                _ => journal::last_rows(state, usize::MAX),
            };
            let after = last.filter(|_| are_equal).map(place);
            let call = self.invoke("rows", json!({"after": after}), Some(*id), None);
            self.world
                .note(format_args!("r{id} has {} rows after {after:?}", rows.len()));
            last = rows.last().map(Row::cursor).or(last);
            let rows: Vec<Value> = rows.iter().map(row).collect();
            let value = json!({"after": after, "rows": rows, "end": true});
            self.complete_unsaid(&call, Kind::Ok, told(value));
        }
    }
}

/// Adds the fields of one object to another.
fn merge(value: &mut Value, more: Value) {
    if let (Some(value), Value::Object(more)) = (value.as_object_mut(), more) {
        value.extend(more);
    }
}
