//! Decides which logs may leave the machine, and reads the last lines of services that have failed.
//!
//! Invariants: that happens only for a unit that the owner lists for `logs.read`, or whose signed manifest has
//! `share_logs`; the values of the bundle's secrets, or for another unit those of system files, are masked before
//! anything is cut; the log of a unit that only its bundle has opened starts with [`RESTRICTED_LOG`], so that the
//! cluster hides it from viewers.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use palyra_bundle::explain;
use palyra_bundle::output::{self, Mask};
use palyra_capability::standard::{LOGS_READ, RESTRICTED_LOG};
use palyra_capability::sys::protected::check_owner;
use palyra_capability::text::without_colours;
use palyra_capability::{MAX_OUTPUT, StoredResult, load_usable, standard};
use palyra_host::systemd::call;
use serde_json::Value;

use crate::services::{bundle_of, label, unit};
use crate::{Settings, UNITS, secrets, store, units_with_shared_logs};

/// More lines than fit into a result.
const LINES: &str = "200";
/// The most units in one excerpt, so that each gets several lines.
const EXCERPT_UNITS: usize = 4;

/// The last output of these services of the running version.
pub(super) fn last_output(settings: &Settings, bundle: &str, names: &[String]) -> Result<String, String> {
    let Some(copy) = store().current(bundle).map_err(|error| explain(&error))? else {
        return Ok(String::new());
    };
    let head = copy.head().map_err(|error| explain(&error))?;
    let mask = secrets::mask(bundle)?;
    let shared = SharedUnits::read(settings);
    let mut parts = Vec::new();
    for service in head
        .manifest()
        .services
        .iter()
        .filter(|service| names.contains(&service.name))
    {
        let unit = unit(&label(bundle, &service.name));
        let heading = format!("-- {} of {bundle}@{}", service.name, copy.version);
        if shared.is_closed {
            parts.push(format!(
                "{heading}: the owner allows at most jobs of {LOGS_READ} to read its log --\n"
            ));
        } else if service.share_logs || shared.listed.contains(&unit) {
            let text = printable(&mask, &read_since_written(bundle, &unit)?);
            parts.push(format!("{heading} --\n{text}\n"));
        } else {
            parts.push(format!(
                "{heading} has no `share_logs`; on the machine: journalctl -u {unit} --\n"
            ));
        }
    }
    Ok(output::join(&Vec::from_iter(parts.iter().map(String::as_str))))
}

/// The last lines of the listed units that a check is about: the failed ones for `units`, and otherwise the unit with
/// the check's name.
pub(super) fn excerpt(settings: &Settings, check: &str) -> Result<String, String> {
    let mut units = vec![format!("{check}.service")];
    if check == "units" {
        let options = [
            "list-units",
            "--all",
            "--state=failed,auto-restart",
            "--plain",
            "--no-legend",
        ];
        let failed = call("systemctl", &options).map_err(|error| error.message)?;
        units = failed
            .lines()
            .filter_map(|line| Some(line.split_whitespace().next()?.to_owned()))
            .collect();
    }
    let listed = SharedUnits::read(settings).listed;
    // The failure of a bundle has the output of its services, with their secrets masked.
    units.retain(|unit| listed.contains(unit) && bundle_of(unit).is_none());
    let mask = secrets::mask_for_system()?;
    let mut parts = Vec::new();
    for unit in units.iter().take(EXCERPT_UNITS) {
        let text = printable(&mask, &last_lines(&selection(unit), 0)?);
        parts.push(format!("-- {unit} --\n{text}\n"));
    }
    Ok(output::join(&Vec::from_iter(parts.iter().map(String::as_str))))
}

/// The arguments with which journalctl selects the log of a unit.
pub(super) fn selection(unit: &str) -> Vec<String> {
    let property = |name| {
        let value = call("systemctl", &["show", "--value", "--property", name, "--", unit]);
        value.ok().filter(|value| !value.is_empty())
    };
    // The journal does not know a unit by its aliases.
    let mut arguments = vec![format!("--unit={}", property("Id").as_deref().unwrap_or(unit))];
    // With the plus sign, systemd's own lines about the unit are included.
    arguments.extend(property("LogNamespace").map(|name| format!("--namespace=+{name}")));
    arguments
}

fn printable(mask: &Mask, text: &str) -> String {
    // Removing colours can join the parts of a secret, or take a character from it.
    let masked = mask.apply(&without_colours(&mask.apply(text)));
    masked.replace(|character: char| character.is_control() && character != '\n', " ")
}

/// The units whose logs the cluster may read without asking anyone at the machine.
pub(super) struct SharedUnits {
    /// Those that the owner lists for `logs.read`, with and without `.service`.
    pub(super) listed: Vec<String>,
    /// Whether the owner's `logs.read` asks for consent, is another program, or is left out on purpose. Bundles then
    /// share nothing either.
    is_closed: bool,
}

impl SharedUnits {
    pub(super) fn read(settings: &Settings) -> SharedUnits {
        let mut files = settings.files();
        files.retain(|file| check_owner(file, "root").is_ok());
        let (mut capabilities, mut faults) = load_usable(&files);
        settings.add_chosen(&mut capabilities, &mut faults);
        let entry = capabilities
            .iter()
            .find(|capability| capability.name == LOGS_READ);
        let unasked = entry.filter(|capability| !capability.local_mediation);
        let listed = unasked.map_or(&[][..], standard::log_units).to_vec();
        SharedUnits {
            is_closed: listed.is_empty() && (entry.is_some() || settings.leaves_out_logs()),
            listed,
        }
    }

    /// Returns the unit that a user means, who may leave out `.service`, and write a service as `BUNDLE.SERVICE`.
    pub(super) fn find(&self, typed: &str) -> Result<String, String> {
        if self.is_closed {
            return Err(format!(
                "the owner allows at most jobs of {LOGS_READ}: palyra node invoke NODE {LOGS_READ}"
            ));
        }
        let mut all = [self.listed.clone(), units_with_shared_logs()].concat();
        let spellings = [format!("{typed}.service"), typed.to_owned(), unit(typed)];
        if let Some(found) = spellings.into_iter().find(|spelling| all.contains(spelling)) {
            return Ok(found);
        }
        for name in &mut all {
            let short = name.strip_suffix(".service").unwrap_or(name);
            *name = short.strip_prefix("palyra-app-").unwrap_or(short).to_owned();
        }
        all.sort();
        all.dedup();
        let known = if all.is_empty() {
            "none".to_owned()
        } else {
            all.join(", ")
        };
        Err(format!(
            "neither the owner nor a bundle shares the log of {typed}; the shared logs: {known}"
        ))
    }
}

/// The last lines since the unit was written. Earlier ones may have a secret that the machine no longer knows.
fn read_since_written(bundle: &str, unit: &str) -> Result<String, String> {
    let Ok(written) = Path::new(UNITS)
        .join(unit)
        .metadata()
        .and_then(|file| file.modified())
    else {
        return Ok(String::new());
    };
    let since = secrets::masked_since_if_ahead(bundle).map_or(written, |masked| masked.max(written));
    last_lines(&[format!("_SYSTEMD_UNIT={unit}")], micros(since))
}

/// The microseconds since 1970, in which the journal counts.
pub(super) fn micros(time: SystemTime) -> u64 {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
}

/// A time that is later than the recent output of a bundle's services, even if the clock has been set back since.
pub(super) fn end_of_output(bundle: &str) -> SystemTime {
    let units = format!("--unit={}", unit(&label(bundle, "*")));
    let options = [&units, "--output=json", "--output-fields=PRIORITY", "--quiet"];
    // A search by time can miss entries in a journal whose times are out of order, so the newest ones are read too.
    let mut printed = String::new();
    for range in ["--since=now", "--lines=1000"] {
        printed += &call("journalctl", &[&options[..], &[range]].concat()).unwrap_or_default();
        printed.push('\n');
    }
    end_of_entries(&printed)
}

fn end_of_entries(printed: &str) -> SystemTime {
    let entries = printed.lines().filter_map(|line| serde_json::from_str(line).ok());
    let latest_us = entries.filter_map(|fields| time_us(&fields)).max();
    UNIX_EPOCH + Duration::from_micros(latest_us.map_or(0, |time| time + 1))
}

fn time_us(fields: &Value) -> Option<u64> {
    fields["__REALTIME_TIMESTAMP"].as_str()?.parse().ok()
}

/// The last lines that journalctl selects with these arguments, from the time `since_us`.
fn last_lines(selection: &[String], since_us: u64) -> Result<String, String> {
    // With --since, some versions of journalctl apply --lines to the oldest entries.
    let options = ["--lines", LINES, "--output", "json", "--all", "--quiet"];
    let arguments = Vec::from_iter(selection.iter().map(String::as_str).chain(options));
    let printed = call("journalctl", &arguments).map_err(|error| error.message)?;
    let entries = printed
        .lines()
        .filter_map(Entry::parse)
        .filter(|entry| entry.time_us >= since_us);
    Ok(Vec::from_iter(entries.map(|entry| entry.text)).join("\n"))
}

/// One entry of the journal.
pub(super) struct Entry {
    pub(super) cursor: String,
    pub(super) time_us: u64,
    /// The message, with U+FFFD for each byte that is not UTF-8.
    pub(super) text: String,
}

impl Entry {
    /// Reads one line of `journalctl --output json --all`.
    pub(super) fn parse(line: &str) -> Option<Entry> {
        let fields: Value = serde_json::from_str(line).ok()?;
        Some(Entry {
            cursor: fields["__CURSOR"].as_str()?.to_owned(),
            time_us: time_us(&fields)?,
            // Podman's monitor keeps the line break.
            text: message(&fields["MESSAGE"])?
                .trim_end_matches(['\n', '\r'])
                .to_owned(),
        })
    }
}

/// The journal gives a message that is not plain text as a list of bytes.
fn message(field: &Value) -> Option<String> {
    if let Some(text) = field.as_str() {
        return Some(text.to_owned());
    }
    let bytes: Vec<u8> = serde_json::from_value(field.clone()).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// A read of the log of a bundle's service.
pub(super) struct LogRead {
    pub(super) bundle: String,
    /// Whether only the bundle has opened the unit.
    is_restricted: bool,
    /// The earliest time that the job may return, as journalctl takes it. Empty for the whole log.
    pub(super) since: String,
}

impl LogRead {
    /// Returns `None` if `unit` is not a bundle's. `listed` has the units that the capability's own entry names.
    pub(super) fn of(unit: &str, listed: &[String]) -> Option<LogRead> {
        let mut read = LogRead {
            bundle: bundle_of(unit)?.to_owned(),
            is_restricted: listed.iter().all(|name| name != unit),
            since: String::new(),
        };
        read.since = read.readable_since();
        Some(read)
    }

    /// Refuses a restricted log while some replica would show it to viewers.
    pub(super) fn admit(&self, takes_service_output: bool) -> Result<(), String> {
        if self.is_restricted && !takes_service_output {
            return Err(format!(
                "the logs that {} shares need a cluster at feature level 7; see: palyra cluster status",
                self.bundle
            ));
        }
        Ok(())
    }

    /// The earliest time from which the log may leave the machine now. `None` for the whole log.
    pub(super) fn readable_from(&self) -> Option<SystemTime> {
        self.is_restricted.then(|| secrets::masked_since(&self.bundle))
    }

    fn readable_since(&self) -> String {
        match self.readable_from().map(|time| time.duration_since(UNIX_EPOCH)) {
            Some(Ok(time)) if !time.is_zero() => {
                format!("@{}.{:06}", time.as_secs(), time.subsec_micros())
            }
            _ => String::new(),
        }
    }

    /// Masks and marks the job's result, which is a JSON string.
    pub(super) fn finish(&self, payload: &mut String) -> Result<(), String> {
        let Ok(text) = serde_json::from_str::<String>(payload) else {
            payload.clear();
            return Ok(());
        };
        let masked = secrets::mask(&self.bundle)?.apply(&text);
        if self.readable_since() != self.since {
            return Err(format!(
                "a secret of {} has changed while the log was read; try again",
                self.bundle
            ));
        }
        let heading = if self.is_restricted {
            format!("{RESTRICTED_LOG}\n")
        } else {
            String::new()
        };
        *payload = as_result(heading, &masked);
        Ok(())
    }
}

/// Masks the result of a read of a unit that is not a bundle's. The result is a JSON string.
pub(super) fn mask_system_log(payload: &mut String) -> Result<(), String> {
    if let Ok(text) = serde_json::from_str::<String>(payload) {
        let masked = secrets::mask_for_system()?.apply(&text);
        if masked != text {
            *payload = as_result(String::new(), &masked);
        }
    }
    Ok(())
}

/// Encodes a masked log as a job's result. It drops the oldest text if needed, because the mask of a short secret is
/// longer than its value.
fn as_result(heading: String, masked: &str) -> String {
    let size = Value::from(format!("{heading}{masked}")).to_string().len();
    let start = masked.ceil_char_boundary(size.saturating_sub(MAX_OUTPUT));
    Value::from(heading + &masked[start..]).to_string()
}

/// Masks the result of a bundle's check. Its first line becomes a cause, which viewers and receivers get.
pub(super) fn mask_check(mask: &Mask, result: &mut StoredResult) {
    if let Ok((code, text)) = serde_json::from_str::<(i32, String)>(&result.payload) {
        result.payload = serde_json::json!([code, mask.apply(&text)]).to_string();
    }
    result.error_message = mask.apply(&result.error_message);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_ends_after_its_latest_entry_even_if_the_clock_was_set_back() {
        let entry = |time_us: u64| format!("{{\"__REALTIME_TIMESTAMP\":\"{time_us}\"}}\n");
        let printed = [entry(5), entry(900), "-- No entries --\n".to_owned(), entry(7)].concat();
        assert_eq!(micros(end_of_entries(&printed)), 901);
        assert_eq!(end_of_entries(""), UNIX_EPOCH);
    }
}
