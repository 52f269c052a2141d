//! Invariant checks for memory: indexes and counters match the items, and no scope outlives its owner.

use std::collections::BTreeMap;

use super::{CHANGES_KEPT, Totals, scopes, store, totals};
use crate::access;
use crate::invariants::{Findings, all, keys};
use crate::read::Read;
use crate::tables::{
    MEMORY_BY_GENERATION, MEMORY_CHANGES, MEMORY_DUE, MEMORY_ITEMS, MEMORY_KEYS, MEMORY_OF, MEMORY_VECTORS,
    PROJECTS,
};

const INDEXED: &str = "memory indexes follow their items";
const COUNTED: &str = "memory items are counted";

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    let (items, stored) = (all(r, &MEMORY_ITEMS), totals(r));
    let mut sums = Totals {
        items: items.len() as u64,
        bytes: 0,
        weight: 0,
        embedded: 0,
        ..stored.clone()
    };
    let (mut sizes, mut vectors) = (BTreeMap::<u64, (u64, u64)>::new(), 0);
    for it in &items {
        let shown = || it.id.to_string();
        let generation = MEMORY_VECTORS.get(r, it.id).map_or(0, |vector| vector.generation);
        let is_indexed = MEMORY_OF.has(r, (it.serial, it.id))
            && MEMORY_BY_GENERATION.has(r, (generation, it.id))
            && (it.key.is_empty() || MEMORY_KEYS.get(r, (it.serial, it.key.as_str())) == Some(it.id))
            && (it.expires_at == 0 || MEMORY_DUE.has(r, (it.expires_at, it.id)));
        findings.expect(INDEXED, is_indexed, shown);
        findings.expect(
            "a memory item is in a scope or about to be deleted",
            store::scope_of(r, it).is_some() != stored.cleared.contains(&it.serial),
            shown,
        );
        let size = sizes.entry(it.serial).or_default();
        *size = (size.0 + 1, size.1 + it.text.len() as u64);
        vectors += usize::from(generation != 0);
        sums.bytes += it.text.len() as u64;
        sums.weight += it.weight();
        sums.embedded += u64::from(generation != 0 && generation == stored.generation);
    }
    findings.equal(COUNTED, "totals", &stored, &sums);
    let mut changes = 0;
    for scope in scopes(r) {
        let size = sizes.get(&scope.serial).copied();
        findings.equal(COUNTED, &scope.name, Some((scope.items, scope.bytes)), size);
        let has_owner = match scope.name.split_once(':') {
            Some(("operator", name)) => access::active(r, name).is_ok(),
            Some(("project", name)) => PROJECTS.has(r, name),
            _ => false,
        };
        findings.expect("no memory scope outlives its owner", has_owner, || {
            scope.name.clone()
        });
        changes += scope.version.min(CHANGES_KEPT) as usize;
    }
    let with_key = items.iter().filter(|it| !it.key.is_empty()).count();
    let expiring = items.iter().filter(|it| it.expires_at != 0).count();
    for (what, rows, expected) in [
        ("by scope", keys(r, &MEMORY_OF), items.len()),
        ("by generation", keys(r, &MEMORY_BY_GENERATION), items.len()),
        ("by key", keys(r, &MEMORY_KEYS), with_key),
        ("by expiry", keys(r, &MEMORY_DUE), expiring),
        ("vectors", keys(r, &MEMORY_VECTORS), vectors),
        ("changes", keys(r, &MEMORY_CHANGES), changes),
    ] {
        findings.equal(INDEXED, what, rows.len(), expected);
    }
}
