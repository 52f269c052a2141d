//! Messages about schedule expressions: why one is refused, and notes on one that is easy to misread.
//!
//! Nothing here decides whether an expression is valid or when it is due. The cron library does, so stored schedules
//! keep their occurrences when a message changes.

use jiff::tz::TimeZoneDatabase;

/// One of the five fields of a cron expression.
struct Field {
    name: &'static str,
    min: u32,
    max: u32,
    /// The names of the field's values, starting at `min`.
    words: &'static [&'static str],
    /// The period after which a step such as `*/7` restarts, for example `hour` for the minute field.
    cycle: &'static str,
    /// The `--every` unit that matches this field, such as `m` for minutes. Empty for months.
    unit: &'static str,
}

const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

#[rustfmt::skip]
const FIELDS: [Field; 5] = [
    Field { name: "minute", min: 0, max: 59, words: &[], cycle: "hour", unit: "m" },
    Field { name: "hour", min: 0, max: 23, words: &[], cycle: "day", unit: "h" },
    Field { name: "day", min: 1, max: 31, words: &[], cycle: "month", unit: "d" },
    Field { name: "month", min: 1, max: 12, words: &MONTHS, cycle: "year", unit: "" },
    Field { name: "weekday", min: 0, max: 6, words: &WEEKDAYS, cycle: "week", unit: "d" },
];

const NICKNAMES: &str = "@hourly, @daily, @weekly, @monthly, @yearly";

impl Field {
    fn value(&self, text: &str) -> Option<u32> {
        let named = self.words.iter().zip(self.min..);
        let mut named = named.filter(|(word, _)| word.eq_ignore_ascii_case(text));
        named.next().map(|(_, value)| value).or(text.parse().ok())
    }

    /// The highest valid number. For weekdays it is 7, because both 0 and 7 mean Sunday.
    fn highest(&self) -> u32 {
        self.max + u32::from(self.name == "weekday")
    }

    /// The valid values, in words.
    fn values(&self) -> String {
        let numbers = format!("{} to {}", self.min, self.highest());
        match self.words {
            [first, .., last] => format!("{numbers}, or {first} to {last}"),
            _ => numbers,
        }
    }

    /// Explains why the cron library rejected one entry of a field's list, and how to fix it.
    fn refusal(&self, entry: &str) -> String {
        let (range, step) = entry.split_once('/').unwrap_or((entry, "1"));
        let (from, to) = range.split_once('-').unwrap_or((range, range));
        let (min, max, values) = (self.min, self.max, self.values());
        let is_outside = |value: &u32| !(min..=self.highest()).contains(value);
        match (self.value(from), self.value(to)) {
            _ if entry.is_empty() => "its list has an empty entry: remove the extra comma".to_owned(),
            _ if range.eq_ignore_ascii_case("h") || range.to_lowercase().starts_with("h(") => {
                format!("the H of Jenkins is not supported: choose a fixed value from {values}")
            }
            _ if entry.contains('~') => {
                format!("random values are not supported: choose a fixed value from {values}")
            }
            _ if !step.parse::<u16>().is_ok_and(|step| step > 0) => {
                format!("the step after / must be a number from 1 to {max}")
            }
            (Some(from), Some(to)) if is_outside(&from) || is_outside(&to) => {
                let midnight = self.name == "hour" && from.max(to) == 24;
                let hint = if midnight { " (midnight is 0)" } else { "" };
                format!("it is out of range: use {values}{hint}")
            }
            (Some(from), Some(to)) if from > to => {
                let end = self.highest().min(max.max(from));
                format!("a range cannot wrap around: write {from}-{end},{min}-{to}")
            }
            _ if entry.contains('?') => "? is valid only as the day or the weekday: write *".to_owned(),
            _ if entry.contains('#') && self.name == "weekday" => {
                "write a weekday, # and a number from 1 to 5, such as mon#2".to_owned()
            }
            _ => format!("use {values}, as a value, a list (a,b), a range (a-b), a step (*/n) or *"),
        }
    }

    /// Returns a warning if the entry's step, such as `*/45`, does not produce equal intervals.
    fn step_note(&self, entry: &str) -> Option<String> {
        let (range, step) = entry.trim_start_matches('+').split_once('/')?;
        let step: u32 = step.parse().ok().filter(|step| *step > 1)?;
        let (from, to) = match range.split_once('-') {
            Some((from, to)) => (self.value(from)?, self.value(to)?),
            None => (self.value(range).unwrap_or(self.min), self.highest()),
        };
        let Field { name, cycle, .. } = self;
        let (size, is_open) = (self.max - self.min + 1, to >= self.max);
        let is_even = size % step == 0 && *name != "day";
        let meaning = if step > to.checked_sub(from)? && !(is_even && is_open && step == size) {
            format!("matches only {name} {from}")
        } else if is_open && from < self.min + step && !is_even {
            format!("starts again at {name} {from} in each {cycle}, so its intervals are not equal")
        } else {
            return None;
        };
        let remedy = match self.unit {
            "" => String::new(),
            unit => format!(". For equal intervals use --every {step}{unit}"),
        };
        Some(format!("the {name} field `{entry}` {meaning}{remedy}"))
    }
}

/// Explains why the cron library rejects these five fields, by parsing each entry alone to find the invalid one.
pub(crate) fn refused_fields(typed: &[&str]) -> String {
    for (at, (field, text)) in FIELDS.iter().zip(typed).enumerate() {
        for (place, entry) in text.split(',').enumerate() {
            // Prefix later entries with `1,`, because `+` is valid only at the start of a field.
            let list = if place == 0 {
                entry.to_owned()
            } else {
                format!("1,{entry}")
            };
            let mut alone = ["*"; 5];
            alone[at] = &list;
            if entry.is_empty() || crate::cron(&alone.join(" ")).is_none() {
                let shown = if entry.is_empty() { text } else { entry };
                return format!("the {} field `{shown}`: {}", field.name, field.refusal(entry));
            }
        }
    }
    format!("`{}` is not a valid cron expression", typed.join(" "))
}

/// Returns the error message for an expression that does not have five fields.
pub(crate) fn refused_shape(typed: &[&str]) -> String {
    let is_valid = |fields: &[&str]| crate::cron(&fields.join(" ")).is_some();
    let is_command = |word: &str| word.contains(char::is_alphabetic) && !is_valid(&["* * * *", word]);
    let hint = match typed {
        [word] if word.eq_ignore_ascii_case("@reboot") => {
            return format!(
                "`{word}` is not supported, because a schedule starts by the clock: use {NICKNAMES}"
            );
        }
        [word] if word.starts_with('@') => {
            return format!("`{word}` is unknown: use {NICKNAMES} or @every 10m");
        }
        [word, _, ..] if word.starts_with('@') => {
            return format!("nothing may follow `{word}`: remove the rest");
        }
        [word] if is_valid(&[&format!("@{word}")]) => format!("write @{word}"),
        [word] if palyra_host::duration::parse(word).is_ok() => format!("for an interval use --every {word}"),
        [_, _, _, _, _, sixth, ..] if is_command(sixth) => {
            format!("leave out the command, and write `{}`", typed[..5].join(" "))
        }
        // Amazon EventBridge has a year and no seconds, and needs a `?` as the day or the weekday.
        [_, _, "?", _, _, _] | [_, _, _, _, "?", _] => format!(
            "leave out the year, and write `{}`. Sunday is 0 here, and 1 in EventBridge",
            typed[..5].join(" ")
        ),
        [_, _, _, _, _, _] | [_, _, _, _, _, _, _] => format!(
            "leave out the seconds and year of Quartz or Spring, and write `{}`. Sunday is 0 here, and 1 in Quartz",
            typed[1..6].join(" ")
        ),
        _ => "write them in quotes, such as '30 2 * * *'".to_owned(),
    };
    format!(
        "cron has five fields (minute, hour, day, month, weekday), not {}: {hint}",
        typed.len()
    )
}

/// Returns the error message for an unknown time zone.
pub(crate) fn refused_zone(typed: &str) -> String {
    let shown: String = typed.chars().take(64).collect();
    let city = format!("/{}", shown.to_lowercase().replace(' ', "_"));
    let zones = TimeZoneDatabase::bundled();
    let mut names = zones.available().map(|name| name.to_string());
    let hint = match names.find(|name| name.to_lowercase().ends_with(&city)) {
        Some(name) => format!("write {name}"),
        None if city.ends_with("_time") => {
            "Windows names are not supported, so write the IANA name, such as Europe/Berlin".to_owned()
        }
        None if shown.contains(|one: char| one.is_ascii_digit()) => {
            "offsets are not supported, so write the IANA name of a place, such as Europe/Prague".to_owned()
        }
        None => "write UTC or an IANA name, such as Europe/Prague".to_owned(),
    };
    format!("the time zone `{shown}` is unknown: {hint}")
}

/// Returns warnings about a valid expression that may not mean what its author expects. `text` and `zone` come from
/// [`crate::Expression::text`] and [`crate::Expression::zone_name`].
#[must_use]
pub fn notes(text: &str, zone: &str) -> Vec<String> {
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        ["@every" | "every", ..] if !["UTC", "Etc/UTC"].contains(&zone) => vec![format!(
            "the time zone {zone} has no effect on an interval, which counts from 1970-01-01 00:00 UTC. \
             For a local time use --cron, such as --cron @daily"
        )],
        ["@every" | "every", ..] => Vec::new(),
        [minute, hour, day, month, weekday] => {
            let fields = FIELDS.iter().zip([minute, hour, day, month, weekday]);
            let steps =
                fields.filter_map(|(field, text)| text.split(',').find_map(|entry| field.step_note(entry)));
            steps.chain(either_day_note(day, weekday)).collect()
        }
        _ => Vec::new(),
    }
}

/// Warns where the cron library differs from Vixie cron. If the day or weekday is `*/n`, Vixie cron requires both
/// fields to match, but the library requires only one.
fn either_day_note(day: &str, weekday: &str) -> Option<String> {
    let is_any = |text: &str| matches!(text.split(',').next(), Some("*" | "?"));
    let has_star = day.starts_with('*') || weekday.starts_with('*');
    (has_star && !is_any(day) && !is_any(weekday) && !weekday.starts_with('+')).then(|| {
        format!(
            "a date is due when it matches the day `{day}` or the weekday `{weekday}`, whereas Vixie cron requires \
             both. To require both, write the weekday as `+{weekday}`"
        )
    })
}
