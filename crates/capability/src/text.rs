//! Converts a program's output into the results and messages that the control plane accepts.

use palyra_types::json::depth;
use palyra_types::limits::JSON_DEPTH;

/// Makes text safe for a message: one line of at most `max` bytes, without control characters.
pub fn plain(text: &str, max: usize) -> String {
    let mut plain = String::with_capacity(text.len().min(max));
    for symbol in text.chars() {
        let symbol = if symbol.is_control() { ' ' } else { symbol };
        if plain.len() + symbol.len_utf8() > max {
            break;
        }
        plain.push(symbol);
    }
    plain
}

/// Removes the escape sequences with which programs colour their output or move the cursor.
pub fn without_colours(text: &str) -> String {
    let mut pieces = text.split("\u{1b}[");
    let mut plain = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let rest = piece.trim_start_matches(|character| matches!(character, ' '..='?'));
        plain.push_str(
            rest.strip_prefix(|last| matches!(last, '@'..='~'))
                .unwrap_or(piece),
        );
    }
    plain
}

/// Converts a successful program's stdout to JSON: valid JSON is kept, and other text becomes a JSON string. Trailing
/// whitespace is removed.
///
/// Errors: an error code, and what is wrong with the output.
pub fn to_json(mut output: Vec<u8>, most: usize) -> Result<Vec<u8>, (&'static str, String)> {
    output.truncate(output.trim_ascii_end().len());
    if is_json(&output) {
        return Ok(output);
    }
    if depth(&output) > JSON_DEPTH && serde_json::from_slice::<serde::de::IgnoredAny>(&output).is_ok() {
        return Err(unfit(&output, &format!("JSON of more than {JSON_DEPTH} levels")));
    }
    text_to_json(&output, most)
}

fn unfit(output: &[u8], what: &str) -> (&'static str, String) {
    (
        "output_not_json",
        format!("its output of {} bytes is {what}", output.len()),
    )
}

/// Like [`to_json`], but takes all output as text, and removes only its last line break.
pub fn text_to_json(output: &[u8], most: usize) -> Result<Vec<u8>, (&'static str, String)> {
    let line = output
        .strip_suffix(b"\r\n")
        .or_else(|| output.strip_suffix(b"\n"));
    let text = std::str::from_utf8(line.unwrap_or(output));
    let text = text.map_err(|_| unfit(output, "neither JSON nor text in UTF-8"))?;
    let string = serde_json::Value::from(text).to_string();
    if string.len() > most {
        let why = format!(
            "its text takes {} bytes as a JSON string, more than the {most} allowed",
            string.len()
        );
        return Err(("output_too_large", why));
    }
    Ok(string.into_bytes())
}

/// Whether `bytes` are exactly one UTF-8 JSON value within the depth limit. Does not recurse.
pub fn is_json(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok_and(|text| {
        depth(bytes) <= JSON_DEPTH && serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_text_output_becomes_json_string() {
        let told = |output: &str| String::from_utf8(to_json(output.into(), 100).unwrap()).unwrap();
        for (output, expected) in [
            ("{\"a\": 1}\n", "{\"a\": 1}"),
            ("Size Used\n 20G   7G\n", "\"Size Used\\n 20G   7G\""),
            ("1 2", "\"1 2\""),
            ("[info] up", "\"[info] up\""),
            ("", "\"\""),
        ] {
            assert_eq!(told(output), expected);
            assert!(is_json(told(output).as_bytes()));
        }
        assert_eq!(
            to_json("\u{1}".repeat(99).into(), 100).unwrap_err().0,
            "output_too_large"
        );
        let deep = "[".repeat(JSON_DEPTH + 1) + &"]".repeat(JSON_DEPTH + 1);
        assert!(to_json(deep.into(), 1000).unwrap_err().1.contains("64 levels"));
    }

    #[test]
    fn colours_are_removed_with_their_parameters() {
        assert_eq!(
            without_colours("\u{1b}[1;31mdown\u{1b}[0m [1] \u{1b}["),
            "down [1] "
        );
    }

    #[test]
    fn json_depth_is_limited() {
        let nested = |levels: usize| "[".repeat(levels) + &"]".repeat(levels);
        assert!(is_json(nested(JSON_DEPTH).as_bytes()) && !is_json(nested(JSON_DEPTH + 1).as_bytes()));
        assert!(
            !is_json(nested(1_000_000).as_bytes()),
            "no input exhausts the stack"
        );
        assert!(
            is_json(format!("\"{}\\\"[\"", "[".repeat(100)).as_bytes()),
            "brackets in a string"
        );
    }
}
