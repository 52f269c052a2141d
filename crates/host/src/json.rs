//! Reads and writes users' JSON, such as a job's input and result, without changing its numbers.
//!
//! A [`Value`] holds a number as a double or a 64-bit integer, which turns `1.10` into `1.1` and rounds a SIM number.
//! So [`parse`] stores each number that would change as a *marked* string: a random tag and the number's text.
//! [`write`] and [`restore`] turn it back. A value from [`parse`] must leave the process through one of these.
//!
//! Invariant: numbers keep their text, and keys their order. Only half of a surrogate pair changes, to U+FFFD.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;

use serde::Serialize;
use serde_json::{Number, Result, Value};

/// The start of a marked string. It has only letters, so that no format escapes it.
static TAG: LazyLock<String> = LazyLock::new(|| {
    let bytes = RandomState::new().hash_one(0).to_le_bytes();
    let halves = bytes.into_iter().flat_map(|byte| [byte >> 4, byte & 15]);
    halves.map(|half| char::from(b'a' + half)).chain(['N']).collect()
});

fn number_length(text: &[u8]) -> usize {
    let is_part = |byte: &&u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
    text.iter().take_while(is_part).count()
}

/// The UTF-16 code unit of the escape `\uXXXX` at the start of `text`.
fn code_unit(text: &[u8]) -> Option<u16> {
    let digits = text.strip_prefix(b"\\u")?.get(..4)?;
    u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

/// Parses JSON, and marks the numbers that would change.
///
/// # Errors
/// The text is not JSON, or is nested more than 127 levels deep.
pub fn parse(text: &[u8]) -> Result<Value> {
    // Marking could make a mistake valid, as in `{1.0:2}`, and would shift its position.
    serde_json::from_slice::<serde::de::IgnoredAny>(text)?;
    let mut marked = Vec::with_capacity(text.len());
    let mut rest = text;
    let mut is_in_string = false;
    while let Some(first) = rest.first() {
        let (length, replacement) = match first {
            b'\\' => match (code_unit(rest), rest.get(6..).and_then(code_unit)) {
                (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => (12, None),
                (Some(0xd800..0xe000), _) => (6, Some('\u{fffd}'.to_string())),
                _ => (2, None),
            },
            b'-' | b'0'..=b'9' if !is_in_string => {
                let number = String::from_utf8_lossy(&rest[..number_length(rest)]);
                let is_kept = number
                    .parse::<Number>()
                    .is_ok_and(|parsed| parsed.to_string() == number);
                (number.len(), (!is_kept).then(|| format!("\"{}{number}\"", *TAG)))
            }
            _ => (1, None),
        };
        if *first == b'"' {
            is_in_string = !is_in_string;
        }
        marked.extend_from_slice(replacement.as_ref().map_or(&rest[..length], String::as_bytes));
        rest = &rest[length..];
    }
    serde_json::from_slice(&marked)
}

/// Converts an item to a value. Raw JSON inside it keeps its numbers, as with [`parse`].
///
/// # Errors
/// The item cannot be written as JSON.
pub fn to_value(item: &impl Serialize) -> Result<Value> {
    parse(&serde_json::to_vec(item)?)
}

/// The text of a number, whether or not it is marked. `None` for any other value.
#[must_use]
pub fn number(value: &Value) -> Option<String> {
    match value {
        Value::Number(number) => Some(number.to_string()),
        other => other.as_str()?.strip_prefix(&*TAG).map(str::to_owned),
    }
}

/// The text of a string. `None` for any other value, including a marked number.
#[must_use]
pub fn string(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.starts_with(&*TAG))
}

/// Writes a value as compact JSON.
#[must_use]
pub fn write(value: &Value) -> String {
    restore(&value.to_string())
}

/// Writes a value as indented JSON.
#[must_use]
pub fn pretty(value: &Value) -> String {
    restore(&format!("{value:#}"))
}

/// Replaces the marked strings in JSON or YAML with their numbers.
#[must_use]
pub fn restore(text: &str) -> String {
    restore_if(text, |_| true)
}

/// Like [`restore`], but a number for which the format has no room stays a string, with its digits.
#[must_use]
pub fn restore_if(text: &str, fits: fn(&str) -> bool) -> String {
    let mut parts = text.split(&*TAG);
    let mut restored = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (number, mut rest) = part.split_at(number_length(part.as_bytes()));
        if fits(number) && restored.ends_with('"') && rest.starts_with('"') {
            restored.pop();
            rest = &rest[1..];
        }
        restored.extend([number, rest]);
    }
    restored
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_documents_are_written_as_they_were_read() {
        const ATOMS: &str = r#"1.10 1234e56 1E5 -0 -0.0 1e400 89420310123456789012 94.52706955539223 7 -2.5 true null
            "1.10" "\\" "\"1.0" "\\ud83d" "é😀" {} []"#;
        fn document(random: &mut impl FnMut(usize) -> usize, depth: u32) -> String {
            let kind = random(4);
            let count = 1 + random(3);
            let atoms = Vec::from_iter(ATOMS.split_whitespace());
            if depth == 0 || kind > 1 {
                return atoms[random(atoms.len())].to_owned();
            }
            let key = |at: usize| {
                if kind == 0 {
                    format!("\"{}.0\":", 9 - at)
                } else {
                    String::new()
                }
            };
            let items = Vec::from_iter((0..count).map(|at| key(at) + &document(random, depth - 1))).join(",");
            if kind == 0 {
                format!("{{{items}}}")
            } else {
                format!("[{items}]")
            }
        }
        let mut seed = 0x5eed_u64;
        let mut random = |below: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) as usize % below
        };
        for _ in 0..2_000 {
            let text = document(&mut random, 3);
            assert_eq!(write(&parse(text.as_bytes()).unwrap()), text);
            let cut = &text.as_bytes()[..random(text.len())];
            let is_json = serde_json::from_slice::<serde::de::IgnoredAny>(cut).is_ok();
            assert_eq!(parse(cut).is_ok(), is_json, "{text}");
        }
    }

    #[test]
    fn half_of_a_surrogate_pair_is_replaced_and_mistakes_are_refused() {
        let value = parse(br#""\ud83d\ude00 \ud83d\ud83d\ude00 \ude00\u0041""#).unwrap();
        assert_eq!(value, "😀 \u{fffd}😀 \u{fffd}A");
        for wrong in ["{1.10:2}", "01.0", "1.", "-", "1.10 1"] {
            assert!(parse(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }
}
