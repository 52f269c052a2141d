//! Parses and translates OpenAI API requests, streams, answers and errors.
//!
//! This crate does no I/O and knows nothing about clocks or budgets. Invariant: unknown fields pass through unchanged.

mod answer;
mod completion;
mod dialect;
mod embeddings;
mod error;
mod events;
pub mod front;
mod join;
mod message;
mod provider_error;
mod request;
mod responses;
pub mod test_provider;
#[cfg(test)]
mod tests;
mod tokens;

pub use answer::Answer;
pub use dialect::{Dialect, LIMIT_FIELDS};
pub use error::{ApiError, StreamEnd};
pub use events::Decoder;
pub use message::{Ending, finish_reason, text_of};
pub use provider_error::{ErrorKind, ProviderError, redact, retry_after};
pub use request::{Request, Route};
pub use tokens::tokens_of_chunk;

use serde_json::Value;

/// The content type of a non-streamed answer.
pub const JSON: &str = "application/json";
/// The content type of a streamed answer.
pub const EVENT_STREAM: &str = "text/event-stream";

/// The field, in an answer or its last chunk, that says why Palyra truncated the answer.
pub const CUT: &str = "palyra_cut";
/// The field that marks an answer as possibly incomplete, because the provider sent no finish reason or usage. Chat
/// clients require a finish reason, so they get `stop`.
pub const UNCONFIRMED: &str = "palyra_unconfirmed";

/// The elements of an array; none for any other value.
#[must_use]
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The text of a string; empty for any other value.
#[must_use]
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Whether a value is null, or an empty string, array or object.
fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(all) => all.is_empty(),
        Value::Array(all) => all.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => false,
    }
}

/// Appends `entry` to a JSON array. If `list` is not an array, replaces it with a new one.
fn push(list: &mut Value, entry: Value) {
    match list {
        Value::Array(all) => all.push(entry),
        other => *other = vec![entry].into(),
    }
}

/// Iterates over the objects in an array, skipping other values because setting a field on them would panic.
fn objects(value: Option<&mut Value>) -> impl Iterator<Item = &mut Value> {
    value
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter(|item| item.is_object())
}

/// Removes a field, and returns its value or null.
fn take(object: &mut Value, name: &str) -> Value {
    object
        .as_object_mut()
        .and_then(|fields| fields.shift_remove(name))
        .unwrap_or_default()
}
