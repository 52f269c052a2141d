//! Estimates of tokens, which count until a provider reports its own figure.

use serde_json::Value;

use crate::items;

/// An image, sound or file, whose bytes say little about its tokens.
const ATTACHMENT: usize = 2_000;
const ATTACHED: [&str; 3] = ["image_url", "input_audio", "file"];

/// Tokens of a chat. Only the payload of a message's part counts as an attachment, or any text could pose as one.
pub(crate) fn of_chat(chat: &Value) -> usize {
    let parts = items(&chat["messages"])
        .iter()
        .flat_map(|message| items(&message["content"]));
    let payloads =
        parts.filter_map(|part| part.get(part["type"].as_str().filter(|kind| ATTACHED.contains(kind))?));
    payloads.fold(of_prompt(chat), |tokens, payload| {
        tokens - of_prompt(payload) + ATTACHMENT
    })
}

/// Tokens of a prompt, on the high side: letters merge into tokens, where digits, signs and other scripts may not.
pub(crate) fn of_prompt(value: &Value) -> usize {
    let of_text = |text: &str| {
        let merging = text
            .bytes()
            .filter(|byte| byte.is_ascii_alphabetic() || *byte == b' ')
            .count();
        merging.div_ceil(3) + text.len() - merging
    };
    match value {
        Value::String(text) => of_text(text),
        Value::Array(all) => all.iter().map(of_prompt).sum(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| of_text(name) + of_prompt(value))
            .sum(),
        _ => 1,
    }
}

/// Tokens of a chunk. Most providers send one in each.
#[must_use]
pub fn tokens_of_chunk(chunk: &Value) -> u32 {
    let sizes = items(&chunk["choices"])
        .iter()
        .map(|choice| written_bytes(&choice["delta"]));
    sizes
        .filter(|bytes| *bytes > 0)
        .map(|bytes| (bytes / 4).max(1) as u32)
        .sum()
}

fn written_bytes(delta: &Value) -> usize {
    match delta {
        Value::String(text) => text.len(),
        Value::Array(all) => all.iter().map(written_bytes).sum(),
        Value::Object(fields) => {
            let written = fields
                .iter()
                .filter(|(name, _)| !crate::completion::LABELS.contains(&name.as_str()));
            written.map(|(_, value)| written_bytes(value)).sum()
        }
        _ => 0,
    }
}
