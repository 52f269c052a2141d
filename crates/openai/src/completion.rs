//! A chat completion that grows from its chunks, and the repair of the chunks' tool calls.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::{objects, take, text};

/// Fields of a delta that providers repeat, and that are not joined like its texts.
pub(crate) const LABELS: [&str; 3] = ["role", "id", "type"];

#[derive(Debug, Default)]
pub(crate) struct Completion {
    fields: Map<String, Value>,
    choices: BTreeMap<u64, Choice>,
}

#[derive(Debug, Default)]
struct Choice {
    fields: Map<String, Value>,
    message: Value,
    logprobs: Value,
    /// Each call with the index that the provider gave it.
    calls: Vec<(Value, Value)>,
}

impl Completion {
    /// Takes a chunk in, and leaves it as clients expect it.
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
        if self.message.is_null() {
            delta["role"] = "assistant".into();
        } else {
            take(&mut delta, "role");
        }
        let mut calls = take(&mut delta, "tool_calls");
        join(&mut self.message, &delta);
        let calls: Vec<_> = objects(Some(&mut calls))
            .map(|call| self.add_call(call.take(), call_prefix))
            .collect();
        if !calls.is_empty() {
            delta["tool_calls"] = calls.into();
        }
        choice["finish_reason"] = match text(&choice["finish_reason"]) {
            "" => Value::Null,
            "stop" if !self.calls.is_empty() => "tool_calls".into(),
            other => other.into(),
        };
        join(&mut self.logprobs, &choice["logprobs"]);
        keep_newest(&mut self.fields, choice, "logprobs");
        choice["delta"] = delta;
    }

    /// Clients join every text of a call, so only its first delta may have the id, the type and the name.
    fn add_call(&mut self, mut call: Value, prefix: &str) -> Value {
        let (index, id, kind) = (
            take(&mut call, "index"),
            take(&mut call, "id"),
            take(&mut call, "type"),
        );
        let is_named = !text(&call["function"]["name"]).is_empty();
        // Some providers give all calls one index or none, and tell them apart by id or by their naming a function.
        let begins_another = |known: &Value| {
            is_named
                && if text(&id).is_empty() {
                    index.is_null()
                } else {
                    known["id"] != id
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
            self.calls.push((index, Value::Null));
        }
        if let Some(function) = call.get_mut("function").filter(|function| function.is_object()) {
            if !is_named || function["name"] == self.calls[at].1["function"]["name"] {
                take(function, "name");
            }
            function["arguments"] = match function["arguments"].take() {
                Value::Null => "".into(),
                written @ Value::String(_) => written,
                parsed => parsed.to_string().into(),
            };
        }
        join(&mut self.calls[at].1, &call);
        call["index"] = at.into();
        call
    }

    fn whole(&self) -> Value {
        let (mut whole, mut message) = (Value::Object(self.fields.clone()), json!({"content": null}));
        join(&mut message, &self.message);
        if !self.calls.is_empty() {
            message["tool_calls"] = self.calls.iter().map(|(_, call)| call.clone()).collect();
        }
        whole["message"] = message;
        whole["logprobs"] = self.logprobs.clone();
        whole
    }
}

fn keep_newest(kept: &mut Map<String, Value>, object: &Value, except: &str) {
    let given = object
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, value)| *name != except && !value.is_null());
    kept.extend(given.map(|(name, value)| (name.clone(), value.clone())));
}

fn join(whole: &mut Value, delta: &Value) {
    match (whole, delta) {
        (_, Value::Null) => {}
        (Value::String(whole), Value::String(more)) => whole.push_str(more),
        (Value::Array(whole), Value::Array(more)) => whole.extend_from_slice(more),
        (Value::Object(whole), Value::Object(more)) => {
            for (name, value) in more {
                let known = whole.entry(name).or_insert(Value::Null);
                if known.is_null() || !LABELS.contains(&name.as_str()) {
                    join(known, value);
                }
            }
        }
        (whole, delta) => *whole = delta.clone(),
    }
}
