//! Invariant checks for budgets and the calls that reserve their tokens.

use crate::invariants::{Findings, all, keys};
use crate::models::{self, Call};
use crate::read::Read;
use crate::tables;

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    let calls = all(r, &tables::MODEL_CALLS);
    findings.equal(
        "each open call has a deadline",
        "rows",
        keys(r, &tables::MODEL_CALLS_DUE).len(),
        calls.len(),
    );
    for budget in models::budgets(r) {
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
}
