//! Invariant checks for tasks and their tapes.

use crate::invariants::{Findings, all, keys};
use crate::read::Read;
use crate::{tables, tasks};

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    let (known, totals) = (
        all(r, &tables::TASKS),
        tables::TASK_TOTALS.get(r, ()).unwrap_or_default(),
    );
    for it in &known {
        let shown = || format!("{it:?}");
        let listed = (
            tables::TASKS_OPEN.has(r, it.id),
            tables::TASKS_ENDED.has(r, (it.ended_at, it.id)),
        );
        findings.expect(
            "a task is listed as open or as ended",
            listed == (it.is_open(), !it.is_open()),
            shown,
        );
        let last = tasks::tape(r, it.id, it.entries.saturating_sub(1), 2);
        findings.expect(
            "a tape ends at its task's head",
            matches!(&last[..], [last] if last.hash == it.head),
            shown,
        );
        let history = tables::TASK_HISTORIES.get(r, it.id);
        findings.expect(
            "a task has the history of the task that it continues",
            history.map(|history| history.task_id) == it.after,
            shown,
        );
    }
    findings.equal(
        "each history has its task",
        "rows",
        keys(r, &tables::TASK_HISTORIES).len(),
        known.iter().filter(|it| it.after.is_some()).count(),
    );
    let entries: usize = known.iter().map(|it| it.entries as usize).sum();
    findings.equal(
        "each entry has its task",
        "rows",
        keys(r, &tables::TAPES).len(),
        entries,
    );
    let counted = (known.len() as u64, known.iter().map(|it| it.bytes).sum());
    findings.expect(
        "tasks are counted",
        (totals.tasks, totals.bytes) == counted,
        || format!("{totals:?}"),
    );
}
