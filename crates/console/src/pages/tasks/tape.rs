//! Turns a task's tape into a conversation of [`Turn`]s.
//!
//! A model's message lists its tool calls. They run in that order, and each ends with one `tool_result` entry, so the
//! entries after a message belong to its first call without a result.

use std::collections::VecDeque;

use palyra_proto::task::v1::{TapeEntry, TaskInfo};
use serde_json::Value;

use crate::view::{Line, Span, link, quiet, state, strong, text, time};
use crate::words::{excerpt, json, spaced, visible};

/// The first words of a result whose job or run did not succeed. A program's own result is JSON, so it cannot imitate
/// them.
const FAILURES: [&str; 5] = ["refused", "failed", "timed_out", "cancelled", "session_lost"];

/// A message, a tool call, or a remark by the cluster. All texts are safe to display.
#[derive(Debug, Default)]
pub(crate) struct Turn {
    /// A stable key, which keeps a fold open during live updates.
    pub(crate) key: String,
    pub(crate) class: &'static str,
    pub(crate) heading: Line,
    pub(crate) text: String,
    /// The parts that are hidden until the user opens the turn, as (label, text).
    pub(crate) folded: Vec<(&'static str, String)>,
    /// The link to a call's job or run.
    pub(crate) work: Line,
}

pub(super) fn remark(key: &str, heading: Line) -> Turn {
    message(key, "remark", heading, "")
}

fn message(key: &str, class: &'static str, heading: Line, text: &str) -> Turn {
    Turn {
        key: key.to_owned(),
        class,
        heading,
        text: visible(text.trim()),
        ..Turn::default()
    }
}

/// Background to the conversation, of which only the start is shown until the user opens it.
fn fold(key: &str, title: &str, whole: &str) -> Turn {
    Turn {
        folded: vec![("", visible(whole))],
        ..message(key, "call", vec![text(title), quiet(excerpt(whole, 80))], "")
    }
}

/// The text of a message's content, which is a string or a list of parts.
fn content(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        Value::Array(parts) => parts.iter().map(content).collect(),
        Value::Object(part) => part.get("text").map(content).unwrap_or_default(),
        Value::Null | Value::Bool(_) => String::new(),
    }
}

/// Indents valid JSON, and leaves any other text as it is.
fn indented(text: &str) -> String {
    match serde_json::from_str::<Value>(text) {
        Ok(_) => visible(&json(text.as_bytes())),
        Err(_) => visible(text),
    }
}

fn call(key: &str, function: &Value) -> Turn {
    let arguments = match &function["arguments"] {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    };
    let heading = vec![
        state("queued"),
        Span::Text("mono name", visible(&excerpt(&content(&function["name"]), 64))),
        Span::Text("mono quiet", visible(&excerpt(&arguments, 80))),
    ];
    Turn {
        folded: vec![("Arguments", indented(&arguments))],
        ..message(key, "call", heading, "")
    }
}

/// Updates a call with an entry that belongs to it.
fn advance(call: &mut Turn, entry: &TapeEntry) {
    call.heading[0] = match entry.kind.as_str() {
        "approval" => state("awaiting_approval"),
        "tool_result" => {
            call.folded.push(("Result", indented(&entry.text)));
            let first = entry.text.split(':').next().unwrap_or_default();
            state(if FAILURES.contains(&first) {
                first
            } else {
                "completed"
            })
        }
        kind => {
            call.work = vec![link(
                format!("{kind}s/{}", entry.work_id),
                &format!("Show {kind}"),
            )];
            state("running")
        }
    };
}

pub(super) fn turns(task: &TaskInfo, entries: &[TapeEntry]) -> Vec<Turn> {
    let (mut turns, mut open, mut has_driver) = (Vec::<Turn>::new(), VecDeque::new(), false);
    for entry in entries {
        let (key, at) = (format!("t{}", entry.number), time(entry.at_ms));
        match entry.kind.as_str() {
            "instructions" => turns.push(fold(&key, "Instructions", &entry.text)),
            "continued" => turns.push(fold(&key, "Continues", &entry.text)),
            "scheduled" => turns.push(fold(&key, "Scheduled", &entry.text)),
            "prompt" => turns.push(message(
                &key,
                "prompt",
                vec![strong(&task.owner), at],
                &entry.text,
            )),
            "model_answer" => {
                let answer: Value = serde_json::from_str(&entry.text).unwrap_or_default();
                let said = content(&answer["content"]);
                turns.push(message(&key, "answer", vec![strong(&task.model), at], &said));
                for (place, one) in answer["tool_calls"].as_array().into_iter().flatten().enumerate() {
                    open.push_back(turns.len());
                    turns.push(call(&format!("{key}-{place}"), &one["function"]));
                }
            }
            "approval" | "job" | "run" | "tool_result" if !open.is_empty() => {
                advance(&mut turns[open[0]], entry);
                if entry.kind == "tool_result" {
                    open.pop_front();
                }
            }
            "claimed" if has_driver => {
                turns.push(remark(
                    &key,
                    vec![quiet(format!("{} took over the task", entry.text)), at],
                ));
            }
            "claimed" => has_driver = true,
            "model_call" => {}
            // The entry repeats the model's last message.
            "succeeded" => turns.push(remark(&key, vec![state("succeeded"), at])),
            "model_error" => {
                let failed = Span::State("warn", "the model call failed".to_owned());
                turns.push(message(&key, "remark", vec![failed, at], &entry.text));
            }
            kind => turns.push(message(&key, "remark", vec![state(kind), at], &entry.text)),
        }
    }
    if task.ended_at_ms != 0 {
        for place in open {
            turns[place].heading[0] = state("not_finished");
        }
    } else if open.is_empty() {
        let waiting = Span::State("busy", visible(&format!("waiting for {}…", task.model)));
        turns.push(remark("waiting", vec![waiting]));
    }
    turns
}

/// Two turns for an earlier task of the conversation: the start of its prompt, and the start of its last entry.
pub(super) fn summary(task: &TaskInfo, last: Option<&TapeEntry>) -> [Turn; 2] {
    const SHOWN: usize = 600;
    let page = link(format!("tasks/{}", task.id), "Show task");
    let asked = vec![strong(&task.owner), time(task.created_at_ms), page];
    let ended = quiet(spaced(&task.state)).when(task.state != "succeeded");
    let whole = last.map_or("", |entry| entry.text.as_str());
    let start = &whole[..whole.floor_char_boundary(SHOWN)];
    let outcome = format!("{start}{}", if start.len() < whole.len() { "…" } else { "" });
    [
        message(&task.id, "prompt", asked, &task.title),
        message(
            &format!("{}-end", task.id),
            "answer",
            vec![strong(&task.model), ended],
            &outcome,
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_belong_to_the_calls_of_a_message_in_order() {
        let answer =
            r#"{"content":[{"text":"two"}],"tool_calls":[{"function":{"name":"a","arguments":"{"}},7,{}]}"#;
        let entries = [
            ("model_answer", answer),
            ("tool_result", "refused: no JSON"),
            ("job", "{}"),
            ("tool_result", r#""failed: only text""#),
            ("cancelled", "by ann"),
        ];
        let entries = entries.map(|(kind, text)| TapeEntry {
            kind: kind.to_owned(),
            text: text.to_owned(),
            ..TapeEntry::default()
        });
        let task = TaskInfo {
            ended_at_ms: 1,
            ..TaskInfo::default()
        };
        let turns = turns(&task, &entries);
        let states = turns.iter().filter_map(|turn| match &turn.heading[0] {
            Span::State(_, word) => Some((word.as_str(), turn.work.len())),
            _ => None,
        });
        let wanted = [
            ("refused", 0),
            ("completed", 1),
            ("not finished", 0),
            ("cancelled", 0),
        ];
        assert_eq!(
            (turns[0].text.as_str(), Vec::from_iter(states)),
            ("two", wanted.into())
        );
    }
}
