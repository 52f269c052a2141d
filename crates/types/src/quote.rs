//! Quotes text with the same bytes on every compiler, for text that apply may store.
//!
//! `{:?}` escapes the characters that the compiler's Unicode tables do not know. Two replicas that were built with
//! different compilers would store different text, and the one in the minority would stop. [`quote`] and its variants
//! give what `{:?}` gives in Rust 1.95, which built the releases up to 0.4.0.

mod escaped;

use std::collections::BTreeMap;

/// Returns `text` in double quotes, with quotes, backslashes and unprintable characters escaped.
#[must_use]
pub fn quote(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');
    for character in text.chars() {
        match character {
            '\0' => quoted.push_str("\\0"),
            '\t' => quoted.push_str("\\t"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '"' => quoted.push_str("\\\""),
            '\\' => quoted.push_str("\\\\"),
            _ if is_printable(character) => quoted.push(character),
            _ => quoted.push_str(&format!("\\u{{{:x}}}", u32::from(character))),
        }
    }
    quoted.push('"');
    quoted
}

/// Returns a list such as `["a", "b"]`.
#[must_use]
pub fn quote_list(texts: impl IntoIterator<Item = String>) -> String {
    let items: Vec<String> = texts.into_iter().map(|text| quote(&text)).collect();
    format!("[{}]", items.join(", "))
}

/// Returns a map such as `{"a": "1", "b": "2"}`.
#[must_use]
pub fn quote_map(map: &BTreeMap<String, String>) -> String {
    let pairs: Vec<String> = map
        .iter()
        .map(|(key, value)| format!("{}: {}", quote(key), quote(value)))
        .collect();
    format!("{{{}}}", pairs.join(", "))
}

fn is_printable(character: char) -> bool {
    if character.is_ascii() {
        return !character.is_ascii_control();
    }
    let boundaries_passed = escaped::BOUNDARIES.partition_point(|start| *start <= u32::from(character));
    boundaries_passed.is_multiple_of(2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Digest;

    #[test]
    fn every_character_is_quoted_as_by_release_0_4_0() {
        // The SHA-256 of `format!("{all:?}")` in Rust 1.95.
        const EXPECTED: &str = "29e7370e7288dc467d47b81d2b5c9740d2b48fd6b0903ea9786495ba18a04a32";
        let all: String = ('\0'..=char::MAX).collect();
        assert_eq!(Digest::of(quote(&all).as_bytes()).to_string(), EXPECTED);
    }

    #[test]
    fn lists_and_maps_are_quoted_as_by_release_0_4_0() {
        assert_eq!(quote_list([]), "[]");
        assert_eq!(quote_list(["a'".to_owned(), "\"".to_owned()]), r#"["a'", "\""]"#);
        assert_eq!(quote_map(&BTreeMap::new()), "{}");
        let map =
            [("a", "\u{1fae9}"), ("b", "\u{1faff}")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(
            quote_map(&map.into()),
            "{\"a\": \"\u{1fae9}\", \"b\": \"\\u{1faff}\"}"
        );
    }

    /// Apply trims and splits text at white space, and refuses control characters. It may use the standard library for
    /// that only while these two sets stay the same.
    #[test]
    fn compiler_has_the_white_space_and_control_characters_of_release_0_4_0() {
        for character in '\0'..=char::MAX {
            let code = u32::from(character);
            let is_space = matches!(code, 0x9..=0xd | 0x20 | 0x85 | 0xa0 | 0x1680 | 0x2000..=0x200a)
                || matches!(code, 0x2028 | 0x2029 | 0x202f | 0x205f | 0x3000);
            assert_eq!(character.is_whitespace(), is_space, "{code:#x}");
            assert_eq!(
                character.is_control(),
                matches!(code, 0..=0x1f | 0x7f..=0x9f),
                "{code:#x}"
            );
        }
    }
}
