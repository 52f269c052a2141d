//! The summary of a run that is shown to its approver. It is generated from the run, not written by the requester.

use super::approved_run::compact;
use crate::ids::Id;
use crate::runs::{Limits, Scope, StartRun};
use crate::{check, limits};

/// Lists the run's properties that a grant restricts. Long values come last, so truncation hides as little as possible.
#[must_use]
pub fn terms(run: &StartRun) -> Vec<(&'static str, String)> {
    let limits = run.limits.unwrap_or_default();
    let labels = run.labels.iter().map(|(name, value)| format!("{name}={value}"));
    let evidence = match run.min_evidence().as_str() {
        "" => "the policy's",
        level => level,
    };
    let mut terms = vec![
        ("network", if limits.network { "yes" } else { "no" }.to_owned()),
        ("limits", limits_text(limits)),
        ("deadline", duration_text(run.timeout())),
        (
            "attempts",
            format!("{} ({})", run.attempts(), run.effect().as_str()),
        ),
        ("evidence", evidence.to_owned()),
    ];
    if run.min_isolation != 0 {
        terms.push(("isolation", run.min_isolation().as_str().to_owned()));
    }
    if run.prefer_local {
        terms.push(("prefers", "a worker on a replica's machine".to_owned()));
    }
    terms.push(("workspace", scope_text(&run.scope.clone().unwrap_or_default())));
    terms.push(("labels", quoted_list(labels)));
    let files = run.inputs.as_ref().map_or(&[][..], |inputs| &inputs.entries);
    if files.is_empty() {
        terms.push(("input", "none".to_owned()));
    }
    for file in files {
        let executable = if file.executable { ", executable" } else { "" };
        let place = if file.stored { "" } else { ", in the workspace" };
        let (path, size, digest) = (quoted(&file.path), file.size, file.digest);
        terms.push((
            "input",
            format!("{path} ({size} bytes, sha256 {digest}{executable}{place})"),
        ));
    }
    let params = escaped(&String::from_utf8_lossy(&compact(&run.params)));
    terms.push((
        "parameters",
        if params.is_empty() {
            "none".to_owned()
        } else {
            params
        },
    ));
    terms
}

/// Formats the run's restricted properties on one line. A truncated summary starts with a warning.
pub(super) fn bound_summary(origin: &str, run: &StartRun, approval_id: Id) -> String {
    let with = if run.limits.is_some_and(|limits| limits.network) {
        "with"
    } else {
        "without"
    };
    let mut all = format!("{origin}, {with} a network");
    let rest = terms(run).into_iter().filter(|(name, _)| *name != "network");
    all.extend(rest.map(|(name, value)| format!("; {name}: {value}")));
    fit(all, &format!("palyra approval describe {approval_id}"))
}

pub(super) fn fit(all: String, whole: &str) -> String {
    if all.len() <= limits::SUMMARY_MAX {
        return all;
    }
    check::cut(format!("CUT SHORT, see `{whole}`: {all}"), limits::SUMMARY_MAX)
}

fn limits_text(limits: Limits) -> String {
    let size = |bytes: u64| in_units(bytes, &[(1 << 30, "g"), (1 << 20, "m"), (1 << 10, "k")], "");
    let all = [
        ("memory", size(limits.memory_bytes)),
        ("disk", size(limits.disk_bytes)),
        ("processes", limits.processes.to_string()),
        ("cpu", limits.cpu_percent.to_string()),
        ("files", limits.open_files.to_string()),
    ];
    let set = all.iter().filter(|(_, value)| value != "0");
    let set: Vec<String> = set.map(|(name, value)| format!("{name}={value}")).collect();
    if set.is_empty() {
        "the worker's".to_owned()
    } else {
        set.join(" ")
    }
}

fn duration_text(ms: u64) -> String {
    let units = [
        (limits::DAY, "d"),
        (limits::HOUR, "h"),
        (limits::MINUTE, "m"),
        (limits::SECOND, "s"),
    ];
    in_units(ms, &units, "ms")
}

/// Formats a number in the largest unit that divides it, in the syntax of the command line.
fn in_units(number: u64, units: &[(u64, &str)], smallest: &str) -> String {
    let fits = |(size, _): &(u64, &str)| number >= *size && number.is_multiple_of(*size);
    let (size, unit) = units.iter().copied().find(fits).unwrap_or((1, smallest));
    format!("{}{unit}", number / size)
}

fn scope_text(scope: &Scope) -> String {
    let root = if scope.root.is_empty() {
        "a fresh directory"
    } else {
        &scope.root
    };
    if *scope == Scope::default() {
        return root.to_owned();
    }
    let (writable, readable) = (scope.allowed.iter().cloned(), scope.read_only.iter().cloned());
    format!(
        "{root} (rw: {}, ro: {})",
        quoted_list(writable),
        quoted_list(readable)
    )
}

fn quoted_list(items: impl Iterator<Item = String>) -> String {
    let items: Vec<String> = items.map(|item| quoted(&item)).collect();
    if items.is_empty() {
        "none".to_owned()
    } else {
        items.join(" ")
    }
}

/// Quotes the requester's text, so that it cannot be mistaken for another field of the summary.
pub(super) fn quoted(text: &str) -> String {
    format!(
        "\"{}\"",
        escaped(&text.replace('\\', "\\\\").replace('"', "\\\""))
    )
}

/// Replaces control, invisible and bidirectional characters with JSON escapes.
pub(super) fn escaped(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        let hides = matches!(
            c,
            '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}'
        );
        if hides || c.is_control() {
            shown.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            shown.push(c);
        }
    }
    shown
}

/// The summary used below feature level 5; its bytes must not change. `whole` is the CLI command that shows it in full.
pub(crate) fn summary_of(origin: &str, run: &StartRun, params: &str, whole: &str) -> String {
    let network = if run.limits.is_some_and(|limits| limits.network) {
        "with"
    } else {
        "without"
    };
    let place = run
        .scope
        .as_ref()
        .filter(|scope| !scope.root.is_empty())
        .map_or_else(
            || "a fresh folder".to_owned(),
            |scope| {
                format!(
                    "the workspace {} (rw: {}; ro: {})",
                    scope.root,
                    scope.allowed.join(" "),
                    scope.read_only.join(" ")
                )
            },
        );
    let all = format!("{origin}, {network} a network, in {place}; parameters: {params}")
        .replace(char::is_control, " ");
    fit(all, whole)
}
