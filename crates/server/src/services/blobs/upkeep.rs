//! The loops that keep the blob directory equal to the state: the sweep repairs and collects, and the scrub verifies.
//!
//! A file is collected only if a linearizable read has no record of it, and it has been unpinned since
//! `blobs.collect_after` before that read. So neither a lagging state nor a commit in flight can lose a blob, and a
//! replica without a quorum deletes none.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use palyra_control::Error;

use super::dir::{Dir, Key, REPAIR};
use super::{Digest, Store, blocking, lock};

/// The longest time between two sweeps, and the time after which a sweep starts no more repairs.
const SWEEP: Duration = Duration::from_secs(30);
/// The time between two sweeps while the replica lacks a blob, or has no quorum.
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
                let pause = self.sweep().await;
                tokio::time::sleep(REST).await;
                let pause = pause.min(self.settings.collect_after.get()).saturating_sub(REST);
                drop(tokio::time::timeout(pause, self.sweep_now.notified()).await);
            }
        };
        tokio::join!(sweeping, self.scrub());
    }

    /// Collects and repairs once. Returns the time until the next sweep.
    async fn sweep(self: &Arc<Self>) -> Duration {
        let unused_since = Instant::now().checked_sub(self.settings.collect_after.get());
        let is_current = self.replica.read_barrier().await.is_ok();
        let (began, control, dir) = (Instant::now(), self.control.clone(), Arc::clone(&self.dir));
        let compared = blocking(move || {
            let recorded = control.recorded_blobs().into_iter().collect();
            // Verifying may take minutes, and must not keep the database open at shutdown.
            drop(control);
            let tidied = tidy(&dir, &recorded, unused_since.filter(|_| is_current));
            Ok((lacking(&dir, recorded), tidied, dir.check_room(0).is_err()))
        });
        let Ok((lacking, tidied, is_full)) = compared.await else {
            return SWEEP;
        };
        let (count, bytes) = (lacking.len() as u64, lacking.iter().map(|key| key.size).sum());
        let digests: Vec<Digest> = lacking.iter().map(|key| key.digest).collect();
        let exists = self.control.blobs_with_copies(&digests).await;
        let mut wanted: Vec<Key> = (lacking.into_iter().zip(exists))
            .filter_map(|(key, exists)| exists.then_some(key))
            .collect();
        {
            let mut swept = lock(&self.swept);
            (swept.lacking, swept.lacking_bytes, swept.missing) = (count, bytes, count - wanted.len() as u64);
            swept.is_full = is_full || tidied.is_err();
            match tidied {
                Ok((collected, partial_bytes)) => {
                    (swept.collected, swept.partial_bytes) = (swept.collected + collected, partial_bytes);
                }
                Err(error) => tracing::warn!(%error, "cannot sweep the blob directory"),
            }
        }
        // With very many blobs, sweeping takes at most a tenth of the time.
        let soon = (10 * began.elapsed()).clamp(RETRY, SWEEP);
        let pause = if count == 0 && is_current { SWEEP } else { soon };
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
            return pause;
        };
        tracing::warn!(%error, "cannot fetch a blob that this replica lacks");
        pause.max(3 * RETRY)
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
                let dir = Arc::clone(&self.dir);
                let verified = blocking(move || {
                    if let Some(size) = dir.size_of(&digest) {
                        verify(&dir, &digest, size, &|| std::thread::sleep(SCRUB_PAUSE));
                    }
                    Ok(())
                });
                drop(verified.await);
            }
        }
    }

    /// Verifies a file after a failed read. Readers that fail together cause one verification.
    pub(super) async fn suspect(self: &Arc<Self>, key: &Key) {
        let (failed, dir, digest, size) = (SystemTime::now(), Arc::clone(&self.dir), key.digest, key.size);
        let turn = Arc::clone(&self.verifying).lock_owned().await;
        let verified = blocking(move || {
            if dir.size_of(&digest).is_some() && !dir.is_verified_since(&digest, failed) {
                verify(&dir, &digest, size, &|| ());
            }
            drop(turn);
            Ok(())
        });
        drop(verified.await);
        self.sweep_now.notify_one();
    }
}

/// Reads the directory, and deletes stale partial files and the unrecorded files that were last used before
/// `unused_since`. Returns the number of the latter, and the size of the remaining partial files. It blocks.
fn tidy(dir: &Dir, recorded: &HashMap<Digest, u64>, unused_since: Option<Instant>) -> io::Result<(u64, u64)> {
    // These files were copied in by hand, or could not be read earlier.
    for (digest, size) in dir.scan(false)? {
        verify(
            dir,
            &digest,
            recorded.get(&digest).copied().unwrap_or(size),
            &|| (),
        );
    }
    let collected = unused_since.map_or(Ok(0), |time| dir.collect(recorded, time))?;
    Ok((collected, dir.trim_partials(0)?))
}

/// Returns the recorded blobs that the directory lacks. It blocks.
fn lacking(dir: &Dir, recorded: HashMap<Digest, u64>) -> Vec<Key> {
    let mut lacking = Vec::new();
    for (digest, size) in recorded {
        if dir.size_of(&digest).is_some_and(|found| found != size) {
            verify(dir, &digest, size, &|| ());
        }
        // A pinned blob is still arriving from the replica that received it.
        if dir.size_of(&digest).is_none() && !dir.is_pinned(&digest) {
            let uploader = REPAIR.to_owned();
            lacking.push(Key {
                digest,
                size,
                uploader,
            });
        }
    }
    lacking
}

/// Checks a file against its digest. If that fails, the next sweep repairs it. It blocks.
fn verify(dir: &Dir, digest: &Digest, size: u64, pace: &dyn Fn()) {
    let blob = hex::encode(digest);
    match dir.verify(digest, size, pace) {
        Ok(true) => {}
        Ok(false) => tracing::warn!(blob, "a blob's file is damaged, and will be fetched again"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!(blob, %error, "cannot verify a blob's file"),
    }
}
