//! The loops that keep the blob directory equal to the state: the sweep repairs and collects, and the scrub verifies.
//!
//! A file is collected only if a linearizable read has no record of it, and it has been unpinned since
//! `blobs.collect_after` before that read. So neither a lagging state nor a commit in flight can lose a blob, and a
//! replica without a quorum deletes none.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use palyra_control::Error;

use super::dir::{Key, REPAIR};
use super::{Digest, Store, blocking, lock};

/// The longest time between two sweeps, and the time after which a sweep starts no more repairs.
const SWEEP: Duration = Duration::from_secs(30);
/// The time between two sweeps while the replica lacks a blob that a peer has.
const RETRY: Duration = Duration::from_secs(3);
/// The shortest time between two sweeps.
const REST: Duration = Duration::from_secs(1);
/// The number of concurrent repairs.
const REPAIRS: usize = 4;
/// The scrub's pause after each chunk, which limits it to about 30 MiB/s.
const SCRUB_PAUSE: Duration = Duration::from_millis(8);

impl Store {
    /// Runs the sweep and the scrub until this future is dropped.
    pub(crate) async fn keep(self: Arc<Self>) {
        let sweeping = async {
            loop {
                let pause = self.sweep().await.unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot sweep the blob directory");
                    SWEEP
                });
                tokio::time::sleep(REST).await;
                let pause = pause.min(self.settings.collect_after.get()).saturating_sub(REST);
                drop(tokio::time::timeout(pause, self.sweep_now.notified()).await);
            }
        };
        tokio::join!(sweeping, self.scrub());
    }

    /// Collects and repairs once. Returns the time until the next sweep.
    async fn sweep(self: &Arc<Self>) -> io::Result<Duration> {
        let began = Instant::now();
        let is_current = self.replica.read_barrier().await.is_ok();
        let unused_since = began.checked_sub(self.settings.collect_after.get());
        let store = Arc::clone(self);
        let lacking = blocking(move || store.compare(unused_since.filter(|_| is_current))).await?;
        let (count, bytes) = (lacking.len() as u64, lacking.iter().map(|key| key.size).sum());
        let digests: Vec<Digest> = lacking.iter().map(|key| key.digest).collect();
        let exists = self.control.blobs_with_copies(&digests).await;
        let mut wanted: Vec<Key> = (lacking.into_iter().zip(exists))
            .filter_map(|(key, exists)| exists.then_some(key))
            .collect();
        {
            let mut swept = lock(&self.swept);
            (swept.lacking, swept.lacking_bytes, swept.missing) = (count, bytes, count - wanted.len() as u64);
        }
        let pause = if wanted.is_empty() && is_current {
            SWEEP
        } else {
            RETRY
        };
        // Repair small blobs first. Otherwise one that never fits on the disk could use up every sweep's time.
        wanted.sort_by_key(|key| std::cmp::Reverse(key.size));
        let (began, mut running, mut failure) = (Instant::now(), FuturesUnordered::new(), None);
        loop {
            while running.len() < REPAIRS
                && began.elapsed() < SWEEP
                && let Some(key) = wanted.pop()
            {
                running.push(self.repair(key));
            }
            match running.next().await {
                Some(repaired) => failure = repaired.err().or(failure),
                None => break,
            }
        }
        let Some(error) = failure else {
            return Ok(pause);
        };
        tracing::warn!(%error, "cannot fetch a blob that this replica lacks");
        Ok(3 * RETRY)
    }

    /// Compares the directory with the state, and returns the blobs that it lacks. Deletes the unrecorded files that
    /// were last used before `unused_since`. It blocks.
    fn compare(&self, unused_since: Option<Instant>) -> io::Result<Vec<Key>> {
        // These files were copied in by hand, or could not be read earlier.
        for (digest, size) in self.dir.scan(false)? {
            self.verify(&digest, size, &|| ());
        }
        let recorded: HashMap<Digest, u64> = self.control.recorded_blobs().into_iter().collect();
        if let Some(time) = unused_since {
            let collected = self.dir.collect(&recorded, time)?;
            lock(&self.swept).collected += collected;
        }
        let (partial_bytes, has_room) = (self.dir.trim_partials(0)?, self.dir.check_room(0).is_ok());
        let mut lacking = Vec::new();
        for (digest, size) in recorded {
            if self.dir.size_of(&digest).is_some_and(|found| found != size) {
                self.verify(&digest, size, &|| ());
            }
            // A pinned blob is still arriving from the replica that received it.
            if self.dir.size_of(&digest).is_none() && !self.dir.is_pinned(&digest) {
                let uploader = REPAIR.to_owned();
                lacking.push(Key {
                    digest,
                    size,
                    uploader,
                });
            }
        }
        let mut swept = lock(&self.swept);
        (swept.partial_bytes, swept.is_full) = (partial_bytes, !has_room);
        Ok(lacking)
    }

    async fn repair(self: &Arc<Self>, key: Key) -> Result<(), Error> {
        let _pin = self.dir.pin(key.digest);
        let Some(partial) = self.resume(&key, true).await? else {
            return Ok(());
        };
        let mut pipe = self.read_from_peer(&key, partial.length()).await?;
        let counter = &self.counts.from_replicas;
        let partial = self.receive(partial, &mut pipe, key.size, counter, None).await?;
        self.publish(&key, partial, true).await?;
        tracing::debug!(
            blob = hex::encode(key.digest),
            "fetched a blob from another replica"
        );
        let mut swept = lock(&self.swept);
        swept.repaired += 1;
        swept.lacking = swept.lacking.saturating_sub(1);
        swept.lacking_bytes = swept.lacking_bytes.saturating_sub(key.size);
        Ok(())
    }

    /// Slowly verifies each file once in `blobs.scrub_every`.
    async fn scrub(self: &Arc<Self>) {
        let every = self.settings.scrub_every.get();
        loop {
            tokio::time::sleep(every.min(SWEEP)).await;
            for digest in self.dir.verified_before(SystemTime::now() - every) {
                let store = Arc::clone(self);
                let verified = blocking(move || {
                    if let Some(size) = store.dir.size_of(&digest) {
                        store.verify(&digest, size, &|| std::thread::sleep(SCRUB_PAUSE));
                    }
                    Ok(())
                });
                drop(verified.await);
            }
        }
    }

    /// Verifies a file after a failed read. Readers that fail together cause one verification.
    pub(super) async fn suspect(self: &Arc<Self>, key: &Key) {
        let (failed, store, digest, size) = (SystemTime::now(), Arc::clone(self), key.digest, key.size);
        let turn = Arc::clone(&self.verifying).lock_owned().await;
        let verified = blocking(move || {
            if store.dir.size_of(&digest).is_some() && !store.dir.is_verified_since(&digest, failed) {
                store.verify(&digest, size, &|| ());
            }
            store.sweep_now.notify_one();
            drop(turn);
            Ok(())
        });
        drop(verified.await);
    }

    /// Checks a file against its digest. If that fails, the next sweep repairs it. It blocks.
    fn verify(&self, digest: &Digest, size: u64, pace: &dyn Fn()) {
        let blob = hex::encode(digest);
        match self.dir.verify(digest, size, pace) {
            Ok(true) => {}
            Ok(false) => {
                self.counts.damaged.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(
                    blob,
                    "a blob's file is damaged, and will be fetched from another replica"
                );
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(blob, %error, "cannot verify a blob's file"),
        }
    }
}
