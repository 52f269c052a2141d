//! Field validation shared by several domains.

use std::fmt;

use crate::limits;
use crate::reject::{Code, Reject};

/// Checks that a text has at most `max` bytes and no control characters.
pub(crate) fn text(field: &str, value: &str, max: usize) -> Result<(), Reject> {
    if value.len() > max {
        return Err(invalid(
            field,
            &format_args!("it has {} bytes; the limit is {max}", value.len()),
        ));
    }
    if value.chars().any(char::is_control) {
        return Err(invalid(field, &"it holds control characters"));
    }
    Ok(())
}

/// Checks that a text is not empty, has at most `max` bytes and has no control characters.
pub(crate) fn filled(field: &str, value: &str, max: usize) -> Result<(), Reject> {
    if value.is_empty() {
        return Err(invalid(field, &"it is empty"));
    }
    text(field, value, max)
}

/// Checks that a byte string is not empty and has at most `max` bytes.
pub(crate) fn bytes(field: &str, value: &[u8], max: usize) -> Result<(), Reject> {
    if value.is_empty() {
        return Err(invalid(field, &"it is empty"));
    }
    if value.len() > max {
        return Err(invalid(
            field,
            &format_args!("it has {} bytes; the limit is {max}", value.len()),
        ));
    }
    Ok(())
}

/// Checks that an id is not zero.
pub(crate) fn id(field: &str, value: crate::Id) -> Result<(), Reject> {
    if value.is_zero() {
        Err(invalid(field, &"it is empty"))
    } else {
        Ok(())
    }
}

/// Checks that a list has at most `max` entries.
pub(crate) fn count(field: &str, entries: usize, max: usize) -> Result<(), Reject> {
    if entries > max {
        Err(Reject::new(Code::TooMany, [&field, &entries, &max]))
    } else {
        Ok(())
    }
}

/// Whether a name matches `[a-z0-9][a-z0-9._-]{0,62}`, which is safe in certificates and on command lines.
pub(crate) fn is_short_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let mut bytes = name.bytes();
    name.len() <= limits::SHORT_NAME_MAX
        && bytes.next().is_some_and(plain)
        && bytes.all(|byte| plain(byte) || matches!(byte, b'.' | b'_' | b'-'))
}

/// Truncates a text to at most `max` bytes, at a character boundary.
pub(crate) fn cut(mut text: String, max: usize) -> String {
    if text.len() > max {
        let end = (0..=max).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0);
        text.truncate(end);
    }
    text
}

/// Quotes an invalid name for a rejection message. Avoids `{:?}`, whose escaping differs between Rust versions, because
/// rejections are stored in the state.
pub(crate) fn quoted(name: &str) -> String {
    let shown: String = name.chars().take(limits::SHORT_NAME_MAX + 1).collect();
    format!("\"{}\"", shown.escape_default())
}

pub(crate) fn invalid(field: &str, cause: &dyn fmt::Display) -> Reject {
    Reject::new(Code::FieldInvalid, [&field, cause])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_truncated_at_a_character_boundary() {
        assert_eq!(cut("grün".to_owned(), 3), "gr");
        assert_eq!(cut("grün".to_owned(), 4), "grü");
        assert_eq!(cut("grün".to_owned(), 9), "grün");
    }

    #[test]
    fn invalid_name_is_escaped_and_truncated_for_error_messages() {
        assert_eq!(quoted("Bob"), "\"Bob\"");
        assert_eq!(quoted("ü\n\u{1b}"), r#""\u{fc}\n\u{1b}""#);
        assert_eq!(quoted(&"x".repeat(1_000)).len(), limits::SHORT_NAME_MAX + 3);
    }
}
