//! `palyra config`: the user's defaults, stored in `config.toml` next to the contexts.
//!
//! Options and environment variables override the file. An invalid file causes a warning but fails no command. Writing
//! a setting preserves the other lines and their comments.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{ArgMatches, Subcommand, ValueEnum};
use palyra_client::Class;
use palyra_client::context::{read_text, write_setting};
use serde::Serialize;

use crate::shared::dry_run::DryRun;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::clock::{set_zone, zone_named};
use crate::shared::output::table::{Field, column, text};
use crate::shared::output::{Color, Format, Record, Source, note};

/// The settings file in the contexts directory.
const FILE: &str = "config.toml";

/// The name of a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum Key {
    /// The default output format, as for -o
    Output,
    /// When to colour tables: auto, always or never
    Color,
    /// The time zone for times in tables: local, UTC, or a name such as Europe/Prague
    #[value(alias = "time-zone")]
    TimeZone,
}

impl Key {
    fn name(self) -> &'static str {
        match self {
            Key::Output => "output",
            Key::Color => "color",
            Key::TimeZone => "time_zone",
        }
    }

    fn default(self) -> &'static str {
        match self {
            Key::Output => "table",
            Key::Color => "auto",
            Key::TimeZone => "local",
        }
    }

    fn about(self) -> String {
        let value = self.to_possible_value();
        let help = value.as_ref().and_then(|value| value.get_help());
        help.map(ToString::to_string).unwrap_or_default()
    }

    /// Validates `value` and returns the form in which it is stored.
    fn check(self, value: &str) -> std::result::Result<String, String> {
        match self {
            Key::Output if value.eq_ignore_ascii_case("csv") => {
                Err("most commands cannot print CSV".to_owned())
            }
            Key::Output => Format::from_str(value, true).map(|_| value.to_ascii_lowercase()),
            Key::Color => Color::from_str(value, true).map(|_| value.to_ascii_lowercase()),
            Key::TimeZone => zone_named(value).map(|_| value.to_owned()),
        }
        .map_err(|problem| format!("{} cannot be {value:?}: {problem}", self.name()))
    }
}

/// The subcommands of `palyra config`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List all settings and their current values
    #[command(visible_alias = "list", after_help = "Example:\n  palyra config ls")]
    Ls,
    /// Show one setting
    #[command(
        visible_aliases = ["get", "show"],
        after_help = "Example:\n  palyra config describe output"
    )]
    Describe {
        /// The setting to show
        key: Key,
    },
    /// Save a setting for all later commands
    #[command(
        after_help = "Example:\n  palyra config set output wide\n  palyra config set time_zone Europe/Prague\n\
         \nOptions such as -o and environment variables override the setting."
    )]
    Set {
        /// The setting to change
        key: Key,
        /// The setting's new value
        value: String,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// Reset a setting to its default
    #[command(after_help = "Example:\n  palyra config unset output")]
    Unset {
        /// The setting to reset
        key: Key,
    },
}

/// A setting, in the form that the CLI prints.
#[derive(Debug, Clone, Serialize)]
struct SettingView {
    name: &'static str,
    value: String,
    /// Whether the value comes from the file rather than the default.
    set: bool,
    about: String,
}

impl Record for SettingView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("NAME").cell(|row, _| row.name.to_owned()),
        column("VALUE").cell(|row, _| row.value.clone()),
        column("SET").cell(|row, _| if row.set { "yes" } else { "default" }.to_owned()),
        text("ABOUT").cell(|row, _| row.about.clone()),
    ];

    fn key(&self) -> String {
        self.name.to_owned()
    }
}

/// The valid settings in the file, and a message for each invalid one.
#[derive(Debug, Default, PartialEq, Eq)]
struct Settings {
    values: BTreeMap<&'static str, String>,
    problems: Vec<String>,
}

impl Settings {
    fn get(&self, key: Key) -> Option<&str> {
        self.values.get(key.name()).map(String::as_str)
    }

    fn parse(text: &str) -> Settings {
        let mut settings = Settings::default();
        let table: toml::Table = match toml::from_str(text) {
            Ok(table) => table,
            Err(error) => {
                let cause = palyra_host::text::explain(error.message(), text, error.span());
                settings.problems.push(cause);
                return settings;
            }
        };
        for (name, value) in table {
            let Some(key) = key_named(&name) else {
                let known: Vec<&str> = Key::value_variants().iter().map(|key| key.name()).collect();
                let problem = format!("unknown setting {name:?}; the settings are {}", known.join(", "));
                settings.problems.push(problem);
                continue;
            };
            match key.check(value.as_str().unwrap_or(&value.to_string())) {
                Ok(value) => drop(settings.values.insert(key.name(), value)),
                Err(problem) => settings.problems.push(problem),
            }
        }
        settings
    }

    /// Reads the file. A missing file means no settings.
    fn load(path: &Path) -> Settings {
        match read_text(path) {
            Ok(text) => Settings::parse(&text),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Settings::default(),
            Err(error) => Settings {
                problems: vec![error.to_string()],
                ..Settings::default()
            },
        }
    }
}

/// Finds a setting by name, ignoring case and treating `-` as `_`: `Time-Zone` matches `time_zone`.
fn key_named(name: &str) -> Option<Key> {
    let name = name.to_ascii_lowercase().replace('-', "_");
    Key::value_variants()
        .iter()
        .copied()
        .find(|key| key.name() == name)
}

fn path() -> Result<PathBuf> {
    Ok(Global::home()?.join(FILE))
}

/// Applies the saved settings where no option or environment variable overrides them.
pub(crate) fn apply(global: &mut Global, matches: &ArgMatches) {
    // Without a home directory there are no settings. Commands that need the directory report the error themselves.
    let Ok(path) = path() else { return };
    let settings = Settings::load(&path);
    for problem in &settings.problems {
        note(&format!(
            "ignoring invalid settings in {}: {problem}",
            path.display()
        ));
    }
    let unsaid = matches!(
        matches.value_source("output"),
        None | Some(ValueSource::DefaultValue)
    );
    if let Some(Ok(format)) = settings.get(Key::Output).map(|name| Format::from_str(name, true))
        && unsaid
    {
        global.output = format;
    }
    if let Some(Ok(color)) = settings.get(Key::Color).map(|name| Color::from_str(name, true)) {
        global.color = color;
    }
    if let Some(Ok(zone)) = settings.get(Key::TimeZone).map(zone_named) {
        set_zone(zone);
    }
}

/// Returns `text` with `key` set to `value`, or removed if `value` is `None`.
fn edited(text: &str, key: Key, value: Option<&str>) -> String {
    let mut line = value.map(|value| format!("{} = {:?}", key.name(), value));
    let mut out = Vec::new();
    for old in text.lines() {
        let name = old
            .split_once('=')
            .map_or("", |(name, _)| name.trim().trim_matches('"'));
        match key_named(name) {
            // Replace the key's first line, and drop any duplicates.
            Some(found) if found == key => out.extend(line.take()),
            _ => out.push(old.to_owned()),
        }
    }
    out.extend(line);
    out.into_iter().map(|line| line + "\n").collect()
}

fn write(key: Key, value: Option<&str>) -> Result {
    let path = path()?;
    let text = match read_text(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(Failure::file("read", &path, &error)),
    };
    let next = edited(&text, key, value);
    if toml::from_str::<toml::Table>(&next).is_err() {
        let message = format!("{} is not valid TOML, so it was not changed", path.display());
        return Err(Failure::local(
            Class::Precondition,
            message,
            "fix or remove the file first",
        ));
    }
    Ok(write_setting(&Global::home()?, FILE, next.as_bytes())?)
}

fn view(settings: &Settings, key: Key) -> SettingView {
    let value = settings.get(key);
    SettingView {
        name: key.name(),
        value: value.unwrap_or(key.default()).to_owned(),
        set: value.is_some(),
        about: key.about(),
    }
}

/// Runs a subcommand of `palyra config`.
pub(crate) fn run(global: &Global, verb: Verb) -> Result {
    let out = global.out();
    let key = match verb {
        Verb::Ls => {
            let settings = Settings::load(&path()?);
            let items: Vec<SettingView> = Key::value_variants()
                .iter()
                .map(|key| view(&settings, *key))
                .collect();
            return out.list(&items, Source::default());
        }
        Verb::Describe { key } => key,
        Verb::Set { key, value, dry_run } => {
            let value = key
                .check(&value)
                .map_err(|problem| Failure::usage(problem, "palyra config ls"))?;
            let unchanged = Settings::load(&path()?).get(key) == Some(value.as_str());
            if unchanged || dry_run.is_on {
                let remark = if unchanged {
                    "unchanged"
                } else {
                    "dry run; nothing was changed"
                };
                let text = format!("{} = {value:?} # {remark}\n", key.name());
                let shown = serde_json::json!({
                    "name": key.name(), "value": value, "set": true, "about": key.about(),
                    "dry_run": dry_run.is_on, "unchanged": unchanged,
                });
                return out.plain(&shown, &text);
            }
            write(key, Some(&value))?;
            key
        }
        Verb::Unset { key } => {
            write(key, None)?;
            key
        }
    };
    let shown = view(&Settings::load(&path()?), key);
    let text = format!("{} = {:?}\n", shown.name, shown.value);
    out.plain(&shown, &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_parser_ignores_case_and_reports_invalid_entries() {
        let settings = Settings::parse("# mine\r\nOutput = \"WIDE\"\r\ntime-zone = \"UTC\"\r\n");
        assert_eq!(settings.problems, Vec::<String>::new());
        assert_eq!(settings.get(Key::Output), Some("wide"));
        assert_eq!(settings.get(Key::TimeZone), Some("UTC"));
        assert_eq!(settings.get(Key::Color), None);
        let settings = Settings::parse("output = 7\ncolour = \"never\"\ncolor = \"never\"");
        assert_eq!(settings.get(Key::Color), Some("never"), "the rest of it is good");
        assert_eq!(settings.problems.len(), 2, "{:?}", settings.problems);
        assert_eq!(Settings::parse("= x").problems.len(), 1);
    }

    #[test]
    fn changing_a_setting_preserves_the_other_lines_of_the_file() {
        let text = "# mine\nOutput = \"json\"\n\ncolor = \"never\"\n";
        let next = edited(text, Key::Output, Some("wide"));
        assert_eq!(next, "# mine\noutput = \"wide\"\n\ncolor = \"never\"\n");
        assert_eq!(edited(text, Key::Output, None), "# mine\n\ncolor = \"never\"\n");
        assert_eq!(edited("", Key::TimeZone, Some("UTC")), "time_zone = \"UTC\"\n");
    }

    #[test]
    fn settings_list_fits_an_80_column_terminal() {
        let settings = Settings::parse("time_zone = \"UTC\"");
        let items: Vec<SettingView> = Key::value_variants()
            .iter()
            .map(|key| view(&settings, *key))
            .collect();
        crate::shared::output::check::list(&items, 0);
        assert_eq!(
            (items[2].value.as_str(), items[2].set, items[0].set),
            ("UTC", true, false)
        );
    }
}
