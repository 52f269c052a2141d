//! What the approver reads of a run that a schedule or a task will start.

use crate::leases::StartRun;
use crate::{check, limits};

/// A summary that does not fit says so first, with the command `whole` that shows all parameters.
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
    if all.len() <= limits::SUMMARY_MAX {
        return all;
    }
    check::cut(format!("CUT SHORT, see `{whole}`: {all}"), limits::SUMMARY_MAX)
}
