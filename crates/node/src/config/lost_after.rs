//! Parses `lost_after`: how long a node may be offline before the cluster considers it gone.
//!
//! Invariant: the cluster accepts every value that this module accepts.

use std::time::Duration;

use palyra_capability::parse_duration;
use palyra_host::error::{Error, Kind, Result};
use palyra_types::limits::{LOST_AFTER_MAX, LOST_AFTER_MIN, NEVER};

const SHORTEST: Duration = Duration::from_millis(LOST_AFTER_MIN);
const LONGEST: Duration = Duration::from_millis(LOST_AFTER_MAX);

/// Parses a duration such as `24h` or `30d` into milliseconds. Returns `u64::MAX` for `never` and `0`.
///
/// # Errors
/// A message that explains why the text is invalid.
pub fn parse_lost_after(text: &str) -> std::result::Result<u64, String> {
    if matches!(text.trim().to_ascii_lowercase().as_str(), "never" | "0") {
        return Ok(NEVER);
    }
    let span = parse_duration(text)?;
    if (SHORTEST..=LONGEST).contains(&span) {
        return Ok(u64::try_from(span.as_millis()).unwrap_or(NEVER));
    }
    Err(format!("{text:?} is not between 1s and 366d; or write never"))
}

/// Parses the configured value. Returns 0, which selects the cluster's default, if none is configured.
pub(crate) fn lost_after(text: Option<&str>) -> Result<u64> {
    let Some(text) = text else { return Ok(0) };
    parse_lost_after(text).map_err(|why| {
        Error::new(
            Kind::Usage,
            "N0510",
            format!("lost_after: {why}"),
            "correct `lost_after` in node.toml, or the --lost-after option",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offline_timeout_must_be_a_duration_within_limits_or_never() {
        assert_eq!(parse_lost_after("24h"), Ok(86_400_000));
        assert_eq!(parse_lost_after("30d"), Ok(30 * 86_400_000));
        assert_eq!(
            (parse_lost_after("never"), parse_lost_after("0")),
            (Ok(NEVER), Ok(NEVER))
        );
        for bad in ["", "soon", "500ms", "367d", "-1h"] {
            assert!(parse_lost_after(bad).is_err(), "{bad}");
        }
        assert_eq!(lost_after(None).unwrap(), 0);
        assert_eq!(lost_after(Some("soon")).unwrap_err().code, "N0510");
    }
}
