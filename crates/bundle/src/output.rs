//! Prepares a service's output for leaving the machine: [`Mask`] hides the values of secrets, and [`join`] cuts it.

use std::collections::HashSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;

use crate::template;

/// The most bytes of output in a job's result.
pub const MAX: usize = 4 * 1024;
const MASKED: &str = "[secret]";
/// A line of a secret with several lines is masked from this length, so that a lone brace is not.
const LINE_MIN: usize = 4;
/// Any piece of a secret is masked from this length, because a parser may quote an excerpt of a line.
const PIECE_MIN: usize = 12;

/// The spellings of the secrets that a machine has. It has no `Debug`, so that no log can show it.
pub struct Mask(Vec<String>);

impl Mask {
    /// Masks these values as they are, line by line, in Base64, in a URL, in JSON, and as a template escapes them.
    pub fn of(values: impl IntoIterator<Item = String>) -> Mask {
        let mut spellings = Vec::new();
        for value in values {
            let lines = value.lines().map(str::trim).filter(|line| line.len() >= LINE_MIN);
            spellings.extend(lines.map(str::to_owned));
            spellings.extend(template::spellings(&value));
            spellings.push(STANDARD_NO_PAD.encode(&value));
            spellings.push(percent_encoded(&value));
            spellings.push(percent_encoded(&value).replace("%20", "+"));
            spellings.push(percent_encoded(&value).replace("%2F", "/"));
            spellings.push(value.as_bytes().escape_ascii().to_string());
            let json = serde_json::Value::from(value.as_str()).to_string();
            let unquoted = &json[1..json.len() - 1];
            spellings.extend([unquoted.to_owned(), with_unicode_escapes(unquoted)]);
            spellings.push(value);
        }
        spellings.retain(|spelling| !spelling.is_empty());
        spellings.sort();
        spellings.dedup();
        Mask(spellings)
    }

    /// Replaces every byte that belongs to a secret, also where two overlap. Call it before cutting the text.
    #[must_use]
    pub fn apply(&self, text: &str) -> String {
        let mut is_secret = vec![false; text.len()];
        for spelling in &self.0 {
            for (start, _) in text.match_indices(spelling) {
                is_secret[start..start + spelling.len()].fill(true);
            }
        }
        let pieces: HashSet<&[u8]> = self
            .0
            .iter()
            .flat_map(|spelling| spelling.as_bytes().windows(PIECE_MIN))
            .collect();
        for (start, window) in text.as_bytes().windows(PIECE_MIN).enumerate() {
            if pieces.contains(window) {
                is_secret[start..start + PIECE_MIN].fill(true);
            }
        }
        let mut masked = String::new();
        for (at, character) in text.char_indices() {
            if !is_secret[at] {
                masked.push(character);
            } else if !masked.ends_with(MASKED) {
                masked.push_str(MASKED);
            }
        }
        masked
    }
}

/// Escapes the characters beyond ASCII, as many JSON libraries do.
fn with_unicode_escapes(text: &str) -> String {
    let mut escaped = String::new();
    for unit in text.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => escaped.push(byte.into()),
            _ => escaped.push_str(&format!("\\u{unit:04x}")),
        }
    }
    escaped
}

fn percent_encoded(value: &str) -> String {
    let mut encoded = String::new();
    for byte in value.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(byte.into());
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}

/// Joins outputs into at most [`MAX`] bytes. Each gets an equal share, and keeps its heading line and its end.
#[must_use]
pub fn join(outputs: &[&str]) -> String {
    let outputs: Vec<&str> = outputs
        .iter()
        .copied()
        .filter(|output| !output.is_empty())
        .collect();
    let mut joined = String::new();
    for output in &outputs {
        let share = MAX / outputs.len();
        let (heading, body) = output.split_at(output.find('\n').map_or(0, |at| at + 1));
        let heading = &heading[..heading.floor_char_boundary(share)];
        let excess = body.len().saturating_sub(share - heading.len());
        joined.push_str(heading);
        joined.push_str(&body[body.ceil_char_boundary(excess)..]);
    }
    joined
}
