//! Rules about schedules.

use super::{Findings, all, keys};
use crate::read::Read;
use crate::{dispatch, leases, tables};

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    let mut listed = 0;
    for it in all(r, &tables::SCHEDULES) {
        let shown = || format!("{it:?}");
        findings.expect(
            "every due slot is accounted for",
            it.due == it.started + it.skipped + it.waiting.len() as u64,
            shown,
        );
        let is_open = |id| {
            dispatch::dispatch(r, id).is_some_and(|job| !job.state().is_terminal())
                || leases::run(r, id).is_some_and(|run| !run.state().is_terminal())
        };
        findings.expect(
            "a schedule waits for no work that has ended",
            it.current.is_none_or(is_open),
            shown,
        );
        if let Some(at) = it.due_at() {
            listed += 1;
            findings.expect(
                "due schedules are listed",
                tables::SCHEDULES_DUE.has(r, (at, it.name.as_str())),
                shown,
            );
        }
    }
    findings.equal(
        "due schedules are listed",
        "rows",
        keys(r, &tables::SCHEDULES_DUE).len(),
        listed,
    );
}
