//! Storage for test replicas: an in-memory disk or a real directory. Both can simulate a power loss.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::BoxFuture;
use palyra_storage::{
    Batch, Disk, Engine, EngineError, Family, Fault, MemEngine, Options, Result, RocksEngine, Snapshot, Visit,
};

/// Storage that survives the restart of a test replica.
pub trait Medium: Send + Sync {
    /// Opens the storage as a new process would, after the previous process's tasks have been dropped.
    fn open(&self) -> BoxFuture<'_, Arc<dyn Engine>>;
    /// Simulates a process kill. All written data survives.
    fn kill(&self);
    /// Simulates a power loss. Only the first `keep` unsynced batches survive.
    fn power_loss(&self, keep: usize);
    /// The number of batches that a power loss could lose now.
    fn unsynced(&self) -> usize;
    /// The in-memory disk, for fault injection.
    fn memory(&self) -> &Disk;
}

pub fn in_memory(id: u64) -> Arc<dyn Medium> {
    Arc::new(Memory(Disk::new(format!("r{id}"))))
}

/// Returns a copy of an in-memory disk.
pub fn copy_of(medium: &Arc<dyn Medium>) -> Arc<dyn Medium> {
    Arc::new(Memory(medium.memory().copy()))
}

struct Memory(Arc<Disk>);

impl Medium for Memory {
    fn open(&self) -> BoxFuture<'_, Arc<dyn Engine>> {
        Box::pin(async { Arc::new(MemEngine::open(&self.0).unwrap()) as Arc<dyn Engine> })
    }

    fn kill(&self) {
        self.0.kill();
    }

    fn power_loss(&self, keep: usize) {
        self.0.power_loss(keep);
    }

    fn unsynced(&self) -> usize {
        self.0.unsynced()
    }

    fn memory(&self) -> &Disk {
        &self.0
    }
}

impl dyn Medium {
    pub fn inject(&self, fault: Fault) {
        self.memory().inject(fault);
    }

    pub fn lie_about_sync(&self, lies: bool) {
        self.memory().lie_about_sync(lies);
    }
}

/// Creates storage backed by RocksDB in a temporary directory.
pub fn on_disk(_id: u64) -> Arc<dyn Medium> {
    Arc::new(Directory {
        dir: Arc::new(tempfile::tempdir().unwrap()),
        machine: Mutex::new(0),
        synced: Arc::default(),
    })
}

struct Directory {
    dir: Arc<tempfile::TempDir>,
    /// The current subdirectory. Each power loss copies the surviving data to a new one.
    machine: Mutex<u32>,
    /// How much of each write-ahead log was synced.
    synced: Arc<Mutex<BTreeMap<PathBuf, u64>>>,
}

impl Directory {
    fn path(&self) -> PathBuf {
        self.dir.path().join(self.machine.lock().unwrap().to_string())
    }
}

fn is_log(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "log")
}

fn log_sizes(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files
        .filter(|path| is_log(path))
        // RocksDB may delete an obsolete log file at any moment.
        .filter_map(|path| fs::metadata(&path).ok().map(|data| (path, data.len())))
        .collect()
}

impl Medium for Directory {
    fn open(&self) -> BoxFuture<'_, Arc<dyn Engine>> {
        Box::pin(async {
            let dir = self.path();
            loop {
                match RocksEngine::open(&dir, Options::default()) {
                    // The previous process's tasks release the lock once the runtime drops them.
                    Err(EngineError::Locked { .. }) => tokio::task::yield_now().await,
                    opened => {
                        return Arc::new(Recorded {
                            engine: opened.unwrap(),
                            synced: self.synced.clone(),
                            _dir: self.dir.clone(),
                        }) as Arc<dyn Engine>;
                    }
                }
            }
        })
    }

    fn kill(&self) {}

    fn power_loss(&self, keep: usize) {
        assert_eq!(keep, 0, "of a folder nothing survives that was not synced");
        let from = self.path();
        *self.machine.lock().unwrap() += 1;
        let to = self.path();
        fs::create_dir(&to).unwrap();
        let synced = std::mem::take(&mut *self.synced.lock().unwrap());
        for entry in fs::read_dir(&from).unwrap() {
            let path = entry.unwrap().path();
            let copy = to.join(path.file_name().unwrap());
            fs::copy(&path, &copy).unwrap();
            if is_log(&path) {
                let kept = synced.get(&path).copied().unwrap_or(0);
                let copy = fs::File::options().write(true).open(&copy).unwrap();
                copy.set_len(kept).unwrap();
            }
        }
    }

    fn unsynced(&self) -> usize {
        0
    }

    fn memory(&self) -> &Disk {
        panic!("a real folder cannot be told to fail")
    }
}

/// An engine wrapper that records how much of each write-ahead log every sync covers.
struct Recorded {
    engine: RocksEngine,
    synced: Arc<Mutex<BTreeMap<PathBuf, u64>>>,
    /// Declared last so that it outlives the engine, whose threads stall for a second if a file is missing.
    _dir: Arc<tempfile::TempDir>,
}

impl Snapshot for Recorded {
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

impl Engine for Recorded {
    fn write(&self, batch: Batch) -> Result<()> {
        self.engine.write(batch)
    }

    fn sync(&self) -> Result<()> {
        let written = log_sizes(self.engine.path());
        self.engine.sync()?;
        *self.synced.lock().unwrap() = written;
        Ok(())
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        self.engine.snapshot()
    }

    fn reclaim(&self, family: Family, from: &[u8], to: &[u8]) -> Result<()> {
        self.engine.reclaim(family, from, to)
    }
}
