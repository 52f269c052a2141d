//! A blob's file with its checksums ([`Chunks`]), and one that is still being written ([`Partial`]). All calls block.
//!
//! `NAME.crc` has a CRC-32C for each chunk of `NAME`. So a reader detects damage at any offset before it sends a byte,
//! and an upload continues after the last intact chunk when a power cut has lost unsynced writes. Only the SHA-256
//! decides whether a file is the blob: the checksums can be rebuilt from it.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use tokio::sync::{OwnedMutexGuard, watch};

use super::Digest;

/// The unit of reading, writing and resuming, in bytes. A transfer holds at most two in memory.
pub(super) const CHUNK: u64 = 256 << 10;
/// A partial file is synced after this many bytes. Otherwise Raft's syncs could wait for gigabytes of dirty pages.
const SYNC_EVERY: u64 = 64 * CHUNK;

/// Returns the path of the checksums of the file at `path`.
pub(super) fn sums_of(path: &Path) -> PathBuf {
    path.with_extension("crc")
}

/// Returns the length of the chunk that begins at `start`, in a file of `size` bytes.
pub(super) fn length_at(start: u64, size: u64) -> usize {
    usize::try_from(size.saturating_sub(start).min(CHUNK)).unwrap_or_default()
}

/// Opens a file for reading and writing, and creates it if necessary.
pub(super) fn create(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
}

/// An open file and its checksums. It stays readable if the files are renamed or deleted.
pub(super) struct Chunks {
    data: File,
    sums: File,
    /// The size of the complete blob.
    size: u64,
}

impl Chunks {
    pub(super) fn open(path: &Path, size: u64) -> io::Result<Chunks> {
        let (data, sums) = (File::open(path)?, File::open(sums_of(path))?);
        Ok(Chunks { data, sums, size })
    }

    /// Returns the number of bytes in chunks that are completely written.
    pub(super) fn written(&self) -> io::Result<u64> {
        let summed = (self.sums.metadata()?.len() / 4).saturating_mul(CHUNK);
        Ok(match self.data.metadata()?.len().min(summed) {
            length if length >= self.size => self.size,
            length => length / CHUNK * CHUNK,
        })
    }

    /// Returns the bytes from `offset` to the end of its chunk. Fails if the chunk does not match its checksum.
    pub(super) fn read(&self, offset: u64) -> io::Result<Bytes> {
        let start = offset / CHUNK * CHUNK;
        let (mut chunk, mut sum) = (vec![0; length_at(start, self.size)], [0; 4]);
        self.data.read_exact_at(&mut chunk, start)?;
        self.sums.read_exact_at(&mut sum, start / CHUNK * 4)?;
        if crc32c::crc32c(&chunk) != u32::from_be_bytes(sum) {
            let cause = format!("the chunk at byte {start} does not match its checksum");
            return Err(io::Error::new(io::ErrorKind::InvalidData, cause));
        }
        Ok(Bytes::from(chunk).slice(length_at(start, offset)..))
    }

    fn sync(&self) -> io::Result<()> {
        self.data.sync_data()?;
        self.sums.sync_data()
    }
}

/// A blob that is being received. Only the holder of its claim writes the file.
pub(super) struct Partial {
    pub(super) path: PathBuf,
    pub(super) chunks: Arc<Chunks>,
    /// The number of bytes that are written and hashed.
    pub(super) written: watch::Sender<u64>,
    pub(super) claim: OwnedMutexGuard<()>,
    hasher: Context,
    syncing: Option<JoinHandle<io::Result<()>>>,
}

impl Partial {
    /// Opens or creates the file, and keeps its intact chunks below `keep`.
    pub(super) fn open(
        path: PathBuf,
        size: u64,
        keep: u64,
        claim: OwnedMutexGuard<()>,
    ) -> io::Result<Partial> {
        let (data, sums) = (create(&path)?, create(&sums_of(&path))?);
        let (chunks, mut hasher, mut length) = (Chunks { data, sums, size }, Context::new(&SHA256), 0);
        let written = chunks.written()?.min(keep);
        while length < written
            && let Ok(chunk) = chunks.read(length)
        {
            hasher.update(&chunk);
            length += chunk.len() as u64;
        }
        chunks.sums.set_len(length.div_ceil(CHUNK) * 4)?;
        chunks.data.set_len(length)?;
        Ok(Partial {
            path,
            chunks: Arc::new(chunks),
            written: watch::Sender::new(length),
            claim,
            hasher,
            syncing: None,
        })
    }

    pub(super) fn length(&self) -> u64 {
        *self.written.borrow()
    }

    /// Appends one chunk. Only the last chunk of a blob may be shorter than [`CHUNK`].
    pub(super) fn append(&mut self, chunk: &[u8]) -> io::Result<()> {
        let (start, sum) = (self.length(), crc32c::crc32c(chunk).to_be_bytes());
        self.chunks.data.write_all_at(chunk, start)?;
        self.chunks.sums.write_all_at(&sum, start / CHUNK * 4)?;
        self.written.send_replace(start + chunk.len() as u64);
        self.hasher.update(chunk);
        if self.length().is_multiple_of(SYNC_EVERY) {
            self.await_sync()?;
            let chunks = Arc::clone(&self.chunks);
            let thread = std::thread::Builder::new().name("blob-sync".to_owned());
            self.syncing = Some(thread.spawn(move || chunks.sync())?);
        }
        Ok(())
    }

    fn await_sync(&mut self) -> io::Result<()> {
        let synced = self.syncing.take().map_or(Ok(Ok(())), JoinHandle::join);
        synced.unwrap_or_else(|_| Err(io::Error::other("the sync panicked")))
    }

    /// Syncs the file, and returns the digest of its bytes.
    pub(super) fn finish(&mut self) -> io::Result<Digest> {
        self.await_sync()?;
        self.chunks.sync()?;
        Ok(digest_of(self.hasher.clone()))
    }
}

fn digest_of(hasher: Context) -> Digest {
    let mut digest = [0; 32];
    digest.copy_from_slice(hasher.finish().as_ref());
    digest
}

/// Reads a whole file, and returns its digest and its checksums. Calls `pace` after each chunk.
pub(super) fn measure(file: &File, pace: &dyn Fn()) -> io::Result<(Digest, Vec<u8>)> {
    let (size, mut hasher, mut sums) = (file.metadata()?.len(), Context::new(&SHA256), Vec::new());
    let (mut buffer, mut start) = (vec![0; length_at(0, size)], 0);
    while start < size {
        let chunk = &mut buffer[..length_at(start, size)];
        file.read_exact_at(chunk, start)?;
        hasher.update(chunk);
        sums.extend(crc32c::crc32c(chunk).to_be_bytes());
        start += CHUNK;
        pace();
    }
    Ok((digest_of(hasher), sums))
}
