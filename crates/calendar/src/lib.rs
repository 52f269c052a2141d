//! Parses a schedule [`Expression`] and computes its occurrences in a time zone, as Unix milliseconds.
//!
//! This crate never reads a clock. The state machine must not call it, because zone data differs between releases.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod explain;
#[cfg(test)]
mod tests;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};

pub use explain::notes;

/// The valid intervals for `@every`, in milliseconds: ten seconds to a year.
const EVERY: std::ops::RangeInclusive<u128> = 10_000..=366 * 86_400_000;
/// Maximum length of an expression in bytes: enough to list every minute and hour.
const TEXT_MAX: usize = 512;
/// Missed occurrences of a cron expression are counted up to this limit: one per minute for a week.
const COUNTED: u64 = 10_080;

/// Looks up a time zone in the bundled database, ignoring letter case. An empty name means UTC.
///
/// # Errors
/// A message for the user if the zone is unknown.
pub fn zone(name: &str) -> Result<TimeZone, String> {
    match name.trim() {
        "" => Ok(TimeZone::UTC),
        name => TimeZoneDatabase::bundled()
            .get(&name.replace(' ', "_"))
            .ok()
            .filter(|zone| !zone.is_unknown())
            .ok_or_else(|| explain::refused_zone(name)),
    }
}

/// A schedule expression (cron or interval) with its time zone.
#[derive(Clone, Debug)]
pub struct Expression {
    text: String,
    zone: TimeZone,
    kind: Kind,
}

#[derive(Clone, Debug)]
enum Kind {
    Cron(Box<Cron>),
    /// Due at every multiple of this many milliseconds since the Unix epoch.
    Every(u64),
}

impl Expression {
    /// Parses five cron fields, a nickname such as `@daily`, or `@every 10m`, with an optional `CRON_TZ=ZONE` prefix.
    ///
    /// # Errors
    /// A sentence that names the cause.
    pub fn parse(text: &str, zone_name: &str) -> Result<Expression, String> {
        if text.len() > TEXT_MAX {
            return Err(format!("the schedule expression has more than {TEXT_MAX} bytes"));
        }
        let typed = text.trim_start_matches('\u{feff}');
        let (mut typed, mut own): (Vec<_>, _) = (typed.split_whitespace().collect(), zone(zone_name)?);
        if let Some((key, name)) = typed.first().and_then(|word| word.split_once('='))
            && ["cron_tz", "tz"].contains(&key.to_lowercase().as_str())
        {
            let named = zone(name)?;
            if !zone_name.trim().is_empty() && named.iana_name() != own.iana_name() {
                return Err(format!(
                    "two time zones are named, {name} and {zone_name}: keep one"
                ));
            }
            own = named;
            typed.remove(0);
        }
        let text = typed.join(" ").to_lowercase();
        let kind = match text.split(' ').collect::<Vec<_>>()[..] {
            ["@every" | "every", ref span @ ..] => {
                let span = span.concat();
                match palyra_host::duration::parse(&span)?.as_millis() {
                    ms if EVERY.contains(&ms) => Kind::Every(ms as u64),
                    _ => return Err(format!("the interval `{span}` is out of range: use 10s to 366d")),
                }
            }
            _ if !text.is_ascii() => {
                return Err("cron is written in ASCII: look for a typographic dash or quote".to_owned());
            }
            [word] if word.starts_with('@') => cron(word).ok_or_else(|| explain::refused_shape(&typed))?,
            [first, _, _, _, _] if !first.starts_with('@') => {
                cron(&text).ok_or_else(|| explain::refused_fields(&typed))?
            }
            _ => return Err(explain::refused_shape(&typed)),
        };
        let expression = Expression {
            text,
            zone: own,
            kind,
        };
        expression.next_after(0).map(|_| expression).ok_or_else(|| {
            let dates = typed.get(2..).unwrap_or_default().join(" ");
            format!("no day ever matches the day, month and weekday `{dates}`: for the last day of a month write L")
        })
    }

    /// The expression, in lower case and without a zone.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The time zone.
    #[must_use]
    pub fn zone(&self) -> &TimeZone {
        &self.zone
    }

    /// The zone's name as its database spells it.
    #[must_use]
    pub fn zone_name(&self) -> &str {
        self.zone.iana_name().unwrap_or("UTC")
    }

    /// Converts Unix milliseconds to a time in the expression's zone.
    #[must_use]
    pub fn local(&self, ms: u64) -> Option<ZonedDateTime> {
        Some(
            Timestamp::from_millisecond(ms.try_into().ok()?)
                .ok()?
                .to_zoned_datetime(self.zone.clone()),
        )
    }

    /// Returns the first occurrence after `ms`.
    #[must_use]
    pub fn next_after(&self, ms: u64) -> Option<u64> {
        match &self.kind {
            Kind::Every(span) => (ms / span + 1).checked_mul(*span),
            Kind::Cron(cron) => millis(
                &cron
                    .find_next_occurrence(&self.local(ms - ms % 1_000)?, false)
                    .ok()?,
            ),
        }
    }

    /// Iterates over all occurrences after `ms`.
    pub fn after(&self, ms: u64) -> impl Iterator<Item = u64> {
        std::iter::successors(self.next_after(ms), |occurrence| self.next_after(*occurrence))
    }

    /// Returns the last occurrence due at `now`, and the number of earlier occurrences from `first` onwards.
    #[must_use]
    pub fn newest(&self, first: u64, now: u64) -> (u64, u64) {
        let cron = match &self.kind {
            Kind::Every(span) => return (now - now % span, (now - first) / span),
            Kind::Cron(cron) => cron,
        };
        let walked = self
            .after(first)
            .take_while(|occurrence| *occurrence <= now)
            .zip(1..=COUNTED)
            .last();
        let last = || {
            millis(
                &cron
                    .find_previous_occurrence(&self.local(now - now % 1_000)?, true)
                    .ok()?,
            )
        };
        match walked.unwrap_or((first, 0)) {
            (occurrence, COUNTED) => (last().unwrap_or(occurrence), COUNTED),
            walked => walked,
        }
    }

    /// Describes how a daylight saving change affects an occurrence, if it does.
    #[must_use]
    pub fn oddity(&self, occurrence: u64) -> Option<&'static str> {
        let (Kind::Cron(cron), Some(at)) = (&self.kind, self.local(occurrence)) else {
            return None;
        };
        let reading = at.datetime().to_zoned_datetime(TimeZone::UTC).ok()?;
        if !cron.is_time_matching(&reading).ok()? {
            return Some("moved: the clocks skip its time");
        }
        let both = self.zone.to_ambiguous_timestamp(at.datetime());
        match both.is_ambiguous() {
            false => None,
            true if both.earlier().ok()? == at.timestamp() => Some("this time comes twice: the first"),
            true => Some("this time comes twice: the second"),
        }
    }
}

fn cron(text: &str) -> Option<Kind> {
    // The default rule would run `0 1,13 * * *` twice at 01:00 when daylight saving time ends.
    let parser = CronParser::builder()
        .seconds(Seconds::Disallowed)
        .year(Year::Disallowed)
        .sloppy_ranges(true)
        .fixed_time_rule(FixedTimeRule::NoWildcard);
    Some(Kind::Cron(Box::new(parser.build().parse(text).ok()?)))
}

fn millis(at: &ZonedDateTime) -> Option<u64> {
    at.timestamp().as_millisecond().try_into().ok()
}
