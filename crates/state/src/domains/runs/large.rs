//! The files of runs that are too large for the log, and are blobs instead. From feature level 5.
//!
//! A manifest is *large* if its stored files exceed the limits of [`super::artifacts`], which older levels refuse. All
//! inputs of a large manifest are blobs that the operator has uploaded before. The worker decides for each output.
//!
//! Invariants: a run with large inputs holds them from its start, and goes only to a worker that has attested that it
//! can fetch blobs; outputs stay only if the result that the live lease reported lists them.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use palyra_types::files::KEPT_FOR;

use super::{Manifest, Run, run};
use crate::blobs::{self, Holder};
use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::txn::Txn;
use crate::{check, limits};

/// The most blobs of one run: its inputs, and the outputs of one attempt.
const HELD_MAX: usize = 2 * limits::MANIFEST;

impl Manifest {
    /// Whether the stored files exceed the limits of the log.
    #[must_use]
    pub fn is_large(&self) -> bool {
        let stored = self.entries.iter().filter(|entry| entry.stored);
        limits::exceed_the_log(stored.map(|entry| (entry.digest, entry.size)))
    }
}

impl Run {
    /// Whether the inputs are blobs.
    #[must_use]
    pub fn has_large_inputs(&self) -> bool {
        self.inputs.as_ref().is_some_and(Manifest::is_large)
    }
}

/// The digests and sizes of the stored files, if the manifest is large.
fn files_of(list: Option<&Manifest>) -> impl Iterator<Item = (Digest, u64)> {
    list.filter(|list| list.is_large())
        .map(Manifest::stored)
        .into_iter()
        .flatten()
}

/// Checks that the actor has uploaded all large inputs.
pub(super) fn check_inputs(txn: &Txn<'_>, inputs: Option<&Manifest>) -> Result<(), Reject> {
    for (digest, size) in files_of(inputs) {
        let is_own = crate::policy::Principal::of(txn, txn.actor)
            .is_some_and(|who| blobs::may_hold(txn, &who, digest));
        if !is_own || blobs::blob(txn, digest).is_none_or(|found| found.size != size) {
            return Err(Reject::new(Code::InputNotUploaded, [&digest, &size]));
        }
    }
    Ok(())
}

/// Gives a new run its references to large inputs.
pub(super) fn hold_inputs(txn: &mut Txn<'_>, new: &Run) -> Result<(), Reject> {
    let actor = txn.actor;
    for (digest, _) in files_of(new.inputs.as_ref()) {
        blobs::hold(txn, actor, &Holder::Run(new.id), digest)?;
    }
    Ok(())
}

/// Checks that a run can take one more blob from its worker.
pub(crate) fn check_output_blob(r: &dyn Read, run_id: Id, digest: Digest) -> Result<(), Reject> {
    let held = blobs::held_by(r, &Holder::Run(run_id), HELD_MAX);
    let count = held.len() + usize::from(!held.contains(&digest));
    check::count("the list of files", count, HELD_MAX)
}

/// Returns the size of a file that the run holds as a blob.
#[must_use]
pub fn blob_size(r: &dyn Read, run_id: Id, digest: Digest) -> Option<u64> {
    blobs::reference(r, &Holder::Run(run_id), digest)?;
    Some(blobs::blob(r, digest)?.size)
}

/// Whether a manifest of the run lists the file among large ones, so that it may have expired.
#[must_use]
pub fn lists_large(r: &dyn Read, run_id: Id, digest: Digest) -> bool {
    run(r, run_id).is_some_and(|it| {
        let mut files = files_of(it.inputs.as_ref()).chain(files_of(it.outputs.as_ref()));
        files.any(|(listed, _)| listed == digest)
    })
}

/// Releases the blobs that are neither inputs nor in `outputs`. If the run has finished, the others start to expire.
pub(super) fn keep(txn: &mut Txn<'_>, found: &Run, outputs: Option<&Manifest>) {
    let holder = Holder::Run(found.id);
    let kept =
        LazyCell::new(|| BTreeMap::from_iter(files_of(found.inputs.as_ref()).chain(files_of(outputs))));
    for digest in blobs::held_by(txn, &holder, HELD_MAX) {
        if !kept.contains_key(&digest) {
            blobs::release_one(txn, &holder, digest);
        } else if found.state().is_terminal() {
            blobs::set_expiry(txn, &holder, digest, txn.now + KEPT_FOR);
        }
    }
}
