//! Lets the output of a bundle's services leave the machine.
//!
//! Invariants: that happens only for a unit that the owner lists for `logs.read`, or whose signed manifest has
//! `share_logs`; the values of the bundle's secrets are masked before anything is cut; the log of a unit that only
//! its bundle has opened starts with [`RESTRICTED_LOG`], so that the cluster hides it from viewers.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use palyra_bundle::explain;
use palyra_bundle::output::{self, Mask};
use palyra_capability::standard::RESTRICTED_LOG;
use palyra_capability::sys::protected::check_owner;
use palyra_capability::{MAX_OUTPUT, StoredResult, load_usable, standard};
use palyra_host::systemd::call;
use serde_json::Value;

use crate::services::{bundle_of, label, unit};
use crate::{Settings, UNITS, secrets, store};

/// More lines than fit into a result.
const LINES: &str = "200";

/// The last output of these services of the running version.
pub(super) fn last_output(settings: &Settings, bundle: &str, names: &[String]) -> Result<String, String> {
    let Some(copy) = store().current(bundle).map_err(|error| explain(&error))? else {
        return Ok(String::new());
    };
    let head = copy.head().map_err(|error| explain(&error))?;
    let mask = secrets::mask(bundle)?;
    let mut parts = Vec::new();
    for service in head
        .manifest()
        .services
        .iter()
        .filter(|service| names.contains(&service.name))
    {
        let unit = unit(&label(bundle, &service.name));
        let heading = format!("-- {} of {bundle}@{}", service.name, copy.version);
        if service.share_logs || is_listed(settings, &unit) {
            let text = mask.apply(&read(&unit)?);
            let printable = text.replace(|character: char| character.is_control() && character != '\n', " ");
            parts.push(format!("{heading} --\n{printable}\n"));
        } else {
            parts.push(format!(
                "{heading} has no `share_logs`; on the machine: journalctl -u {unit} --\n"
            ));
        }
    }
    Ok(output::join(&Vec::from_iter(parts.iter().map(String::as_str))))
}

/// Whether the owner lets the cluster read the unit's log without asking.
fn is_listed(settings: &Settings, unit: &str) -> bool {
    let mut files = settings.files();
    files.retain(|file| check_owner(file, "root").is_ok());
    let (capabilities, _) = load_usable(&files);
    let mut unasked = capabilities
        .iter()
        .filter(|capability| !capability.local_mediation);
    unasked.any(|capability| {
        standard::log_units(capability)
            .iter()
            .any(|listed| listed == unit)
    })
}

/// The last lines since the unit was written. Earlier ones may have a secret that the machine no longer knows.
fn read(unit: &str) -> Result<String, String> {
    let Ok(file) = Path::new(UNITS).join(unit).metadata() else {
        return Ok(String::new());
    };
    let written_us = file.mtime() * 1_000_000 + file.mtime_nsec() / 1_000;
    let of_unit = format!("_SYSTEMD_UNIT={unit}");
    // With --since, some versions of journalctl apply --lines to the oldest entries.
    let entries = call(
        "journalctl",
        &[&of_unit, "--lines", LINES, "--output", "json", "--all", "--quiet"],
    );
    let mut lines = Vec::new();
    for entry in entries.map_err(|error| error.message)?.lines() {
        let Ok(entry) = serde_json::from_str::<Value>(entry) else {
            continue;
        };
        let time_us = entry["__REALTIME_TIMESTAMP"]
            .as_str()
            .and_then(|time| time.parse().ok());
        if time_us >= Some(written_us) {
            // Podman's monitor keeps the line break.
            lines.extend(message(&entry["MESSAGE"]).map(|line| line.trim_end_matches('\n').to_owned()));
        }
    }
    Ok(lines.join("\n"))
}

/// The journal gives a message that is not plain text as a list of bytes.
fn message(field: &Value) -> Option<String> {
    if let Some(text) = field.as_str() {
        return Some(text.to_owned());
    }
    let bytes: Vec<u8> = serde_json::from_value(field.clone()).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// A job of `logs.read` for the unit of a bundle's service.
pub(super) struct LogRead {
    bundle: String,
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

    fn readable_since(&self) -> String {
        match secrets::masked_since(&self.bundle).duration_since(UNIX_EPOCH) {
            Ok(time) if self.is_restricted && !time.is_zero() => {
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
        // The mask of a short secret is longer than its value.
        let size = Value::from(format!("{heading}{masked}")).to_string().len();
        let start = masked.ceil_char_boundary(size.saturating_sub(MAX_OUTPUT));
        *payload = Value::from(heading + &masked[start..]).to_string();
        Ok(())
    }
}

/// Masks the result of a bundle's check. Its first line becomes a cause, which viewers and receivers get.
pub(super) fn mask_check(mask: &Mask, result: &mut StoredResult) {
    if let Ok((code, text)) = serde_json::from_str::<(i32, String)>(&result.payload) {
        result.payload = serde_json::json!([code, mask.apply(&text)]).to_string();
    }
    result.error_message = mask.apply(&result.error_message);
}
