//! Gives a restored state the bytes of its blobs, and lists the missing ones. A backup has only their records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::{fs, io};

use palyra_backup::offline::{MissingBlob, MissingBlobs, Restored};
use palyra_pki::Keyring;
use palyra_state::{Digest, Read, backup, blobs, vault};

use super::blob_copies::{self, Hashing};
use super::source::Source;
use super::store;
use crate::base::exit::Failure;
use crate::data_dir::files;
use crate::services::blobs::DIRECTORY;

/// Returns the blobs of each holder, starting with bundles.
pub(super) fn by_holder(state: &dyn Read) -> Vec<MissingBlobs> {
    let mut holders = BTreeMap::<blobs::Holder, Vec<MissingBlob>>::new();
    for blob in blobs::list(state, None, usize::MAX) {
        blobs::visit_references(state, blob.digest, &mut |reference| {
            holders.entry(reference.holder).or_default().push(MissingBlob {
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

/// The blobs that a restore has found. A blob that cannot be restored does not stop the restore.
#[derive(Default)]
pub(super) struct Found {
    digests: BTreeSet<String>,
    /// The first reason why an existing copy was not restored.
    problem: Option<String>,
}

impl Found {
    /// Links or copies the intact blobs of surviving data directories into `dir`.
    pub(super) fn take_from_survivors(
        &mut self,
        state: &dyn Read,
        survivors: &[PathBuf],
        dir: &Path,
    ) -> Result<(), Failure> {
        for blob in blobs::list(state, None, usize::MAX) {
            let name = blob.digest.to_string();
            let mut candidates = survivors
                .iter()
                .map(|survivor| survivor.join(DIRECTORY).join(&name));
            let Some(from) = candidates.find(|path| check_file(path, blob.digest).is_ok()) else {
                continue;
            };
            files::make_private_dir(&dir.join(DIRECTORY))?;
            let to = dir.join(DIRECTORY).join(&name);
            let taken = fs::hard_link(&from, &to).or_else(|_| {
                let copy = |file: &mut fs::File| io::copy(&mut fs::File::open(&from)?, file).map(drop);
                store::write_file(&dir.join(DIRECTORY), &name, blob.size, copy)
            });
            self.note(blob.digest, taken);
        }
        Ok(())
    }

    /// Decrypts the copies in `source` into the data directory `dir`. Without `writes_files`, it only checks them.
    pub(super) fn take_from_store(
        &mut self,
        state: &dyn Read,
        source: &Source,
        ring: &Keyring,
        dir: &Path,
        writes_files: bool,
    ) -> Result<(), Failure> {
        if self.digests.len() as u64 == blobs::totals(state).blobs {
            return Ok(());
        }
        let cluster_id = backup::cluster_id(state).unwrap_or_default().to_string();
        let stored = match source.wait(source.store.list(&blob_copies::prefix(&cluster_id), "")) {
            Ok(names) => BTreeSet::from_iter(names),
            Err(failure) => {
                self.problem = Some(failure.cause().to_owned());
                return source.check_not_interrupted();
            }
        };
        let mut ring = ring.clone();
        ring.add_predecessors(&vault::keks(state).predecessors);
        for blob in blobs::list(state, None, usize::MAX) {
            for kek in ring.keys() {
                let name = blob_copies::name_of(&cluster_id, kek, blob.digest);
                if stored.contains(&name) && !self.digests.contains(&blob.digest.to_string()) {
                    self.note(
                        blob.digest,
                        decrypt(source, &name, &ring, &blob, dir, writes_files),
                    );
                    source.check_not_interrupted()?;
                }
            }
        }
        Ok(())
    }

    fn note(&mut self, digest: Digest, outcome: anyhow::Result<()>) {
        match outcome {
            Ok(()) => {
                self.digests.insert(digest.to_string());
            }
            Err(error) => {
                self.problem.get_or_insert_with(|| format!("{error:#}"));
            }
        }
    }

    /// Removes the found blobs from the report's missing ones.
    pub(super) fn add_to(self, report: &mut Restored) {
        for holder in &mut report.missing_blobs {
            holder.blobs.retain(|blob| !self.digests.contains(&blob.digest));
        }
        report.missing_blobs.retain(|holder| !holder.blobs.is_empty());
        report.restored_blobs = self.digests.len() as u64;
        if let Some(problem) = self.problem.filter(|_| !report.missing_blobs.is_empty()) {
            report
                .notes
                .push(format!("copies of blobs were not restored: {problem}"));
        }
    }
}

fn check_file(path: &Path, digest: Digest) -> io::Result<()> {
    let mut file = Hashing::new(fs::File::open(path)?);
    io::copy(&mut file, &mut io::sink())?;
    file.check(digest)
}

fn decrypt(
    source: &Source,
    name: &str,
    ring: &Keyring,
    blob: &blobs::Blob,
    dir: &Path,
    writes_files: bool,
) -> anyhow::Result<()> {
    let reader = source.open(name, dir)?;
    let fill = |output: &mut dyn io::Write| {
        let mut output = Hashing::new(output);
        let decrypted = reader.decrypt(ring, &mut output);
        decrypted.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("{name} {error}")))?;
        output.check(blob.digest)
    };
    if !writes_files {
        return Ok(fill(&mut io::sink())?);
    }
    let directory = dir.join(DIRECTORY);
    files::make_private_dir(&directory)?;
    store::write_file(&directory, &blob.digest.to_string(), blob.size, |file| fill(file))
}
