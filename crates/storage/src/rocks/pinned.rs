//! A RocksDB snapshot that owns a reference to its database, whereas the `rocksdb` crate's snapshot borrows it.
//!
//! This module holds the crate's only `unsafe` code.
#![allow(unsafe_code)]

use std::sync::Arc;

use bytes::Bytes;
use rocksdb::{DB, ReadOptions, SnapshotWithThreadMode};

use super::Database;
use crate::engine::{Family, Snapshot, Visit};
use crate::error::Result;

/// A snapshot that keeps its database open.
pub(super) struct Pinned {
    // Declared before `folder` so that it drops first, because releasing a snapshot uses the database.
    snapshot: SnapshotWithThreadMode<'static, DB>,
    folder: Arc<Database>,
}

impl Pinned {
    pub(super) fn new(folder: Arc<Database>) -> Self {
        // SAFETY: the reference is to the inside of an `Arc`, whose heap place does not move. `self.folder`
        // keeps that place alive for longer than `self.snapshot`, the only holder of the reference (see the
        // field order). `'static` never leaves this module: `options` uses the snapshot under the lifetime of
        // `&self`.
        let db: &'static DB = unsafe { &(*Arc::as_ptr(&folder)).db };
        Pinned {
            snapshot: db.snapshot(),
            folder,
        }
    }

    /// Returns read options for this snapshot. They must not outlive `self`; each caller consumes them at once.
    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options
    }
}

impl Snapshot for Pinned {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.folder.get(family, key, &self.options())
    }

    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()> {
        self.folder.scan(family, (from, to), self.options(), visit)
    }

    fn scan_rev(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<()> {
        self.folder.scan_rev(family, (from, to), self.options(), visit)
    }
}
