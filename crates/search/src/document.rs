//! Builds the searchable text ([`Document`]) of a journal row.
//!
//! Invariant: a document depends only on the current state. It changes only when the state drops the row's output or
//! the device is renamed, and the index tracks both.

use std::collections::BTreeSet;

use palyra_state::bundles::service_output;
use palyra_state::journal::{self, audience};
use palyra_state::{Id, Read, Row, dispatch, identity, rollouts, runs, tables, tasks};
use serde_json::Value;

use crate::text::plain;

/// The number of leading bytes indexed from a job result or task step. A full result can be up to 512 KiB.
const BEGINNING: usize = 16 * 1024;

/// The searchable text of one journal row.
pub(crate) struct Document {
    /// Text that every operator may read.
    pub(crate) shown: String,
    /// Text that operators with the viewer role may not read.
    pub(crate) hidden: String,
    /// The id and name of the row's device. The name is empty if the state has none.
    pub(crate) device: Option<(Id, String)>,
}

pub(crate) fn of(state: &dyn Read, row: &Row) -> Document {
    let seen = audience::for_viewer(row);
    let device = [seen.detail("device"), &seen.subject]
        .into_iter()
        .find_map(Id::parse);
    let device = device.map(|id| (id, identity::device_name(state, id).unwrap_or_default()));
    let shown = [&seen.actor, &seen.action, &seen.subject]
        .into_iter()
        .chain(device.iter().map(|(_, name)| name))
        .chain(seen.detail.values());
    let hidden = row
        .detail
        .iter()
        .filter(|(name, _)| !seen.detail.contains_key(*name))
        .map(|(_, value)| value)
        .chain((row.actor != seen.actor).then_some(&row.actor));
    Document {
        shown: lines(shown) + &output(state, row),
        hidden: lines(hidden) + &taped(state, row),
        device,
    }
}

fn lines<'a>(texts: impl Iterator<Item = &'a String>) -> String {
    texts.map(|text| plain(text) + "\n").collect()
}

/// Whether the state still has the job, rollout, run or task whose output belongs to this row.
pub(crate) fn has_output(state: &dyn Read, row: &Row) -> bool {
    Id::parse(&row.subject).is_some_and(|id| match row.action.as_str() {
        "dispatch.finished" => tables::DISPATCHES.has(state, id),
        "run.finished" => tables::RUNS.has(state, id),
        "rollout.targets" => row.detail("state") != "running" && tables::ROLLOUTS.has(state, id),
        action => action.starts_with("task.") && tables::TASKS.has(state, id),
    })
}

/// For a row that finishes a job or run, returns the start of its result, its last log lines and its error, if the
/// state still has them.
pub(crate) fn output(state: &dyn Read, row: &Row) -> String {
    let (result, tail, error) = match (row.action.as_str(), Id::parse(&row.subject)) {
        ("dispatch.finished", Some(id)) => {
            let job = dispatch::dispatch(state, id);
            let capability = job.as_ref().map_or("", |job| &job.capability);
            let result = dispatch::result(state, id).map(|result| service_output::remove(capability, result));
            (
                result,
                dispatch::log_tail(state, id),
                job.and_then(|job| job.error),
            )
        }
        ("run.finished", Some(id)) => (
            runs::result(state, id),
            runs::log_tail(state, id),
            runs::run(state, id).and_then(|run| run.error),
        ),
        ("rollout.targets", Some(id)) if has_output(state, row) => return results(state, id, row),
        _ => return String::new(),
    };
    let mut text = beginning(&result.unwrap_or_default()) + "\n";
    text += &String::from_utf8_lossy(&tail.unwrap_or_default());
    text.extend(error.map(|error| format!("\n{}", error.message)));
    plain(&text)
}

/// Returns the start of the distinct results and last log lines of the targets that a row lists, unless they have been
/// retried since.
fn results(state: &dyn Read, rollout_id: Id, row: &Row) -> String {
    let Some(rollout) = tables::ROLLOUTS.get(state, rollout_id) else {
        return String::new();
    };
    let targets = journal::listed_devices(&row.detail)
        .filter_map(|id| rollouts::target(state, rollout_id, Id::parse(id)?));
    let keys = targets
        .filter(|it| it.ended_at == row.at_ms)
        .flat_map(|it| [it.output, it.log_tail]);
    let outputs = BTreeSet::from_iter(keys.flatten()).into_iter();
    let outputs = outputs.filter_map(|key| service_output::public_output(state, &rollout, key));
    let text = |it: rollouts::Output| beginning(&it.bytes) + &it.error.unwrap_or_default().message + "\n";
    plain(&String::from_iter(outputs.map(text)))
}

/// Returns the start of the task step (tape entry) that this row refers to. Viewers may not read it.
/// The tape of a task that uses memory is left out, because its items are only for their scope.
pub(crate) fn taped(state: &dyn Read, row: &Row) -> String {
    if row.action.starts_with("task.")
        && let (Some(id), Ok(number @ 1..)) = (Id::parse(&row.subject), row.detail("entry").parse::<u32>())
        && tasks::task(state, id).is_some_and(|task| task.scopes.is_empty())
        && let Some(entry) = tasks::tape(state, id, number - 1, 1).pop()
    {
        return plain(&beginning(entry.text.as_bytes()));
    }
    String::new()
}

/// Returns the first [`BEGINNING`] bytes as text. If they are valid JSON, each value goes on its own line.
fn beginning(bytes: &[u8]) -> String {
    let (bytes, mut text) = (&bytes[..bytes.len().min(BEGINNING)], String::new());
    flatten(
        &serde_json::from_slice(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into()),
        &mut text,
    );
    text
}

fn flatten(value: &Value, text: &mut String) {
    match value {
        Value::Object(fields) => fields.iter().for_each(|(name, value)| {
            text.extend([name, ": "]);
            flatten(value, text);
        }),
        Value::Array(values) => values.iter().for_each(|value| flatten(value, text)),
        Value::String(words) => text.extend([words, "\n"]),
        other => *text += &format!("{other}\n"),
    }
}
