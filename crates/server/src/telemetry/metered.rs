//! [`Metered`] wraps a storage engine and counts its writes, syncs and sync time in a [`Meter`].
//!
//! Data and errors pass through unchanged.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use palyra_storage::{Batch, Engine, Family, Result, Snapshot, Visit};

/// Storage counters since the process started.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    writes: AtomicU64,
    syncs: AtomicU64,
    sync_us: AtomicU64,
}

impl Meter {
    /// Returns the number of batches written.
    pub(crate) fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// Returns the number of completed syncs.
    pub(crate) fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed)
    }

    /// Returns the total time spent in syncs, in microseconds.
    pub(crate) fn sync_us(&self) -> u64 {
        self.sync_us.load(Ordering::Relaxed)
    }
}

/// A storage engine that records its writes and syncs in a [`Meter`].
pub(crate) struct Metered<E> {
    engine: E,
    meter: Arc<Meter>,
}

impl<E> Metered<E> {
    /// Wraps an engine so that it records into `meter`.
    pub(crate) fn new(engine: E, meter: Arc<Meter>) -> Metered<E> {
        Metered { engine, meter }
    }
}

impl<E: Engine> Snapshot for Metered<E> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.engine.get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()> {
        self.engine.scan(family, from, to, visit)
    }

    fn scan_rev(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()> {
        self.engine.scan_rev(family, from, to, visit)
    }
}

impl<E: Engine> Engine for Metered<E> {
    fn write(&self, batch: Batch) -> Result<()> {
        self.engine.write(batch)?;
        self.meter.writes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let watch = palyra_platform::Stopwatch::start();
        self.engine.sync()?;
        let spent = u64::try_from(watch.elapsed().as_micros()).unwrap_or(u64::MAX);
        crate::telemetry::observe::record_sync(spent);
        self.meter.sync_us.fetch_add(spent, Ordering::Relaxed);
        self.meter.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        self.engine.snapshot()
    }

    fn checkpoint(&self, dir: &std::path::Path) -> Result<()> {
        self.engine.checkpoint(dir)
    }

    fn reclaim(&self, family: Family, from: &[u8], to: &[u8]) -> Result<()> {
        self.engine.reclaim(family, from, to)
    }
}
