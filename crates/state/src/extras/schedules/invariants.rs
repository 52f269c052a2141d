//! Invariant checks for schedules.

use crate::invariants::{Findings, all, keys};
use crate::read::Read;
use crate::{dispatch, runs, tables};

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    let (mut listed, mut active) = (0, 0);
    for it in all(r, &tables::SCHEDULES) {
        let shown = || format!("{it:?}");
        findings.expect(
            "every due slot is accounted for",
            it.due == it.started + it.skipped + it.waiting.len() as u64,
            shown,
        );
        let is_open = |id| {
            dispatch::dispatch(r, id).is_some_and(|job| !job.state().is_terminal())
                || runs::run(r, id).is_some_and(|run| !run.state().is_terminal())
                || crate::rollouts::rollout(r, id).is_some_and(|it| it.state().is_open())
                || crate::tasks::task(r, id).is_some_and(|it| it.is_open())
        };
        findings.expect(
            "a schedule waits for no work that has ended",
            it.current.is_none_or(is_open),
            shown,
        );
        findings.expect(
            "gaps rise and lie apart",
            it.gaps.is_sorted_by(|a, b| a.to + 1 < b.from),
            shown,
        );
        if it.paused.is_empty() {
            active += 1;
            let is_listed = tables::SCHEDULES_SETTLED.has(r, (it.settled_at, it.name.as_str()));
            findings.expect("active schedules are listed", is_listed, shown);
        }
        if let Some(at) = it.due_at() {
            listed += 1;
            findings.expect(
                "due schedules are listed",
                tables::SCHEDULES_DUE.has(r, (at, it.name.as_str())),
                shown,
            );
        }
    }
    let rows = keys(r, &tables::SCHEDULES_SETTLED).len();
    findings.equal("active schedules are listed", "rows", rows, active);
    findings.equal(
        "due schedules are listed",
        "rows",
        keys(r, &tables::SCHEDULES_DUE).len(),
        listed,
    );
}
