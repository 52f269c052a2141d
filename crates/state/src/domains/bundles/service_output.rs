//! Removes a service's output from the result of a job: the field `service_output` of an installation or a rollback,
//! and the lines that `logs.read` returns for a unit that only a bundle has opened.
//!
//! Only operators and admins may read that output. Code that passes a stored result to anyone else, to the search index
//! or to an outside system calls [`remove`] or [`public_output`]. A stored result may be truncated in the middle of the
//! output, so this module works on bytes, and needs no valid JSON.

use bytes::Bytes;

use crate::ids::Digest;
use crate::names::{INSTALL, LOGS_READ, RESTRICTED_LOG, ROLLBACK};
use crate::read::Read;
use crate::rollouts::{self, Output, Rollout};

/// Quotes inside a JSON string are escaped, so no other field's text can contain this.
const KEY: &[u8] = br#""service_output""#;

/// Returns a result of `capability` without the output. The results of other capabilities are users' data, and stay.
#[must_use]
pub fn remove(capability: &str, result: Bytes) -> Bytes {
    match capability {
        INSTALL | ROLLBACK => without_field(result),
        LOGS_READ if is_restricted_log(&result) => format!("\"{RESTRICTED_LOG}\"").into(),
        _ => result,
    }
}

/// Reads a stored output of a rollout without the service's output.
#[must_use]
pub fn public_output(r: &dyn Read, rollout: &Rollout, key: Digest) -> Option<Output> {
    let mut output = rollouts::output(r, rollout.id, key)?;
    let is_complete = output.bytes.len() == output.size as usize;
    let is_log = rollout.capability == LOGS_READ && is_restricted_log(&output.bytes);
    output.bytes = remove(&rollout.capability, output.bytes);
    // Any other result stays marked as truncated, because its JSON has no end.
    if is_complete || is_log {
        output.size = output.bytes.len() as u32;
    }
    Some(output)
}

fn is_restricted_log(result: &[u8]) -> bool {
    let text = result.trim_ascii_start().strip_prefix(b"\"");
    text.is_some_and(|text| text.starts_with(RESTRICTED_LOG.as_bytes()))
}

fn without_field(result: Bytes) -> Bytes {
    let Some((before, value)) = (0..result.len()).find_map(|at| split_at_field(&result, at)) else {
        return result;
    };
    let rest = after_string(value).trim_ascii_start();
    let parts = match rest.strip_prefix(b",") {
        Some(further_fields) => [before, further_fields],
        None => [before.strip_suffix(b",").unwrap_or(before), rest],
    };
    parts.concat().into()
}

/// If the field starts at `at`, returns the text before it, and the text after the opening quote of its value.
fn split_at_field(result: &[u8], at: usize) -> Option<(&[u8], &[u8])> {
    let (before, field) = result.split_at(at);
    let value = field.strip_prefix(KEY)?.trim_ascii_start().strip_prefix(b":")?;
    Some((
        before.trim_ascii_end(),
        value.trim_ascii_start().strip_prefix(b"\"")?,
    ))
}

/// Returns the text after the closing quote of a JSON string; nothing if the string is truncated.
fn after_string(mut text: &[u8]) -> &[u8] {
    loop {
        text = match text {
            [] => return text,
            [b'"', rest @ ..] => return rest,
            [b'\\', _, rest @ ..] | [_, rest @ ..] => rest,
        };
    }
}
