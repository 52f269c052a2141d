//! Converts the `input` of a Responses request to chat messages.
//!
//! A chat has stricter rules than a list of items: one system message at the start, one assistant message per turn, and
//! only text in a tool's result.

use serde_json::{Map, Value, json};

use super::{carried, tools, unsupported};
use crate::{ApiError, is_blank, items, push, take, text};

#[derive(Default)]
struct History {
    system: Vec<Value>,
    messages: Vec<Value>,
    /// Images and files from tool results. They are sent in a user message after the last result.
    attachments: Vec<Value>,
    /// The extra fields of each tool call, by id, as decoded from `encrypted_content`.
    calls: Map<String, Value>,
}

pub(super) fn messages(instructions: &Value, input: &Value) -> Result<Vec<Value>, ApiError> {
    let mut history = History {
        system: parts(instructions)?,
        ..History::default()
    };
    if input.is_string() {
        history.messages.push(json!({"role": "user", "content": input}));
    }
    items(input).iter().try_for_each(|item| history.add(item))?;
    history.flush_attachments();
    let History {
        system,
        mut messages,
        calls,
        ..
    } = history;
    // Drop assistant messages that have only reasoning, such as those from a truncated response.
    messages
        .retain(|it| it["role"] != "assistant" || !(it["content"].is_null() && it["tool_calls"].is_null()));
    for call in messages
        .iter_mut()
        .flat_map(|message| crate::objects(message.get_mut("tool_calls")))
    {
        if let Some(fields) = calls.get(text(&call["id"])) {
            carried::restore(call, fields);
        }
    }
    if !system.is_empty() {
        let is_text = system.iter().all(|part| part["type"] == "text");
        let content = if is_text {
            joined(&system, "\n\n").into()
        } else {
            Value::from(system)
        };
        messages.insert(0, json!({"role": "system", "content": content}));
    }
    if messages.is_empty() {
        return Err(ApiError::invalid("`input` must be a non-empty string or list"));
    }
    Ok(messages)
}

impl History {
    fn add(&mut self, item: &Value) -> Result<(), ApiError> {
        let kind = match text(&item["type"]) {
            "" if item["role"].is_null() && item["id"].is_string() => "item_reference",
            "" => "message",
            kind => kind,
        };
        match (kind, text(&item["role"])) {
            ("message", "system" | "developer") => self.system.extend(parts(&item["content"])?),
            ("message", "assistant") => self.add_answer(parts(&item["content"])?),
            ("message", role) => {
                let given = &item["content"];
                let content = if given.is_array() {
                    parts(given)?.into()
                } else {
                    given.clone()
                };
                self.flush_attachments();
                self.messages.push(json!({"role": role, "content": content}));
            }
            ("function_call", _) => self.add_call(item, item["arguments"].as_str().unwrap_or_default()),
            ("custom_tool_call", _) => self.add_call(item, &json!({"input": item["input"]}).to_string()),
            ("function_call_output" | "custom_tool_call_output", _) => self.add_result(item)?,
            ("reasoning", _) => self.add_reasoning(item),
            ("image_generation_call", _) => {
                let format = item["output_format"].as_str().unwrap_or("png");
                let url = format!("data:image/{format};base64,{}", text(&item["result"]));
                self.add_answer(vec![json!({"type": "image_url", "image_url": {"url": url}})]);
            }
            // Ignore references to reasoning items, because most models can continue without their earlier reasoning.
            ("item_reference", _) if text(&item["id"]).starts_with("rs_") => {}
            ("item_reference", _) => {
                return Err(ApiError::invalid(
                    "an `item_reference` needs stored responses, and nothing is stored here; send `store: false` and \
                     the items themselves (Vercel AI SDK: `providerOptions: {openai: {store: false}}`)",
                ));
            }
            _ => return Err(unsupported("an item", &item["type"])),
        }
        Ok(())
    }

    fn flush_attachments(&mut self) {
        if !self.attachments.is_empty() {
            let content = std::mem::take(&mut self.attachments);
            self.messages.push(json!({"role": "user", "content": content}));
        }
    }

    /// The assistant's message of the current turn.
    fn turn(&mut self) -> &mut Value {
        self.flush_attachments();
        if self
            .messages
            .last()
            .is_none_or(|last| last["role"] != "assistant")
        {
            self.messages.push(json!({"role": "assistant"}));
        }
        let last = self.messages.len() - 1;
        &mut self.messages[last]
    }

    fn add_answer(&mut self, parts: Vec<Value>) {
        let (more, turn) = (joined(&parts, ""), self.turn());
        match &mut turn["content"] {
            Value::String(_) if more.is_empty() => {}
            Value::String(earlier) if !earlier.is_empty() => earlier.extend(["\n\n", &more]),
            content => *content = more.into(),
        }
        for part in parts.into_iter().filter(|part| part["type"] != "text") {
            let field = if part["type"] == "image_url" {
                "images"
            } else {
                crate::message::OTHER_PARTS
            };
            push(&mut turn[field], part);
        }
    }

    fn add_call(&mut self, item: &Value, arguments: &str) {
        let arguments = if arguments.trim().is_empty() {
            "{}"
        } else {
            arguments
        };
        let name = tools::function_name(&item["namespace"], &item["name"]);
        let function = json!({"name": name, "arguments": arguments});
        let mut call = json!({"id": item["call_id"], "type": "function", "function": function});
        carried::restore(&mut call, &json!({"extra_content": item["extra_content"]}));
        push(&mut self.turn()["tool_calls"], call);
    }

    fn add_result(&mut self, item: &Value) -> Result<(), ApiError> {
        let (texts, others): (Vec<_>, Vec<_>) = parts(&item["output"])?
            .into_iter()
            .partition(|part| part["type"] == "text");
        let mut content = joined(&texts, "\n");
        if !others.is_empty() {
            if content.is_empty() {
                "The result is attached to the next message.".clone_into(&mut content);
            }
            let note = format!("Attached by the tool call {}:", text(&item["call_id"]));
            self.attachments.push(json!({"type": "text", "text": note}));
            self.attachments.extend(others);
        }
        self.messages
            .push(json!({"role": "tool", "tool_call_id": item["call_id"], "content": content}));
        Ok(())
    }

    fn add_reasoning(&mut self, item: &Value) {
        if let Some((message, calls)) = carried::decode(text(&item["encrypted_content"])) {
            carried::restore(self.turn(), &message);
            self.calls.extend(calls);
        } else if is_blank(&item["encrypted_content"]) {
            // The client dropped the encrypted content, so restore the visible reasoning text.
            let shown = if is_blank(&item["content"]) {
                "summary"
            } else {
                "content"
            };
            carried::restore(
                self.turn(),
                &json!({"reasoning_content": joined(items(&item[shown]), "")}),
            );
        }
    }
}

fn joined(parts: &[Value], separator: &str) -> String {
    let texts: Vec<_> = parts.iter().filter_map(|part| part["text"].as_str()).collect();
    texts.join(separator)
}

/// Converts Responses content to chat message parts.
fn parts(content: &Value) -> Result<Vec<Value>, ApiError> {
    let part = |part: &Value| {
        Ok(match text(&part["type"]) {
            "input_text" | "output_text" | "text" => json!({"type": "text", "text": part["text"]}),
            "refusal" => json!({"type": "text", "text": part["refusal"]}),
            "input_image" if part["image_url"].is_null() => {
                return Err(ApiError::invalid(
                    "an `input_image` needs `image_url`, since no files are stored here",
                ));
            }
            "input_image" => {
                let detail = part["detail"].as_str().unwrap_or("auto");
                json!({"type": "image_url", "image_url": {"url": part["image_url"], "detail": detail}})
            }
            "input_file" => {
                let mut file = part.clone();
                take(&mut file, "type");
                json!({"type": "file", "file": file})
            }
            "input_audio" => part.clone(),
            _ => return Err(unsupported("content", &part["type"])),
        })
    };
    match content {
        Value::Null => Ok(Vec::new()),
        Value::Array(all) => all.iter().map(part).collect(),
        Value::String(all) => Ok(vec![json!({"type": "text", "text": all})]),
        other => Ok(vec![json!({"type": "text", "text": other.to_string()})]),
    }
}
