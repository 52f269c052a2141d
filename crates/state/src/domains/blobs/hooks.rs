//! The error codes, journal actions and hooks of blobs.

use super::{Holder, store};
use crate::extras::Extra;
use crate::journal::Class;
use crate::journal::audience::operators;
use crate::reject::refusals;

/// The details that viewers do not see. A digest would let them test a guess of a file's content.
const PRIVATE: &[&str] = &["digest", "size"];

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[
        operators("blob.downloaded", PRIVATE),
        operators("blob.purged", PRIVATE),
        operators("blob.quota_set", &[]),
        operators("blob.released", PRIVATE),
        operators("blob.removed", PRIVATE),
        operators("blob.stored", PRIVATE),
    ],
    class: |noun, verb| match (noun, verb) {
        ("blob", "purged" | "quota_set") => Some(Class::Audit),
        ("blob", "downloaded") => Some(Class::Stream),
        ("blob", _) => Some(Class::Routine),
        _ => None,
    },
    // A sweep writes a row only for a blob that loses its last reference.
    unjournaled: &["blobs.sweep"],
    invariants: super::invariants::check,
    // Remove the references that expired since the backup, so that the restore does not list their blobs as missing.
    on_restore: |txn, _| {
        while super::needs_sweep(txn, txn.now) {
            store::sweep(txn);
        }
    },
    on_time_reset: store::on_time_reset,
    on_rollout_end: |_, _| {},
    on_operator_removed: |txn, name| store::release(txn, &Holder::Upload(name.to_owned())),
};

refusals! {
    2500 NoSuchBlob NotFound:
        "there is no blob {0} that you may use",
        "uploads expire: run `palyra blob ls`, or upload the file with `palyra blob put FILE`";
    2501 BlobTooLarge Invalid:
        "the file has {0} bytes, and a blob holds at most {1}",
        "compress or split the file";
    2502 UploadDenied Denied:
        "{0} cannot upload a file for the {1}",
        "an operator uploads with `palyra blob put FILE`, and a node only for work that it is executing";
    2503 BlobShareFull Exhausted:
        "the blobs of {0} take {1}, and {2} more would exceed the share of {3}",
        "remove uploads with `palyra blob rm DIGEST`, or ask an admin for `palyra limit set {0} --share 100`";
    2504 BlobQuotaFull Exhausted:
        "the cluster's blobs take {0}, and {1} more would exceed the quota of {2}",
        "remove uploads with `palyra blob rm DIGEST`, or ask an admin to raise the quota: `palyra blob quota --help`";
    2505 BlobInUse Precondition:
        "blob {0} is in use by the {1}",
        "run `palyra bundle rm NAME@VERSION` or `palyra data rm BUNDLE NODE`, or wait until the work has finished";
    2506 NotUploaded Precondition:
        "you have no upload of blob {0}, but it has other holders",
        "it is removed with its last holder; an admin can remove it earlier: `palyra blob rm {0} --force`";
}
