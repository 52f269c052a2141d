//! Chooses a task's next step as a pure function of its tape (event history), so that any replica can resume it.

use std::collections::VecDeque;

use palyra_openai::{items, text, text_of};
use palyra_state::Digest;
use palyra_state::schedules::Target;
use palyra_state::tasks::{Entry, Kind, MemoryWrite, Spec, Tool};
use serde_json::{Value, json};

use super::memory;
use crate::base::json;

/// The maximum length of a function name in the OpenAI API, in bytes.
const NAME_MAX: usize = 64;

/// An entry for the task's history (tape) that is not committed yet.
#[derive(Debug, PartialEq)]
pub(super) struct Step {
    pub(super) kind: Kind,
    pub(super) tool: String,
    pub(super) text: String,
    /// A change to memory that takes effect with the entry.
    pub(super) write: Option<Box<MemoryWrite>>,
}

impl Step {
    pub(super) fn new(kind: Kind, tool: &str, text: impl Into<String>) -> Step {
        Step {
            kind,
            tool: tool.to_owned(),
            text: text.into(),
            write: None,
        }
    }
}

/// What the driver does next.
#[derive(Debug, PartialEq)]
pub(super) enum Next {
    Record(Step),
    /// Sends this chat to the model.
    Ask(Value),
    /// Waits until a run is approved or denied, then records the step that starts it.
    AwaitApproval(Step),
    /// Waits for the job or run of this tool.
    AwaitResult(String),
    /// Searches the task's memory for this query, and records at most this many items.
    Recall(String, u32),
}

/// A form of `name` that every provider accepts for a function: at most 64 letters, digits, `-` and `_`, beginning with
/// a letter or `_`.
pub(super) fn function_name(name: &str) -> String {
    let mut valid = name.replace(|one: char| !one.is_ascii_alphanumeric() && one != '-', "_");
    if !valid.starts_with(|one: char| one.is_ascii_alphabetic() || one == '_') {
        valid.insert(0, '_');
    }
    if valid.len() > NAME_MAX {
        let digest = Digest::of(name.as_bytes()).to_string();
        valid = format!("{valid:.55}_{digest:.8}");
    }
    valid
}

/// Returns a tool call's arguments as JSON input for a program, or an error message if they are invalid.
fn arguments_of(function: &Value) -> Result<&str, String> {
    let given = Some(text(&function["arguments"]).trim()).filter(|given| !given.is_empty());
    let given = given.unwrap_or("{}");
    palyra_host::json::parse(given.as_bytes())
        .map_err(|cause| format!("the arguments are no JSON: {cause}"))?;
    json::check("arguments", given.as_bytes()).map_err(|error| error.to_string())?;
    Ok(given)
}

/// Repairs a model's message for use in the chat history. Providers reject a history with an invalid function name or
/// non-object arguments, even if their own model produced them. The stored message is not changed.
fn for_history(mut message: Value) -> Value {
    let calls = message.get_mut("tool_calls").and_then(Value::as_array_mut);
    for call in calls.into_iter().flatten().filter_map(Value::as_object_mut) {
        let function = call.entry("function").or_insert(Value::Null);
        let arguments = match arguments_of(function) {
            Ok(object) if object.starts_with('{') => object.to_owned(),
            Ok(other) => format!(r#"{{"input":{other}}}"#),
            Err(_) => "{}".to_owned(),
        };
        if !function.is_object() {
            *function = json!({});
        }
        function["name"] = function_name(text(&function["name"])).into();
        function["arguments"] = arguments.into();
    }
    message
}

/// Rebuilds the chat messages from a task's tape, and returns them with the tool calls that have no result yet.
/// `earlier` holds the messages of the conversation that the task continues.
pub(super) fn conversation(earlier: &[Value], tape: &[Entry]) -> (Vec<Value>, VecDeque<Value>) {
    let (mut messages, mut pending) = (Vec::<Value>::new(), VecDeque::<Value>::new());
    for entry in tape {
        let message = match entry.kind() {
            Kind::Continued => {
                messages.extend_from_slice(earlier);
                continue;
            }
            Kind::Scheduled => {
                let prompt = messages.pop().unwrap_or_default();
                json!({"role": "user", "content": format!("{}\n\n{}", text(&prompt["content"]), entry.text)})
            }
            Kind::Instructions => json!({"role": "system", "content": entry.text}),
            Kind::Prompt => json!({"role": "user", "content": entry.text}),
            Kind::ModelAnswer => {
                let message: Value = serde_json::from_str(&entry.text).unwrap_or_default();
                pending = items(&message["tool_calls"]).iter().cloned().collect();
                for_history(message)
            }
            Kind::ToolResult => {
                let call = pending.pop_front().unwrap_or_default();
                // Some providers refuse an empty message.
                let content = if entry.text.trim().is_empty() {
                    "(no output)"
                } else {
                    &entry.text
                };
                json!({"role": "tool", "tool_call_id": call["id"], "content": content})
            }
            _ => continue,
        };
        messages.push(message);
    }
    (messages, pending)
}

pub(super) fn next(model: &str, spec: &Spec, earlier: &[Value], tape: &[Entry]) -> Next {
    let (messages, pending) = conversation(earlier, tape);
    let last = tape
        .iter()
        .rfind(|entry| entry.kind() != Kind::Claimed)
        .cloned()
        .unwrap_or_default();
    let turns = tape
        .iter()
        .filter(|entry| matches!(entry.kind(), Kind::ModelAnswer | Kind::ModelError))
        .count();
    Next::Record(match (last.kind(), pending.front()) {
        (Kind::Approval, _) => return Next::AwaitApproval(Step::new(Kind::Run, &last.tool, last.text)),
        (Kind::Job, _) if palyra_fault::planted("job-started-again") && tape.last() != Some(&last) => {
            Step::new(Kind::ModelError, "", "the job was lost with its driver")
        }
        (Kind::Job | Kind::Run, _) => return Next::AwaitResult(last.tool),
        // Send the call only if it is the last entry. Otherwise a previous driver began it, and it is recorded again.
        (Kind::ModelCall, _) if tape.last() == Some(&last) => return Next::Ask(chat(model, spec, &messages)),
        (Kind::ModelAnswer, None) => Step::new(
            Kind::Succeeded,
            "",
            messages
                .last()
                .map(|answer| text_of(&answer["content"]))
                .unwrap_or_default(),
        ),
        // Fail instead of calling a tool whose result the model would never see.
        (kind, _) if turns >= spec.max_turns as usize => {
            let cause = match kind {
                Kind::ModelError => format!("the last call failed: {}", last.text),
                _ => "it still calls tools; raise --max-turns".to_owned(),
            };
            Step::new(
                Kind::Failed,
                "",
                format!("the model has no answer after {turns} turns: {cause}"),
            )
        }
        (_, Some(call)) => return begin(spec, &call["function"]),
        (_, None) => Step::new(Kind::ModelCall, "", model),
    })
}

fn chat(model: &str, spec: &Spec, messages: &[Value]) -> Value {
    let declared = |tool: &Tool| {
        let schema = serde_json::from_str(&tool.schema)
            .unwrap_or_else(|_| json!({"type": "object", "properties": {}}));
        let description = schema["description"].as_str().unwrap_or(&tool.description);
        json!({"type": "function", "function": {"name": tool.name, "description": description, "parameters": schema}})
    };
    let mut body = json!({"model": model, "messages": messages});
    if spec.functions().next().is_some() {
        let functions = spec.memory.iter().flat_map(|it| it.functions());
        let built_in: Vec<_> = functions.map(|name| memory::tool(name)).collect();
        body["tools"] = spec.tools.iter().chain(&built_in).map(declared).collect();
    }
    body
}

fn begin(spec: &Spec, function: &Value) -> Next {
    // The model may omit the leading `_` that `function_name` adds to names that start with a digit.
    let called = text(&function["name"]);
    let named = |wanted: &str| spec.functions().find(|name| *name == wanted);
    let Some(name) = named(called).or_else(|| named(&format!("_{called}"))) else {
        let names: Vec<_> = spec.functions().collect();
        let offered = match names.as_slice() {
            [] => "this task has no tools".to_owned(),
            _ => format!("the tools are: {}", names.join(", ")),
        };
        let refusal = format!("refused: there is no such tool: \"{called:.100}\"; {offered}");
        return Next::Record(Step::new(Kind::ToolResult, "", refusal));
    };
    let tool = spec.tools.iter().find(|tool| tool.name == name);
    let begun = arguments_of(function).and_then(|arguments| match tool.map(|tool| &tool.target) {
        None => memory::begin(name, arguments),
        Some(Some(Target::Job(_))) => Ok(Next::Record(Step::new(Kind::Job, name, arguments))),
        Some(_) => Ok(Next::Record(Step::new(Kind::Approval, name, arguments))),
    });
    begun.unwrap_or_else(|cause| {
        // Quote the invalid arguments in the error, because they are removed from the chat history.
        let given = text(&function["arguments"]);
        let refusal = format!("refused: {cause}; they began with: {given:.200}");
        Next::Record(Step::new(Kind::ToolResult, name, refusal))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(max_turns: u32, entries: &[(Kind, &str)]) -> Next {
        let tool = Tool {
            name: "t".to_owned(),
            target: Some(Target::Job(Default::default())),
            ..Tool::default()
        };
        let entry = |(kind, text): &(Kind, &str)| Entry {
            kind: (*kind).into(),
            text: (*text).to_owned(),
            ..Entry::default()
        };
        next(
            "m",
            &Spec {
                tools: vec![tool],
                max_turns,
                ..Spec::default()
            },
            &[],
            &entries.iter().map(entry).collect::<Vec<_>>(),
        )
    }

    #[test]
    fn tool_calls_in_one_model_response_run_in_order() {
        let calls = ["1", "2"].map(|id| json!({"id": id, "function": {"name": "t", "arguments": id}}));
        let answer = json!({ "tool_calls": calls }).to_string();
        let mut tape = vec![
            (Kind::ModelCall, ""),
            (Kind::ModelAnswer, answer.as_str()),
            (Kind::ToolResult, "one"),
        ];
        assert_eq!(after(9, &tape), Next::Record(Step::new(Kind::Job, "t", "2")));
        assert!(matches!(
            after(1, &tape),
            Next::Record(Step {
                kind: Kind::Failed,
                ..
            })
        ));
        tape.extend([(Kind::ToolResult, "two"), (Kind::ModelCall, "")]);
        let Next::Ask(chat) = after(9, &tape) else {
            panic!("the model is not asked")
        };
        assert_eq!(
            chat["messages"][2],
            json!({"role": "tool", "tool_call_id": "2", "content": "two"})
        );
    }

    #[test]
    fn resumed_task_repeats_a_pending_model_call_but_not_a_job() {
        let claimed_after = |kind| after(1, &[(kind, ""), (Kind::Claimed, "")]);
        assert_eq!(
            claimed_after(Kind::ModelCall),
            Next::Record(Step::new(Kind::ModelCall, "", "m"))
        );
        assert_eq!(claimed_after(Kind::Job), Next::AwaitResult(String::new()));
    }
}
