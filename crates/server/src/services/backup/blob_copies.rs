//! The leader copies the bytes of blobs to the store of the backup schedule, each to one encrypted file.
//!
//! A file's name is derived from the blob's digest and the KEK. So it does not reveal the digest, and a rekey causes
//! new copies. A copy that the cluster no longer needs gets an empty marker file with the log index of that moment, and
//! is deleted when every kept backup is newer. A copy counts only after it was read back.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use aws_lc_rs::digest::{Context, SHA256};
use palyra_backup::{Kind, Manifest, Part, Reader, Writer};
use palyra_control::{BlobCopies, Control};
use palyra_pki::{Kek, Keyring, Root};
use palyra_replica::Replica;
use palyra_state::backup::{self, Schedule};
use palyra_state::{Digest, blobs};
use tokio::task::spawn_blocking;

use super::archive::{message, read_back};
use super::copy::Scratch;
use super::store::{self, Store};

/// How often the loop looks for changes of the blobs.
const POLL: Duration = Duration::from_secs(1);
/// The time between two passes if nothing has changed, and after a failure.
const RECHECK: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// An unchanged copy is read again after this time, because a disk can decay without a trace.
const REREAD: Duration = Duration::from_secs(7 * 24 * 3600);
/// Separates a copy's name from the log index in the name of its marker.
const UNUSED: &str = ".unused-";

/// The copies that this leader has read back: the version and the time of that, by name.
type Intact = BTreeMap<String, (String, Instant)>;

/// The start of the names of a cluster's copies.
pub(super) fn prefix(cluster_id: &str) -> String {
    format!("palyra-blob-{cluster_id}-")
}

/// The name of a blob's copy under `kek`.
pub(super) fn name_of(cluster_id: &str, kek: &Kek, digest: Digest) -> String {
    let derived = kek.derive(&[b"palyra blob name\n".as_slice(), &digest.to_bytes()].concat());
    prefix(cluster_id) + &hex::encode(derived.as_slice())
}

/// Copies blobs whenever this replica leads and the schedule asks for it, until it is dropped.
pub(super) async fn keep(control: Control, replica: Replica, data_dir: PathBuf) {
    let wanted = || {
        let known = replica.look(|state| backup::backups(state));
        known
            .schedule
            .filter(|schedule| schedule.blobs && replica.leads() && !control.is_held())
    };
    loop {
        tokio::time::sleep(POLL).await;
        let Some(schedule) = wanted() else { continue };
        let superseded = async {
            while wanted().as_ref() == Some(&schedule) {
                tokio::time::sleep(POLL).await;
            }
        };
        tokio::select! {
            () = superseded => {}
            () = Box::pin(repeat_passes(&control, &replica, &schedule, &data_dir)) => {}
        }
        control.note_blob_copies(BlobCopies::default());
    }
}

async fn repeat_passes(control: &Control, replica: &Replica, schedule: &Schedule, data_dir: &Path) {
    // A rekey changes the record of the backups, and so does each backup, after which copies may be pruned.
    let inputs = || replica.look(|state| (blobs::totals(state), backup::backups(state)));
    let mut copies = BlobCopies::default();
    let mut intact = Intact::new();
    loop {
        let seen = inputs();
        let began = Instant::now();
        // It stays 0 if the store cannot be listed.
        copies.copied = 0;
        copies.added = seen.0.added;
        let outcome = match Pass::begin(control, replica, schedule, data_dir).await {
            Ok(pass) => {
                pass.run(control, &mut copies, &mut intact, || inputs() != seen)
                    .await
            }
            Err(error) => Err(error),
        };
        copies.failure = outcome.err().map(message);
        control.note_blob_copies(copies.clone());
        // Each pass lists all blobs, so a long one is followed by a longer pause.
        tokio::time::sleep(began.elapsed().clamp(POLL, RETRY_DELAY)).await;
        let pause = if copies.failure.is_some() {
            RETRY_DELAY
        } else {
            RECHECK
        };
        let archive_needed_backup = control.archive_needs_backup();
        // The archiver lists the store more often, and so notices first that it has lost files.
        while inputs() == seen
            && began.elapsed() < pause
            && control.archive_needs_backup() == archive_needed_backup
        {
            tokio::time::sleep(POLL).await;
        }
    }
}

/// One comparison of the cluster's blobs with the store.
struct Pass {
    store: Store,
    prunes: bool,
    manifest: Manifest,
    kek: Kek,
    root: Root,
    ring: Keyring,
    /// The digest and size of each blob, by the name of its copy.
    needed: BTreeMap<String, (Digest, u64)>,
    data_dir: PathBuf,
}

impl Pass {
    async fn begin(
        control: &Control,
        replica: &Replica,
        schedule: &Schedule,
        data_dir: &Path,
    ) -> Result<Arc<Pass>> {
        let ring = control.prepare_backup().await?;
        let store = Store::open(schedule, &ring).await?;
        let view = replica.view();
        let (manifest, kek, root) = control.archive_keys(&view)?;
        let mut pass = Pass {
            store,
            prunes: schedule.keep != 0,
            manifest,
            kek,
            root,
            ring,
            needed: BTreeMap::new(),
            data_dir: data_dir.to_owned(),
        };
        let listing = spawn_blocking(move || {
            for blob in blobs::list(&view, None, usize::MAX) {
                let name = name_of(&pass.manifest.cluster_id, &pass.kek, blob.digest);
                pass.needed.insert(name, (blob.digest, blob.size));
            }
            Arc::new(pass)
        });
        Ok(listing.await?)
    }

    /// Makes sure that each blob has an intact copy. One that fails does not hold up the others.
    async fn run(
        self: Arc<Self>,
        control: &Control,
        copies: &mut BlobCopies,
        intact: &mut Intact,
        is_outdated: impl Fn() -> bool,
    ) -> Result<()> {
        let stored = self
            .store
            .versions(&prefix(&self.manifest.cluster_id), "")
            .await?;
        intact.retain(|name, (version, read_at)| {
            self.needed.contains_key(name) && stored.get(name) == Some(version) && read_at.elapsed() < REREAD
        });
        copies.copied = intact.len() as u64;
        let mut open = Vec::from_iter(self.needed.iter().filter(|(name, _)| !intact.contains_key(*name)));
        // Blobs without any copy go first.
        open.sort_by_key(|(name, _)| stored.contains_key(*name));
        let mut outcome = Ok(());
        let began = Instant::now();
        for (name, (digest, size)) in open {
            // Reading old copies back must not delay the copy of a new blob.
            if stored.contains_key(name) && began.elapsed() > RETRY_DELAY && is_outdated() {
                return outcome;
            }
            control.note_blob_copies(copies.clone());
            match self.ensure_copy(name, stored.get(name), *digest, *size).await {
                Ok(version) => {
                    intact.insert(name.clone(), (version, Instant::now()));
                    copies.copied += 1;
                }
                Err(error) => {
                    copies.failure = Some(format!("{error:#}"));
                    outcome = Err(error);
                }
            }
        }
        if self.prunes {
            // After a rekey, a copy under the old key may be the only one. So nothing is marked after a failure.
            let pruned = self.prune(&stored.into_keys().collect(), outcome.is_ok()).await;
            outcome = outcome.and(pruned.context("unused copies were not deleted"));
        }
        outcome
    }

    /// Copies a blob unless the `listed` version of its copy is intact. Returns the version that was read back.
    async fn ensure_copy(
        self: &Arc<Self>,
        name: &str,
        listed: Option<&String>,
        digest: Digest,
        size: u64,
    ) -> Result<String> {
        if let Some(version) = listed {
            if self.is_intact(name, digest, size).await? {
                return Ok(version.clone());
            }
            tracing::warn!(name, "the copy of a blob is damaged");
        }
        self.copy(name, digest, size).await?;
        let version = self.store.version(name).await?;
        ensure!(
            self.is_intact(name, digest, size).await?,
            "the store does not return {name} as it was written"
        );
        Ok(version)
    }

    /// Whether a copy decrypts to the blob. Fails if it cannot be read.
    async fn is_intact(&self, name: &str, digest: Digest, size: u64) -> Result<bool> {
        let ring = self.ring.clone();
        let decrypt = move |reader: Reader<'_>| {
            let mut plain = Hashing::new(io::sink());
            reader
                .decrypt(&ring, &mut plain)
                .map(|()| plain.check(digest).is_ok())
        };
        Ok(read_back(&self.store, name, size, &self.data_dir, decrypt).await? == Some(true))
    }

    async fn copy(self: &Arc<Self>, name: &str, digest: Digest, size: u64) -> Result<()> {
        let scratch = Scratch::within(&self.data_dir.join(super::SCRATCH))?;
        let path = self.store.folder(&scratch.0).join(name);
        let dir = self.store.folder(&scratch.0).to_owned();
        let pass = Arc::clone(self);
        let file_name = name.to_owned();
        spawn_blocking(move || pass.seal(&dir, &file_name, digest, size)).await??;
        self.store.put(name, &path).await
    }

    /// Encrypts a blob into the file `name` in `dir`, unless its bytes do not match its digest. It blocks.
    fn seal(&self, dir: &Path, name: &str, digest: Digest, size: u64) -> Result<()> {
        let path = self
            .data_dir
            .join(crate::services::blobs::DIRECTORY)
            .join(digest.to_string());
        let file = File::open(path).map_err(|error| {
            anyhow!("the leader cannot open a blob ({error}), see `palyra blob ls --missing`")
        })?;
        let manifest = Manifest {
            kind: Kind::Blob,
            parts: vec![Part {
                name: "blob".to_owned(),
                size,
            }],
            ..self.manifest.clone().with_salt(&mut palyra_platform::fill_random)
        };
        let mut source = Hashing::new(file);
        store::write_file(dir, name, size, |output| {
            Writer::new(&manifest)?.write_part(&mut source, &self.kek, &self.root, output)?;
            source.check(digest)
        })
    }

    /// Deletes the copies that no kept backup needs. If `marks` is set, it marks those that have become unused.
    async fn prune(&self, stored: &BTreeSet<String>, marks: bool) -> Result<()> {
        let mut marked = BTreeMap::new();
        for marker in stored {
            if let Some((name, index)) = marker.split_once(UNUSED)
                && let Ok(index) = index.parse::<u64>()
            {
                marked.insert(name, (marker, index));
            }
        }
        for name in stored.iter().filter(|name| marks && !name.contains(UNUSED)) {
            if !self.needed.contains_key(name) && !marked.contains_key(name.as_str()) {
                let marker = format!("{name}{UNUSED}{:020}", self.manifest.index);
                self.store.write(&marker, Vec::new()).await?;
            }
        }
        if marked.is_empty() {
            return Ok(());
        }
        let backups = self.store.listing(&self.manifest.cluster_id, 0).await?.backups;
        for (name, (marker, index)) in marked {
            if self.needed.contains_key(name) || !stored.contains(name) {
                self.store.delete(marker).await?;
            } else if backups.first().is_some_and(|oldest| *oldest >= index) {
                self.store.delete(name).await?;
                self.store.delete(marker).await?;
            }
        }
        Ok(())
    }
}

/// A file that hashes the bytes that are read from it or written to it.
pub(super) struct Hashing<F> {
    file: F,
    hash: Context,
}

impl<F> Hashing<F> {
    pub(super) fn new(file: F) -> Hashing<F> {
        Hashing {
            file,
            hash: Context::new(&SHA256),
        }
    }

    /// Fails unless the bytes so far have this digest.
    pub(super) fn check(&self, digest: Digest) -> io::Result<()> {
        if self.hash.clone().finish().as_ref() == digest.to_bytes() {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the file of a blob is damaged",
        ))
    }
}

impl<F: Read> Read for Hashing<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read(buffer)?;
        self.hash.update(&buffer[..length]);
        Ok(length)
    }
}

impl<F: Write> Write for Hashing<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.file.write(bytes)?;
        self.hash.update(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
