//! [`Download`] yields one or several ranges of a blob, from this replica's file or else from a peer.
//!
//! It changes its source in the middle if a chunk is damaged or the peer is lost, and never yields a damaged chunk.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use palyra_control::{Error, Pipe, Transfer};

use super::chunks::{CHUNK, Chunks, length_at};
use super::dir::{Key, REPAIR};
use super::wire::{self, interrupted};
use super::{Store, blocking};

/// How many times a download looks for another source of one chunk.
const SOURCES: usize = 3;

/// The largest gap between two ranges that is read from a peer and discarded. A new request costs less than a larger
/// one.
const GAP_MAX: u64 = 16 * CHUNK;

enum Source {
    File(Arc<Chunks>),
    Peer(Box<dyn Pipe>),
}

/// The rest of a range that is being read.
pub(crate) struct Download {
    store: Arc<Store>,
    key: Key,
    range: Range<u64>,
    source: Source,
    /// False if the reader is a peer, which looks for another source itself.
    may_switch: bool,
}

impl Download {
    /// Finds a source for an authorised download. `range` must lie within the blob.
    pub(crate) async fn open(
        store: &Arc<Store>,
        transfer: &Transfer,
        range: Range<u64>,
    ) -> Result<Download, Error> {
        let key = Key {
            digest: transfer.digest,
            size: transfer.size,
            uploader: REPAIR.to_owned(),
        };
        Ok(Download {
            store: Arc::clone(store),
            source: find(store, &key, range.start).await?,
            key,
            range,
            may_switch: true,
        })
    }

    /// Reads only from the given file.
    pub(super) fn local(store: &Arc<Store>, key: Key, chunks: Arc<Chunks>, range: Range<u64>) -> Download {
        Download {
            store: Arc::clone(store),
            key,
            range,
            source: Source::File(chunks),
            may_switch: false,
        }
    }

    /// Returns the next bytes, or `None` at the end of the range.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let (offset, mut switches) = (self.range.start, 0);
        let length = length_at(offset, self.range.end);
        if length == 0 {
            return Ok(None);
        }
        loop {
            let read = match &mut self.source {
                Source::File(chunks) => self
                    .store
                    .read(&self.key, chunks, offset)
                    .await
                    .map_err(interrupted),
                Source::Peer(pipe) => {
                    let read = wire::fill(pipe, length, &|| false).await.map(Bytes::from);
                    let counter = &self.store.counts.from_replicas;
                    read.inspect(|_| _ = counter.fetch_add(length as u64, Ordering::Relaxed))
                }
            };
            match read {
                Ok(mut bytes) => {
                    bytes.truncate(length);
                    self.range.start += bytes.len() as u64;
                    return Ok(Some(bytes));
                }
                Err(error) if !self.may_switch || switches == SOURCES => return Err(error),
                Err(_) => self.source = find(&self.store, &self.key, offset).await?,
            }
            switches += 1;
        }
    }

    pub(super) async fn send_all(
        &mut self,
        pipe: &mut Box<dyn Pipe>,
        counter: &AtomicU64,
    ) -> Result<(), Error> {
        while let Some(bytes) = self.next().await? {
            wire::write(pipe, &bytes).await.map_err(interrupted)?;
            counter.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Reads the client's ranges, and sends them. Each chunk is read once, however many ranges lie in it.
    pub(super) async fn send_ranges(
        &mut self,
        pipe: &mut Box<dyn Pipe>,
        counter: &AtomicU64,
    ) -> Result<(), Error> {
        let ranges = wire::ranges(pipe, self.key.size).await.map_err(interrupted)?;
        // These bytes end at the download's position.
        let mut read = Bytes::new();
        let mut batch = Vec::new();
        for mut range in ranges {
            while !range.is_empty() {
                if range.start >= self.range.start {
                    wire::write(pipe, &batch).await.map_err(interrupted)?;
                    counter.fetch_add(batch.len() as u64, Ordering::Relaxed);
                    batch.clear();
                    self.skip_towards(range.start).await?;
                    read = self
                        .next()
                        .await?
                        .ok_or_else(|| interrupted("the blob is too short"))?;
                    continue;
                }
                let first = self.range.start - read.len() as u64;
                let end = range.end.min(self.range.start);
                batch.extend_from_slice(&read[(range.start - first) as usize..(end - first) as usize]);
                range.start = end;
            }
        }
        counter.fetch_add(batch.len() as u64, Ordering::Relaxed);
        wire::write(pipe, &batch).await.map_err(interrupted)
    }

    /// Moves forward to `offset`, unless it is cheaper to read on.
    async fn skip_towards(&mut self, offset: u64) -> Result<(), Error> {
        if matches!(self.source, Source::Peer(_)) {
            if offset - self.range.start <= GAP_MAX {
                return Ok(());
            }
            self.source = find(&self.store, &self.key, offset).await?;
        }
        self.range.start = offset;
        Ok(())
    }
}

async fn find(store: &Arc<Store>, key: &Key, offset: u64) -> Result<Source, Error> {
    match store.open_blob(key).await {
        Some(chunks) => Ok(Source::File(chunks)),
        None => {
            store.sweep_now.notify_one();
            store.read_from_peer(key, offset).await.map(Source::Peer)
        }
    }
}

impl Store {
    /// Opens a complete file, if this replica has it. Rebuilds its checksums if they are lost.
    pub(super) async fn open_blob(self: &Arc<Self>, key: &Key) -> Option<Arc<Chunks>> {
        for _ in 0..2 {
            self.dir.size_of(&key.digest)?;
            let (path, size) = (self.dir.path_of(&key.digest), key.size);
            match blocking(move || Chunks::open(&path, size)).await {
                Ok(chunks) => return Some(Arc::new(chunks)),
                Err(_) => self.suspect(key).await,
            }
        }
        None
    }

    /// Reads from `offset` to the end of its chunk. After a failure, the blob's file is verified.
    pub(super) async fn read(
        self: &Arc<Self>,
        key: &Key,
        chunks: &Arc<Chunks>,
        offset: u64,
    ) -> std::io::Result<Bytes> {
        let chunks = Arc::clone(chunks);
        let read = blocking(move || chunks.read(offset)).await;
        if read.is_err() {
            self.suspect(key).await;
        }
        read
    }

    /// Opens a client's download, and sends its `Welcome`.
    pub(super) async fn start_get(
        self: &Arc<Self>,
        transfer: &Transfer,
        offset: u64,
        pipe: &mut Box<dyn Pipe>,
    ) -> Result<Download, Error> {
        let size = transfer.size;
        if offset > size {
            let cause = format!("{offset} is beyond the end of the blob, which has {size} bytes");
            return Err(Error::invalid(
                "offset",
                cause,
                "start the download again at offset 0",
            ));
        }
        let download = wire::pending(pipe, Download::open(self, transfer, offset..size)).await?;
        wire::welcome(pipe, offset, size).await?;
        Ok(download)
    }
}
