//! Parses a rollout's options as people type them: amounts, limits per label, and times of day.
//!
//! Invariant: formatting a parsed value and parsing it again gives the same value.

use palyra_state::rollouts::{Amount, PerLabel};

/// The number of minutes in a day.
const MINUTES: u32 = 24 * 60;
/// The hyphen, and the characters that word processors replace it with.
const DASHES: [char; 7] = [
    '-', '\u{2010}', '\u{2011}', '\u{2012}', '\u{2013}', '\u{2014}', '\u{2212}',
];

/// Strips white space and byte order marks from both ends.
pub(super) fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

/// Normalises the name of a state, so that `Awaiting-Approval` matches `awaiting_approval`.
pub(super) fn word(text: &str) -> String {
    let word = trim(text).to_lowercase().replace(['-', ' '], "_");
    if word == "canceled" {
        "cancelled".to_owned()
    } else {
        word
    }
}

/// Parses a whole number without a sign.
fn number(text: &str) -> Option<u32> {
    let digits = trim(text);
    digits.parse().ok().filter(|_| !digits.starts_with('+'))
}

/// Parses a number such as `5`, or a percentage such as `5%`.
pub(super) fn amount(text: &str) -> Option<Amount> {
    let percent = trim(text).strip_suffix(['%', '\u{ff05}']);
    Some(Amount {
        value: number(percent.unwrap_or(text))?,
        is_percent: percent.is_some(),
    })
}

/// Parses `KEY=NUMBER`. The key may itself contain an equals sign.
pub(super) fn per_label(text: &str) -> Option<PerLabel> {
    let (key, limit) = text.rsplit_once('=')?;
    Some(PerLabel {
        key: Some(trim(key)).filter(|key| !key.is_empty())?.to_owned(),
        limit: number(limit)?,
    })
}

/// Parses a time of day, such as `9:00`, `09.30`, `22`, `24:00` or `5 pm`, into minutes after midnight.
fn minute(text: &str) -> Option<u32> {
    let (clock, offset) = match (text.strip_suffix("am"), text.strip_suffix("pm")) {
        (Some(clock), _) => (clock, Some(0)),
        (_, Some(clock)) => (clock, Some(12)),
        _ => (text, None),
    };
    let (hour, minute) = trim(clock).split_once([':', '.']).unwrap_or((clock, "00"));
    let minute = number(minute).filter(|value| *value < 60 && minute.len() == 2)?;
    let hour = match (number(hour)?, offset) {
        (hour @ 1..=12, Some(offset)) => hour % 12 + offset,
        (hour @ 0..=23, None) => hour,
        (24, None) if minute == 0 => 0,
        _ => return None,
    };
    Some(hour * 60 + minute)
}

/// Parses a range of times of day, such as `22:00-05:00`, into its first minute and the first minute after it.
pub(super) fn hours(text: &str) -> Option<(u32, u32)> {
    let text = text.to_lowercase();
    let (from, to) = text.split_once(DASHES).or_else(|| text.split_once(" to "))?;
    Some((minute(trim(from))?, minute(trim(to))?))
}

/// Formats minutes after midnight as `HH:MM`.
pub(super) fn clock(minute: u32) -> String {
    format!("{:02}:{:02}", minute % MINUTES / 60, minute % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A seeded generator of numbers below a bound.
    fn random(mut seed: u64) -> impl FnMut(usize) -> usize {
        move |bound| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) as usize % bound
        }
    }

    #[test]
    fn rollout_options_are_parsed_as_people_type_them() {
        for typed in [
            "9:00-17:00",
            " 09.00 \u{2013} 17.00\r\n",
            "9-17",
            "9 AM to 5pm",
            "\u{feff}9:00am-5:00 PM",
        ] {
            assert_eq!(hours(typed), Some((540, 1_020)), "{typed}");
        }
        assert_eq!(hours("22:00-24:00"), Some((1_320, 0)));
        assert_eq!(hours("12am-12pm"), Some((0, 720)));
        for typed in [
            "9:00",
            "9:5-10:00",
            "24:01-3",
            "25-3",
            "9:60-10",
            "13pm-2pm",
            "1-2-3",
            "-",
            "",
        ] {
            assert_eq!(hours(typed), None, "{typed}");
        }
        assert_eq!(amount(" 5 % ").unwrap().to_string(), "5%");
        for typed in ["", "%", "-1", "+1", "0.5%", "5%%", "1 0", "99999999999"] {
            assert_eq!(amount(typed), None, "{typed}");
        }
        assert_eq!(per_label(" site = 2"), per_label("site=2"));
        assert_eq!(
            [per_label("site"), per_label("=1"), per_label("site=oslo")],
            [None, None, None]
        );
    }

    #[test]
    fn rollout_options_survive_formatting_and_parsing() {
        const PIECES: [&str; 14] = [
            "0", "1", "2", "30", "24", ":", "-", "\u{2013}", " ", "%", "=", "pm", "\u{130}", ".",
        ];
        let (mut next, mut accepted) = (random(31), [0; 3]);
        for _ in 0..20_000 {
            let typed: String = (0..next(8)).map(|_| PIECES[next(PIECES.len())]).collect();
            if let Some((from, to)) = hours(&typed) {
                assert_eq!(
                    hours(&format!("{}-{}", clock(from), clock(to))),
                    Some((from, to)),
                    "{typed}"
                );
                accepted[0] += 1;
            }
            if let Some(parsed) = amount(&typed) {
                assert_eq!(amount(&parsed.to_string()), Some(parsed), "{typed}");
                accepted[1] += 1;
            }
            if let Some(parsed) = per_label(&typed) {
                assert_eq!(
                    per_label(&format!("{}={}", parsed.key, parsed.limit)),
                    Some(parsed)
                );
                accepted[2] += 1;
            }
        }
        assert!(accepted.iter().all(|count| *count > 20), "{accepted:?}");
    }
}
