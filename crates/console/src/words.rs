//! Formats numbers, times and untrusted text for display.

/// Escapes control characters and bidirectional overrides, which could hide or reorder the surrounding text.
pub(crate) fn visible(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.replace("\r\n", "\n").chars() {
        if matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
            || c.is_control() && !matches!(c, '\n' | '\t')
        {
            shown.extend(c.escape_unicode());
        } else {
            shown.push(c);
        }
    }
    shown
}

/// Quotes a value as a single shell argument.
pub(crate) fn quoted(value: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.,:/=@".contains(c);
    if !value.is_empty() && value.chars().all(is_plain) {
        return value.to_owned();
    }
    format!("'{}'", value.replace('\'', "'\\''"))
}

/// Formats a number with commas as thousands separators.
pub(crate) fn grouped(number: u64) -> String {
    match number {
        0..1_000 => number.to_string(),
        _ => format!("{},{:03}", grouped(number / 1_000), number % 1_000),
    }
}

/// Formats a count with its noun in singular or plural.
pub(crate) fn count(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", grouped(number), if number == 1 { "" } else { "s" })
}

/// Formats a duration in the largest suitable unit.
pub(crate) fn duration(ms: u64) -> String {
    match ms / 1_000 {
        0 => format!("{ms} ms"),
        seconds @ 1..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} h", seconds / 3_600),
        seconds => count(seconds / 86_400, "day"),
    }
}

/// Formats a time relative to `now`. Under a minute ago is "just now", so that live pages do not change every second.
pub(crate) fn relative(ms: u64, now: u64) -> String {
    let apart = match ms.abs_diff(now) {
        0..60_000 if ms < now + 2_000 => return "just now".to_owned(),
        60_000..120_000 => "1 min".to_owned(),
        apart => duration(apart),
    };
    if ms > now {
        format!("in {apart}")
    } else {
        format!("{apart} ago")
    }
}

pub(crate) fn size(bytes: u64) -> String {
    match bytes {
        0..10_240 => count(bytes, "byte"),
        10_240..10_485_760 => format!("{} KiB", grouped(bytes >> 10)),
        10_485_760..10_737_418_240 => format!("{} MiB", grouped(bytes >> 20)),
        _ => format!("{} GiB", grouped(bytes >> 30)),
    }
}

/// Returns the last 8 characters of an id, which is the short form that `palyra` shows and accepts.
pub(crate) fn short(id: &str) -> &str {
    id.get(id.len().saturating_sub(8)..).unwrap_or(id)
}

/// Returns the start of a text on one line, with at most `most` characters and an ellipsis.
pub(crate) fn excerpt(text: &str, most: usize) -> String {
    let mut rest = text
        .split_whitespace()
        .flat_map(|word| [" ", word])
        .flat_map(str::chars);
    let start: String = rest.by_ref().skip(1).take(most).collect();
    start + rest.next().map_or("", |_| "…")
}

/// Turns an API identifier such as `timed_out` into words.
pub(crate) fn spaced(word: &str) -> String {
    word.replace('_', " ")
}

/// Explains why a node is not connected.
pub(crate) fn absence(reason: &str) -> String {
    match reason {
        "left" => "the agent was stopped".to_owned(),
        "lost_after" => "offline for too long".to_owned(),
        "registered" => "no session since enrolment".to_owned(),
        other => spaced(other),
    }
}

/// Formats JSON for display: a string as plain text, anything else indented. Numbers keep all their digits.
pub(crate) fn json(bytes: &[u8]) -> String {
    if let Ok(text) = serde_json::from_slice::<String>(bytes) {
        return text;
    }
    let (mut out, mut depth, mut in_string, mut escaped) = (String::new(), 0, false, false);
    let line = |depth: usize| format!("\n{}", "  ".repeat(depth.min(16)));
    for c in String::from_utf8_lossy(bytes).chars() {
        match c {
            _ if in_string || c == '"' => {
                in_string ^= c == '"' && !escaped;
                escaped = c == '\\' && !escaped;
                out.push(c);
            }
            '{' | '[' | ',' => {
                depth += usize::from(c != ',');
                out += &format!("{c}{}", line(depth));
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                out.truncate(out.trim_end().len());
                if !out.ends_with(['{', '[']) {
                    out += &line(depth);
                }
                out.push(c);
            }
            ':' => out += ": ",
            _ if c.is_whitespace() => {}
            _ => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_text_is_escaped_for_display_and_for_the_shell() {
        assert_eq!(visible("a\u{202e}b\u{1b}\r\nשלום"), "a\\u{202e}b\\u{1b}\nשלום");
        assert_eq!(quoted("zone=b"), "zone=b");
        assert_eq!(quoted("it's $(x)"), "'it'\\''s $(x)'");
    }

    #[test]
    fn indenting_json_does_not_change_its_values() {
        let given = br#"{"n":12345678901234567890123, "s":"a,\"{\\", "e":[ ]}"#;
        assert_eq!(
            json(given),
            "{\n  \"n\": 12345678901234567890123,\n  \"s\": \"a,\\\"{\\\\\",\n  \"e\": []\n}"
        );
        assert_eq!(json(br#""one\ntwo""#), "one\ntwo");
    }

    #[test]
    fn times_and_counts_are_formatted_for_display() {
        let now = 1 << 40;
        let told = [now - 59_000, now - 90_000, now + 30_000, now + 259_200_000].map(|ms| relative(ms, now));
        assert_eq!(told, ["just now", "1 min ago", "in 30 s", "in 3 days"]);
        assert_eq!(count(1_002_003, "node"), "1,002,003 nodes");
    }
}
