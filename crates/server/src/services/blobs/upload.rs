//! [`Upload`] receives a client's bytes, publishes the file, and commits its record once a majority has synced it.
//!
//! An upload continues from the longest partial file of the same uploader on any replica. The steps that write a file
//! also serve peers and the repair.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use palyra_control::{Error, Pipe, Refusal, StreamRefusal, Transfer};
use tokio::sync::{OwnedMutexGuard, watch};

use super::chunks::{CHUNK, Partial, length_at};
use super::dir::{Key, Pin};
use super::spread::Spread;
use super::wire::{self, Source, interrupted};
use super::{Store, blocking};

/// For a blob up to this size, sending it again is cheaper than asking the peers what they have.
const SMALL: u64 = 4 * CHUNK;

/// A client's upload.
pub(crate) struct Upload {
    store: Arc<Store>,
    key: Key,
    /// `None` if this replica has the complete file already.
    partial: Option<Partial>,
    spread: Spread,
    /// The first byte that the client must send.
    offset: u64,
    _pin: Pin,
}

impl Upload {
    /// Prepares an authorised upload. Unless `may_resume`, the client must send all the bytes.
    pub(crate) async fn begin(
        store: &Arc<Store>,
        transfer: &Transfer,
        may_resume: bool,
    ) -> Result<Upload, Error> {
        let key = Key {
            digest: transfer.digest,
            size: transfer.size,
            uploader: transfer.uploader(),
        };
        let pin = store.dir.pin(key.digest);
        let partial = match may_resume {
            true => store.catch_up(&key, transfer.may_skip).await?,
            false => Some(store.open(&key, 0, store.dir.claim(&key).await).await?),
        };
        let (chunks, written) = match &partial {
            Some(partial) => (Arc::clone(&partial.chunks), partial.written.subscribe()),
            None => {
                let chunks = store.open_blob(&key).await;
                let chunks = chunks.ok_or_else(|| interrupted("the replica's copy is damaged"))?;
                (chunks, watch::channel(key.size).1)
            }
        };
        Ok(Upload {
            store: Arc::clone(store),
            offset: partial.as_ref().map_or(key.size, Partial::length),
            spread: Spread::start(store, &key, transfer.may_skip, &chunks, &written),
            key,
            partial,
            _pin: pin,
        })
    }

    /// Reads the rest of the blob from the client.
    pub(crate) async fn receive(&mut self, from: &mut Source) -> Result<(), Error> {
        if let Some(partial) = self.partial.take() {
            let (store, spread) = (&self.store, Some(&self.spread));
            let counter = &store.counts.from_clients;
            self.partial = Some(
                store
                    .receive(partial, from, self.key.size, counter, spread)
                    .await?,
            );
        }
        Ok(())
    }

    /// Checks the digest, waits until a majority of the voters has synced the file, and commits the record.
    pub(crate) async fn commit(self, transfer: &Transfer) -> Result<(), Error> {
        if let Some(partial) = self.partial
            && let Err(error) = self.store.publish(&self.key, partial, self.offset > 0).await
        {
            drop(self.spread);
            // Otherwise the next attempt would continue from the same wrong bytes on a peer.
            if matches!(
                error,
                Error::Refused(Refusal::Stream(StreamRefusal::WrongDigest { .. }))
            ) {
                self.store.discard_on_peers(&self.key).await;
            }
            return Err(error);
        }
        self.spread.await_majority().await?;
        transfer.commit().await?;
        self.spread.finish_in_background();
        Ok(())
    }
}

impl Store {
    /// Serves a client's upload, including both `Welcome`s.
    pub(super) async fn serve_put(
        self: &Arc<Self>,
        transfer: &Transfer,
        pipe: &mut Box<dyn Pipe>,
    ) -> Result<(), Error> {
        let mut upload = wire::pending(pipe, Upload::begin(self, transfer, true)).await?;
        wire::welcome(pipe, upload.offset, transfer.size).await?;
        upload.receive(pipe).await?;
        wire::pending(pipe, upload.commit(transfer)).await?;
        wire::welcome(pipe, transfer.size, transfer.size).await
    }

    /// Like [`Store::resume`], but also fetches what the peers have received beyond this replica's partial file.
    async fn catch_up(self: &Arc<Self>, key: &Key, may_skip: bool) -> Result<Option<Partial>, Error> {
        let partial = match self.resume(key, may_skip).await? {
            Some(partial) if may_skip || key.size > SMALL => partial,
            other => return Ok(other),
        };
        let Some((mut pipe, end)) = self.read_longest(key, may_skip, partial.length()).await else {
            return Ok(Some(partial));
        };
        match self
            .receive(partial, &mut pipe, end, &self.counts.from_replicas, None)
            .await
        {
            Ok(partial) => Ok(Some(partial)),
            Err(_) => self.resume(key, may_skip).await,
        }
    }

    /// Claims and opens the uploader's partial file. Returns `None` if the blob is synced here and needs no bytes. The
    /// caller must hold a pin.
    pub(super) async fn resume(
        self: &Arc<Self>,
        key: &Key,
        may_skip: bool,
    ) -> Result<Option<Partial>, Error> {
        let claim = self.dir.claim(key).await;
        if self.dir.is_complete(key, may_skip) {
            let (dir, key) = (Arc::clone(&self.dir), key.clone());
            if blocking(move || dir.confirm(&key)).await.is_ok() {
                return Ok(None);
            }
        }
        self.open(key, key.size, claim).await.map(Some)
    }

    async fn open(&self, key: &Key, keep: u64, claim: OwnedMutexGuard<()>) -> Result<Partial, Error> {
        let (dir, key) = (Arc::clone(&self.dir), key.clone());
        let opened = blocking(move || dir.open(&key, keep, claim)).await;
        opened.map_err(|error| self.cannot_store(&error))
    }

    /// Appends bytes until the partial file has `end` of them. One chunk is written while the next is read.
    pub(super) async fn receive(
        &self,
        mut partial: Partial,
        from: &mut Source,
        end: u64,
        counter: &AtomicU64,
        spread: Option<&Spread>,
    ) -> Result<Partial, Error> {
        let claim = Arc::downgrade(OwnedMutexGuard::mutex(&partial.claim));
        let is_wanted = move || claim.strong_count() > 1;
        let mut offset = partial.length();
        let mut chunk = wire::fill(from, length_at(offset, end), &is_wanted).await?;
        while !chunk.is_empty() {
            offset += chunk.len() as u64;
            counter.fetch_add(chunk.len() as u64, Ordering::Relaxed);
            let dir = Arc::clone(&self.dir);
            let writing = blocking(move || {
                dir.check_room(chunk.len() as u64)?;
                partial.append(&chunk).map(|()| partial)
            });
            if let Some(spread) = spread {
                spread.keep_up(offset).await?;
            }
            let next = wire::fill(from, length_at(offset, end), &is_wanted).await;
            partial = writing.await.map_err(|error| self.cannot_store(&error))?;
            chunk = next?;
        }
        Ok(partial)
    }

    /// Syncs a complete partial file and gives it its final name, if it matches its digest.
    pub(super) async fn publish(&self, key: &Key, partial: Partial, is_resumed: bool) -> Result<(), Error> {
        let (dir, owned) = (Arc::clone(&self.dir), key.clone());
        let found = blocking(move || dir.publish(&owned, partial)).await;
        let found = found.map_err(|error| self.cannot_store(&error))?;
        if found != key.digest {
            return Err(Error::from(StreamRefusal::WrongDigest {
                expected: hex::encode(key.digest),
                found: hex::encode(found),
                is_resumed,
            }));
        }
        super::lock(&self.swept).is_full = false;
        Ok(())
    }
}
