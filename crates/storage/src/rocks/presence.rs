//! [`Presence`] detects that the files of an open database were deleted, moved or replaced.
//!
//! Writes and syncs of a deleted file succeed, so RocksDB would go on reporting data as durable that no start can find.
//! While the directory is unchanged, the check costs two `stat` calls.
#![allow(clippy::disallowed_methods)]

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::PoisonError;
use std::time::SystemTime;
use std::{fs, io};

use super::{Database, classify, format, wal};
use crate::engine::Family;
use crate::error::{EngineError, Result};

/// The last known state of a database's directory.
pub(super) struct Presence {
    /// The file `FORMAT`. It distinguishes the directory from a copy at the same path.
    format: KnownFile,
    /// The directory's inode and modification time when it was last listed.
    listed: Option<(u64, SystemTime)>,
    manifest: Option<KnownFile>,
    /// The newest write-ahead log that was seen, with its number.
    newest_log: Option<(u64, KnownFile)>,
}

/// A file, as opposed to a copy that has taken its name.
struct KnownFile {
    path: PathBuf,
    inode: u64,
}

impl KnownFile {
    fn at(path: PathBuf) -> io::Result<KnownFile> {
        let inode = fs::metadata(&path)?.ino();
        Ok(KnownFile { path, inode })
    }

    fn is_in_place(&self) -> io::Result<bool> {
        Ok(fs::metadata(&self.path)?.ino() == self.inode)
    }
}

fn current_manifest(dir: &Path) -> Option<KnownFile> {
    let name = fs::read_to_string(dir.join("CURRENT")).ok()?;
    KnownFile::at(dir.join(name.trim_end())).ok()
}

fn newest_log(dir: &Path) -> io::Result<Option<(u64, KnownFile)>> {
    let newest = wal::files(dir)?.pop();
    Ok(newest.and_then(|(number, path)| Some((number, KnownFile::at(path).ok()?))))
}

/// The result of a check.
enum Found {
    Everything,
    /// The write-ahead log that RocksDB appends to was deleted or replaced.
    LogDeleted,
    /// The path leads to no database, or to another one.
    DatabaseGone,
}

impl Presence {
    pub(super) fn of(dir: &Path) -> io::Result<Presence> {
        Ok(Presence {
            format: KnownFile::at(dir.join(format::FILE))?,
            listed: None,
            manifest: current_manifest(dir),
            newest_log: newest_log(dir)?,
        })
    }

    fn check(&mut self, dir: &Path) -> io::Result<Found> {
        let metadata = fs::metadata(dir)?;
        let version = Some((metadata.ino(), metadata.modified()?));
        // Modification times are coarse, so a deletion just after the last listing need not change them.
        let known_log = self.newest_log.as_ref();
        let has_log = known_log.is_some_and(|(_, log)| log.is_in_place().unwrap_or(false));
        if version == self.listed && has_log {
            return Ok(Found::Everything);
        }
        // A missing manifest may have a successor. One with another inode is a copy, to which RocksDB does not append.
        let manifest = self.manifest.as_ref().map(KnownFile::is_in_place);
        if !self.format.is_in_place()? || matches!(manifest, Some(Ok(false))) {
            return Ok(Found::DatabaseGone);
        }
        let known_number = known_log.map(|(number, _)| *number);
        match newest_log(dir)? {
            Some((number, log)) if Some(number) > known_number => self.newest_log = Some((number, log)),
            _ if has_log => {}
            _ => return Ok(Found::LogDeleted),
        }
        self.manifest = current_manifest(dir).or(self.manifest.take());
        self.listed = version;
        Ok(Found::Everything)
    }
}

impl Database {
    /// Fails if the database is not at its path any more. If only the write-ahead log was deleted, its content is still
    /// in memory, and is saved to table files.
    pub(super) fn ensure_present(&self) -> Result<()> {
        let Some(presence) = self.presence.get() else {
            return Ok(());
        };
        // The lock is held during a flush, so that no sync takes the flush's new log file for proof of durability.
        let mut presence = presence.lock().unwrap_or_else(PoisonError::into_inner);
        let found = match presence.check(&self.path) {
            Ok(found) => found,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Found::DatabaseGone,
            // A lack of permissions or of file descriptors is no evidence of a loss. Rereading reports it.
            Err(_) => return Ok(()),
        };
        match found {
            Found::Everything => Ok(()),
            Found::LogDeleted => self.replace_deleted_log(),
            Found::DatabaseGone => Err(EngineError::Corrupt {
                folder: self.path.clone(),
                cause: "the database was deleted, moved or replaced while it was open".to_owned(),
            }),
        }
    }

    fn replace_deleted_log(&self) -> Result<()> {
        tracing::warn!(
            folder = %self.path.display(),
            "the write-ahead log was deleted; saving its content from memory. Files named *.log there hold data"
        );
        for family in Family::ALL {
            self.db
                .flush_cf(self.handle(family)?)
                .map_err(|error| self.poison(classify(&self.path, "flush", &error)))?;
        }
        Ok(())
    }
}
