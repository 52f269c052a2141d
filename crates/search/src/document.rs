//! The text that a row of the journal is found by.

use palyra_state::journal::audience;
use palyra_state::{Id, Read, Row, dispatch, identity, leases, tasks};
use serde_json::Value;

/// What every operator may read, and what is hidden from viewers.
pub(crate) fn of(state: &dyn Read, row: &Row) -> (String, String) {
    let seen = audience::for_viewer(row);
    let device = [seen.detail("device"), &seen.subject]
        .into_iter()
        .find_map(Id::parse);
    let name = device
        .and_then(|id| identity::device(state, id))
        .map(|device| device.name)
        .unwrap_or_default();
    let (output, taped) = (output(state, row), taped(state, row));
    let shown = [&seen.actor, &seen.action, &seen.subject, &name, &output]
        .into_iter()
        .chain(seen.detail.values());
    let hidden = row
        .detail
        .iter()
        .filter(|(name, _)| !seen.detail.contains_key(*name))
        .map(|(_, value)| value)
        .chain([&taped]);
    (
        lines(shown),
        lines(hidden.chain((row.actor != seen.actor).then_some(&row.actor))),
    )
}

fn lines<'a>(texts: impl Iterator<Item = &'a String>) -> String {
    texts.map(String::as_str).collect::<Vec<_>>().join("\n")
}

/// The result, error and last lines of the job or run that a row ends, as long as the state has them.
pub(crate) fn output(state: &dyn Read, row: &Row) -> String {
    let (result, tail, error) = match (row.action.as_str(), Id::parse(&row.subject)) {
        ("dispatch.finished", Some(id)) => (
            dispatch::result(state, id),
            dispatch::log_tail(state, id),
            dispatch::dispatch(state, id).and_then(|job| job.error),
        ),
        ("run.finished", Some(id)) => (
            leases::result(state, id),
            leases::log_tail(state, id),
            leases::run(state, id).and_then(|run| run.error),
        ),
        _ => return String::new(),
    };
    let (mut text, result) = (String::new(), result.unwrap_or_default());
    // The escapes of JSON would stick to words, as in `\nerror`.
    flatten(
        &serde_json::from_slice(&result).unwrap_or_else(|_| String::from_utf8_lossy(&result).into()),
        &mut text,
    );
    text += &String::from_utf8_lossy(&tail.unwrap_or_default());
    text.extend(error.map(|error| format!("\n{}", error.message)));
    without_colours(&text)
}

/// The text of the tape's entry that a row announces, which viewers may not read.
pub(crate) fn taped(state: &dyn Read, row: &Row) -> String {
    let mut text = String::new();
    if row.action.starts_with("task.")
        && let (Some(id), Ok(number @ 1..)) = (Id::parse(&row.subject), row.detail("entry").parse::<u32>())
    {
        for entry in tasks::tape(state, id, number - 1, 1) {
            flatten(
                &serde_json::from_str(&entry.text).unwrap_or_else(|_| entry.text.into()),
                &mut text,
            );
        }
    }
    without_colours(&text)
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

/// A terminal's colour code would stick to its word, as in `31mERROR`.
fn without_colours(text: &str) -> String {
    let mut parts = text.split("\x1b[");
    let first = parts.next().unwrap_or_default();
    let rest = parts.map(|part| {
        part.split_once(|one: char| one.is_ascii_alphabetic())
            .map_or(part, |(_, rest)| rest)
    });
    [first].into_iter().chain(rest).collect()
}
