//! Prints the plan of an apply, and the problems of its files.

use palyra_proto::config::v1::{ApplyConfigResponse, Change, Object};
use serde_json::{Value, json};

use super::files::{Files, INVALID, Problem, title};
use super::write::{self, Written};
use super::{format, print};
use crate::shared::failure::{Failure, Result};
use crate::shared::output::table::harmless_with_tabs;
use crate::shared::output::{Out, note};

/// The most problems that are printed as text. JSON has all.
const SHOWN_MAX: usize = 100;
/// The most skipped objects, and the most prunable ones, that are named on standard error.
const NAMED_MAX: usize = 10;

/// Each action that writes, with its sign, and its word in a summary before and after it is done.
const ACTIONS: [(&str, char, &str, &str); 4] = [
    ("create", '+', "to create", "created"),
    ("update", '~', "to update", "updated"),
    ("remove", '-', "to remove", "removed"),
    ("release", '~', "to release", "released"),
];

pub(super) fn writes(change: &Change) -> bool {
    !matches!(change.action.as_str(), "unchanged" | "skipped")
}

/// Prints the problems in the order of the files, and returns the failure that ends the command.
pub(super) fn problems(out: Out, mut all: Vec<Problem>, exit: u8) -> Failure {
    all.sort_by_key(|it| (it.file.is_empty(), it.file.clone(), it.line));
    if out.format.is_table() {
        for it in all.iter().take(SHOWN_MAX) {
            let place = match it.line {
                0 => it.file.clone(),
                line => format!("{}:{line}", it.file),
            };
            let parts = [&place, &it.object, &it.message].map(String::as_str);
            let mut text = Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join(": ");
            if it.code != INVALID {
                text += &format!(" [{}]", it.code);
            }
            if !it.next.is_empty() {
                text += &format!("\n  next: {}", it.next);
            }
            note(&palyra_host::text::shorten(&text));
        }
    } else {
        // The exit code must report the problems, also if standard output is closed.
        let _ = out.plain(&json!({ "problems": all }), "");
    }
    let message = match all.len() {
        1 => "the configuration has 1 problem; nothing was changed".to_owned(),
        count => format!("the configuration has {count} problems; nothing was changed"),
    };
    let next = match all.len() {
        ..=SHOWN_MAX if all.iter().all(|it| !it.next.is_empty()) => {
            "follow the next step of each problem".to_owned()
        }
        ..=SHOWN_MAX => "fix the files; docs/reference/apply.md lists the keys".to_owned(),
        _ => format!("the first {SHOWN_MAX} are shown; -o json has all"),
    };
    Failure::coded(INVALID.to_owned(), message, next, exit)
}

fn written(object: Option<&Object>) -> Result<Option<Written>> {
    Ok(object.map(write::object).transpose()?.flatten())
}

/// The lines of an object in TOML, without its own header.
fn body(object: Option<&Object>) -> Result<String> {
    let Some(Written { kind, name, table }) = written(object)? else {
        return Ok(String::new());
    };
    let text = print::toml(&[kind.key, &name], &table);
    Ok(text
        .trim_start()
        .split_once('\n')
        .unwrap_or_default()
        .1
        .to_owned())
}

/// The plan for people: each change with the lines that differ.
pub(super) fn plan(files: &Files, answer: &ApplyConfigResponse, has_color: bool) -> Result<String> {
    let paint = |sign: char, line: String| {
        let line = harmless_with_tabs(line.trim_end());
        match sign {
            '+' if has_color => format!("\x1b[32m{line}\x1b[0m\n"),
            '-' if has_color => format!("\x1b[31m{line}\x1b[0m\n"),
            _ => line + "\n",
        }
    };
    let mut text = String::new();
    for change in answer.changes.iter().filter(|change| writes(change)) {
        let sign = ACTIONS
            .iter()
            .find(|row| row.0 == change.action)
            .map_or('~', |row| row.1);
        let place =
            (files.origin(change.index)).map_or(String::new(), |it| format!("  ({}:{})", it.file, it.line));
        let name = title(&change.kind, &change.name);
        text += &paint(sign, format!("{sign} {} {name}{place}", change.action));
        let (before, after) = (body(change.before.as_ref())?, body(change.after.as_ref())?);
        if before != after {
            for (sign, line) in
                print::compare(&Vec::from_iter(before.lines()), &Vec::from_iter(after.lines()))
            {
                text += &paint(sign, format!("    {sign} {line}"));
            }
        }
        for hidden in &change.hidden {
            let how = match hidden.as_str() {
                "owner" => "(lost its rights; the caller of apply takes over)",
                "suspended" => "(resumes)",
                address if address.starts_with("address: ") => "",
                _ => "(not shown)",
            };
            text += &paint(sign, format!("    {sign} {hidden} {how}"));
        }
        text.push('\n');
    }
    Ok(text)
}

/// Prints the cluster's warnings, and the secrets that were not supplied, on standard error.
pub(super) fn warnings(files: &Files, answer: &ApplyConfigResponse) {
    let mut skipped = 0;
    for change in &answer.changes {
        skipped += usize::from(change.action == "skipped");
        // A whole fleet may be missing. The summary counts the rest.
        if change.action == "skipped" && skipped > NAMED_MAX {
            continue;
        }
        let name = title(&change.kind, &change.name);
        for warning in &change.warnings {
            note(&format!("warning: {name}: {warning}"));
        }
        for text in &change.notes {
            note(&format!("{name}: {text}"));
        }
        let effect = match change.action.as_str() {
            "create" => "is needed to create it",
            _ => "is not compared, and keeps its value",
        };
        for it in files
            .origin(change.index)
            .iter()
            .flat_map(|origin| &origin.missing)
        {
            note(&format!(
                "warning: {name}: {}, so `{}` {effect}",
                it.cause, it.field.key
            ));
        }
    }
    for warning in &answer.warnings {
        note(&format!("warning: {warning}"));
    }
    if !answer.prunable.is_empty() {
        let names = Vec::from_iter(
            answer
                .prunable
                .iter()
                .take(NAMED_MAX)
                .map(|it| title(&it.kind, &it.name)),
        );
        let more = match answer.prunable.len() - names.len() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        note(&format!(
            "no longer in the files: {}{more}; --prune removes them",
            names.join(", ")
        ));
    }
}

/// One line that counts the changes, such as `set shops: 2 created, 5 unchanged`.
pub(super) fn summary(answer: &ApplyConfigResponse, is_done: bool) -> String {
    let words = ACTIONS.map(|(action, _, planned, done)| (action, if is_done { done } else { planned }));
    let words = words
        .into_iter()
        .chain([("skipped", "skipped"), ("unchanged", "unchanged")]);
    let counts = Vec::from_iter(words.filter_map(|(action, word)| {
        let count = answer.changes.iter().filter(|it| it.action == action).count();
        (count > 0).then(|| format!("{count} {word}"))
    }));
    let counts = if counts.is_empty() {
        "no objects".to_owned()
    } else {
        counts.join(", ")
    };
    format!("set {}: {counts}\n", answer.set)
}

/// The plan for programs. `before` and `after` have the keys of a file.
pub(super) fn view(files: &Files, answer: &ApplyConfigResponse) -> Result<Value> {
    let key = |kind: &str| format::kind(kind).map_or(kind, |kind| kind.key).to_owned();
    let mut changes = Vec::new();
    for change in &answer.changes {
        let origin = files.origin(change.index);
        let key_text = change.created_key.as_ref().map(|key| &key.text);
        changes.push(json!({
            "kind": key(&change.kind),
            "name": change.name,
            "action": change.action,
            "file": origin.map(|it| &it.file),
            "line": origin.map(|it| it.line),
            "before": written(change.before.as_ref())?.map(|it| it.table),
            "after": written(change.after.as_ref())?.map(|it| it.table),
            "hidden": change.hidden,
            "warnings": change.warnings,
            "notes": change.notes,
            "secret": Some(key_text.unwrap_or(&change.created_secret)).filter(|text| !text.is_empty()),
        }));
    }
    let prunable = answer
        .prunable
        .iter()
        .map(|it| json!({ "kind": key(&it.kind), "name": it.name }));
    Ok(json!({
        "set": answer.set,
        "changed": answer.changes.iter().any(writes),
        "applied": answer.write.is_some(),
        "changes": changes,
        "prunable": Value::from_iter(prunable),
        "warnings": answer.warnings,
    }))
}
