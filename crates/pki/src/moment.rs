//! Formats dates and time differences for error messages.

use time::OffsetDateTime;
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;

const DATE: &[BorrowedFormatItem<'static>] =
    format_description!("[year]-[month]-[day] [hour]:[minute]:[second] UTC");

/// Formats Unix milliseconds as a date such as `2026-12-24 09:30:00 UTC`.
#[must_use]
pub fn date(ms: u64) -> String {
    let at = i64::try_from(ms / 1_000)
        .ok()
        .and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok());
    at.and_then(|at| at.format(DATE).ok())
        .unwrap_or_else(|| "a time that no calendar has".to_owned())
}

/// Formats the difference between two times, such as `47 hours`, rounded to the largest unit that fits twice.
#[must_use]
pub fn apart(one_ms: u64, other_ms: u64) -> String {
    let seconds = one_ms.abs_diff(other_ms) / 1_000;
    let units = [(86_400, "day"), (3_600, "hour"), (60, "minute")];
    let fits = units.into_iter().find(|(size, _)| seconds >= 2 * size);
    let (size, unit) = fits.unwrap_or((1, "second"));
    let count = (seconds + size / 2) / size;
    format!("{count} {unit}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::NOW;

    #[test]
    fn dates_and_time_differences_are_formatted_readably() {
        assert_eq!(date(NOW), "2026-11-21 12:00:00 UTC");
        assert!(date(u64::MAX).contains("no calendar"));
        let hour = 3_600_000;
        for (distance, told) in [
            (49 * hour, "2 days"),
            (72 * hour - 5_000, "3 days"),
            (48 * hour - 5_000, "48 hours"),
            (47 * hour, "47 hours"),
            (hour, "60 minutes"),
            (61_000, "61 seconds"),
            (1_000, "1 second"),
        ] {
            assert_eq!(apart(NOW, NOW + distance), told);
            assert_eq!(apart(NOW + distance, NOW), told);
        }
    }
}
