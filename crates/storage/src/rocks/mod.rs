//! [`RocksEngine`] is the production engine: one RocksDB with one write-ahead log and a column family per [`Family`].
//!
//! `options` has the tuning, `format` the directory's format and lock, and `manifest` and `wal` the checks before
//! replay. `presence` and `reread` check the files of an open database.
//! `docs/design/decisions/rocksdb.md` explains the single database and the recovery mode.
//!
//! Invariants: every `write` reaches the operating system before it returns (`manual_wal_flush` is off), so a process
//! crash cannot lose it; all data visible after `open` is durable, because RocksDB flushes what it replays to synced
//! table files; the database is never called after a failed write or sync.

mod format;
mod fragments;
mod manifest;
mod monitor;
mod options;
mod pinned;
mod presence;
mod reread;
mod wal;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{ColumnFamily, DB, DBRawIterator, ErrorKind, ReadOptions, WriteBatch, WriteOptions};

use crate::batch::{Batch, Op};
use crate::engine::{Engine, Family, Snapshot, Visit};
use crate::error::{EngineError, Result};
use pinned::Pinned;
use presence::Presence;

pub use format::FORMAT_VERSION;
pub use monitor::{Calls, Monitor};
pub use options::Options;
pub use reread::RereadCursor;

/// An engine backed by RocksDB. Its directory stays locked until the engine and all its snapshots are dropped.
#[derive(Debug)]
pub struct RocksEngine {
    folder: Arc<Database>,
}

/// The open database, shared by the engine, its snapshots and its monitors.
struct Database {
    db: DB,
    path: PathBuf,
    /// The error message of the first failed write or sync.
    poisoned: OnceLock<String>,
    /// Set by [`RocksEngine::watch_files`].
    presence: OnceLock<Mutex<Presence>>,
    writes: monitor::Counter,
    syncs: monitor::Counter,
    /// Declared after `db`, so that the lock is released after the database closes.
    _lock: format::Lock,
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Database")
            .field("path", &self.path)
            .field("poisoned", &self.poisoned)
            .finish_non_exhaustive()
    }
}

impl RocksEngine {
    /// Opens or creates the database in `dir` and replays its log. All data visible afterwards is durable.
    ///
    /// # Errors
    /// `Locked` if another process or engine has it open; `Future` if a newer release wrote it; `Corrupt` if its data
    /// is inconsistent, including a damaged record in the middle of the log; `Io` and `Full` from the operating system.
    pub fn open(dir: &Path, options: Options) -> Result<RocksEngine> {
        RocksEngine::open_with(dir, options, format::prepare(dir)?, || {
            DB::open_cf_descriptors(&options.database(), dir, options.families())
        })
    }

    /// Opens `dir` without writing to it, so this works on a full or read-only disk. The log is replayed in memory.
    ///
    /// # Errors
    /// As [`RocksEngine::open`].
    pub fn open_read_only(dir: &Path, options: Options) -> Result<RocksEngine> {
        RocksEngine::open_with(dir, options, format::lock(dir, false)?, || {
            DB::open_cf_descriptors_read_only(&options.database(), dir, options.families(), false)
        })
    }

    /// Opens `dir` and empties `family`, deleting all of its files. Deleting its keys and calling [`Engine::reclaim`]
    /// would leave the files of level 0.
    ///
    /// # Errors
    /// As [`RocksEngine::open`].
    pub fn open_without(dir: &Path, options: Options, family: Family) -> Result<RocksEngine> {
        RocksEngine::open_with(dir, options, format::prepare(dir)?, || {
            let open = || DB::open_cf_descriptors(&options.database(), dir, options.families());
            open()?.drop_cf(family.name())?;
            // Opening creates the missing family and deletes files that no family uses.
            open()
        })
    }

    fn open_with(
        dir: &Path,
        options: Options,
        lock: format::Lock,
        open: impl FnOnce() -> Result<DB, rocksdb::Error>,
    ) -> Result<RocksEngine> {
        manifest::check(dir)?;
        wal::check(dir, || oldest_needed_log(dir, &options))?;
        let db = open().map_err(|error| classify(dir, "opening the database", &error))?;
        let sequence = db.latest_sequence_number();
        tracing::debug!(folder = %dir.display(), sequence, "data directory opened");
        Ok(RocksEngine {
            folder: Arc::new(Database {
                db,
                path: dir.to_owned(),
                poisoned: OnceLock::new(),
                presence: OnceLock::new(),
                writes: monitor::Counter::default(),
                syncs: monitor::Counter::default(),
                _lock: lock,
            }),
        })
    }

    /// The path of the data directory.
    pub fn path(&self) -> &Path {
        &self.folder.path
    }

    /// From now on, a sync fails with `Corrupt` if the directory was deleted, moved or replaced.
    ///
    /// # Errors
    /// `Io` if the directory cannot be listed.
    pub fn watch_files(&self) -> Result<()> {
        let presence = Presence::of(self.path())
            .map_err(|error| EngineError::from_io(self.path(), "listing the data directory", &error))?;
        self.folder.presence.get_or_init(|| Mutex::new(presence));
        Ok(())
    }

    /// Returns a [`Monitor`] for this engine. It keeps the database open, so drop it before the engine.
    pub fn monitor(&self) -> Monitor {
        Monitor::new(self.folder.clone())
    }

    /// Copies the current data, including unsynced batches, to the new directory `dir`. On the same file system, table
    /// files are shared through hard links. The copy opens like any data directory.
    ///
    /// # Errors
    /// `Io` and `Full` from the operating system, which do not poison this engine.
    pub fn checkpoint(&self, dir: &Path) -> Result<()> {
        self.folder.usable()?;
        let during = "writing a checkpoint";
        if dir.exists() {
            let cause = "it exists already; choose a new directory".to_owned();
            return Err(EngineError::Io {
                folder: dir.to_owned(),
                during,
                cause,
            });
        }
        Checkpoint::new(&self.folder.db)
            .and_then(|checkpoint| checkpoint.create_checkpoint(dir))
            .map_err(|error| classify(dir, during, &error))?;
        // Write `FORMAT` last, so that an incomplete copy cannot be opened.
        format::mark(dir)
    }

    fn run(&self, during: &'static str, body: impl FnOnce(&DB) -> Result<(), rocksdb::Error>) -> Result<()> {
        self.folder.usable()?;
        body(&self.folder.db).map_err(|error| self.folder.poison(classify(&self.folder.path, during, &error)))
    }
}

impl Engine for RocksEngine {
    fn write(&self, batch: Batch) -> Result<()> {
        batch.check_size()?;
        self.folder.usable()?;
        if batch.is_empty() {
            return Ok(());
        }
        let [log, meta, state] =
            [Family::Log, Family::Meta, Family::State].map(|own| self.folder.handle(own));
        let (log, meta, state) = (log?, meta?, state?);
        let handle = |family: &Family| match family {
            Family::Log => log,
            Family::Meta => meta,
            Family::State => state,
        };
        let mut native = WriteBatch::with_capacity_bytes(batch.bytes() + 16 * batch.len());
        for op in batch.ops() {
            match op {
                Op::Put { family, key, value } => native.put_cf(handle(family), key, value),
                Op::Delete { family, key } => native.delete_cf(handle(family), key),
                Op::DeleteRange { family, from, to } => native.delete_range_cf(handle(family), from, to),
            }
        }
        let mut unsynced = WriteOptions::default();
        unsynced.set_sync(false);
        let write = || self.run("write", |db| db.write_opt(native, &unsynced));
        self.folder.writes.count(write)
    }

    fn sync(&self) -> Result<()> {
        // Flush the WAL instead of writing an empty batch with `sync = true`. A flush bypasses the write queue, so the
        // state machine's unsynced writes do not wait for the log's fsync.
        self.folder.syncs.count(|| {
            self.run("sync", |db| db.flush_wal(true))?;
            self.folder
                .ensure_present()
                .map_err(|error| self.folder.poison(error))
        })
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        self.folder.usable()?;
        Ok(Arc::new(Pinned::new(self.folder.clone())))
    }

    fn checkpoint(&self, dir: &Path) -> Result<()> {
        RocksEngine::checkpoint(self, dir)
    }

    fn reclaim(&self, family: Family, from: &[u8], to: &[u8]) -> Result<()> {
        if from >= to {
            return Ok(());
        }
        let handle = self.folder.handle(family)?;
        // RocksDB's range end is inclusive, but `to` must survive and could be the last key of a file.
        let Some(last) = just_below(to) else { return Ok(()) };
        if last.as_slice() < from {
            return Ok(());
        }
        self.run("freeing a range", |db| {
            db.delete_file_in_range_cf(handle, from, last.as_slice())
        })
    }
}

/// Returns a key slightly smaller than `to`, or `None` if `to` is all zeros. It need not be the closest key, because a
/// gap only means that fewer files are freed.
fn just_below(to: &[u8]) -> Option<Vec<u8>> {
    let mut key = to.to_vec();
    let last = key.iter().rposition(|byte| *byte != 0)?;
    key[last] -= 1;
    key[last + 1..].fill(0xff);
    Some(key)
}

impl Snapshot for RocksEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.folder.get(family, key, &ReadOptions::default())
    }

    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()> {
        self.folder
            .scan(family, (from, to), ReadOptions::default(), visit)
    }

    fn scan_rev(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()> {
        self.folder
            .scan_rev(family, (from, to), ReadOptions::default(), visit)
    }
}

impl Database {
    fn usable(&self) -> Result<()> {
        match self.poisoned.get() {
            Some(cause) => Err(EngineError::Poisoned {
                folder: self.path.clone(),
                cause: cause.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Makes all later calls fail, and returns `error`. Only the first error is kept.
    fn poison(&self, error: EngineError) -> EngineError {
        tracing::error!(%error, "the database has failed; this process will not use it again");
        let _ = self.poisoned.set(error.to_string());
        error
    }

    fn handle(&self, family: Family) -> Result<&ColumnFamily> {
        self.handle_in(&self.db, family)
    }

    fn handle_in<'a>(&self, db: &'a DB, family: Family) -> Result<&'a ColumnFamily> {
        db.cf_handle(family.name()).ok_or_else(|| EngineError::Corrupt {
            folder: self.path.clone(),
            cause: format!("the column family `{}` is not there", family.name()),
        })
    }

    fn get(&self, family: Family, key: &[u8], options: &ReadOptions) -> Result<Option<Bytes>> {
        self.usable()?;
        let found = self.db.get_cf_opt(self.handle(family)?, key, options);
        Ok(found
            .map_err(|error| classify(&self.path, "read", &error))?
            .map(Bytes::from))
    }

    fn scan(
        &self,
        family: Family,
        (from, to): (&[u8], &[u8]),
        options: ReadOptions,
        visit: Visit<'_>,
    ) -> Result<()> {
        let Some(mut iterator) = self.iterator(family, (from, to), options)? else {
            return Ok(());
        };
        iterator.seek(from);
        while let Some((key, value)) = iterator.item() {
            if visit(key, value).is_break() {
                return Ok(());
            }
            iterator.next();
        }
        iterator
            .status()
            .map_err(|error| classify(&self.path, "read", &error))
    }

    fn scan_rev(
        &self,
        family: Family,
        (from, to): (&[u8], &[u8]),
        options: ReadOptions,
        visit: Visit<'_>,
    ) -> Result<()> {
        let Some(mut iterator) = self.iterator(family, (from, to), options)? else {
            return Ok(());
        };
        // Goes to the last key below the upper bound.
        iterator.seek_to_last();
        while let Some((key, value)) = iterator.item() {
            if visit(key, value).is_break() {
                return Ok(());
            }
            iterator.prev();
        }
        iterator
            .status()
            .map_err(|error| classify(&self.path, "read", &error))
    }

    /// Creates an iterator with both bounds set. Without bounds, a scan would walk all deleted keys past the range.
    fn iterator(
        &self,
        family: Family,
        (from, to): (&[u8], &[u8]),
        mut options: ReadOptions,
    ) -> Result<Option<DBRawIterator<'_>>> {
        self.usable()?;
        if from >= to {
            return Ok(None);
        }
        options.set_iterate_lower_bound(from);
        options.set_iterate_upper_bound(to);
        Ok(Some(self.db.raw_iterator_cf_opt(self.handle(family)?, options)))
    }
}

/// Reads from the manifest the number of the first log file that recovery replays. This opens the database read-only
/// and replays into memory, which is slow but rarely needed.
fn oldest_needed_log(dir: &Path, options: &Options) -> Result<u64> {
    let during = "reading the manifest";
    DB::open_cf_descriptors_read_only(&options.database(), dir, options.families(), false)
        .and_then(|db| db.property_int_value(rocksdb::properties::MIN_LOG_NUMBER_TO_KEEP))
        .map(|number| number.unwrap_or(0))
        .map_err(|error| classify(dir, during, &error))
}

/// Error messages from file systems without lock support, such as some network file systems.
const NO_LOCKS: [&str; 3] = [
    "No locks available",
    "Operation not supported",
    "Function not implemented",
];

/// Converts a RocksDB error. These are plain text, so only their kind and a few known phrases can be matched.
fn classify(folder: &Path, during: &'static str, error: &rocksdb::Error) -> EngineError {
    classify_text(folder, during, error.kind(), error.to_string())
}

fn classify_text(folder: &Path, during: &'static str, kind: ErrorKind, cause: String) -> EngineError {
    let folder = folder.to_owned();
    if cause.contains("No space left on device") || cause.contains("Disk quota exceeded") {
        return EngineError::Full { folder, during };
    }
    let about_lock = kind == ErrorKind::IOError && cause.contains("lock") && cause.contains("LOCK");
    match kind {
        _ if about_lock && NO_LOCKS.iter().any(|text| cause.contains(text)) => {
            EngineError::NoLocks { folder, cause }
        }
        _ if about_lock => EngineError::Locked { folder },
        ErrorKind::Corruption | ErrorKind::InvalidArgument | ErrorKind::NotSupported => {
            EngineError::Corrupt { folder, cause }
        }
        _ => EngineError::Io {
            folder,
            during,
            cause,
        },
    }
}

#[cfg(test)]
mod tests;
