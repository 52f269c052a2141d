//! Adds and removes references, and keeps the blobs, indexes, counters and shares in step with them.

use std::ops::ControlFlow;

use palyra_types::files::KEPT_FOR;

use super::{BATCH, Blob, Charge, Holder, Reference, Released, blob, held_by, reference, totals};
use crate::clock::Correction;
use crate::ids::Digest;
use crate::shares;
use crate::tables::{BLOB_CHARGES, BLOB_REFERENCES, BLOB_TOTALS, BLOBS, BLOBS_DUE, BLOBS_HELD};
use crate::txn::Txn;

/// The most tokens that one upload remembers. The one that uploaded it first must then upload it again.
const UPLOADERS: usize = 16;

/// Adds the holder's reference, and the blob's record if it has none. Replaces an earlier reference of the holder.
pub(super) fn add(
    txn: &mut Txn<'_>,
    (digest, size): (Digest, u64),
    holder: &Holder,
    owner: &str,
    expires_at: u64,
) {
    let old = BLOB_REFERENCES.get(txn, (digest, holder));
    let mut tokens = Vec::from_iter(txn.acting_token());
    let earlier = old.iter().flat_map(|old| old.tokens.clone());
    tokens.extend(Vec::from_iter(earlier.filter(|it| !tokens.contains(it))));
    tokens.truncate(UPLOADERS);
    let new = Reference {
        digest,
        holder: holder.clone(),
        owner: owner.to_owned(),
        created_at: txn.now,
        expires_at,
        index: txn.index,
        tokens,
    };
    // Count the new reference first, so that the blob is not removed together with the old one.
    count(txn, &new, size, 1);
    if let Some(old) = old {
        remove(txn, &old);
    }
    txn.put(&BLOB_REFERENCES, (digest, holder), &new);
    txn.mark(&BLOBS_HELD, (holder, digest));
    if expires_at != 0 {
        txn.mark(&BLOBS_DUE, (expires_at, digest, holder));
    }
}

/// Removes a reference, and its blob if it was the last one.
pub(super) fn remove(txn: &mut Txn<'_>, it: &Reference) {
    txn.delete(&BLOB_REFERENCES, (it.digest, &it.holder));
    txn.delete(&BLOBS_HELD, (&it.holder, it.digest));
    if it.expires_at != 0 {
        txn.delete(&BLOBS_DUE, (it.expires_at, it.digest, &it.holder));
    }
    let size = blob(txn, it.digest).map_or(0, |found| found.size);
    if count(txn, it, size, -1) == 0 {
        let detail = [("digest", it.digest.to_string()), ("size", size.to_string())];
        txn.emit("blob.removed", &it.holder, detail);
    }
}

/// Counts one reference more or less in its blob, its owner's share and the totals. Returns the blob's new count.
fn count(txn: &mut Txn<'_>, it: &Reference, size: u64, step: i64) -> u64 {
    let (mut sums, key) = (totals(txn), (it.digest, it.owner.as_str()));
    let moved = |value: u64, by: u64| value.saturating_add_signed(step * by.cast_signed());
    sums.references = moved(sums.references, 1);

    let before = BLOB_CHARGES.get(txn, key);
    let references = moved(before.as_ref().map_or(0, |charge| charge.references), 1);
    let after = (references > 0).then(|| Charge {
        owner: it.owner.clone(),
        size,
        references,
    });
    shares::track(txn, before.as_ref(), after.as_ref());
    if before.is_some() != after.is_some() {
        sums.charged_bytes = moved(sums.charged_bytes, size);
    }
    match &after {
        Some(charge) => txn.put(&BLOB_CHARGES, key, charge),
        None => txn.delete(&BLOB_CHARGES, key),
    }

    let before = blob(txn, it.digest);
    let after = Blob {
        digest: it.digest,
        size,
        references: moved(before.map_or(0, |found| found.references), 1),
        stored_at: before.map_or(txn.now, |found| found.stored_at),
    };
    if before.is_none() || after.references == 0 {
        sums.blobs = moved(sums.blobs, 1);
        sums.stored_bytes = moved(sums.stored_bytes, size);
    }
    if before.is_none() && crate::cluster::has(txn, crate::Feature::Archive) {
        sums.added += 1;
    }
    match after.references {
        0 => txn.delete(&BLOBS, it.digest),
        _ => txn.put(&BLOBS, it.digest, &after),
    }
    txn.put(&BLOB_TOTALS, (), &sums);
    after.references
}

/// Sets the time at which the holder's reference expires; 0 means never. Does nothing if there is no such reference.
pub(crate) fn set_expiry(txn: &mut Txn<'_>, holder: &Holder, digest: Digest, expires_at: u64) {
    let Some(mut it) = reference(txn, holder, digest) else {
        return;
    };
    let due = |at: u64| (at != 0).then_some((at, digest, holder));
    txn.reindex(&BLOBS_DUE, due(it.expires_at), due(expires_at));
    it.expires_at = expires_at;
    txn.put(&BLOB_REFERENCES, (digest, holder), &it);
}

/// Removes the holder's reference to one blob, if it has one.
pub(crate) fn release_one(txn: &mut Txn<'_>, holder: &Holder, digest: Digest) {
    if let Some(it) = BLOB_REFERENCES.get(txn, (digest, holder)) {
        remove(txn, &it);
    }
}

/// Removes all references of a holder, however many it has. Writes nothing if it has none, so it is safe to call at any
/// feature level. Every domain must call it before it deletes a record that may hold blobs.
pub(crate) fn release(txn: &mut Txn<'_>, holder: &Holder) {
    let held = held_by(txn, holder, BATCH + 1);
    if held.len() > BATCH {
        let mut sums = totals(txn);
        sums.released.retain(|it| it.holder != *holder);
        sums.released.push(Released {
            holder: holder.clone(),
            index: txn.index,
        });
        txn.put(&BLOB_TOTALS, (), &sums);
        return;
    }
    for digest in held {
        release_one(txn, holder, digest);
    }
}

/// Removes up to [`BATCH`] references that have expired or were released, and returns their number.
pub(super) fn sweep(txn: &mut Txn<'_>) -> usize {
    let mut found = Vec::new();
    let now = crate::clock::deletion_time(txn, txn.now);
    BLOBS_DUE.visit(txn, (), None, &mut |key, _| match key.split_first_chunk() {
        Some((time, rest)) if u64::from_be_bytes(*time) <= now && found.len() < BATCH => {
            found.extend(BLOB_REFERENCES.get(txn, Raw(rest)));
            ControlFlow::Continue(())
        }
        _ => ControlFlow::Break(()),
    });
    let mut sums = totals(txn);
    if let Some(first) = sums.released.first().filter(|_| found.is_empty()) {
        BLOBS_HELD.visit(txn, &first.holder, None, &mut |digest, _| {
            if found.len() >= BATCH {
                return ControlFlow::Break(());
            }
            let held = BLOB_REFERENCES.get(txn, (Raw(digest), &first.holder));
            found.extend(held.filter(|it| it.index <= first.index));
            ControlFlow::Continue(())
        });
        if found.len() < BATCH {
            sums.released.remove(0);
            txn.put(&BLOB_TOTALS, (), &sums);
        }
    }
    for it in &found {
        remove(txn, it);
    }
    found.len()
}

/// Corrects the times of blobs and references. An expiry moves only as far as the start of its period does.
pub(super) fn on_time_reset(txn: &mut Txn<'_>, fix: Correction) {
    txn.change_all(&BLOBS, |it| fix.fields([&mut it.stored_at]));
    for before in BLOB_REFERENCES.list(txn, (), usize::MAX) {
        let kept_since = match before.holder {
            Holder::Upload(_) => before.created_at,
            _ => before.expires_at.saturating_sub(KEPT_FOR),
        };
        let after = Reference {
            created_at: fix.time(before.created_at),
            expires_at: fix.period_end(kept_since, before.expires_at),
            ..before.clone()
        };
        if after != before {
            let due = |at: u64| (at != 0).then_some((at, after.digest, &after.holder));
            txn.reindex(&BLOBS_DUE, due(before.expires_at), due(after.expires_at));
            txn.put(&BLOB_REFERENCES, (after.digest, &after.holder), &after);
        }
    }
}

/// A part of a key that is already encoded.
struct Raw<'a>(&'a [u8]);

impl crate::tables::Key for Raw<'_> {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.0);
    }
}
