//! Times of day, in the zone of whoever reads them, and the moments that people type.
//!
//! The zone is that of the settings, then of `TZ` and of the machine; one that is not known is UTC. What programs read
//! stays in UTC, see [`super::time`].

use std::sync::OnceLock;

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use super::time::{Moment, millis, parse_duration};

static ZONE: OnceLock<TimeZone> = OnceLock::new();

/// The zone of this name: `local`, `UTC`, or one of the time zone database.
pub(crate) fn zone_named(name: &str) -> Result<TimeZone, String> {
    match name.to_ascii_lowercase().as_str() {
        "local" => Ok(local()),
        "utc" => Ok(TimeZone::UTC),
        _ => TimeZone::get(name)
            .map_err(|_| format!("{name:?} is no time zone: write local, UTC, or one like Europe/Prague")),
    }
}

/// Has times shown in this zone. Once, before anything is shown.
pub(crate) fn set_zone(zone: TimeZone) {
    // A second one would have come too late.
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

/// What the present time of the zone is called: `CET`, `UTC`.
pub(crate) fn zone_now() -> String {
    short_name(&Timestamp::now().to_zoned_datetime(zone()))
}

/// Day and time of day; "-" when there is none. The year is told when it is another one, and the zone when it is not
/// [`zone_now`], as in summer seen from winter.
pub(crate) fn told(moment: Moment) -> String {
    told_in(moment, &Timestamp::now().to_zoned_datetime(zone()))
}

fn told_in(moment: Moment, now: &ZonedDateTime) -> String {
    let Some(at) = at(moment, now.time_zone()) else {
        return "-".to_owned();
    };
    let told = if at.year() == now.year() {
        at.strftime("%m-%d %H:%M:%S")
    } else {
        at.strftime("%Y-%m-%d %H:%M")
    };
    match short_name(&at) {
        zone if zone == short_name(now) => told.to_string(),
        zone => format!("{told} {zone}"),
    }
}

/// RFC 3339 with the zone's offset, or nothing.
pub(crate) fn rfc3339(moment: Moment) -> Option<String> {
    Some(at(moment, &zone())?.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string())
}

/// Reads a moment that has passed: `2h` ago, `yesterday`, `today`, `now`, `14:30` of today, a day, a day with a time,
/// or RFC 3339. What names no zone is in the zone of whoever typed it; a day is its beginning.
pub(crate) fn parse_moment(text: &str) -> Result<Moment, String> {
    parse_in_zone(text, &zone())
}

/// [`parse_moment`] in another zone than the user's.
pub(crate) fn parse_in_zone(text: &str, zone: &TimeZone) -> Result<Moment, String> {
    parse_in(text.trim(), &Timestamp::now().to_zoned_datetime(zone.clone()))
}

fn parse_in(text: &str, now: &ZonedDateTime) -> Result<Moment, String> {
    let bad = || {
        format!(
            "{text:?} is no moment: write 2h, yesterday, 14:30, 2026-12-24, \"2026-12-24 14:30\" or RFC 3339"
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

    /// A winter's afternoon two hours east of Greenwich, where summers are an hour further.
    fn now() -> ZonedDateTime {
        let rule = TimeZone::posix("EET-2EEST,M3.5.0/3,M10.5.0/4").unwrap();
        let at: Timestamp = "2026-12-24T13:00:00Z".parse().unwrap();
        at.to_zoned_datetime(rule)
    }

    fn read(text: &str) -> Option<String> {
        parse_in(text, &now()).ok()?.rfc3339()
    }

    #[test]
    fn moments_are_read_in_the_readers_zone() {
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
    fn times_say_what_the_title_does_not() {
        let told = |text: &str| told_in(parse_in(text, &now()).unwrap(), &now());
        assert_eq!(told("2026-12-24T06:07:08Z"), "12-24 08:07:08");
        assert_eq!(told("2026-07-01T06:07:08Z"), "07-01 09:07:08 EEST");
        assert_eq!(told("2025-12-24T06:07:08Z"), "2025-12-24 08:07");
        assert_eq!(told_in(Moment(0), &now()), "-");
        assert_eq!(short_name(&now()), "EET");
    }

    #[test]
    fn zones_have_names() {
        assert!(zone_named("utc").is_ok() && zone_named("Local").is_ok());
        assert!(zone_named("Mars/Olympus").is_err());
    }
}
