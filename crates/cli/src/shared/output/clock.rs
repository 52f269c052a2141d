//! Shows and parses times in the user's time zone.
//!
//! The zone comes from the settings, then from `TZ`, then from the machine. An unknown zone means UTC. Machine-readable
//! output stays in UTC: see [`super::time`].

use std::sync::OnceLock;

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use super::time::{Moment, millis, parse_duration};

static ZONE: OnceLock<TimeZone> = OnceLock::new();

/// Looks up a time zone by name: `local`, `UTC`, or a name from the IANA database.
pub(crate) fn zone_named(name: &str) -> Result<TimeZone, String> {
    match name.to_ascii_lowercase().as_str() {
        "local" => Ok(local()),
        "utc" => Ok(TimeZone::UTC),
        _ => TimeZone::get(name).map_err(|_| {
            format!("{name:?} is not a time zone: write local, UTC, or a name such as Europe/Prague")
        }),
    }
}

/// Sets the zone for all output. Call it once, before anything is printed.
pub(crate) fn set_zone(zone: TimeZone) {
    // Ignore a second call: the first zone may already be in use.
    let _ = ZONE.set(zone);
}

fn local() -> TimeZone {
    let zone = TimeZone::system();
    if zone.is_unknown() { TimeZone::UTC } else { zone }
}

fn zone() -> TimeZone {
    ZONE.get_or_init(local).clone()
}

fn at(moment: Moment, zone: &TimeZone) -> Option<ZonedDateTime> {
    let ms = i64::try_from(moment.0).ok().filter(|ms| *ms != 0)?;
    let at = Timestamp::from_millisecond(ms).ok()?;
    Some(at.to_zoned_datetime(zone.clone()))
}

fn short_name(at: &ZonedDateTime) -> String {
    at.strftime("%Z").to_string()
}

/// The zone's current abbreviation, such as `CET` or `UTC`.
pub(crate) fn zone_now() -> String {
    short_name(&Timestamp::now().to_zoned_datetime(zone()))
}

/// Formats a date and time, or `-` if it is unset. Adds the year if it is not the current one. Adds the zone's
/// abbreviation if it differs from the current one because of daylight saving time.
pub(crate) fn to_text(moment: Moment) -> String {
    in_text(moment, &Timestamp::now().to_zoned_datetime(zone()))
}

fn in_text(moment: Moment, now: &ZonedDateTime) -> String {
    let Some(at) = at(moment, now.time_zone()) else {
        return "-".to_owned();
    };
    let to_text = if at.year() == now.year() {
        at.strftime("%m-%d %H:%M:%S")
    } else {
        at.strftime("%Y-%m-%d %H:%M")
    };
    match short_name(&at) {
        zone if zone == short_name(now) => to_text.to_string(),
        zone => format!("{to_text} {zone}"),
    }
}

/// The time in RFC 3339 with the zone's offset, or `None` if it is unset.
pub(crate) fn rfc3339(moment: Moment) -> Option<String> {
    Some(at(moment, &zone())?.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string())
}

/// Parses a time: `2h` (ago), `yesterday`, `today`, `now`, `14:30` (today), a date, a date and time, or RFC 3339.
/// Without an offset, the user's zone applies. A date means its midnight.
pub(crate) fn parse_moment(text: &str) -> Result<Moment, String> {
    parse_in_zone(text, &zone())
}

/// Like [`parse_moment`], but in the given zone.
pub(crate) fn parse_in_zone(text: &str, zone: &TimeZone) -> Result<Moment, String> {
    parse_in(text.trim(), &Timestamp::now().to_zoned_datetime(zone.clone()))
}

fn parse_in(text: &str, now: &ZonedDateTime) -> Result<Moment, String> {
    let bad = || {
        format!(
            "{text:?} is not a valid time: write 2h, yesterday, 14:30, 2026-12-24, \"2026-12-24 14:30\" or RFC 3339"
        )
    };
    let ms = |at: Timestamp| u64::try_from(at.as_millisecond()).map(Moment).map_err(|_| bad());
    let civil = |at: DateTime| {
        let at = at.to_zoned_datetime(now.time_zone().clone()).map_err(|_| bad())?;
        ms(at.timestamp())
    };
    let midnight = |date: Date| civil(date.to_datetime(Time::midnight()));
    match text.to_ascii_lowercase().as_str() {
        "now" => return ms(now.timestamp()),
        "today" => return midnight(now.date()),
        "yesterday" => return midnight(now.date().yesterday().map_err(|_| bad())?),
        _ => {}
    }
    let ago = text.strip_suffix(" ago").unwrap_or(text);
    if ago.ends_with(|last: char| last.is_ascii_alphabetic())
        && let Ok(span) = parse_duration(ago)
    {
        let now = ms(now.timestamp())?;
        return Ok(Moment(now.0.saturating_sub(millis(span))));
    }
    if let Ok(at) = text.parse::<Timestamp>() {
        return ms(at);
    }
    if let Ok(at) = text.parse::<DateTime>() {
        return civil(at);
    }
    match text.parse::<Time>() {
        Ok(time) if text.contains(':') => civil(now.date().to_datetime(time)),
        _ => Err(bad()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A winter afternoon in a zone at UTC+2, which has UTC+3 in summer.
    fn now() -> ZonedDateTime {
        let rule = TimeZone::posix("EET-2EEST,M3.5.0/3,M10.5.0/4").unwrap();
        let at: Timestamp = "2026-12-24T13:00:00Z".parse().unwrap();
        at.to_zoned_datetime(rule)
    }

    fn read(text: &str) -> Option<String> {
        parse_in(text, &now()).ok()?.rfc3339()
    }

    #[test]
    fn times_are_parsed_in_the_users_time_zone() {
        let cases = [
            ("now", "2026-12-24T13:00:00.000Z"),
            ("2h", "2026-12-24T11:00:00.000Z"),
            ("90m ago", "2026-12-24T11:30:00.000Z"),
            ("today", "2026-12-23T22:00:00.000Z"),
            ("Yesterday", "2026-12-22T22:00:00.000Z"),
            ("14:30", "2026-12-24T12:30:00.000Z"),
            ("2026-07-01", "2026-06-30T21:00:00.000Z"),
            ("2026-12-01 08:00", "2026-12-01T06:00:00.000Z"),
            ("2026-12-01T08:00:05", "2026-12-01T06:00:05.000Z"),
            ("2026-12-01T08:00:05Z", "2026-12-01T08:00:05.000Z"),
            ("2026-12-01T08:00:05.250+01:00", "2026-12-01T07:00:05.250Z"),
        ];
        for (text, expected) in cases {
            assert_eq!(read(text).as_deref(), Some(expected), "{text}");
        }
        for bad in ["", "soon", "24", "2026-13-01", "-2h", "25:00", "2026"] {
            assert_eq!(read(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn printed_time_omits_the_current_year_and_time_zone() {
        let to_text = |text: &str| in_text(parse_in(text, &now()).unwrap(), &now());
        assert_eq!(to_text("2026-12-24T06:07:08Z"), "12-24 08:07:08");
        assert_eq!(to_text("2026-07-01T06:07:08Z"), "07-01 09:07:08 EEST");
        assert_eq!(to_text("2025-12-24T06:07:08Z"), "2025-12-24 08:07");
        assert_eq!(in_text(Moment(0), &now()), "-");
        assert_eq!(short_name(&now()), "EET");
    }

    #[test]
    fn time_zone_lookup_accepts_only_known_names_in_any_case() {
        assert!(zone_named("utc").is_ok() && zone_named("Local").is_ok());
        assert!(zone_named("Mars/Olympus").is_err());
    }
}
