//! Reads a provider's message or delta: its text, its reasoning, and how it ended.

use serde_json::Value;

use crate::{is_blank, items, take, text};

/// The field for parts of `content` that are neither text, reasoning nor an image.
pub(crate) const OTHER_PARTS: &str = "content_parts";

/// What a `finish_reason` means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The model finished its answer or its tool calls.
    Complete,
    /// The answer reached a token limit.
    Length,
    /// The provider withheld the answer or a part of it.
    Filtered,
    /// Any other reason. The answer cannot be trusted to be whole.
    Failed,
}

impl Ending {
    /// Classifies a reason. Only reasons that are known to be good count as complete.
    #[must_use]
    pub fn of(reason: &str) -> Ending {
        match reason.to_ascii_lowercase().as_str() {
            "stop" | "tool_calls" | "function_call" | "tool_call" | "tool_use" | "end_turn"
            | "stop_sequence" | "eos" | "eos_token" | "complete" => Ending::Complete,
            "length" | "max_tokens" | "model_length" | "model_context_window_exceeded" => Ending::Length,
            "content_filter" | "safety" | "recitation" | "prohibited_content" | "refusal" => Ending::Filtered,
            _ => Ending::Failed,
        }
    }
}

/// The finish reason of the first choice, or `none` if the provider did not send one.
#[must_use]
pub fn finish_reason(object: &Value) -> &str {
    if object[crate::UNCONFIRMED] == true {
        return "none";
    }
    crate::text(&object["choices"][0]["finish_reason"])
}

/// The text of a `content`, which is a string, a part or a list of parts. Reasoning is left out.
#[must_use]
pub fn text_of(content: &Value) -> String {
    match content {
        Value::Null => String::new(),
        Value::String(all) => all.clone(),
        Value::Array(parts) => parts.iter().map(text_of).collect(),
        Value::Object(_) if is_text(content) => text(&content["text"]).to_owned(),
        Value::Object(_) => String::new(),
        // Some providers send a token such as `42` as a JSON number.
        other => other.to_string(),
    }
}

fn is_text(part: &Value) -> bool {
    part["text"].is_string() && ["", "text", "output_text", "summary_text"].contains(&text(&part["type"]))
}

/// Returns a delta's reasoning text from the first field that has it, because some providers send it twice.
pub(crate) fn reasoning_of(delta: &Value) -> String {
    let details = items(&delta["reasoning_details"]).iter();
    let details = details.flat_map(|entry| [text(&entry["text"]), text(&entry["summary"])]);
    ["reasoning_content", "reasoning", "reasoning_text", "thinking"]
        .iter()
        .map(|name| text_of(&delta[name]))
        .find(|found| !found.is_empty())
        .unwrap_or_else(|| details.collect())
}

/// Converts a delta's `content` to a string, and moves non-text parts to fields such as `images`.
pub(crate) fn flatten_content(delta: &mut Value) {
    for name in ["reasoning_content", "reasoning", "refusal"] {
        if delta[name].is_array() && items(&delta[name]).iter().all(is_text) {
            delta[name] = text_of(&delta[name]).into();
        }
    }
    let parts = match &delta["content"] {
        Value::Null | Value::String(_) => return,
        Value::Array(parts) => parts.clone(),
        _ => vec![take(delta, "content")],
    };
    delta["content"] = parts.iter().map(text_of).collect::<String>().into();
    for part in parts
        .into_iter()
        .filter(|part| part.is_object() && !is_text(part))
    {
        let (field, inner) = match text(&part["type"]) {
            "thinking" | "reasoning" => ("reasoning_content", &["thinking", "summary", "text"][..]),
            "refusal" => ("refusal", &["refusal"][..]),
            "image_url" => ("images", &[][..]),
            _ => (OTHER_PARTS, &[][..]),
        };
        let more: String = inner.iter().map(|name| text_of(&part[name])).collect();
        let has_signature = |one: &Value| !is_blank(&one["signature"]);
        let is_signed = has_signature(&part)
            || inner
                .iter()
                .flat_map(|name| items(&part[name]))
                .any(has_signature);
        if !more.is_empty() {
            delta[field] = (text_of(&delta[field]) + &more).into();
        }
        if inner.is_empty() || is_signed {
            crate::push(&mut delta[if is_signed { OTHER_PARTS } else { field }], part);
        }
    }
}
