//! The grammar of durations in options and in every configuration file.
//!
//! Invariant: a duration is a whole number of milliseconds, and nothing is rounded.

use std::time::Duration;

/// Milliseconds of each unit, with its spellings. Months and years are absent because their lengths vary.
const UNITS: [(u64, &[&str]); 6] = [
    (1, &["ms", "msec", "millisecond", "milliseconds"]),
    (1_000, &["s", "sec", "secs", "second", "seconds"]),
    (60_000, &["m", "min", "mins", "minute", "minutes"]),
    (3_600_000, &["h", "hr", "hrs", "hour", "hours"]),
    (86_400_000, &["d", "day", "days"]),
    (604_800_000, &["w", "week", "weeks"]),
];

/// Reads `250ms`, `30s`, `1h30m`, `1.5h` or `2 days`. A whole number without a unit is seconds.
///
/// # Errors
/// A sentence that quotes the text and shows the right form.
pub fn parse(text: &str) -> Result<Duration, String> {
    millis(text.trim())
        .map(Duration::from_millis)
        .ok_or_else(|| format!("{text:?} is not a duration: write 500ms, 30s, 10m, 1h30m or 2d"))
}

fn millis(mut text: &str) -> Option<u64> {
    if let Ok(seconds) = text.parse::<u32>() {
        return Some(u64::from(seconds) * 1_000);
    }
    let mut total: u64 = 0;
    loop {
        let number = take(&mut text, |symbol| symbol.is_ascii_digit() || symbol == '.');
        let unit = take(&mut text, |symbol| symbol.is_ascii_alphabetic());
        total = total.checked_add(scale(number, factor(unit)?)?)?;
        if text.is_empty() {
            return Some(total);
        }
    }
}

/// Splits off the leading characters that match, and skips any spaces after them.
fn take<'a>(text: &mut &'a str, matches: fn(char) -> bool) -> &'a str {
    let (head, rest) = text.split_at(text.find(|symbol| !matches(symbol)).unwrap_or(text.len()));
    *text = rest.trim_start();
    head
}

fn factor(unit: &str) -> Option<u64> {
    // Reject `M` as ambiguous: it means months in systemd and minutes elsewhere.
    if unit == "M" {
        return None;
    }
    let unit = unit.to_ascii_lowercase();
    let found = UNITS.iter().find(|(_, names)| names.contains(&unit.as_str()));
    found.map(|(factor, _)| *factor)
}

fn scale(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    // Reject `1.000ms` as ambiguous: many countries use the dot as a thousands separator.
    if factor == 1 && !fraction.is_empty() {
        return None;
    }
    let divisor = 10_u64.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let scaled = format!("{whole}{fraction}")
        .parse::<u64>()
        .ok()?
        .checked_mul(factor)?;
    scaled.is_multiple_of(divisor).then_some(scaled / divisor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equivalent_duration_spellings_parse_to_same_value() {
        for text in [
            "90m",
            "1h30m",
            "30m1h",
            "1h 30m",
            "1.5h",
            " 90 min ",
            "1.5 Hours",
            "5400",
            "5400000ms",
        ] {
            assert_eq!(parse(text), Ok(Duration::from_secs(5_400)), "{text:?}");
        }
        assert_eq!(parse("1w1d"), Ok(Duration::from_secs(8 * 86_400)));
        assert_eq!(parse("0"), Ok(Duration::ZERO));
    }

    #[test]
    fn ambiguous_and_overflowing_durations_are_refused() {
        let malformed = [
            "",
            "s",
            ".s",
            "1x",
            "-1s",
            "1.2.3s",
            "1 2s",
            "99999999999999999999d",
            "999999999999w",
        ];
        let ambiguous = ["1M", "1y", "1h30", "1,5h", "1:30", "1.000ms", "0.0001s"];
        for text in malformed.into_iter().chain(ambiguous) {
            assert!(parse(text).is_err(), "{text:?}");
        }
    }
}
