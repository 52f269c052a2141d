//! The [`Engine`] and [`Snapshot`] traits define what a replica needs from its storage.
//!
//! All methods are synchronous, so the caller decides which thread blocks on the disk.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::batch::Batch;
use crate::error::{EngineError, Result};

/// The key spaces of an engine. They share one write-ahead log, so one batch may span them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// The replicated log: appended at one end, purged at the other.
    Log,
    /// A few small records about the log and the state: the vote, the committed index, the replica's identity.
    Meta,
    /// The applied state: random reads, random writes.
    State,
}

impl Family {
    /// Every family.
    pub const ALL: [Family; 3] = [Family::Log, Family::Meta, Family::State];

    /// The name on disk. Never changes.
    pub fn name(self) -> &'static str {
        match self {
            Family::Log => "log",
            Family::Meta => "meta",
            Family::State => "state",
        }
    }
}

/// The callback that a scan calls with each key and value. `Break` stops the scan. It may call the engine.
pub type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// An immutable view of all families at one point in time.
///
/// Drop it promptly: it keeps old data on disk and the data directory open.
pub trait Snapshot: Send + Sync {
    /// Returns the value of `key`, if it exists.
    ///
    /// # Errors
    /// `Io` or `Corrupt` from the disk, or `Poisoned` after an earlier failure. The scan methods fail likewise.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>>;

    /// Visits the keys `from <= key < to` in ascending byte order until `visit` breaks. An empty or reversed
    /// range visits nothing; there is no bound that means "to the end" (see [`prefix_end`]).
    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()>;

    /// Like [`Snapshot::scan`], in descending order: starts below `to` and ends at `from`.
    fn scan_rev(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()>;
}

/// A key-value store in one data directory, opened by one process. Each `get` sees all earlier writes, and each scan
/// sees all writes made before the scan started.
pub trait Engine: Snapshot {
    /// Applies `batch` atomically, after all earlier batches. The batch is then visible but **not durable**: a power
    /// loss may lose it and every later batch. Its operations apply in order.
    ///
    /// # Errors
    /// `TooLarge` changes nothing. `Io`, `Full` and `Corrupt` poison the engine.
    fn write(&self, batch: Batch) -> Result<()>;

    /// Returns once everything written before the call is durable.
    ///
    /// # Errors
    /// `Io` and `Full` poison the engine. The caller must exit the process and must not retry.
    fn sync(&self) -> Result<()>;

    /// Takes a snapshot of the current data. Cheap, because it copies nothing.
    ///
    /// # Errors
    /// `Poisoned` after an earlier failure.
    fn snapshot(&self) -> Result<Arc<dyn Snapshot>>;

    /// Copies the current data to the new directory `dir`, which can be opened like any data directory.
    ///
    /// # Errors
    /// `Io` and `Full`, which do not poison the engine. An engine without files always returns `Io`.
    fn checkpoint(&self, dir: &Path) -> Result<()> {
        Err(EngineError::Io {
            folder: dir.to_owned(),
            during: "writing a checkpoint",
            cause: "this engine has no files".to_owned(),
        })
    }

    /// Frees the disk space of `from..to` now, without waiting for compaction. This is a hint and may do nothing.
    ///
    /// The caller must have deleted the range in a **synced** batch. Freeing bypasses the write-ahead log, so a
    /// deletion lost in a power failure would leave a gap. No snapshot may still need the range.
    ///
    /// # Errors
    /// `Io`, `Full` and `Corrupt` poison the engine.
    fn reclaim(&self, family: Family, from: &[u8], to: &[u8]) -> Result<()> {
        let _ = (family, from, to);
        Ok(())
    }
}

/// Returns the exclusive upper bound for scanning all keys that start with `prefix`, or `None` if there is no such
/// bound (the prefix is empty or all `0xff`).
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upper_bound_of_a_prefix_scan_is_the_first_key_without_that_prefix() {
        assert_eq!(prefix_end(b"ab"), Some(b"ac".to_vec()));
        assert_eq!(prefix_end(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!(prefix_end(b"\xff"), None);
        assert_eq!(prefix_end(b""), None);
    }
}
