//! Writes YAML and TOML with escapes for all characters that could control a terminal or reorder text.
//!
//! Neither library lets us choose what it escapes, but both escape U+0001 and double-quote its string. So each unsafe
//! character is first replaced by U+0001, a random tag and its code. That marker then becomes a `\uXXXX` escape.

use palyra_host::json;
use serde::Serialize;
use serde_json::Value;

use super::encoding;
use super::table::is_unsafe;
use crate::failure::Result;

pub(crate) fn yaml<T: Serialize>(item: &T) -> Result<String> {
    let value = json::to_value(item).map_err(|error| encoding(&error))?;
    Ok(json::restore(&escaped(
        value,
        r"\x01",
        is_typed_in_yaml_1_1,
        serde_yaml_ng::to_string,
    )?))
}

/// Whether PyYAML and other readers of YAML 1.1 take this text for a boolean, a number, a date or an operator.
fn is_typed_in_yaml_1_1(text: &str) -> bool {
    let is_numeric = text
        .bytes()
        .all(|byte| byte.is_ascii_digit() || b"_:.+-".contains(&byte));
    let is_date = text.len() == 10 && text.matches('-').count() == 2;
    "y n yes no on off = <<"
        .split(' ')
        .any(|word| word.eq_ignore_ascii_case(text))
        || (is_numeric && text.matches('.').count() < 2 && (text.contains(['_', ':']) || is_date))
}

/// Serialises `value` as TOML with unsafe characters escaped. TOML has neither null nor long integers, so null fields
/// are omitted, and such integers become strings.
pub fn toml(mut value: Value) -> Result<String> {
    super::without_nulls(&mut value);
    let fits = |number: &str| number.parse::<toml::Value>().is_ok();
    Ok(json::restore_if(
        &escaped(value, r"\u0001", |_| false, toml::to_string)?,
        fits,
    ))
}

/// Whether a character must be escaped because it is unsafe for a terminal.
pub fn needs_escape(c: char) -> bool {
    is_unsafe(c) && c != '\n'
}

/// Serialises `value` with `render`, escaping unsafe characters. `marker` is the text that `render` writes for U+0001.
/// A text that `needs_quotes` gets a marker without a code.
fn escaped<E: std::fmt::Display>(
    mut value: Value,
    marker: &str,
    needs_quotes: fn(&str) -> bool,
    render: impl Fn(&Value) -> std::result::Result<String, E>,
) -> Result<String> {
    let tag = palyra_client::new_ulid();
    mark(&mut value, &tag, needs_quotes);
    let text = render(&value).map_err(|error| encoding(&error))?;
    let text = text.replace(&format!("{marker}{tag}Q"), "");
    Ok(text.replace(&format!("{marker}{tag}"), r"\u"))
}

fn mark(value: &mut Value, tag: &str, needs_quotes: fn(&str) -> bool) {
    let marked = |text: &str| {
        if needs_quotes(text) {
            return format!("\u{1}{tag}Q{text}");
        }
        let mut marked = String::with_capacity(text.len());
        for c in text.chars() {
            if needs_escape(c) {
                marked.push_str(&format!("\u{1}{tag}{:04x}", u32::from(c)));
            } else {
                marked.push(c);
            }
        }
        marked
    };
    match value {
        Value::String(text) => *text = marked(text),
        Value::Array(items) => items.iter_mut().for_each(|item| mark(item, tag, needs_quotes)),
        Value::Object(fields) => {
            for (name, mut field) in std::mem::take(fields) {
                mark(&mut field, tag, needs_quotes);
                fields.insert(marked(&name), field);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn yaml_and_toml_output_escape_unsafe_characters_without_changing_values() {
        let pieces = [
            "\u{9b}", "\u{202e}", "\u{61c}", "\u{2028}", "\u{85}", "\u{1}", "\u{1b}", "\u{7f}", "\t", "\r",
            "\n", "\\", r"\x01", r"\u0001", "'", "\"", "a b", "",
        ];
        for a in pieces {
            for (b, c) in pieces.iter().flat_map(|b| pieces.map(|c| (b, c))) {
                let text = format!("{a}{b}{c}");
                let value = json!({ "list": [text], "map": { format!("k{text}"): 1 } });
                let yaml = yaml(&value).unwrap();
                let toml = toml(value.clone()).unwrap();
                assert!(
                    !yaml.contains(needs_escape) && !toml.contains(needs_escape),
                    "{yaml:?} {toml:?}"
                );
                assert_eq!(serde_yaml_ng::from_str::<Value>(&yaml).unwrap(), value, "{yaml}");
                assert_eq!(::toml::from_str::<Value>(&toml).unwrap(), value, "{toml}");
            }
        }
    }
}
