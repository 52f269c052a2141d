//! [`duration`] formats a time span for people.

use crate::limits;

/// Formats milliseconds in the largest exact unit, as people type them: `90s`, `48h`, `30d`.
#[must_use]
pub fn duration(ms: u64) -> String {
    // One or two days are more often typed in hours.
    let days = (ms > 2 * limits::DAY).then_some((limits::DAY, "d"));
    let units = days
        .into_iter()
        .chain([(limits::HOUR, "h"), (60_000, "m"), (1_000, "s")]);
    let exact = units
        .filter(|(unit, _)| ms >= *unit)
        .find(|(unit, _)| ms.is_multiple_of(*unit));
    match exact {
        Some((unit, name)) => format!("{}{name}", ms / unit),
        None => format!("{ms}ms"),
    }
}
