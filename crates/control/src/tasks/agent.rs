//! The agent loop as a function of the tape, so that any replica can go on where another has stopped.

use std::collections::VecDeque;

use palyra_openai::{items, text};
use palyra_state::limits;
use palyra_state::schedules::Target;
use palyra_state::tasks::{Entry, Kind, Spec, Tool};
use serde_json::{Value, json};

/// An entry that is to be recorded.
#[derive(Debug, PartialEq)]
pub(super) struct Step {
    pub(super) kind: Kind,
    pub(super) tool: String,
    pub(super) text: String,
}

impl Step {
    pub(super) fn new(kind: Kind, tool: &str, text: impl Into<String>) -> Step {
        Step {
            kind,
            tool: tool.to_owned(),
            text: text.into(),
        }
    }
}

/// What the driver does next.
#[derive(Debug, PartialEq)]
pub(super) enum Next {
    Record(Step),
    /// Sends this chat to the model.
    Ask(Value),
    /// Waits for the decision on a run, and records its start.
    AwaitApproval(Step),
    /// Waits for the job or run of this tool.
    AwaitResult(String),
}

/// The messages so far, and the tool calls that have no result yet.
fn conversation(tape: &[Entry]) -> (Vec<Value>, VecDeque<Value>) {
    let (mut messages, mut pending) = (Vec::new(), VecDeque::<Value>::new());
    for entry in tape {
        messages.push(match entry.kind() {
            Kind::Instructions => json!({"role": "system", "content": entry.text}),
            Kind::Prompt => json!({"role": "user", "content": entry.text}),
            Kind::ModelAnswer => {
                let message: Value = serde_json::from_str(&entry.text).unwrap_or_default();
                pending = items(&message["tool_calls"]).iter().cloned().collect();
                message
            }
            Kind::ToolResult => {
                let call = pending.pop_front().unwrap_or_default();
                json!({"role": "tool", "tool_call_id": call["id"], "content": entry.text})
            }
            _ => continue,
        });
    }
    (messages, pending)
}

pub(super) fn next(model: &str, spec: &Spec, tape: &[Entry]) -> Next {
    let (messages, pending) = conversation(tape);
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
        (Kind::Job | Kind::Run, _) => return Next::AwaitResult(last.tool),
        // A call before a claim was the earlier driver's, and is recorded and made again.
        (Kind::ModelCall, _) if tape.last() == Some(&last) => return Next::Ask(chat(model, spec, &messages)),
        (Kind::ModelAnswer, None) => Step::new(
            Kind::Succeeded,
            "",
            messages.last().map_or("", |answer| text(&answer["content"])),
        ),
        // No tool is called whose result the model would never see.
        _ if turns >= spec.max_turns as usize => Step::new(
            Kind::Failed,
            "",
            format!("the model has no answer after {turns} turns"),
        ),
        (_, Some(call)) => begin(spec, &call["function"]),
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
    if !spec.tools.is_empty() {
        body["tools"] = spec.tools.iter().map(declared).collect();
    }
    body
}

fn begin(spec: &Spec, function: &Value) -> Step {
    let Some(tool) = spec.tools.iter().find(|tool| function["name"] == tool.name) else {
        return Step::new(Kind::ToolResult, "", "refused: there is no such tool");
    };
    let arguments = Some(text(&function["arguments"]).trim())
        .filter(|given| !given.is_empty())
        .unwrap_or("{}");
    match (serde_json::from_str::<Value>(arguments), &tool.target) {
        (Err(cause), _) => Step::new(
            Kind::ToolResult,
            &tool.name,
            format!("refused: the arguments are no JSON: {cause}"),
        ),
        (_, Some(Target::Job(_))) => Step::new(Kind::Job, &tool.name, arguments),
        _ => Step::new(Kind::Approval, &tool.name, arguments),
    }
}

/// The entry for a completion. Half an answer must neither count as the result nor call a tool.
pub(super) fn answered(completion: &Value) -> Step {
    let choice = &completion["choices"][0];
    let message = choice["message"].to_string();
    let cause = match text(&choice["finish_reason"]) {
        "length" => format!(
            "the answer was cut: {}",
            completion[palyra_openai::CUT]
                .as_str()
                .unwrap_or("it is too long")
        ),
        "content_filter" => "the provider has withheld the answer".to_owned(),
        _ if message.len() > limits::TAPE_TEXT => {
            format!("the answer has more than {} bytes", limits::TAPE_TEXT)
        }
        _ => return Step::new(Kind::ModelAnswer, "", message),
    };
    Step::new(Kind::Failed, "", cause)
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
            &entries.iter().map(entry).collect::<Vec<_>>(),
        )
    }

    #[test]
    fn the_calls_of_one_answer_are_made_in_turn() {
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
    fn a_new_driver_repeats_a_model_call_and_no_job() {
        let claimed_after = |kind| after(1, &[(kind, ""), (Kind::Claimed, "")]);
        assert_eq!(
            claimed_after(Kind::ModelCall),
            Next::Record(Step::new(Kind::ModelCall, "", "m"))
        );
        assert_eq!(claimed_after(Kind::Job), Next::AwaitResult(String::new()));
    }
}
