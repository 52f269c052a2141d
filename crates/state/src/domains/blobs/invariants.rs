//! Invariant checks for blobs: records, indexes and counters match the references, and none outlives its holder.

use std::collections::BTreeMap;

use super::{Holder, SIZE_MAX, Totals, blob, totals};
use crate::access;
use crate::invariants::{Findings, all, keys};
use crate::read::Read;
use crate::tables::{BLOB_CHARGES, BLOB_REFERENCES, BLOBS, BLOBS_DUE, BLOBS_HELD};

const INDEXED: &str = "blob indexes follow their references";
const COUNTED: &str = "blob references are counted";

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    let (references, stored) = (all(r, &BLOB_REFERENCES), totals(r));
    let (mut counts, mut charges) = (BTreeMap::new(), BTreeMap::new());
    for it in &references {
        let shown = || format!("{} of the {}", it.digest, it.holder);
        *counts.entry(it.digest).or_insert(0u64) += 1;
        *charges.entry((it.digest, it.owner.as_str())).or_insert(0u64) += 1;
        let is_indexed = BLOB_REFERENCES.has(r, (it.digest, &it.holder))
            && BLOBS_HELD.has(r, (&it.holder, it.digest))
            && (it.expires_at == 0 || BLOBS_DUE.has(r, (it.expires_at, it.digest, &it.holder)));
        findings.expect(INDEXED, is_indexed, shown);
        let has_holder = match &it.holder {
            // The invariants of bundles and of saved data check their references.
            Holder::Bundle(_) | Holder::Saved(_) => true,
            Holder::Upload(name) => access::active(r, name).is_ok() && it.expires_at != 0,
            work => work.owner(r).is_some(),
        };
        let rule = "no blob reference outlives its holder";
        findings.expect(rule, has_holder || stored.is_released(it), shown);
    }
    let blobs = all(r, &BLOBS);
    let recorded: BTreeMap<_, _> = blobs.iter().map(|it| (it.digest, it.references)).collect();
    findings.equal(
        "a blob is stored exactly while it has references",
        "blobs",
        recorded,
        counts,
    );
    for it in &blobs {
        findings.expect("blobs are bounded", it.size <= SIZE_MAX, || it.digest.to_string());
    }
    let mut sums = Totals {
        blobs: blobs.len() as u64,
        stored_bytes: blobs.iter().map(|it| it.size).sum(),
        references: references.len() as u64,
        charged_bytes: 0,
        ..stored.clone()
    };
    for (&(digest, owner), &count) in &charges {
        let size = blob(r, digest).map_or(0, |it| it.size);
        let charge = BLOB_CHARGES.get(r, (digest, owner));
        findings.equal(
            COUNTED,
            owner,
            charge.map(|it| (it.size, it.references)),
            Some((size, count)),
        );
        sums.charged_bytes += size;
    }
    findings.equal(COUNTED, "totals", &stored, &sums);
    let expiring = references.iter().filter(|it| it.expires_at != 0).count();
    for (what, rows, expected) in [
        ("by holder", keys(r, &BLOBS_HELD), references.len()),
        ("by expiry", keys(r, &BLOBS_DUE), expiring),
        ("charges", keys(r, &BLOB_CHARGES), charges.len()),
    ] {
        findings.equal(INDEXED, what, rows.len(), expected);
    }
}
