//! Downloads one blob into a partial file, which is renamed once its digest has matched.
//!
//! The partial file's name follows from the target and the digest, and its length is the offset at which to resume. It
//! is not trusted: its bytes are hashed again, and a download that ends with a wrong digest starts over once.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::Context;
use palyra_host::files::{self, Folder, Mode};
use palyra_proto::stream::v1::{ByteRanges, GetBlob, hello};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep};

use super::attempts::{Attempts, Broken, unstalled};
use super::queue::Window;
use super::source::{finish, piece_of};
use super::{E_MISMATCH, FileRef, Holder, OnProgress, Progress, Source, Stage, Transfers};
use super::{digest_text, file_error, joined, not_a_file, parse_digest};
use crate::connect::Tls;
use crate::link::Flow;
use crate::{Class, Error};

/// A piece that is not full is written after this time, so that a killed process loses little on a slow line.
const WRITE_AFTER: Duration = Duration::from_millis(250);
/// The disk syncs in the background after this many bytes, so that little is left to sync at the end.
const SYNC_EVERY: u64 = 32 << 20;
/// How often to try the partial file's lock. A download that was just dropped holds it until its last write is done.
const LOCK_TRIES: u32 = 50;
const LOCK_PAUSE: Duration = Duration::from_millis(100);

/// Removes the partial file that an unfinished download of `file` to `path` has left, if there is one.
pub fn discard_partial(file: &FileRef, path: &Path) {
    let _ = fs::remove_file(partial_path(file, path));
}

/// The number of bytes that an unfinished download of `file` to `path` has left.
#[must_use]
pub fn partial_size(file: &FileRef, path: &Path) -> u64 {
    fs::metadata(partial_path(file, path)).map_or(0, |found| found.len())
}

/// The request for `ranges`, without their first `received` bytes.
fn remaining(ranges: &[Range<u64>], mut received: u64) -> ByteRanges {
    let mut steps = Vec::new();
    let mut end = 0;
    for range in ranges {
        let skipped = received.min(range.end.saturating_sub(range.start));
        received -= skipped;
        let start = range.start + skipped;
        if start < range.end {
            steps.extend([start.wrapping_sub(end), range.end - start]);
            end = range.end;
        }
    }
    ByteRanges { steps }
}

/// Describes the ranges as a file of their own, which names their partial file and measures their progress.
fn file_of(blob: &FileRef, ranges: &[Range<u64>]) -> FileRef {
    let request = remaining(ranges, 0);
    FileRef {
        name: blob.name.clone(),
        digest: hex::encode(palyra_pki::sha256(
            &[blob.digest.as_bytes(), &request.encode_to_vec()].concat(),
        )),
        size: request.steps.iter().skip(1).step_by(2).sum(),
    }
}

fn partial_path(file: &FileRef, path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    let key = palyra_pki::sha256(&[file.digest.as_bytes(), &file.size.to_be_bytes(), name].concat());
    path.with_file_name(format!(".palyra-{}.part", hex::encode(&key[..8])))
}

pub(super) async fn run(
    transfers: &Transfers,
    blob: &FileRef,
    holder: &Holder,
    ranges: Option<&[Range<u64>]>,
    path: &Path,
    mode: u32,
    progress: OnProgress<'_>,
) -> Result<(), Error> {
    let expected = parse_digest(&blob.digest)?;
    let file = &ranges.map_or_else(|| blob.clone(), |ranges| file_of(blob, ranges));
    let (shown, partial_path) = (path.display().to_string(), partial_path(file, path));
    let failed = |error: io::Error| file_error("write", &shown, &error);
    let mut attempts = Attempts::new(transfers, &file.name, file.size);
    let mut may_start_over = true;
    loop {
        let partial = Arc::new(open_partial(&partial_path, path, mode).await.map_err(failed)?);
        let download = Download {
            transfers,
            file,
            ranges,
            shown: &shown,
            progress,
        };
        let request = GetBlob {
            digest: digest_text(&expected),
            holder: Some(holder.clone()),
            offset: 0,
        };
        let received = download.fetch(&partial, request, &mut attempts).await.map(finish);
        let is_good = received
            .as_ref()
            .is_ok_and(|digest| ranges.is_some() || *digest == expected);
        let may_resume = received.as_ref().is_err_and(is_transient);
        let (from, to) = (partial_path.clone(), path.to_owned());
        let ended = joined(spawn_blocking(move || {
            let published = is_good.then(|| publish(&partial, &from, &to)).transpose();
            let is_useful = may_resume && partial.metadata()?.len() > 0;
            if !is_useful && !matches!(published, Ok(Some(()))) {
                let _ = fs::remove_file(&from);
            }
            published
        }));
        let (ended, digest) = (ended.await, received?);
        if ended.map_err(failed)?.is_some() {
            return Ok(());
        }
        if !std::mem::take(&mut may_start_over) {
            let cause = format!("its bytes have the SHA-256 {}", digest_text(&digest));
            return Err(mismatch(file, attempts.address(), &cause));
        }
    }
}

/// Whether repeating the download later may succeed. An expired token is such a case too.
fn is_transient(error: &Error) -> bool {
    use Class::{Denied, Expired, Stale, Unavailable, Unreachable};
    error.retryable || matches!(error.class, Unavailable | Unreachable | Stale | Denied | Expired)
}

fn mismatch(file: &FileRef, address: &str, cause: &str) -> Error {
    let FileRef { name, digest, size } = file;
    let message = format!("{name} from {address} is not the blob {digest} of {size} bytes: {cause}");
    Error::new(Class::Precondition, E_MISMATCH, message).with_next("palyra doctor")
}

/// Opens or creates the partial file, and locks it.
async fn open_partial(partial: &Path, target: &Path, mode: u32) -> io::Result<File> {
    for _ in 0..LOCK_TRIES {
        let (partial, target) = (partial.to_owned(), target.to_owned());
        let opened = joined(spawn_blocking(move || {
            let mode = match fs::symlink_metadata(&target) {
                // The replaced file may be private. Its permissions are copied at the end.
                Ok(found) if found.is_file() => Mode::Secret,
                Ok(found) if !found.is_symlink() => return Err(not_a_file()),
                _ => Mode::Umask(mode),
            };
            let file = match files::create_new(&partial, mode, Folder::Any) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => files::open_own(&partial)?,
                created => created?,
            };
            // A file system without locks is usable too. The lock's last owner may have renamed the file.
            let is_taken = matches!(file.try_lock(), Err(TryLockError::WouldBlock)) || !partial.exists();
            Ok((!is_taken).then_some(file))
        }));
        if let Some(file) = opened.await? {
            return Ok(file);
        }
        sleep(LOCK_PAUSE).await;
    }
    Err(io::Error::new(
        ErrorKind::ResourceBusy,
        "another download is writing it",
    ))
}

fn publish(partial: &File, from: &Path, to: &Path) -> io::Result<()> {
    if fs::symlink_metadata(to).is_ok_and(|found| found.is_file()) {
        files::keep_access(partial, File::open(to))?;
    }
    partial.sync_all()?;
    files::rename(from, to)?;
    files::sync_parent(to)
}

struct Download<'a> {
    transfers: &'a Transfers,
    file: &'a FileRef,
    /// The parts of the blob that make up `file`, unless that is the whole blob.
    ranges: Option<&'a [Range<u64>]>,
    shown: &'a str,
    progress: OnProgress<'a>,
}

impl Download<'_> {
    fn report(&self, stage: Stage, done: u64) {
        let size = self.file.size;
        (self.progress)(Progress { stage, done, size });
    }

    fn failed(&self, error: &io::Error) -> Error {
        file_error("write", self.shown, error)
    }

    /// Completes the partial file, and returns the hash of all its bytes.
    async fn fetch(
        &self,
        partial: &Arc<File>,
        mut request: GetBlob,
        attempts: &mut Attempts<'_>,
    ) -> Result<Context, Error> {
        let failed = |error: io::Error| self.failed(&error);
        let size = self.file.size;
        let kept = partial
            .try_clone()
            .and_then(|file| Source::with_reported_size(self.shown, file));
        let kept = kept.map_err(failed)?;
        let hasher = kept.hash(size, self.progress).await?;
        let mut sink = Sink::new(partial, hasher, kept.size());
        while sink.position < size {
            let received = match self.ranges {
                Some(ranges) => {
                    let (tls, _) = attempts.open(hello::Body::GetRanges(request.clone())).await?;
                    self.receive_ranges(tls, ranges, &mut sink).await
                }
                None => {
                    request.offset = sink.position;
                    let (tls, welcome) = attempts.open(hello::Body::Get(request.clone())).await?;
                    if (welcome.size, welcome.offset) != (size, sink.position) {
                        let cause =
                            format!("the replica offers bytes {} to {}", welcome.offset, welcome.size);
                        return Err(mismatch(self.file, attempts.address(), &cause));
                    }
                    self.receive(tls, &mut sink).await
                }
            };
            if let Err(broken) = received {
                attempts.failed(broken, sink.position)?;
                sink.write().await.map_err(failed)?;
                self.report(Stage::Retrying, sink.position);
            }
        }
        self.report(Stage::Storing, size);
        sink.finish().await.map_err(failed)
    }

    async fn receive_ranges(
        &self,
        mut tls: Box<Tls>,
        ranges: &[Range<u64>],
        sink: &mut Sink,
    ) -> Result<(), Broken> {
        let request = remaining(ranges, sink.position).encode_to_vec();
        let length = u32::try_from(request.len()).unwrap_or(u32::MAX);
        for part in [&length.to_be_bytes()[..], &request].concat().chunks(4096) {
            unstalled(tls.write_all(part)).await?;
        }
        unstalled(tls.flush()).await?;
        self.receive(tls, sink).await
    }

    async fn receive(&self, mut tls: Box<Tls>, sink: &mut Sink) -> Result<(), Broken> {
        let mut window = Window::new(&tls, Flow::Received, false);
        let (size, mut written_at) = (self.file.size, Instant::now());
        while sink.position < size {
            self.report(Stage::Moving, sink.position);
            let room = sink.room(size);
            let most = room.len().min(self.transfers.0.limiter.step());
            let read = unstalled(tls.read(&mut room[..most])).await?;
            if read == 0 {
                return Err(Broken::Lost("the replica closed the connection".to_owned()));
            }
            sink.filled += read;
            sink.position += read as u64;
            if sink.filled == sink.piece.len() || written_at.elapsed() >= WRITE_AFTER {
                let written = sink.write().await;
                written.map_err(|error| Broken::Failed(self.failed(&error)))?;
                written_at = Instant::now();
            }
            self.transfers.account(read).await;
            if !window.moved(read, size - sink.position) {
                return Err(Broken::Outgrown);
            }
        }
        Ok(())
    }
}

/// The task that hashes and appends a piece. It returns the hasher and the buffer.
type Writing = JoinHandle<io::Result<(Context, Vec<u8>)>>;

/// Collects one piece while a blocking thread hashes and appends the previous one.
struct Sink {
    file: Arc<File>,
    piece: Vec<u8>,
    /// The bytes of `piece` that have arrived.
    filled: usize,
    /// The offset of the next byte to arrive.
    position: u64,
    writing: Option<Writing>,
    syncing: Option<JoinHandle<io::Result<()>>>,
    synced: u64,
}

impl Sink {
    fn new(file: &Arc<File>, hasher: Context, position: u64) -> Sink {
        Sink {
            file: Arc::clone(file),
            piece: Vec::new(),
            filled: 0,
            position,
            writing: Some(spawn_blocking(move || Ok((hasher, Vec::new())))),
            syncing: None,
            synced: position,
        }
    }

    /// Returns the free part of the piece. It never reaches beyond the end of a file of `size` bytes.
    fn room(&mut self, size: u64) -> &mut [u8] {
        let most = piece_of(size - self.position);
        if self.piece.is_empty() {
            self.piece = vec![0; most];
        }
        let end = self.piece.len().min(self.filled + most);
        &mut self.piece[self.filled..end]
    }

    async fn written(&mut self) -> io::Result<(Context, Vec<u8>)> {
        let writing = self.writing.take();
        joined(writing.ok_or_else(|| io::Error::other("an earlier write failed"))?).await
    }

    /// Waits for the previous write, and starts to write the piece.
    async fn write(&mut self) -> io::Result<()> {
        let (mut hasher, spare) = self.written().await?;
        let piece = std::mem::replace(&mut self.piece, spare);
        let (file, filled) = (Arc::clone(&self.file), std::mem::take(&mut self.filled));
        self.writing = Some(spawn_blocking(move || {
            hasher.update(&piece[..filled]);
            (&*file).write_all(&piece[..filled]).map(|()| (hasher, piece))
        }));
        if self.position - self.synced >= SYNC_EVERY
            && self.syncing.as_ref().is_none_or(JoinHandle::is_finished)
        {
            self.check_sync().await?;
            let file = Arc::clone(&self.file);
            self.syncing = Some(spawn_blocking(move || file.sync_data()));
            self.synced = self.position;
        }
        Ok(())
    }

    /// Awaits the background sync. The kernel reports a failed write to only one sync.
    async fn check_sync(&mut self) -> io::Result<()> {
        match self.syncing.take() {
            Some(syncing) => joined(syncing).await,
            None => Ok(()),
        }
    }

    async fn finish(mut self) -> io::Result<Context> {
        self.write().await?;
        self.check_sync().await?;
        Ok(self.written().await?.0)
    }
}
