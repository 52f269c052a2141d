//! Translates chat completion deltas to the items and events of the Responses API.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{carried, tools};
use crate::message::reasoning_of;
use crate::{Ending, Request, items, take, text};

/// The part of a chat message that an output item comes from.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Source {
    Reasoning,
    Text,
    Refusal,
    /// The tool call with this index.
    Call(usize),
    /// The image with this index.
    Image(usize),
}

#[derive(Debug)]
pub(crate) struct Response {
    body: Value,
    call_id: String,
    /// The output item template for each tool, keyed by the name sent to the provider.
    tools: BTreeMap<String, Value>,
    /// The source of each item in `output`.
    sources: Vec<Source>,
    output: Vec<Value>,
    /// The text of the reasoning so far.
    reasoning: String,
    sequence: u64,
    events: String,
}

/// Formats one stream event. The sequence number must be the last field, because `StreamEnd` reads it there.
pub(crate) fn event(kind: &str, mut fields: Value, sequence: u64) -> String {
    fields["type"] = kind.into();
    fields["sequence_number"] = sequence.into();
    format!("event: {kind}\ndata: {fields}\n\n")
}

/// The event and field names for one kind of text item.
struct TextEvents {
    /// The name of the item's field that lists its parts.
    list: &'static str,
    /// The prefix of the events about the part.
    part: &'static str,
    /// The prefix of the events about the text.
    text: &'static str,
    /// The type of the part.
    kind: &'static str,
    /// The name of the part's field that holds the text.
    field: &'static str,
}

impl TextEvents {
    fn of(source: Source) -> Option<TextEvents> {
        let (list, part, text, kind, field) = match source {
            Source::Reasoning => (
                "summary",
                "reasoning_summary_part",
                "reasoning_summary_text",
                "summary_text",
                "text",
            ),
            Source::Text => ("content", "content_part", "output_text", "output_text", "text"),
            Source::Refusal => ("content", "content_part", "refusal", "refusal", "refusal"),
            Source::Call(_) | Source::Image(_) => return None,
        };
        Some(TextEvents {
            list,
            part,
            text,
            kind,
            field,
        })
    }

    fn part(&self, all: &str, annotations: &[Value]) -> Value {
        let mut part = json!({"type": self.kind, self.field: all});
        if self.kind == "output_text" {
            part["annotations"] = annotations.iter().map(flattened).collect();
        }
        part
    }

    fn event(&self, name: &str, value: Value) -> Value {
        let mut event = json!({format!("{}_index", self.list): 0, name: value});
        if self.kind == "output_text" && name != "part" {
            event["logprobs"] = json!([]);
        }
        event
    }
}

/// Converts a chat annotation, whose fields are nested under its type, to the flat Responses form.
fn flattened(annotation: &Value) -> Value {
    let kind = text(&annotation["type"]);
    let mut flat = Some(&annotation[kind])
        .filter(|inner| inner.is_object())
        .unwrap_or(annotation)
        .clone();
    if flat.is_object() {
        flat["type"] = kind.into();
    }
    flat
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
        let tools = tools::all(&body["tools"]).map(|(namespace, tool)| {
            let mut item = if tool["type"] == "custom" {
                json!({"type": "custom_tool_call", "name": tool["name"], "input": ""})
            } else {
                json!({"type": "function_call", "name": tool["name"], "arguments": ""})
            };
            if !namespace.is_null() {
                item["namespace"] = namespace["name"].clone();
            }
            (tools::function_name(&namespace["name"], &tool["name"]), item)
        });
        Response {
            tools: tools.collect(),
            reasoning: String::new(),
            body,
            call_id: call_id.to_owned(),
            sources: Vec::new(),
            output: Vec::new(),
            sequence: 0,
            events: String::new(),
        }
    }

    fn emit(&mut self, kind: &str, fields: Value) {
        self.events += &event(&format!("response.{kind}"), fields, self.sequence);
        self.sequence += 1;
    }

    fn emit_about(&mut self, at: usize, kind: &str, mut event: Value) {
        event["output_index"] = at.into();
        event["item_id"] = self.output[at]["id"].clone();
        self.emit(kind, event);
    }

    fn call_item(&self, call: &Value) -> Value {
        let name = text(&call["function"]["name"]);
        let unknown = || json!({"type": "function_call", "name": name, "arguments": ""});
        let mut item = self.tools.get(name).cloned().unwrap_or_else(unknown);
        item["call_id"] = call["id"].clone();
        item
    }

    /// Returns the index of the output item for `source`, creating it and emitting its event if it is new.
    fn place(&mut self, source: Source, call: &Value) -> usize {
        if let Some(known) = self.sources.iter().position(|known| *known == source) {
            return known;
        }
        let (prefix, mut item) = match source {
            Source::Reasoning => ("rs", json!({"type": "reasoning", "summary": []})),
            Source::Text | Source::Refusal => (
                "msg",
                json!({"type": "message", "role": "assistant", "content": []}),
            ),
            Source::Call(_) => ("fc", self.call_item(call)),
            Source::Image(_) => ("ig", json!({"type": "image_generation_call", "result": null})),
        };
        let at = self.output.len();
        item["id"] = format!("{prefix}_{}_{at}", self.call_id).into();
        item["status"] = "in_progress".into();
        self.emit("output_item.added", json!({"output_index": at, "item": item}));
        self.sources.push(source);
        self.output.push(item);
        at
    }

    fn add_text(&mut self, source: Source, more: &str) {
        let Some(names) = TextEvents::of(source).filter(|_| !more.is_empty()) else {
            return;
        };
        let at = self.place(source, &Value::Null);
        if items(&self.output[at][names.list]).is_empty() {
            let part = names.part("", &[]);
            self.output[at][names.list] = json!([part]);
            self.emit_about(at, &format!("{}.added", names.part), names.event("part", part));
        }
        self.emit_about(
            at,
            &format!("{}.delta", names.text),
            names.event("delta", more.into()),
        );
    }

    /// Returns the events for a normalised chat delta.
    pub(crate) fn add(&mut self, delta: &Value) -> String {
        if self.sequence == 0 {
            for kind in ["created", "in_progress"] {
                self.emit(kind, json!({"response": self.body}));
            }
        }
        if carried::is_needed(delta) {
            self.place(Source::Reasoning, &Value::Null);
        }
        let reasoning = reasoning_of(delta);
        self.add_text(Source::Reasoning, &reasoning);
        self.reasoning += &reasoning;
        self.add_text(Source::Text, text(&delta["content"]));
        self.add_text(Source::Refusal, text(&delta["refusal"]));
        for call in items(&delta["tool_calls"]) {
            let at = self.place(Source::Call(call["index"].as_u64().unwrap_or(0) as usize), call);
            // The input of a custom tool is inside the arguments' JSON, so it is known only at the end.
            if self.output[at]["type"] == "function_call" {
                let more = text(&call["function"]["arguments"]);
                self.emit_about(at, "function_call_arguments.delta", json!({"delta": more}));
            }
        }
        std::mem::take(&mut self.events)
    }

    fn finish_call(&mut self, at: usize, call: &Value) {
        // Rebuild the item, because the function name may have arrived in several deltas.
        let id = take(&mut self.output[at], "id");
        self.output[at] = self.call_item(call);
        self.output[at]["id"] = id;
        let arguments = text(&call["function"]["arguments"]);
        if self.output[at]["type"] == "function_call" {
            self.output[at]["arguments"] = arguments.into();
            let done = json!({"name": self.output[at]["name"], "arguments": arguments});
            return self.emit_about(at, "function_call_arguments.done", done);
        }
        let parsed: Value = serde_json::from_str(arguments).unwrap_or_default();
        let input = parsed["input"].as_str().unwrap_or(arguments);
        self.output[at]["input"] = input.into();
        self.emit_about(at, "custom_tool_call_input.delta", json!({"delta": input}));
        self.emit_about(at, "custom_tool_call_input.done", json!({"input": input}));
    }

    fn finish_text(&mut self, at: usize, all: &str, annotations: &[Value]) {
        let Some(names) = TextEvents::of(self.sources[at]).filter(|_| !all.is_empty()) else {
            return;
        };
        let part = names.part(all, annotations);
        self.output[at][names.list] = json!([part]);
        self.emit_about(
            at,
            &format!("{}.done", names.text),
            names.event(names.field, all.into()),
        );
        self.emit_about(at, &format!("{}.done", names.part), names.event("part", part));
    }

    fn finish_item(&mut self, at: usize, message: &Value, status: &str) {
        match self.sources[at] {
            Source::Reasoning => {
                self.output[at]["encrypted_content"] = carried::encode(message).into();
                let all = std::mem::take(&mut self.reasoning);
                self.finish_text(at, &all, &[]);
            }
            Source::Text => self.finish_text(at, text(&message["content"]), items(&message["annotations"])),
            Source::Refusal => self.finish_text(at, text(&message["refusal"]), &[]),
            Source::Call(index) => self.finish_call(at, &message["tool_calls"][index]),
            Source::Image(index) => {
                let url = text(&message["images"][index]["image_url"]["url"]);
                let (format, data) = url.split_once(";base64,").unwrap_or(("", url));
                self.output[at]["result"] = data.into();
                self.output[at]["output_format"] = format.strip_prefix("data:image/").into();
            }
        }
        self.output[at]["status"] = status.into();
        self.emit(
            "output_item.done",
            json!({"output_index": at, "item": self.output[at]}),
        );
    }

    /// Returns the final events and the response object for a finished completion.
    pub(crate) fn end(&mut self, completion: &Value) -> (String, Value) {
        let choice = &completion["choices"][0];
        let reason = crate::finish_reason(completion);
        let (status, details) = match Ending::of(reason) {
            Ending::Complete => ("completed", Value::Null),
            Ending::Length => ("incomplete", json!({"reason": "max_output_tokens"})),
            Ending::Filtered => ("incomplete", json!({"reason": "content_filter"})),
            Ending::Failed => {
                let message = format!("the provider ended the answer with the reason `{reason}`");
                self.body["error"] = json!({"code": "server_error", "message": message});
                ("failed", Value::Null)
            }
        };
        for index in 0..items(&choice["message"]["images"]).len() {
            self.place(Source::Image(index), &Value::Null);
        }
        let item_status = if status == "completed" {
            status
        } else {
            "incomplete"
        };
        for at in 0..self.output.len() {
            self.finish_item(at, &choice["message"], item_status);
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
