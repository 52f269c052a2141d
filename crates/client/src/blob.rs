//! Uploads and downloads of blobs. [`Transfers`] is the handle, for an operator's [`Client`] or for a node.
//!
//! A transfer has a connection of its own to one replica (`proto/stream.proto`). If the connection breaks or stalls,
//! the transfer resumes at another replica. It stops when its future is dropped, and a later call resumes it.
//!
//! Invariants: memory does not grow with the file's size; files are read, written and hashed on blocking threads; a
//! download appears under its name only after its digest has matched; all transfers of a handle share one rate limit.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;

pub use palyra_proto::blob::v1::{FileRef, Holder};
use rustls::ClientConfig;
use tokio::task::JoinHandle;

use crate::{Class, Client, ConnectOptions, Endpoints, Error, Pool};

mod attempts;
mod download;
mod queue;
mod rate;
mod source;
mod upload;

pub use download::{discard_partial, partial_size};
pub use rate::Rate;
pub use source::Source;

/// The error code when a file changed between hashing and sending.
pub const E_CHANGED: &str = "E2540";
/// The error code when downloaded bytes do not have the expected digest or size.
pub const E_MISMATCH: &str = "E2541";
/// The error code when the disk has no room for a download.
pub const E_DISK_FULL: &str = "E2542";
/// The error code when a transfer made no progress at any replica for too long.
pub const E_STALLED: &str = "E2543";

/// How long an operator's transfer may make no progress, unless the client's timeout is longer.
const OPERATOR_PATIENCE: Duration = Duration::from_secs(60);
/// Likewise for a node, which nobody is there to restart. The job's or run's own deadline also applies.
const NODE_PATIENCE: Duration = Duration::from_secs(600);

/// The SHA-256 of a blob.
pub type Digest = [u8; 32];

/// Formats a digest as on the wire: 64 lower-case hexadecimal characters.
#[must_use]
pub fn digest_text(digest: &Digest) -> String {
    hex::encode(digest)
}

/// Parses a digest in either letter case, with or without the prefix `sha256:`.
///
/// # Errors
/// [`Class::Invalid`] if the text is not 64 hexadecimal characters.
pub fn parse_digest(text: &str) -> Result<Digest, Error> {
    let lower = text.trim().to_ascii_lowercase();
    let mut digest = [0; 32];
    hex::decode_to_slice(lower.strip_prefix("sha256:").unwrap_or(&lower), &mut digest).map_err(|_| {
        let message = format!("{text:.80?} is not a SHA-256 digest of 64 hexadecimal characters");
        Error::local(Class::Invalid, message, "palyra blob ls")
    })?;
    Ok(digest)
}

/// Returns the digest and the size of a regular file.
///
/// # Errors
/// The file cannot be read, or is not a regular file.
pub async fn digest_file(path: &Path) -> Result<(Digest, u64), Error> {
    let source = Source::open(path).await?;
    Ok((source.digest(QUIET).await?, source.size()))
}

/// The current step of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Hashing the file before an upload, or the part that an earlier download left.
    Hashing,
    /// Sending or receiving.
    Moving,
    /// The connection failed, and the transfer is looking for a replica.
    Retrying,
    /// All bytes have been moved, and are being synced to disk.
    Storing,
}

/// How far a transfer has come. `done` can fall when an upload resumes at another replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// The current step.
    pub stage: Stage,
    /// The bytes that this step has completed.
    pub done: u64,
    /// The size of the file in bytes.
    pub size: u64,
}

impl Progress {
    /// Returns `done` as a percentage of `size`, rounded down.
    #[must_use]
    pub fn percent(&self) -> u64 {
        self.done
            .saturating_mul(100)
            .checked_div(self.size)
            .unwrap_or(100)
    }
}

/// Receives a transfer's progress, up to thousands of times a second. It must not block.
pub type OnProgress<'a> = &'a (dyn Fn(Progress) + Send + Sync);

/// Ignores the progress.
pub const QUIET: OnProgress<'static> = &|_| {};

/// A handle for transfers with one cluster. Cheap to clone; clones share the replicas and the rate limit.
#[derive(Debug, Clone)]
pub struct Transfers(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    pool: Mutex<Option<Pool>>,
    limiter: rate::Limiter,
    patience: Duration,
    moved: AtomicU64,
}

impl Transfers {
    /// Creates a handle with the replicas and the credential of an operator's client.
    #[must_use]
    pub fn new(client: &Client) -> Transfers {
        Transfers::over(
            Some(client.pool().clone()),
            OPERATOR_PATIENCE.max(client.timeout()),
        )
    }

    /// Returns the handle of the node that this process runs. Jobs and the worker share it, as they share the
    /// [link](crate::link). The agent gives it the replicas and the owner's rate limit.
    #[must_use]
    pub fn of_node() -> &'static Transfers {
        static NODE: LazyLock<Transfers> = LazyLock::new(|| Transfers::over(None, NODE_PATIENCE));
        &NODE
    }

    fn over(pool: Option<Pool>, patience: Duration) -> Transfers {
        Transfers(Arc::new(Shared {
            pool: Mutex::new(pool),
            limiter: rate::Limiter::default(),
            patience,
            moved: AtomicU64::new(0),
        }))
    }

    /// Replaces the credential and the replicas, of which the first is preferred. Running transfers use them for their
    /// next connection.
    pub fn set_replicas(&self, tls: Arc<ClientConfig>, endpoints: &Endpoints) {
        let pool = Pool::new(endpoints, tls, ConnectOptions::default());
        *self.0.pool.lock().unwrap_or_else(PoisonError::into_inner) = Some(pool);
    }

    /// Limits the sum of all uploads and downloads of this handle.
    pub fn set_rate(&self, rate: Rate) {
        self.0.limiter.set(rate);
    }

    /// Returns the rate limit.
    #[must_use]
    pub fn rate(&self) -> Rate {
        self.0.limiter.rate()
    }

    /// Returns the bytes of files that this handle has sent and received. Bytes that were moved twice count twice.
    #[must_use]
    pub fn moved(&self) -> u64 {
        self.0.moved.load(Relaxed)
    }

    /// Returns the address of the preferred replica, which is the one that accepted the last connection.
    #[must_use]
    pub fn replica(&self) -> Option<String> {
        Some(self.pool()?.ordered_addresses().into_iter().next()?.1)
    }

    /// Uploads a regular file. The result has the file's name without its directory.
    ///
    /// # Errors
    /// See [`Transfers::upload_from`].
    pub async fn upload(
        &self,
        path: &Path,
        holder: &Holder,
        progress: OnProgress<'_>,
    ) -> Result<FileRef, Error> {
        self.upload_from(&Source::open(path).await?, holder, progress)
            .await
    }

    /// Uploads a blob for `holder`, and returns when a majority of the replicas has synced it. Bytes that are appended
    /// to the file meanwhile are left out.
    ///
    /// # Errors
    /// The cluster's refusal; the source cannot be read, or has changed ([`E_CHANGED`]); [`E_STALLED`].
    pub async fn upload_from(
        &self,
        source: &Source,
        holder: &Holder,
        progress: OnProgress<'_>,
    ) -> Result<FileRef, Error> {
        Box::pin(upload::run(self, source, holder, progress)).await
    }

    /// Downloads a blob of `holder` to `path`, whose directory must exist. Replaces a file or symbolic link at `path`.
    ///
    /// The bytes, never more than `file.size`, go to a hidden file in the same directory. That file stays if the future
    /// is dropped or the cluster is unreachable, so that the next call resumes. See [`discard_partial`].
    ///
    /// # Errors
    /// The cluster's refusal; the file cannot be written; [`E_DISK_FULL`], [`E_MISMATCH`] or [`E_STALLED`].
    pub async fn download(
        &self,
        file: &FileRef,
        holder: &Holder,
        path: &Path,
        progress: OnProgress<'_>,
    ) -> Result<(), Error> {
        self.download_with_mode(file, holder, path, 0o666, progress).await
    }

    /// Like [`Transfers::download`], but on Unix a new file gets `mode` less the umask.
    ///
    /// # Errors
    /// See [`Transfers::download`].
    pub async fn download_with_mode(
        &self,
        file: &FileRef,
        holder: &Holder,
        path: &Path,
        mode: u32,
        progress: OnProgress<'_>,
    ) -> Result<(), Error> {
        Box::pin(download::run(self, file, holder, None, path, mode, progress)).await
    }

    /// Like [`Transfers::download`], but fetches only these ranges, in one request, and writes them one after the
    /// other. They must be in ascending order. No digest covers a part of a blob, so the caller must check the bytes.
    ///
    /// # Errors
    /// See [`Transfers::download`]. A replica of release 0.4 refuses the request.
    pub async fn download_ranges(
        &self,
        file: &FileRef,
        holder: &Holder,
        ranges: &[Range<u64>],
        path: &Path,
        progress: OnProgress<'_>,
    ) -> Result<(), Error> {
        Box::pin(download::run(
            self,
            file,
            holder,
            Some(ranges),
            path,
            0o666,
            progress,
        ))
        .await
    }

    fn pool(&self) -> Option<Pool> {
        self.0.pool.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Counts bytes that were moved, and waits until the rate limit allows more.
    async fn account(&self, bytes: usize) {
        self.0.moved.fetch_add(bytes as u64, Relaxed);
        self.0.limiter.pay(bytes).await;
    }
}

/// Awaits the result of a blocking task.
async fn joined<T>(task: JoinHandle<io::Result<T>>) -> io::Result<T> {
    task.await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

/// Describes a failed operation on a local file.
fn file_error(verb: &str, name: &str, error: &io::Error) -> Error {
    let message = format!("cannot {verb} {name}: {error}");
    let class = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
            let next = "free some space on that disk, or choose another directory";
            return Error::new(Class::Exhausted, E_DISK_FULL, message).with_next(next);
        }
        ErrorKind::NotFound => Class::NotFound,
        ErrorKind::PermissionDenied => Class::Denied,
        ErrorKind::InvalidInput => Class::Invalid,
        ErrorKind::ResourceBusy => Class::Conflict,
        _ => Class::Internal,
    };
    Error::local(class, message, "check the path and its permissions")
}

fn not_a_file() -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, "it is not a regular file")
}
