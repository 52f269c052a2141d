//! Removes a service's last output from the result of a job that installs or rolls back a bundle.
//!
//! Only operators and admins may read that field. Code that passes a stored result to anyone else, to the search index
//! or to an outside system calls [`remove`] or [`public_output`]. A stored result may be truncated in the middle of the
//! field, so this module works on bytes, and needs no valid JSON.

use bytes::Bytes;

use crate::ids::Digest;
use crate::names::{INSTALL, ROLLBACK};
use crate::read::Read;
use crate::rollouts::{self, Output, Rollout};

/// Quotes inside a JSON string are escaped, so no other field's text can contain this.
const KEY: &[u8] = br#""service_output""#;

/// Returns a result of `capability` without the field. The results of other capabilities are users' data, and stay.
#[must_use]
pub fn remove(capability: &str, result: Bytes) -> Bytes {
    if ![INSTALL, ROLLBACK].contains(&capability) {
        return result;
    }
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

/// Reads a stored output of a rollout without the field.
#[must_use]
pub fn public_output(r: &dyn Read, rollout: &Rollout, key: Digest) -> Option<Output> {
    let mut output = rollouts::output(r, rollout.id, key)?;
    let stored_size = output.bytes.len();
    output.bytes = remove(&rollout.capability, output.bytes);
    output.size -= (stored_size - output.bytes.len()) as u32;
    Some(output)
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
