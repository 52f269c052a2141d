//! Parses and formats times and durations. A time is in milliseconds since the Unix epoch.
//!
//! JSON and YAML show a time as RFC 3339 in UTC with milliseconds, or `null` if it is unset. Tables show it relative to
//! now.

use std::time::Duration;

pub use palyra_host::duration::parse as parse_duration;
use serde::{Serialize, Serializer};
use time::OffsetDateTime;
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;

const RFC3339: &[BorrowedFormatItem<'static>] =
    format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");

/// A time in milliseconds since the Unix epoch. 0 means unset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Moment(pub u64);

impl Moment {
    fn at(self) -> Option<OffsetDateTime> {
        if self.0 == 0 {
            return None;
        }
        OffsetDateTime::from_unix_timestamp_nanos(i128::from(self.0) * 1_000_000).ok()
    }

    /// The time in RFC 3339, or `None` if it is unset.
    pub fn rfc3339(self) -> Option<String> {
        self.at()?.format(RFC3339).ok()
    }

    /// When and by whom something was done, such as "3m ago by anna". Empty if `actor` is empty.
    pub fn by(self, actor: &str, now_ms: u64) -> String {
        match actor {
            "" => String::new(),
            actor => format!("{} by {actor}", self.to_text(now_ms)),
        }
    }

    /// The expiry of something that the cluster has just created. If it is long past, a clock is wrong.
    pub fn new_expiry_text(self, now_ms: u64) -> String {
        let text = self.to_text(now_ms);
        if self.0 == 0 || now_ms.saturating_sub(self.0) < 60_000 {
            return text;
        }
        format!("{text} by this machine's clock; compare it with the cluster's: palyra doctor")
    }

    /// The time relative to now, such as "3m ago" or "in 2h". "-" if it is unset.
    pub fn to_text(self, now_ms: u64) -> String {
        if self.0 == 0 {
            return "-".to_owned();
        }
        match self.0.checked_sub(now_ms) {
            // Round up, so that a 10m TTL that was set a moment ago still shows as 10m.
            Some(ahead) if ahead >= 1_000 => format!("in {}", span(ahead.next_multiple_of(1_000))),
            Some(_) => "now".to_owned(),
            None if now_ms - self.0 < 1_000 => "now".to_owned(),
            None => format!("{} ago", span(now_ms - self.0)),
        }
    }
}

impl Serialize for Moment {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.rfc3339().serialize(serializer)
    }
}

/// Formats milliseconds in their two largest units: "2d3h", "5m10s", "850ms".
pub fn span(ms: u64) -> String {
    let seconds = ms / 1_000;
    let parts = [
        (seconds / 86_400, "d"),
        (seconds / 3_600 % 24, "h"),
        (seconds / 60 % 60, "m"),
        (seconds % 60, "s"),
    ];
    let Some(first) = parts.iter().position(|(count, _)| *count > 0) else {
        return format!("{ms}ms");
    };
    let second = parts.get(first + 1).filter(|(count, _)| *count > 0);
    let (count, unit) = parts[first];
    match second {
        // Only the next smaller unit is added: seconds matter after minutes, but not after hours or days.
        Some((rest, next)) => format!("{count}{unit}{rest}{next}"),
        None => format!("{count}{unit}"),
    }
}

/// Parses a timeout or TTL: like [`parse_duration`], but zero is rejected.
pub fn parse_limit(text: &str) -> Result<Duration, String> {
    match parse_duration(text)? {
        Duration::ZERO => Err(format!(
            "{text:?} must be longer than zero: write 500ms, 30s, 10m, 1h or 2d"
        )),
        limit => Ok(limit),
    }
}

/// A duration in whole milliseconds, saturating at `u64::MAX`.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_expiry_in_the_past_points_to_the_clocks() {
        let now = 3_600_000;
        assert_eq!(Moment(now + 600_000).new_expiry_text(now), "in 10m");
        assert_eq!(Moment(0).new_expiry_text(now), "-");
        let past = Moment(now - 600_000).new_expiry_text(now);
        assert!(past.starts_with("10m ago by this machine's clock"), "{past}");
    }

    #[test]
    fn times_serialise_as_rfc3339_or_null() {
        assert_eq!(
            serde_json::to_string(&Moment(1_700_000_000_123)).unwrap(),
            "\"2023-11-14T22:13:20.123Z\""
        );
        assert_eq!(serde_json::to_string(&Moment(0)).unwrap(), "null");
    }

    #[test]
    fn times_are_shown_relative_to_now() {
        let now = 1_700_000_000_000;
        let cases = [
            (now - 500, "now"),
            (now - 61_000, "1m1s ago"),
            (now + 7_200_000, "in 2h"),
            (now + 599_990, "in 10m"),
            (0, "-"),
        ];
        for (at, rendered) in cases {
            assert_eq!(Moment(at).to_text(now), rendered);
        }
        assert_eq!(span(90_000_000), "1d1h");
        assert_eq!(span(86_400_000 + 59_000), "1d");
        assert_eq!(span(850), "850ms");
    }

    #[test]
    fn malformed_and_zero_durations_are_rejected() {
        let ms = |text: &str| parse_duration(text).map(|duration| duration.as_millis());
        assert_eq!(ms("500ms"), Ok(500));
        assert_eq!(ms("1h30m"), Ok(5_400_000));
        assert_eq!(ms("20"), Ok(20_000));
        assert!(parse_limit("0").is_err() && parse_limit("0ms").is_err() && parse_limit("1ms").is_ok());
        for bad in ["", "s", "1x", "-1s", "99999999999999999999d"] {
            assert!(ms(bad).is_err(), "{bad:?}");
        }
    }
}
