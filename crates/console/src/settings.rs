//! Per-browser [`Settings`]: theme, density and time zone.

use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::params::Params;

pub(crate) const THEMES: [&str; 3] = ["system", "light", "dark"];
pub(crate) const DENSITIES: [&str; 2] = ["regular", "dense"];

/// The preferences of a browser.
#[derive(Clone, Debug)]
pub struct Settings {
    pub(crate) theme: &'static str,
    pub(crate) density: &'static str,
    zone: TimeZone,
}

impl Settings {
    /// Parses settings from a form or a cookie. Unknown values fall back to the defaults.
    pub fn read(given: &Params) -> Settings {
        let one_of = |name, known: &[&'static str]| {
            known
                .iter()
                .copied()
                .find(|word| *word == given.get(name))
                .unwrap_or(known[0])
        };
        Settings {
            theme: one_of("theme", &THEMES),
            density: one_of("density", &DENSITIES),
            zone: TimeZone::get(given.get("zone")).unwrap_or(TimeZone::UTC),
        }
    }

    /// Returns the settings in the form that [`Settings::read`] accepts.
    pub fn params(&self) -> Params {
        Params::of("theme", self.theme)
            .and("density", self.density)
            .and("zone", self.zone())
    }

    pub(crate) fn zone(&self) -> &str {
        self.zone.iana_name().unwrap_or("UTC")
    }

    /// Formats a timestamp in the chosen time zone with a `strftime` pattern.
    pub(crate) fn time(&self, ms: u64, pattern: &str) -> String {
        let moment = i64::try_from(ms)
            .ok()
            .and_then(|ms| Timestamp::from_millisecond(ms).ok());
        moment.map_or_else(String::new, |moment| {
            moment
                .to_zoned_datetime(self.zone.clone())
                .strftime(pattern)
                .to_string()
        })
    }
}
