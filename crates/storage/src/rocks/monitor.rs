//! [`Monitor`] lets a health check detect that the database has stopped accepting writes, or is damaged.
//!
//! RocksDB can stall writes for ever without an error, for example when the disk has room for the log but not for a
//! compaction. The caller does the timing and decides how to react.
//!
//! Invariant: reading the counters never waits for the disk, so they also reveal a hung disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::properties::{BACKGROUND_ERRORS, IS_WRITE_STOPPED};

use super::{Database, RereadCursor};
use crate::error::Result;

/// Counts of started and finished calls of one kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Calls {
    /// The number of calls that have started.
    pub begun: u64,
    /// The number of calls that have returned, successfully or not.
    pub ended: u64,
}

/// Counts calls.
#[derive(Debug, Default)]
pub(super) struct Counter {
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Counter {
    pub(super) fn count<T>(&self, call: impl FnOnce() -> T) -> T {
        self.begun.fetch_add(1, Ordering::Relaxed);
        let result = call();
        self.ended.fetch_add(1, Ordering::Relaxed);
        result
    }

    /// Reads `ended` first, so that it never exceeds `begun`.
    fn calls(&self) -> Calls {
        let ended = self.ended.load(Ordering::Acquire);
        let begun = self.begun.load(Ordering::Acquire);
        Calls { begun, ended }
    }
}

/// Reports on an engine's write activity. It keeps the database open until it is dropped.
pub struct Monitor {
    folder: Arc<Database>,
}

impl Monitor {
    pub(super) fn new(folder: Arc<Database>) -> Monitor {
        Monitor { folder }
    }

    /// Counts the writes since the database was opened. Never blocks.
    pub fn writes(&self) -> Calls {
        self.folder.writes.calls()
    }

    /// Counts the syncs since the database was opened. Never blocks.
    pub fn syncs(&self) -> Calls {
        self.folder.syncs.calls()
    }

    /// Whether RocksDB has stopped writes until a flush or compaction finishes. May block on a hung disk.
    pub fn is_write_stopped(&self) -> bool {
        self.property(IS_WRITE_STOPPED) > 0
    }

    /// The number of failed flushes and compactions since the database was opened. May block on a hung disk.
    pub fn background_errors(&self) -> u64 {
        self.property(BACKGROUND_ERRORS)
    }

    /// Checks that the database could be opened again, and rereads about `bytes` of its records, starting at `from`.
    /// Returns the next position, which is the default after the last record. Blocks on the disk.
    ///
    /// # Errors
    /// `Corrupt` if data is damaged or missing. Any other error means that the check could not be made.
    pub fn reread(&self, from: &RereadCursor, bytes: usize) -> Result<RereadCursor> {
        self.folder.reread(from, bytes)
    }

    fn property(&self, name: &rocksdb::properties::PropName) -> u64 {
        // Both properties always exist, so the fallback to 0 is not expected.
        self.folder
            .db
            .property_int_value(name)
            .ok()
            .flatten()
            .unwrap_or(0)
    }
}
