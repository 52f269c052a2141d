//! [`Source`]: the bytes to upload, which are a file, a part of one, or a buffer.

use std::fs::{self, File};
use std::io::{self, Cursor, ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use aws_lc_rs::digest::{Context, SHA256};
use tokio::task::{JoinHandle, spawn_blocking};

use super::{Digest, E_CHANGED, OnProgress, Progress, Stage, file_error, joined, not_a_file};
use crate::{Class, Error};

/// The bytes that one blocking task reads or writes. A transfer holds two such buffers.
pub(super) const PIECE: usize = 512 * 1024;
/// The bytes that one blocking task hashes. Progress is reported, and a dropped transfer stops, between two tasks.
const HASH_STEP: u64 = 8 << 20;
/// The most bytes that are held in memory for a file that reports a wrong size.
const UNSIZED_MAX: u64 = 64 << 20;

trait Reader: Read + Seek + Send {}
impl<T: Read + Seek + Send> Reader for T {}

/// The bytes of an upload. Its size is fixed when it is made, so a log file may grow during the upload.
#[derive(Clone)]
pub struct Source {
    reader: Arc<Mutex<dyn Reader>>,
    pub(super) name: String,
    start: u64,
    size: u64,
    known: Option<Digest>,
}

impl std::fmt::Debug for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({} bytes)", self.name, self.size)
    }
}

impl Source {
    /// Opens a regular file, and names the source after the last part of the path.
    ///
    /// # Errors
    /// The file cannot be opened, or is not a regular file.
    pub async fn open(path: &Path) -> Result<Source, Error> {
        let owned = path.to_owned();
        let opened = joined(spawn_blocking(move || {
            // Check first, because opening a pipe would block.
            if !fs::metadata(&owned)?.is_file() {
                return Err(not_a_file());
            }
            let name = owned.file_name().unwrap_or_default().to_string_lossy();
            Source::file(&name, File::open(&owned)?)
        }));
        opened.await.map_err(|error| {
            let failed = file_error("read", &path.display().to_string(), &error);
            match error.kind() {
                io::ErrorKind::InvalidInput => {
                    failed.with_next("pack a directory into an archive, or save a pipe's output to a file")
                }
                _ => failed,
            }
        })
    }

    /// Uses a file that the caller has opened, for example without following links.
    ///
    /// Files such as those in `/proc` and `/sys` report a size of 0, or more than they hold. They are read to their end
    /// at once.
    ///
    /// # Errors
    /// It is not a regular file, or it reports a wrong size and has more than 64 MiB.
    pub fn file(name: &str, mut file: File) -> io::Result<Source> {
        let source = Source::with_reported_size(name, file.try_clone()?)?;
        if source.size > 0 && source.fill(source.size - 1, &mut Vec::new()).is_ok() {
            return Ok(source);
        }
        if source.size > 0 {
            file.rewind()?;
        }
        let mut bytes = Vec::new();
        if file.take(UNSIZED_MAX + 1).read_to_end(&mut bytes)? as u64 > UNSIZED_MAX {
            let why = "it reports a wrong size and has more than 64 MiB, so save it to a regular file first";
            return Err(io::Error::other(why));
        }
        Ok(Source::bytes(name, bytes))
    }

    pub(super) fn with_reported_size(name: &str, file: File) -> io::Result<Source> {
        let found = file.metadata()?;
        if !found.is_file() {
            return Err(not_a_file());
        }
        Ok(Source::new(name, Arc::new(Mutex::new(file)), found.len()))
    }

    /// Uses bytes in memory.
    #[must_use]
    pub fn bytes(name: &str, bytes: Vec<u8>) -> Source {
        let size = bytes.len() as u64;
        Source::new(name, Arc::new(Mutex::new(Cursor::new(bytes))), size)
    }

    fn new(name: &str, reader: Arc<Mutex<dyn Reader>>, size: u64) -> Source {
        Source {
            reader,
            name: name.to_owned(),
            start: 0,
            size,
            known: None,
        }
    }

    /// Selects `size` bytes from `offset`, such as one member of a tar file.
    #[must_use]
    pub fn range(mut self, offset: u64, size: u64) -> Source {
        (self.start, self.size, self.known) = (self.start.saturating_add(offset), size, None);
        self
    }

    /// States the digest, so that the upload need not compute it. The replica checks it.
    #[must_use]
    pub fn with_digest(mut self, digest: Digest) -> Source {
        self.known = Some(digest);
        self
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the stated digest, or computes it.
    ///
    /// # Errors
    /// The file cannot be read, or has become shorter.
    pub async fn digest(&self, progress: OnProgress<'_>) -> Result<Digest, Error> {
        match self.known {
            Some(digest) => Ok(digest),
            None => self.hash(self.size, progress).await.map(finish),
        }
    }

    /// Hashes all bytes. `size` is the total that the progress shows.
    pub(super) async fn hash(&self, size: u64, progress: OnProgress<'_>) -> Result<Context, Error> {
        let (mut hasher, mut buffer, mut done) = (Context::new(&SHA256), Vec::new(), 0);
        while done < self.size {
            let stage = Stage::Hashing;
            progress(Progress { stage, done, size });
            let (source, end) = (self.clone(), self.size.min(done + HASH_STEP));
            let step = spawn_blocking(move || {
                for offset in (done..end).step_by(PIECE) {
                    source.fill(offset, &mut buffer)?;
                    hasher.update(&buffer);
                }
                Ok((hasher, buffer))
            });
            (hasher, buffer) = joined(step).await.map_err(|error| self.failed(&error))?;
            done = end;
        }
        Ok(hasher)
    }

    /// Starts to read the piece at `offset` into `buffer`. The piece is empty at the end.
    pub(super) fn read(&self, offset: u64, mut buffer: Vec<u8>) -> JoinHandle<io::Result<Vec<u8>>> {
        let source = self.clone();
        spawn_blocking(move || source.fill(offset, &mut buffer).map(|()| buffer))
    }

    fn fill(&self, offset: u64, buffer: &mut Vec<u8>) -> io::Result<()> {
        let length = piece_of(self.size.saturating_sub(offset));
        // This is much faster than `resize` in an unoptimised build.
        if buffer.len() < length {
            *buffer = vec![0; length];
        }
        buffer.truncate(length);
        let mut reader = self.reader.lock().unwrap_or_else(PoisonError::into_inner);
        reader.seek(SeekFrom::Start(self.start.saturating_add(offset)))?;
        reader.read_exact(buffer)
    }

    pub(super) fn failed(&self, error: &io::Error) -> Error {
        match error.kind() {
            ErrorKind::UnexpectedEof => self.changed(),
            _ => file_error("read", &self.name, error),
        }
    }

    pub(super) fn changed(&self) -> Error {
        let message = format!("{} changed during its upload", self.name);
        Error::new(Class::Conflict, E_CHANGED, message)
            .with_next("wait until the file is complete, or upload a copy of it")
    }
}

/// Returns the size of the next piece if `left` bytes remain.
pub(super) fn piece_of(left: u64) -> usize {
    usize::try_from(left).map_or(PIECE, |left| left.min(PIECE))
}

pub(super) fn finish(hasher: Context) -> Digest {
    let mut digest = [0; 32];
    digest.copy_from_slice(hasher.finish().as_ref());
    digest
}
