//! Token estimates, used until a provider reports the actual usage.

use serde_json::Value;

use crate::join::LABELS;
use crate::{items, text};

/// The estimated tokens of any image, audio, video or file, whose size in bytes is a poor predictor.
const ATTACHMENT: usize = 2_000;
/// Types of parts with an attachment, besides those that end in `_url`.
const ATTACHED: [&str; 8] = [
    "image",
    "audio",
    "video",
    "file",
    "document",
    "input_image",
    "input_audio",
    "input_video",
];
/// The base64 bytes per estimated token in an answer. Real audio has about 3,000, but arrives in many small chunks.
const ENCODED_PER_TOKEN: usize = 1_000;
/// Bytes of an answer's text that count as a token.
const TEXT_PER_TOKEN: usize = 4;

/// Returns a part's media payload. The part's other fields count as text, so text cannot pose as an attachment.
fn payload(part: &Value) -> Option<&Value> {
    let kind = text(&part["type"]);
    let source = Some(&part["source"]).filter(|source| source["type"] == "base64");
    let fields = [kind, "image_url", "data"].into_iter();
    let found = fields.filter_map(|name| part.get(name)).chain(source).next();
    found.filter(|_| ATTACHED.contains(&kind) || kind.ends_with("_url"))
}

fn with_attachments<'a>(body: &Value, payloads: impl Iterator<Item = &'a Value>) -> usize {
    payloads.fold(of_prompt(body), |tokens, payload| {
        tokens - of_prompt(payload) + ATTACHMENT
    })
}

/// Estimates the prompt tokens of a chat request.
pub(crate) fn of_chat(chat: &Value) -> usize {
    let payloads = items(&chat["messages"]).iter().flat_map(|message| {
        let parts = ["content", "images"]
            .into_iter()
            .flat_map(|name| items(&message[name]));
        parts.filter_map(payload).chain(message["audio"].get("data"))
    });
    with_attachments(chat, payloads)
}

/// Estimates the tokens of an embeddings request, whose inputs may be images.
pub(crate) fn of_embeddings(body: &Value) -> usize {
    let inputs = items(&body["input"]).iter();
    with_attachments(
        body,
        inputs.filter_map(|input| payload(input).or(input.get("image"))),
    )
}

/// Estimates a prompt's tokens on the high side: one per three ASCII letters or spaces, and one per other byte.
fn of_prompt(value: &Value) -> usize {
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

/// Estimates the tokens in a chunk. Most providers send one token per chunk.
#[must_use]
pub fn tokens_of_chunk(chunk: &Value) -> u32 {
    let sizes = items(&chunk["choices"])
        .iter()
        .map(|choice| written_bytes("", &choice["delta"]));
    sizes
        .filter(|bytes| *bytes > 0)
        .map(|bytes| (bytes / TEXT_PER_TOKEN).max(1) as u32)
        .sum()
}

/// Counts the text bytes in the field `name`. For base64 media, returns the size of text with as many tokens.
fn written_bytes(name: &str, delta: &Value) -> usize {
    let most = ATTACHMENT * TEXT_PER_TOKEN;
    let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/=-_".contains(byte);
    match delta {
        _ if LABELS.contains(&name) || name.ends_with("signature") => 0,
        Value::String(all)
            if ["data", "b64_json"].contains(&name) && all.as_bytes().iter().all(is_base64) =>
        {
            (all.len().div_ceil(ENCODED_PER_TOKEN) * TEXT_PER_TOKEN).min(most)
        }
        // A data URL can be a whole field or be embedded in Markdown.
        Value::String(all) => {
            let encoded = all
                .split(";base64,")
                .skip(1)
                .map(|rest| rest.bytes().take_while(is_base64).count());
            all.len() - encoded.map(|length| length.saturating_sub(most)).sum::<usize>()
        }
        Value::Array(all) => all.iter().map(|one| written_bytes(name, one)).sum(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| written_bytes(name, value))
            .sum(),
        _ => usize::from(name == "content" && !delta.is_null()),
    }
}
