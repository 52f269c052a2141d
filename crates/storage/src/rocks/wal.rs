//! Validates the write-ahead log before RocksDB replays it, to catch damage that RocksDB would ignore or hang on.
//!
//! `TolerateCorruptedTailRecords` should tolerate only a torn last record. With one damaged byte, RocksDB 11.8.1 has
//! three other outcomes, and the first two silently lose synced batches: a damaged length in the last block looks like
//! a torn record although valid ones follow; a type byte changed to a recycled log's type stops the replay there; the
//! same change later in the log causes an endless loop. RocksDB also skips a zeroed range that ends at a record
//! boundary. This check costs a second read of the log at startup, which `max_wal_bytes` bounds.
//!
//! It never repairs or writes anything, so the damage remains for investigation.
//!
//! It checks that every fragment before the torn end has a valid checksum and order, that nothing valid follows a torn
//! fragment, and that sequence numbers have no gap, even between files. It cannot detect that the newest file was cut
//! short or lost.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::fragments::{self, Bad, damaged};
use crate::error::{EngineError, Result};

/// Checks all log files in `dir`, oldest first. A directory without log files passes.
///
/// `oldest_needed` returns the number of the oldest file that recovery needs. It is called only if records are missing
/// between two files. Such a gap is damage unless the older file is obsolete: RocksDB deletes obsolete files from
/// several threads, so a killed process can leave any of them behind.
pub(super) fn check(dir: &Path, oldest_needed: impl FnOnce() -> Result<u64>) -> Result<()> {
    let mut oldest_needed = Some(oldest_needed);
    let io = |error: io::Error| EngineError::from_io(dir, "reading the write-ahead log", &error);
    let mut log = Log::default();
    let mut previous = 0;
    for (number, path) in files(dir).map_err(io)? {
        let read = |log: &mut Log| log.file(&mut File::open(&path)?);
        let mut result = read(&mut log);
        if matches!(result, Err(Bad::Missing(_)))
            && let Some(ask) = oldest_needed.take()
            && previous < ask()?
        {
            log = Log::default();
            result = read(&mut log);
        }
        match result {
            Ok(()) => previous = number,
            Err(Bad::Io(error)) => return Err(io(error)),
            Err(Bad::Damaged(what) | Bad::Missing(what)) => {
                let cause = format!("write-ahead log {number:06}.log: {what}");
                return Err(EngineError::Corrupt {
                    folder: dir.to_owned(),
                    cause,
                });
            }
        }
    }
    Ok(())
}

/// Lists the numbers and paths of the log files, oldest first.
pub(super) fn files(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let number = path
            .file_stem()
            .and_then(|stem| stem.to_str())
            .and_then(|stem| stem.parse::<u64>().ok());
        if let (Some(number), true) = (
            number,
            path.extension().is_some_and(|extension| extension == "log"),
        ) {
            files.push((number, path));
        }
    }
    files.sort();
    Ok(files)
}

/// The checker's state, carried across all log files.
#[derive(Default)]
struct Log {
    /// The highest sequence number that the next record may start with.
    next: Option<u64>,
    /// Whether a record was read from the current file.
    begun: bool,
}

impl Log {
    fn file(&mut self, file: &mut impl Read) -> Result<(), Bad> {
        self.begun = false;
        fragments::check(file, &mut |head, place| self.sequence(head, place))
    }

    fn sequence(&mut self, head: &[u8], place: u64) -> Result<(), Bad> {
        let [s0, s1, s2, s3, s4, s5, s6, s7, c0, c1, c2, c3] = *head else {
            return damaged(place, "a record without a header");
        };
        let first = u64::from_le_bytes([s0, s1, s2, s3, s4, s5, s6, s7]);
        let end = first.saturating_add(u64::from(u32::from_le_bytes([c0, c1, c2, c3])));
        let begun = std::mem::replace(&mut self.begun, true);
        if let Some(next) = self.next.filter(|next| first > *next) {
            let what = format!(
                "operations {next} to {} are missing before byte {place}",
                first - 1
            );
            return Err(if begun {
                Bad::Damaged(what)
            } else {
                Bad::Missing(what)
            });
        }
        self.next = Some(self.next.unwrap_or(0).max(end));
        Ok(())
    }
}

#[cfg(test)]
mod tests;
