//! The deltas of a chat as the items and events of a response.

use serde_json::{Value, json};

use crate::{Request, items, text};

#[derive(Debug)]
pub(crate) struct Response {
    body: Value,
    call_id: String,
    /// The index of each item's tool call; none for the message.
    sources: Vec<Option<u64>>,
    output: Vec<Value>,
    sequence: u64,
    events: String,
}

fn part(text: &str) -> Value {
    json!({"type": "output_text", "text": text, "annotations": []})
}

fn written(message: &Value) -> String {
    [text(&message["content"]), text(&message["refusal"])].concat()
}

impl Response {
    pub(crate) fn new(request: &Request, call_id: &str, created: u64) -> Response {
        let mut body = json!({
            "id": format!("resp_{call_id}"), "object": "response", "created_at": created, "model": request.model,
            "status": "in_progress", "output": [], "error": null, "incomplete_details": null,
        });
        for (name, value) in request.settings.as_object().into_iter().flatten() {
            body[name] = value.clone();
        }
        Response {
            body,
            call_id: call_id.to_owned(),
            sources: Vec::new(),
            output: Vec::new(),
            sequence: 0,
            events: String::new(),
        }
    }

    fn emit(&mut self, kind: &str, mut event: Value) {
        event["type"] = format!("response.{kind}").into();
        event["sequence_number"] = self.sequence.into();
        self.sequence += 1;
        self.events += &format!("event: response.{kind}\ndata: {event}\n\n");
    }

    fn emit_about(&mut self, at: usize, kind: &str, mut event: Value) {
        event["output_index"] = at.into();
        event["item_id"] = self.output[at]["id"].clone();
        self.emit(kind, event);
    }

    /// The place of the item for a tool call, or for the message when `call` is null. A new item is announced.
    fn place(&mut self, call: &Value) -> usize {
        let (source, at) = (call["index"].as_u64(), self.output.len());
        if let Some(known) = self.sources.iter().position(|known| *known == source) {
            return known;
        }
        let (prefix, mut item) = if source.is_some() {
            let (id, name) = (&call["id"], &call["function"]["name"]);
            (
                "fc",
                json!({"type": "function_call", "call_id": id, "name": name, "arguments": ""}),
            )
        } else {
            (
                "msg",
                json!({"type": "message", "role": "assistant", "content": []}),
            )
        };
        item["id"] = format!("{prefix}_{}_{at}", self.call_id).into();
        item["status"] = "in_progress".into();
        self.emit("output_item.added", json!({"output_index": at, "item": item}));
        self.sources.push(source);
        self.output.push(item);
        if source.is_none() {
            self.emit_about(
                at,
                "content_part.added",
                json!({"content_index": 0, "part": part("")}),
            );
        }
        at
    }

    /// The events for a repaired delta.
    pub(crate) fn add(&mut self, delta: &Value) -> String {
        if self.sequence == 0 {
            for kind in ["created", "in_progress"] {
                self.emit(kind, json!({"response": self.body}));
            }
        }
        let more = written(delta);
        if !more.is_empty() {
            let at = self.place(&Value::Null);
            self.emit_about(
                at,
                "output_text.delta",
                json!({"content_index": 0, "delta": more, "logprobs": []}),
            );
        }
        for call in items(&delta["tool_calls"]) {
            let at = self.place(call);
            self.emit_about(
                at,
                "function_call_arguments.delta",
                json!({"delta": text(&call["function"]["arguments"])}),
            );
        }
        std::mem::take(&mut self.events)
    }

    fn finish_item(&mut self, at: usize, message: &Value, status: &str) {
        if let Some(index) = self.sources[at] {
            let function = &message["tool_calls"][index as usize]["function"];
            for name in ["name", "arguments"] {
                self.output[at][name] = function[name].clone();
            }
            self.emit_about(
                at,
                "function_call_arguments.done",
                json!({"name": function["name"], "arguments": function["arguments"]}),
            );
        } else {
            let all = written(message);
            self.output[at]["content"] = json!([part(&all)]);
            self.emit_about(
                at,
                "output_text.done",
                json!({"content_index": 0, "text": all, "logprobs": []}),
            );
            self.emit_about(
                at,
                "content_part.done",
                json!({"content_index": 0, "part": part(&all)}),
            );
        }
        self.output[at]["status"] = status.into();
        self.emit(
            "output_item.done",
            json!({"output_index": at, "item": self.output[at]}),
        );
    }

    /// The last events and the response, for the whole completion.
    pub(crate) fn end(&mut self, completion: &Value) -> (String, Value) {
        let choice = &completion["choices"][0];
        let (status, details) = match text(&choice["finish_reason"]) {
            "length" => ("incomplete", json!({"reason": "max_output_tokens"})),
            "content_filter" => ("incomplete", json!({"reason": "content_filter"})),
            _ => ("completed", Value::Null),
        };
        for at in 0..self.output.len() {
            self.finish_item(at, &choice["message"], status);
        }
        let count = |path| {
            completion["usage"]
                .pointer(path)
                .and_then(Value::as_u64)
                .unwrap_or(0)
        };
        self.body["usage"] = json!({
            "input_tokens": count("/prompt_tokens"),
            "input_tokens_details": {"cached_tokens": count("/prompt_tokens_details/cached_tokens")},
            "output_tokens": count("/completion_tokens"),
            "output_tokens_details": {"reasoning_tokens": count("/completion_tokens_details/reasoning_tokens")},
            "total_tokens": count("/total_tokens"),
        });
        self.body["status"] = status.into();
        self.body["incomplete_details"] = details;
        if let Some(cause) = completion.get(crate::CUT) {
            self.body[crate::CUT] = cause.clone();
        }
        self.body["output"] = std::mem::take(&mut self.output).into();
        self.emit(status, json!({"response": self.body}));
        (std::mem::take(&mut self.events), self.body.take())
    }
}
