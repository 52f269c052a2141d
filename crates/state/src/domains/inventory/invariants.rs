//! Invariant checks for the inventory: systems count their nodes, and the index and the counters match the lists.

use std::collections::BTreeMap;

use super::{BYTES, CHANGES, digest_in, history_of, list, totals};
use crate::ids::Digest;
use crate::invariants::{Findings, keys};
use crate::nodes;
use crate::read::Read;
use crate::tables::{INVENTORY_HISTORIES, NODES, SYSTEM_LISTS, SYSTEMS, SYSTEMS_UNUSED};

const COUNTED: &str = "the lists of systems are counted";

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    let mut expected_nodes = BTreeMap::new();
    for device_id in INVENTORY_HISTORIES.ids(r, (), None, usize::MAX) {
        let history = history_of(r, device_id);
        let is_current = history.current() == digest_in(&nodes::reported_facts(r, device_id));
        let is_valid = is_current && NODES.has(r, device_id) && history.changes.len() <= CHANGES;
        findings.expect("a history ends with its node's system", is_valid, || {
            device_id.to_string()
        });
        if let Some(digest) = history.current() {
            *expected_nodes.entry(digest).or_insert(0) += 1;
        }
    }
    let mut nodes = BTreeMap::new();
    let mut sizes = Vec::new();
    let mut unused_sizes = Vec::new();
    for key in SYSTEMS.suffixes(r, (), usize::MAX) {
        let digest = Digest::from_slice(&key).unwrap_or_default();
        let system = SYSTEMS.get(r, digest).unwrap_or_default();
        let size = list(r, digest).map_or(0, |bytes| bytes.len() as u64);
        findings.equal(COUNTED, "the size", system.size, size);
        if size > 0 {
            sizes.push(size);
        }
        if system.nodes > 0 {
            nodes.insert(digest, system.nodes);
            continue;
        }
        unused_sizes.push(size);
        let is_indexed = SYSTEMS_UNUSED.has(r, (system.unused_since, digest));
        findings.expect("unused systems are indexed", is_indexed, || digest.to_string());
    }
    findings.equal("a system counts its nodes", "systems", nodes, expected_nodes);
    let totals = totals(r);
    findings.equal(COUNTED, "lists", keys(r, &SYSTEM_LISTS).len(), sizes.len());
    findings.equal(
        COUNTED,
        "unused lists",
        keys(r, &SYSTEMS_UNUSED).len(),
        unused_sizes.len(),
    );
    findings.equal(COUNTED, "bytes", totals.bytes, sizes.iter().sum::<u64>());
    findings.equal(
        COUNTED,
        "unused bytes",
        totals.unused_bytes,
        unused_sizes.iter().sum::<u64>(),
    );
    findings.expect("the lists of systems are bounded", totals.bytes <= BYTES, || {
        totals.bytes.to_string()
    });
}
