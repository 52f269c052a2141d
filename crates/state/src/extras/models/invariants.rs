//! Invariant checks for budgets and the calls that reserve their tokens.

use crate::invariants::{Findings, all, keys};
use crate::models::{self, Call};
use crate::read::Read;
use crate::tables::{self, Text};
use crate::{Feature, cluster, limits};

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    let calls = all(r, &tables::MODEL_CALLS);
    findings.equal(
        "each open call has a deadline",
        "rows",
        keys(r, &tables::MODEL_CALLS_DUE).len(),
        calls.len(),
    );
    let mut windows = 0;
    for budget in models::budgets(r) {
        let past = tables::BUDGET_HISTORY.list(r, Text(&budget.name), usize::MAX);
        windows += past.len();
        findings.expect(
            "a budget's history is bounded, and exists only from feature level 5",
            past.is_empty()
                || (past.len() <= limits::BUDGET_WINDOWS && cluster::has(r, Feature::BudgetHistory)),
            || format!("{} has {} windows", budget.name, past.len()),
        );
        for usage in models::usages(r, &budget.name) {
            let holds = |call: &&Call| {
                call.charges
                    .iter()
                    .any(|one| one.serial == budget.serial && one.holder == usage.holder)
            };
            let held: u64 = calls
                .iter()
                .filter(holds)
                .map(|call| u64::from(call.reserved))
                .sum();
            findings.expect(
                "reserved tokens are those of open calls",
                held == usage.reserved,
                || format!("{held} in calls; {usage:?}"),
            );
        }
    }
    findings.equal(
        "each past window belongs to a budget",
        "rows",
        keys(r, &tables::BUDGET_HISTORY).len(),
        windows,
    );
}
