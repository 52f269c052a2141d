//! Rereads an open database from its files, to find damage before the next start does.
//!
//! Reads through the open database prove nothing, because they use its caches and its descriptors of deleted files. So
//! each step opens the directory a second time, read-only, with the checks of a start. It then reads the next part of
//! the records, which verifies the checksums of their blocks. A [`RereadCursor`] remembers the position.
//!
//! Invariant: a step that fails does not pass the damage, so later steps fail too until the damage is gone.

use rocksdb::{DB, ErrorKind, ReadOptions};

use super::{Database, Options, classify, format, manifest, oldest_needed_log, wal};
use crate::engine::Family;
use crate::error::{EngineError, Result};

const DURING: &str = "rereading the database";
/// The block cache of the second instance. It holds only indexes, because no data block is read twice.
const CACHE_BYTES: usize = 1 << 20;
/// Large reads need fewer operations of the disk.
const READAHEAD_BYTES: usize = 256 << 10;
/// The errors of the operating system that mean a loss of data. After others, the data may be intact.
const LOSSES: [&str; 2] = ["No such file or directory", "Input/output error"];

/// The position at which rereading continues. The default is the start of the database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RereadCursor {
    /// An index into [`Family::ALL`].
    family: usize,
    key: Vec<u8>,
    /// The family's last key when its turn began. Without this end, a pass would follow a growing log for ever.
    last_key: Option<Vec<u8>>,
}

impl Database {
    /// See [`super::Monitor::reread`].
    pub(super) fn reread(&self, from: &RereadCursor, bytes: usize) -> Result<RereadCursor> {
        self.usable()?;
        self.ensure_present()?;
        let failed = |error| classify(&self.path, DURING, &error);
        // Otherwise a compaction could delete a file that the second instance is about to read.
        self.db.disable_file_deletions().map_err(failed)?;
        // A deletion that had begun before can still remove an obsolete log file, so one failure proves nothing.
        let reopened = self.reopen().or_else(|_| self.reopen());
        let next = reopened.and_then(|db| self.read_records(&db, from, bytes));
        self.db.enable_file_deletions().map_err(failed)?;
        next.map_err(|error| match error {
            EngineError::Io { folder, cause, .. } if LOSSES.iter().any(|loss| cause.contains(loss)) => {
                EngineError::Corrupt { folder, cause }
            }
            other => other,
        })
    }

    fn reopen(&self) -> Result<DB> {
        let dir = &self.path;
        let options = Options {
            block_cache_bytes: CACHE_BYTES,
            ..Options::default()
        };
        let written = self.db.latest_sequence_number();
        format::check(dir)?;
        self.check_table_sizes()?;
        manifest::check(dir)?;
        wal::check(dir, || oldest_needed_log(dir, &options))?;
        // Direct reads bypass the kernel's cache, which can hide damage on the disk. Some file systems refuse them.
        let opened = match self.open_second_instance(&options, true) {
            Err(error) if is_unsupported(&error) => self.open_second_instance(&options, false),
            other => other,
        };
        let db = opened.map_err(|error| classify(dir, DURING, &error))?;
        // A start cannot distinguish a truncated log from a power loss, but this process knows what it wrote.
        let found = db.latest_sequence_number();
        if found < written {
            return Err(EngineError::Corrupt {
                folder: dir.clone(),
                cause: format!("its files lack the last {} operations", written - found),
            });
        }
        Ok(db)
    }

    /// Checks that each table file exists with its full size. Opening a large database looks at only some of them.
    fn check_table_sizes(&self) -> Result<()> {
        let tables = self
            .db
            .live_files()
            .map_err(|error| classify(&self.path, DURING, &error))?;
        for table in tables {
            let name = table.name.trim_start_matches('/');
            let cause = match self.path.join(name).metadata() {
                Ok(found) if found.len() == table.size as u64 => continue,
                Ok(found) => format!("{name} has {} bytes instead of {}", found.len(), table.size),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => format!("{name} is missing"),
                Err(error) => return Err(EngineError::from_io(&self.path, DURING, &error)),
            };
            let folder = self.path.clone();
            return Err(EngineError::Corrupt { folder, cause });
        }
        Ok(())
    }

    fn open_second_instance(&self, options: &Options, direct_reads: bool) -> Result<DB, rocksdb::Error> {
        let mut native = options.database();
        native.create_if_missing(false);
        native.set_use_direct_reads(direct_reads);
        native.set_max_file_opening_threads(1);
        DB::open_cf_descriptors_read_only(&native, &self.path, options.families(), false)
    }

    /// Reads about `bytes` of keys and values, and returns the next position.
    fn read_records(&self, db: &DB, from: &RereadCursor, bytes: usize) -> Result<RereadCursor> {
        let failed = |error| classify(&self.path, DURING, &error);
        let mut bytes_read = 0;
        let mut position = from.clone();
        for (index, family) in Family::ALL.into_iter().enumerate().skip(from.family) {
            let mut options = ReadOptions::default();
            options.fill_cache(false);
            options.set_readahead_size(READAHEAD_BYTES);
            let mut iterator = db.raw_iterator_cf_opt(self.handle_in(db, family)?, options);
            if position.last_key.is_none() {
                iterator.seek_to_last();
                iterator.status().map_err(failed)?;
                position.last_key = iterator.key().map(<[u8]>::to_vec);
            }
            iterator.seek(&position.key);
            while let Some((key, value)) = iterator.item()
                && Some(key) <= position.last_key.as_deref()
            {
                if bytes_read > bytes {
                    return Ok(RereadCursor {
                        family: index,
                        key: key.to_vec(),
                        last_key: position.last_key,
                    });
                }
                bytes_read += key.len() + value.len();
                iterator.next();
            }
            iterator.status().map_err(failed)?;
            position = RereadCursor::default();
        }
        Ok(RereadCursor::default())
    }
}

fn is_unsupported(error: &rocksdb::Error) -> bool {
    error.kind() == ErrorKind::NotSupported || error.as_ref().contains("Invalid argument")
}

#[cfg(test)]
mod tests;
