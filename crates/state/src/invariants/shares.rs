//! Invariant checks for the operators' shares of resource pools, and for people removed with `ForgetOperator`.

use super::{Findings, all, keys};
use crate::read::Read;
use crate::{Feature, cluster, shares, tables};

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    let mut should = shares::tally(r);
    if !cluster::has(r, Feature::Shares) {
        should.clear();
    }
    let rule = "shares count what each operator holds";
    findings.equal(rule, "rows", keys(r, &tables::SHARES).len(), should.len());
    for ((pool, operator), amount) in should {
        findings.equal(
            rule,
            pool.name(),
            (pool.held(r, &operator, 0), &operator),
            (amount, &operator),
        );
    }
    let forgotten = all(r, &tables::FORGOTTEN);
    let (rule, total) = (
        "forgotten people stay locked out",
        tables::FORGOTTEN_TOTAL.get(r, ()),
    );
    findings.equal(
        rule,
        "lock-outs",
        keys(r, &tables::LOCKOUTS).len(),
        forgotten.len(),
    );
    findings.equal(rule, "total", total.unwrap_or_default(), forgotten.len() as u64);
    for person in forgotten {
        let is_taken = tables::OPERATORS.has(r, person.name.as_str());
        findings.expect("a forgotten person keeps the name", !is_taken, || {
            person.name.clone()
        });
    }
}
