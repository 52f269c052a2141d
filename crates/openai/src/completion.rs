//! [`Completion`] assembles a chat completion from its chunks, and normalises malformed tool calls.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::join::Joined;
use crate::message::flatten_content;
use crate::{Ending, is_blank, objects, take, text};

#[derive(Debug, Default)]
pub(crate) struct Completion {
    fields: Map<String, Value>,
    choices: BTreeMap<u64, Choice>,
}

#[derive(Debug, Default)]
struct Choice {
    fields: Map<String, Value>,
    message: Joined,
    logprobs: Joined,
    /// The tool calls, each with the index that the provider assigned.
    calls: Vec<(Value, Joined)>,
}

impl Completion {
    /// Adds a chunk to the completion, and rewrites the chunk into the form that clients expect.
    pub(crate) fn add(&mut self, chunk: &mut Value) {
        let id = text(&chunk["id"]).trim_start_matches("chatcmpl-").to_owned();
        for choice in objects(chunk.get_mut("choices")) {
            let index = choice["index"].as_u64().unwrap_or(0);
            choice["index"] = index.into();
            self.choices
                .entry(index)
                .or_default()
                .add(choice, &format!("call_{id}{index}"));
        }
        keep_newest(&mut self.fields, chunk, "choices");
    }

    pub(crate) fn choices(&self) -> u64 {
        self.choices.len() as u64
    }

    /// The choices without a finish reason. A completion has at least one choice.
    pub(crate) fn unfinished(&self) -> Vec<u64> {
        let open = self
            .choices
            .iter()
            .filter(|(_, choice)| !choice.fields.contains_key("finish_reason"));
        open.map(|(index, _)| *index)
            .chain(self.choices.is_empty().then_some(0))
            .collect()
    }

    /// Whether a choice has ended at a token limit.
    pub(crate) fn has_reached_limit(&self) -> bool {
        let mut reasons = self
            .choices
            .values()
            .filter_map(|choice| choice.fields.get("finish_reason"));
        reasons.any(|reason| Ending::of(text(reason)) == Ending::Length)
    }

    pub(crate) fn whole(&self, usage: Value) -> Value {
        let mut whole = Value::Object(self.fields.clone());
        whole["object"] = "chat.completion".into();
        whole["choices"] = self.choices.values().map(Choice::whole).collect();
        whole["usage"] = usage;
        whole
    }
}

impl Choice {
    fn add(&mut self, choice: &mut Value, call_prefix: &str) {
        let mut delta = Some(take(choice, "delta"))
            .filter(Value::is_object)
            .unwrap_or_else(|| json!({}));
        if matches!(self.message, Joined::Empty) {
            delta["role"] = "assistant".into();
        } else {
            take(&mut delta, "role");
        }
        flatten_content(&mut delta);
        // Keep an earlier abnormal finish reason, because some gateways append `stop` to every stream.
        let earlier = self.fields.get("finish_reason");
        if earlier.is_some_and(|reason| Ending::of(text(reason)) != Ending::Complete) {
            choice["finish_reason"] = Value::Null;
        }
        let mut calls = take(&mut delta, "tool_calls");
        self.message.add("", &delta);
        let mut calls: Vec<_> = objects(Some(&mut calls))
            .map(|call| self.add_call(call.take(), call_prefix))
            .collect();
        if Ending::of(text(&choice["finish_reason"])) == Ending::Complete {
            self.fill_arguments(&mut calls);
        }
        if !calls.is_empty() {
            delta["tool_calls"] = calls.into();
        }
        choice["finish_reason"] = match text(&choice["finish_reason"]) {
            "" => Value::Null,
            "stop" if !self.calls.is_empty() => "tool_calls".into(),
            other => other.into(),
        };
        self.logprobs.add("", &choice["logprobs"]);
        keep_newest(&mut self.fields, choice, "logprobs");
        choice["delta"] = delta;
    }

    /// Sets empty tool call arguments to `{}`, also in `deltas`, because clients and providers parse them as JSON.
    fn fill_arguments(&mut self, deltas: &mut Vec<Value>) {
        let filling = json!({"function": {"arguments": "{}"}});
        for (at, (_, call)) in self.calls.iter_mut().enumerate() {
            if matches!(call.field("function").field("arguments"), Joined::Text { all, .. } if all.trim().is_empty())
            {
                call.add("", &filling);
                match deltas
                    .iter_mut()
                    .rfind(|delta| delta["index"] == at && delta["function"].is_object())
                {
                    Some(delta) => delta["function"]["arguments"] = "{}".into(),
                    None => deltas.push(json!({"index": at, "function": filling["function"]})),
                }
            }
        }
    }

    /// Adds a tool call delta. Clients concatenate all strings, so only the first delta may have the id, type and name.
    fn add_call(&mut self, mut call: Value, prefix: &str) -> Value {
        let (index, id, kind) = (
            take(&mut call, "index"),
            take(&mut call, "id"),
            take(&mut call, "type"),
        );
        let is_named = !text(&call["function"]["name"]).is_empty();
        // Some providers use one index, or none, for all calls. A new id or a function name then starts a new call.
        let begins_another = |known: &Joined| {
            is_named
                && if text(&id).is_empty() {
                    index.is_null()
                } else {
                    known.field("id").text() != text(&id)
                }
        };
        let found = self
            .calls
            .iter()
            .rposition(|(given, known)| *given == index && !begins_another(known));
        let at = found.unwrap_or(self.calls.len());
        if found.is_none() {
            call["id"] = if text(&id).is_empty() {
                format!("{prefix}_{at}").into()
            } else {
                id
            };
            call["type"] = if text(&kind).is_empty() {
                "function".into()
            } else {
                kind
            };
            self.calls.push((index, Joined::Empty));
        }
        if let Some(function) = call.get_mut("function").filter(|function| function.is_object()) {
            if !is_named || function["name"] == self.calls[at].1.field("function").field("name").text() {
                take(function, "name");
            }
            function["arguments"] = match function["arguments"].take() {
                Value::Null => "".into(),
                written @ Value::String(_) => written,
                parsed => parsed.to_string().into(),
            };
        }
        self.calls[at].1.add("", &call);
        call["index"] = at.into();
        call
    }

    fn whole(&self) -> Value {
        let (mut whole, mut message) = (Value::Object(self.fields.clone()), self.message.to_value());
        // Remove `channel`: Groq sends this field in deltas, but rejects it in the messages of a request.
        take(&mut message, "channel");
        message["content"] = message["content"].take();
        if !self.calls.is_empty() {
            message["tool_calls"] = self.calls.iter().map(|(_, call)| call.to_value()).collect();
        }
        whole["message"] = message;
        whole["logprobs"] = self.logprobs.to_value();
        whole
    }
}

fn keep_newest(kept: &mut Map<String, Value>, object: &Value, except: &str) {
    for (name, value) in object.as_object().into_iter().flatten() {
        if name != except && !value.is_null() && !(is_blank(value) && kept.contains_key(name)) {
            kept.insert(name.clone(), value.clone());
        }
    }
}
