//! Lists the blobs of a restored state by holder. A backup has only their records, so their bytes are missing.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use palyra_backup::offline::{MissingBlob, MissingBlobs};
use palyra_state::{Read, blobs};

/// Returns the blobs of each holder, starting with bundles.
pub(super) fn by_holder(state: &dyn Read) -> Vec<MissingBlobs> {
    let mut holders = BTreeMap::<blobs::Holder, Vec<MissingBlob>>::new();
    for blob in blobs::list(state, None, usize::MAX) {
        blobs::visit_references(state, blob.digest, &mut |it| {
            holders.entry(it.holder).or_default().push(MissingBlob {
                digest: blob.digest.to_string(),
                size: blob.size,
            });
            ControlFlow::Continue(())
        });
    }
    let described = holders.into_iter().map(|(holder, blobs)| MissingBlobs {
        holder: holder.describe(state),
        blobs,
    });
    described.collect()
}
