//! Invariant checks for input schemas: references, owners and limits.

use std::collections::BTreeMap;

use super::{Findings, all, keys};
use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::schemas::{self, WORKER_POLICY};
use crate::{limits, nodes, tables, workers};

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    const RULE: &str = "a schema is stored exactly while it is used";
    let policy = workers::policy(r).unwrap_or_default();
    let is_small = policy
        .capabilities
        .iter()
        .all(|tool| tool.input_schema.is_empty());
    findings.expect(RULE, is_small, || "the worker policy has a copy".to_owned());
    let mut references: BTreeMap<Digest, u64> = BTreeMap::new();
    for owner in keys(r, &tables::SCHEMA_SETS) {
        let owner = Id::from_slice(&owner).unwrap_or_default();
        let (set, node) = (schemas::set(r, owner), nodes::node(r, owner).unwrap_or_default());
        let mut bytes = 0;
        for name in set.addresses.keys() {
            let is_offered = match owner == WORKER_POLICY {
                true => policy.capability(name).is_some(),
                false => node.capability(name).is_some(),
            };
            findings.expect(RULE, is_offered, || format!("{owner} does not offer {name}"));
            bytes += schemas::text(r, &set, name).len();
        }
        findings.expect("schemas are bounded", bytes <= limits::SCHEMAS_SHARE, || {
            format!("{owner} has {bytes} bytes")
        });
        for address in set.stored() {
            *references.entry(address).or_default() += 1;
        }
    }
    let (mut stored, mut total) = (BTreeMap::new(), 0);
    for schema in all(r, &tables::SCHEMAS) {
        let address = schemas::address(&schema.text);
        findings.expect(RULE, tables::SCHEMAS.has(r, address), || {
            format!("{address} has another key")
        });
        stored.insert(address, schema.references);
        total += schemas::cost(&schema.text);
    }
    findings.equal(RULE, "references", stored, references);
    findings.equal(RULE, "bytes", schemas::total_bytes(r), total);
    let of_policy = limits::SCHEMAS_SHARE as u64 + limits::POLICY_ENTRIES as u64 * limits::SCHEMA_COST;
    let is_bounded = total <= limits::SCHEMAS_BYTES + of_policy;
    findings.expect("schemas are bounded", is_bounded, || format!("{total} bytes"));
}
