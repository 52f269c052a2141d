//! [`MemEngine`] is an in-memory engine for tests. Its [`Disk`] survives simulated crashes and power losses.
//!
//! It uses no threads, clocks or randomness. The caller decides, from its own seed, what survives a power loss.
//!
//! It models the page cache (a killed process loses nothing), power loss (synced batches and a prefix of the others
//! survive), failing writes and syncs, a full disk, corrupt blocks, and a disk that ignores sync. Opening makes all
//! data durable, as RocksDB does by flushing what it replays. It does not model latency; for a slow disk, await a
//! `palyra_platform::io_point` around the calls.

mod versions;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use crate::batch::{Batch, Op};
use crate::engine::{Engine, Family, Snapshot, Visit};
use crate::error::{EngineError, Result};
use versions::{Direction, Versions};

/// The number of entries that a scan fetches under its first lock. Most callers want only one or two.
const PAGE_MIN: usize = 4;
/// The maximum number of entries that a scan fetches under one lock.
const PAGE_MAX: usize = 256;

/// A one-time fault that makes the next matching operation fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The next write fails with an I/O error; its batch is lost.
    WriteFails,
    /// The next write finds the disk full; its batch is lost.
    WriteFindsNoSpace,
    /// The next sync fails with an I/O error and makes nothing durable.
    SyncFails,
    /// The next sync finds the disk full and makes nothing durable.
    SyncFindsNoSpace,
    /// The next `get`, or the next step of a scan, fails with an I/O error.
    ReadFails,
    /// The next `get`, or the next step of a scan, fails with a corruption error.
    ReadFindsCorruption,
}

/// An in-memory disk that keeps its data across simulated process restarts. Share it through its `Arc`.
#[derive(Debug)]
pub struct Disk {
    name: PathBuf,
    state: Mutex<DiskState>,
}

#[derive(Debug, Default)]
struct DiskState {
    /// The durable data of each family, as of the last time the disk was opened.
    durable: [BTreeMap<Bytes, Bytes>; 3],
    /// Batches synced since then, oldest first. They are merged into `durable` only when it is needed.
    synced: Vec<Batch>,
    /// Unsynced batches in the page cache, oldest first.
    unsynced: VecDeque<Batch>,
    faults: Vec<Fault>,
    sync_lies: bool,
    /// If set, every write and sync fails because the disk is full.
    full: bool,
    /// If set, every read fails with a corruption error.
    ruined: bool,
    /// Counts how often the disk was opened. Handles from an earlier open are invalid.
    process: u64,
    open: Option<Open>,
}

#[derive(Debug)]
struct Open {
    versions: Versions,
    poisoned: Option<String>,
}

impl Disk {
    /// Creates an empty disk. Errors show `name` as the directory.
    pub fn new(name: impl Into<PathBuf>) -> Arc<Disk> {
        Arc::new(Disk {
            name: name.into(),
            state: Mutex::default(),
        })
    }

    /// Simulates a process kill: the engine and its snapshots return `Poisoned` from now on. No data is lost.
    pub fn kill(&self) {
        self.lock().open = None;
    }

    /// Simulates a power loss: kills the process and keeps only the first `keep` unsynced batches.
    pub fn power_loss(&self, keep: usize) {
        let mut state = self.lock();
        state.open = None;
        state.unsynced.truncate(keep);
        state.settle(usize::MAX);
    }

    /// Returns a new disk with this disk's current contents, like a copy of a directory.
    pub fn copy(&self) -> Arc<Disk> {
        let mut state = self.lock();
        let mut copied = state.durable().clone();
        for op in state.unsynced.iter().flat_map(Batch::ops) {
            settle_op(&mut copied, op);
        }
        let copy = Disk::new(self.name.clone());
        copy.lock().durable = copied;
        copy
    }

    /// The number of batches that a power loss could lose now.
    pub fn unsynced(&self) -> usize {
        self.lock().unsynced.len()
    }

    /// Arms a one-time fault. Several faults of the same kind hit successive operations.
    pub fn inject(&self, fault: Fault) {
        self.lock().faults.push(fault);
    }

    /// While set, syncs return `Ok` but make nothing durable. The next real sync makes everything durable.
    pub fn lie_about_sync(&self, lies: bool) {
        self.lock().sync_lies = lies;
    }

    /// While set, every write and every sync finds the disk full.
    pub fn fill(&self, full: bool) {
        self.lock().full = full;
    }

    /// Corrupts the disk permanently, so that every read fails.
    pub fn ruin(&self) {
        self.lock().ruined = true;
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        // Poisoning is harmless: this module never panics under the lock, and scan callbacks run outside it.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn io(&self, during: &'static str) -> EngineError {
        EngineError::Io {
            folder: self.name.clone(),
            during,
            cause: "injected input/output error".to_owned(),
        }
    }

    fn full(&self, during: &'static str) -> EngineError {
        EngineError::Full {
            folder: self.name.clone(),
            during,
        }
    }

    fn poisoned(&self, cause: &str) -> EngineError {
        EngineError::Poisoned {
            folder: self.name.clone(),
            cause: cause.to_owned(),
        }
    }
}

impl DiskState {
    /// Makes the oldest `count` unsynced batches durable.
    fn settle(&mut self, count: usize) {
        let count = count.min(self.unsynced.len());
        self.synced.extend(self.unsynced.drain(..count));
    }

    /// Merges the synced batches and returns all durable data.
    fn durable(&mut self) -> &[BTreeMap<Bytes, Bytes>; 3] {
        for batch in self.synced.drain(..) {
            for op in batch.ops() {
                settle_op(&mut self.durable, op);
            }
        }
        &self.durable
    }

    fn take_fault(&mut self, wanted: Fault) -> bool {
        let armed = self.faults.iter().position(|fault| *fault == wanted);
        armed.map(|at| self.faults.remove(at)).is_some()
    }
}

fn settle_op(durable: &mut [BTreeMap<Bytes, Bytes>; 3], op: &Op) {
    match op {
        Op::Put { family, key, value } => {
            durable[*family as usize].insert(key.clone(), value.clone());
        }
        Op::Delete { family, key } => {
            durable[*family as usize].remove(key);
        }
        Op::DeleteRange { family, from, to } => {
            let map = &mut durable[*family as usize];
            // Remove keys one by one, because splitting and rejoining the map would visit all its entries.
            let keys: Vec<Bytes> = map
                .range(from.clone()..to.clone())
                .map(|(key, _)| key.clone())
                .collect();
            for key in keys {
                map.remove(&key);
            }
        }
    }
}

/// An engine backed by an in-memory [`Disk`]. Dropping it is a clean shutdown that loses nothing.
#[derive(Debug)]
pub struct MemEngine {
    disk: Arc<Disk>,
    process: u64,
}

impl MemEngine {
    /// Opens `disk` as a new process would.
    ///
    /// # Errors
    /// `Locked` while another engine has the disk open and was neither dropped nor killed.
    pub fn open(disk: &Arc<Disk>) -> Result<MemEngine> {
        let mut state = disk.lock();
        if state.open.is_some() {
            return Err(EngineError::Locked {
                folder: disk.name.clone(),
            });
        }
        if !state.sync_lies {
            state.settle(usize::MAX);
        }
        let mut present = state.durable().clone();
        for batch in &state.unsynced {
            for op in batch.ops() {
                settle_op(&mut present, op);
            }
        }
        state.process += 1;
        state.open = Some(Open {
            versions: Versions::new(present),
            poisoned: None,
        });
        Ok(MemEngine {
            disk: disk.clone(),
            process: state.process,
        })
    }

    /// The disk under this engine.
    pub fn disk(&self) -> &Arc<Disk> {
        &self.disk
    }

    fn pin(&self) -> Result<Pinned> {
        let at = self.disk.with(self.process, |_, open| Ok(open.versions.pin()))?;
        Ok(Pinned {
            disk: self.disk.clone(),
            process: self.process,
            at,
        })
    }
}

impl Disk {
    /// Runs `body` on the open state of `process`, unless that process is dead or poisoned.
    fn with<T>(&self, process: u64, body: impl FnOnce(&mut DiskState, &mut Open) -> Result<T>) -> Result<T> {
        let mut state = self.lock();
        let open = match state.process == process {
            true => state.open.take(),
            false => None,
        };
        let Some(mut open) = open else {
            return Err(self.poisoned("the process was killed"));
        };
        let result = match &open.poisoned {
            Some(cause) => Err(self.poisoned(cause)),
            None => body(&mut state, &mut open),
        };
        state.open = Some(open);
        result
    }

    /// Like `with`, for reads. Applies any armed read fault.
    fn read<T>(&self, process: u64, read: impl FnOnce(&Versions) -> T) -> Result<T> {
        self.with(process, |state, open| {
            if state.ruined || (!believes_the_disk() && state.take_fault(Fault::ReadFindsCorruption)) {
                return Err(EngineError::Corrupt {
                    folder: self.name.clone(),
                    cause: "injected block checksum mismatch".to_owned(),
                });
            }
            if state.take_fault(Fault::ReadFails) {
                return Err(self.io("read"));
            }
            Ok(read(&open.versions))
        })
    }

    /// Returns `value` unchanged, unless a mutant (deliberate bug) turns an injected corruption into a flipped bit.
    fn damaged(&self, value: Bytes) -> Bytes {
        if !believes_the_disk() || !self.lock().take_fault(Fault::ReadFindsCorruption) {
            return value;
        }
        let mut damaged = value.to_vec();
        if let Some(last) = damaged.last_mut() {
            *last ^= 1;
        }
        damaged.into()
    }

    /// Like `with`, for writes and syncs. A failure poisons the engine.
    fn with_poison<T>(
        &self,
        process: u64,
        body: impl FnOnce(&mut DiskState, &mut Open) -> Result<T>,
    ) -> Result<T> {
        self.with(process, |state, open| {
            let result = body(state, open);
            if let Err(error) = &result {
                open.poisoned = Some(error.to_string());
            }
            result
        })
    }
}

impl Drop for MemEngine {
    fn drop(&mut self) {
        let mut state = self.disk.lock();
        if state.process == self.process {
            state.open = None;
        }
    }
}

impl Engine for MemEngine {
    fn write(&self, batch: Batch) -> Result<()> {
        batch.check_size()?;
        if batch.is_empty() {
            return self.disk.with(self.process, |_, _| Ok(()));
        }
        self.disk.with_poison(self.process, |state, open| {
            if state.take_fault(Fault::WriteFails) {
                return Err(self.disk.io("write"));
            }
            if state.full || state.take_fault(Fault::WriteFindsNoSpace) {
                return Err(self.disk.full("write"));
            }
            open.versions.apply(&batch);
            state.unsynced.push_back(batch);
            Ok(())
        })
    }

    fn sync(&self) -> Result<()> {
        self.disk.with_poison(self.process, |state, _| {
            if state.take_fault(Fault::SyncFails) {
                return Err(self.disk.io("sync"));
            }
            if state.full || state.take_fault(Fault::SyncFindsNoSpace) {
                return Err(self.disk.full("sync"));
            }
            if !state.sync_lies {
                state.settle(usize::MAX);
            }
            Ok(())
        })
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        Ok(Arc::new(self.pin()?))
    }
}

impl Snapshot for MemEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let found = self
            .disk
            .read(self.process, |versions| versions.get(family, key, u64::MAX))?;
        Ok(found.map(|value| self.disk.damaged(value)))
    }

    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()> {
        self.pin()?.scan(family, from, to, visit)
    }

    fn scan_rev(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()> {
        self.pin()?.scan_rev(family, from, to, visit)
    }
}

/// Whether the mutant (deliberate bug) that skips checksum verification is active.
fn believes_the_disk() -> bool {
    palyra_fault::planted("checksums-unread")
}

/// A snapshot of a [`MemEngine`].
struct Pinned {
    disk: Arc<Disk>,
    process: u64,
    at: u64,
}

impl Pinned {
    /// Scans a range page by page. The lock is released while `visit` runs, because it may call the engine.
    fn walk(
        &self,
        family: Family,
        (from, to): (&[u8], &[u8]),
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<()> {
        let mut last: Option<Bytes> = None;
        let mut wanted = PAGE_MIN;
        loop {
            let page = self.disk.read(self.process, |versions| {
                versions.page(family, (from, to), last.as_deref(), direction, (self.at, wanted))
            })?;
            for (key, value) in &page {
                if visit(key, &self.disk.damaged(value.clone())).is_break() {
                    return Ok(());
                }
            }
            if page.len() < wanted {
                return Ok(());
            }
            last = page.into_iter().next_back().map(|(key, _)| key);
            wanted = (wanted * 4).min(PAGE_MAX);
        }
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let mut state = self.disk.lock();
        if state.process == self.process
            && let Some(open) = &mut state.open
        {
            open.versions.unpin(self.at);
        }
    }
}

impl Snapshot for Pinned {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let found = self
            .disk
            .read(self.process, |versions| versions.get(family, key, self.at))?;
        Ok(found.map(|value| self.disk.damaged(value)))
    }

    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()> {
        self.walk(family, (from, to), Direction::Ascending, visit)
    }

    fn scan_rev(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()> {
        self.walk(family, (from, to), Direction::Descending, visit)
    }
}

#[cfg(test)]
mod tests;
