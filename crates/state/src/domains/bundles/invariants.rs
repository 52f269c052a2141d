//! Invariant checks for the catalog: versions and blob references match, and each name has a valid owner.

use std::collections::BTreeSet;

use super::{AGENT, VERSIONS, names, owner};
use crate::access;
use crate::blobs::Holder;
use crate::invariants::{Findings, all};
use crate::read::Read;
use crate::tables::{BLOB_REFERENCES, BUNDLES};

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    let stored = all(r, &BUNDLES);
    let needed: BTreeSet<_> = (stored.iter())
        .flat_map(|it| {
            it.blobs()
                .map(|digest| (Holder::Bundle(it.content.label()), digest))
        })
        .collect();
    let held: BTreeSet<_> = (all(r, &BLOB_REFERENCES).into_iter())
        .filter(|it| matches!(it.holder, Holder::Bundle(_)) && it.expires_at == 0)
        .map(|it| (it.holder, it.digest))
        .collect();
    findings.equal("a bundle holds exactly its blobs", "references", held, needed);

    let mut used = Vec::new();
    for same in stored.chunk_by(|one, other| one.content.name == other.content.name) {
        let name = same[0].content.name.clone();
        findings.expect("versions of a bundle are bounded", same.len() <= VERSIONS, || {
            name.clone()
        });
        let is_valid =
            |owner: String| owner.is_empty() || (name != AGENT && access::active(r, &owner).is_ok());
        let has_owner = owner(r, &name).is_some_and(is_valid);
        findings.expect("a bundle belongs to an operator or the admins", has_owner, || {
            name.clone()
        });
        used.push(name);
    }
    findings.equal(
        "a name is taken exactly while it has a version",
        "names",
        names(r),
        used,
    );
}
