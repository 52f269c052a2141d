//! Carries message fields that the Responses API has no equivalent for, such as reasoning and its signatures.
//!
//! Providers need these fields in the next turn, and Palyra stores nothing between calls. So they go to the client and
//! back in a reasoning item's `encrypted_content`. They are encoded, not encrypted: chat clients see the same fields.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Map, Value, json};

use crate::join::LABELS;
use crate::{is_blank, items, text};

/// Distinguishes this encoding from the encrypted reasoning of another server.
const PREFIX: &str = "palyra1:";
/// Fields of a message or tool call that are translated to separate Responses API items.
const TRANSLATED: [&str; 6] = [
    "content",
    "refusal",
    "annotations",
    "images",
    "tool_calls",
    "function",
];

fn others(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten().filter(|(name, value)| {
        let is_known = LABELS.contains(&name.as_str()) || TRANSLATED.contains(&name.as_str());
        !(is_known || is_blank(value) || value.is_number() || value.is_boolean())
    })
}

/// Whether a message or delta has fields that the Responses API can only carry in `encrypted_content`.
pub(super) fn is_needed(message: &Value) -> bool {
    items(&message["tool_calls"])
        .iter()
        .chain([message])
        .flat_map(others)
        .next()
        .is_some()
}

pub(super) fn encode(message: &Value) -> String {
    let fields = |object| {
        others(object)
            .map(|(name, value)| (name, value.clone()))
            .collect::<Value>()
    };
    let calls = items(&message["tool_calls"])
        .iter()
        .map(|call| (text(&call["id"]), fields(call)));
    let carried = json!({"message": fields(message), "calls": calls.collect::<Value>()});
    format!("{PREFIX}{}", BASE64_STANDARD.encode(carried.to_string()))
}

/// Decodes the saved fields of a message and of its tool calls (by id). Returns `None` if Palyra did not encode them.
pub(super) fn decode(content: &str) -> Option<(Value, Map<String, Value>)> {
    let bytes = BASE64_STANDARD.decode(content.strip_prefix(PREFIX)?).ok()?;
    // Limit the number of JSON values, because the request's memory estimate counted this content as one string.
    if crate::request::values_in(&bytes) > 16 + bytes.len() / 8 {
        return None;
    }
    let carried: Value = serde_json::from_slice(&bytes).ok()?;
    Some((carried["message"].clone(), carried["calls"].as_object()?.clone()))
}

/// Copies the fields saved in `encrypted_content` back into a message or tool call.
pub(super) fn restore(object: &mut Value, carried: &Value) {
    for (name, value) in others(carried) {
        object[name] = value.clone();
    }
}
