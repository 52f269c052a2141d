//! [`Store`]: this replica's blob directory, and its side of blob transfers.
//!
//! The control plane authorises each [`Transfer`] and commits the record. This module moves the bytes. A record is
//! committed only after a majority of the voters has synced a file that matches the digest. Memory use does not depend
//! on a blob's size, and no async thread waits for the disk.
//!
//! - `dir` and `chunks`: the files.
//! - `upload`, `spread` and `download`: clients' transfers.
//! - `peers` and `wire`: the protocol.
//! - `upkeep`: repair, collection and the scrub.

mod chunks;
mod dir;
mod download;
mod peers;
mod spread;
mod upkeep;
mod upload;
mod wire;

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::BoxFuture;
use palyra_control::{BlobReport, BlobStore, Control, Error, Pipe, StreamRefusal, Transfer, TransferRequest};
use palyra_pki::PeerIdentity;
use palyra_replica::Replica;
use palyra_replica::transport::AddressBook;
use tokio::sync::Notify;

use crate::base::config::{BlobsSection, Config};
use crate::net::tls::Tls;
use dir::Dir;

pub(crate) use download::Download;
pub(crate) use upload::Upload;
pub(crate) use wire::{IDLE, interrupted};

/// The name of the blob directory in the data directory.
pub(crate) const DIRECTORY: &str = "blobs";

/// A SHA-256 digest.
type Digest = [u8; 32];

/// The counters of [`BlobReport`] that transfers update.
#[derive(Default)]
struct Counts {
    from_clients: AtomicU64,
    to_clients: AtomicU64,
    from_replicas: AtomicU64,
    to_replicas: AtomicU64,
}

/// The blobs of this replica.
pub(crate) struct Store {
    control: Control,
    replica: Replica,
    tls: Arc<Tls>,
    book: Arc<AddressBook>,
    settings: BlobsSection,
    dir: Arc<Dir>,
    counts: Counts,
    /// The fields of the report that the sweep updates.
    swept: Mutex<BlobReport>,
    sweep_now: Notify,
    /// Held while a file is verified after a failed read.
    verifying: Arc<tokio::sync::Mutex<()>>,
}

impl Store {
    /// Reads the blob directory, and registers the store with `control`. An unreadable directory does not stop the
    /// replica: the sweep retries.
    pub(crate) async fn start(
        config: &Config,
        control: &Control,
        replica: &Replica,
        tls: &Arc<Tls>,
        book: &Arc<AddressBook>,
    ) -> Arc<Store> {
        let path = config.replica.data_dir.join(DIRECTORY);
        let dir = Dir::new(path, config.blobs.min_free.get() as u64);
        let scanned = Arc::clone(&dir);
        if let Err(error) = blocking(move || scanned.scan(true)).await {
            tracing::warn!(%error, "cannot read the blob directory");
        }
        let store = Arc::new(Store {
            control: control.clone(),
            replica: replica.clone(),
            tls: Arc::clone(tls),
            book: Arc::clone(book),
            settings: config.blobs.clone(),
            dir,
            counts: Counts::default(),
            swept: Mutex::default(),
            sweep_now: Notify::new(),
            verifying: Arc::default(),
        });
        control.store_blobs_with(Arc::<Store>::downgrade(&store));
        store
    }

    /// Counts bytes that were sent to a client over HTTP.
    pub(crate) fn count_sent(&self, bytes: usize) {
        self.counts.to_clients.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the retryable error for a write that failed or was refused.
    fn cannot_store(&self, error: &io::Error) -> Error {
        lock(&self.swept).is_full = true;
        let cause = error.to_string();
        StreamRefusal::CannotStore { cause }.into()
    }

    /// Authorises and serves a client's transfer, and closes its connection.
    async fn serve_client(
        self: &Arc<Self>,
        peer: PeerIdentity,
        source: &str,
        request: TransferRequest,
        mut pipe: Box<dyn Pipe>,
    ) {
        let admitted = wire::pending(&mut pipe, self.control.admit_transfer(peer, source, &request)).await;
        let served = match (&admitted, &request) {
            (Err(error), _) => Err(error.clone()),
            (Ok(transfer), TransferRequest::Put(_)) => {
                unless_ended(transfer, self.serve_put(transfer, &mut pipe)).await
            }
            (Ok(transfer), TransferRequest::Get(get) | TransferRequest::GetRanges(get)) => {
                let has_ranges = matches!(request, TransferRequest::GetRanges(_));
                let offset = if has_ranges { 0 } else { get.offset };
                match unless_ended(transfer, self.start_get(transfer, offset, &mut pipe)).await {
                    Ok(mut download) => {
                        let counter = &self.counts.to_clients;
                        let sent = if has_ranges {
                            unless_ended(transfer, download.send_ranges(&mut pipe, counter)).await
                        } else {
                            unless_ended(transfer, download.send_all(&mut pipe, counter)).await
                        };
                        // The client would take a refusal for bytes of the blob. It learns the cause when it resumes.
                        if sent.is_err() {
                            return drop(pipe);
                        }
                        Ok(())
                    }
                    Err(error) => Err(error),
                }
            }
        };
        drop(admitted);
        let last = served.err().map(|error| self.control.stream_refusal(&error));
        wire::close(pipe, &last.unwrap_or_default()).await;
    }
}

impl BlobStore for Store {
    fn has(&self, digest: &Digest) -> bool {
        self.dir.size_of(digest).is_some()
    }

    fn read(&self, digest: &Digest) -> Option<Vec<u8>> {
        std::fs::read(self.dir.path_of(digest)).ok()
    }

    fn read_last(&self, digest: &Digest, length: u64) -> Option<Vec<u8>> {
        let file = std::fs::File::open(self.dir.path_of(digest)).ok()?;
        let start = file.metadata().ok()?.len().checked_sub(length)?;
        let mut bytes = vec![0; usize::try_from(length).ok()?];
        std::os::unix::fs::FileExt::read_exact_at(&file, &mut bytes, start).ok()?;
        Some(bytes)
    }

    fn report(&self) -> BlobReport {
        let ((files, bytes), counts) = (self.dir.usage(), &self.counts);
        BlobReport {
            files,
            bytes,
            damaged: self.dir.damaged.load(Ordering::Relaxed),
            from_clients: counts.from_clients.load(Ordering::Relaxed),
            to_clients: counts.to_clients.load(Ordering::Relaxed),
            from_replicas: counts.from_replicas.load(Ordering::Relaxed),
            to_replicas: counts.to_replicas.load(Ordering::Relaxed),
            ..*lock(&self.swept)
        }
    }

    fn serve(
        self: Arc<Self>,
        peer: PeerIdentity,
        source: String,
        request: TransferRequest,
        pipe: Box<dyn Pipe>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move { self.serve_client(peer, &source, request, pipe).await })
    }
}

/// Runs a step of a transfer, and drops it as soon as the caller loses access or the replica stops.
pub(crate) async fn unless_ended<T>(
    transfer: &Transfer,
    step: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::select! {
        biased;
        error = transfer.ended() => Err(error),
        done = Box::pin(step) => done,
    }
}

/// Starts disk work on a blocking thread at once. The work continues if the returned future is dropped.
fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> BoxFuture<'static, io::Result<T>> {
    let work: Box<dyn FnOnce() -> io::Result<T> + Send> = Box::new(work);
    let running = tokio::task::spawn_blocking(work);
    Box::pin(async move { running.await.map_err(io::Error::other)? })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
