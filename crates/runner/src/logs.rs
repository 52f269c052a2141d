//! Lets the output of a bundle's services leave the machine.
//!
//! Invariants: that happens only for a unit that the owner lists for `logs.read`, or whose signed manifest has
//! `share_logs`; the values of the bundle's secrets are masked before anything is cut.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use palyra_bundle::{explain, output};
use palyra_capability::sys::protected::check_owner;
use palyra_capability::{MAX_OUTPUT, load_usable, standard};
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
            lines.extend(message(&entry["MESSAGE"]));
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

/// The earliest time that `logs.read` may return, as journalctl takes it. Empty if the owner has opened the whole log.
pub(super) fn readable_since(settings: &Settings, unit: Option<&str>) -> String {
    let Some(bundle) = unit.filter(|unit| !is_listed(settings, unit)).and_then(bundle_of) else {
        return String::new();
    };
    match secrets::masked_since(bundle).duration_since(UNIX_EPOCH) {
        Ok(time) if !time.is_zero() => format!("@{}.{:06}", time.as_secs(), time.subsec_micros()),
        _ => String::new(),
    }
}

/// Masks the result of `logs.read`, which is a JSON string, if `unit` is a bundle's.
pub(super) fn mask_result(
    settings: &Settings,
    unit: &str,
    since: &str,
    payload: &mut String,
) -> Result<(), String> {
    let (Some(bundle), Ok(text)) = (bundle_of(unit), serde_json::from_str::<String>(payload)) else {
        return Ok(());
    };
    let masked = secrets::mask(bundle)?.apply(&text);
    if readable_since(settings, Some(unit)) != since {
        return Err(format!(
            "a secret of {bundle} has changed while the log was read; try again"
        ));
    }
    // The mask of a short secret is longer than its value.
    let excess = Value::from(masked.as_str())
        .to_string()
        .len()
        .saturating_sub(MAX_OUTPUT);
    *payload = Value::from(&masked[masked.ceil_char_boundary(excess)..]).to_string();
    Ok(())
}
