//! The `FORMAT` file records a data directory's format version as text, and is locked while the directory is in use.
//!
//! It can be read before the database is opened. RocksDB has its own lock, but takes it only after we have inspected
//! the directory. The cluster and replica ids are stored by the replica, not here.
//!
//! Invariants: `FORMAT` is written atomically and is durable before the database is created. A directory with table
//! files or a write-ahead log must have both `FORMAT` and `CURRENT`. If either is missing, opening fails, because
//! starting empty would forget the replica's votes.
// This module needs direct file access, which clippy bans by default in this crate.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use crate::error::{EngineError, Result};

/// The newest format that this release reads and writes. Raise it if an older release could misread the data.
pub const FORMAT_VERSION: u64 = 1;

pub(super) const FILE: &str = "FORMAT";
const TITLE: &str = "palyra data folder";

/// A lock on a data directory, released on drop.
#[derive(Debug)]
pub(super) struct Lock {
    file: File,
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing is not enough: a child that another thread is starting shares the lock until it calls `exec`.
        let _ = self.file.unlock();
    }
}

/// Creates the data directory `dir` if necessary, checks its format and locks it exclusively.
pub(super) fn prepare(dir: &Path) -> Result<Lock> {
    // Restrict access to the owner, because the state holds permissions and sealed secrets.
    let create = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    create.map_err(|error| EngineError::from_io(dir, "creating the data directory", &error))?;
    lock(dir, true)
}

/// Checks and locks an existing data directory. Without `writes`, it writes nothing and takes a shared lock.
pub(super) fn lock(dir: &Path, writes: bool) -> Result<Lock> {
    let io = |during| move |error: std::io::Error| EngineError::from_io(dir, during, &error);
    let data = holds_data(dir).map_err(io("listing the data directory"))?;
    for needed in [FILE, "CURRENT"] {
        if data && !dir.join(needed).exists() {
            return Err(damaged(
                dir,
                &format!("it holds data, but the file `{needed}` is missing"),
            ));
        }
    }
    if writes && !dir.join(FILE).exists() {
        mark(dir)?;
    }
    let read = io("reading the file FORMAT");
    // Open for writing too, because NFS grants an exclusive lock only on a writable file.
    let open = File::options().read(true).write(writes).open(dir.join(FILE));
    let file = open.map_err(read)?;
    let locked = if writes {
        file.try_lock()
    } else {
        file.try_lock_shared()
    };
    match locked {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            return Err(EngineError::Locked {
                folder: dir.to_owned(),
            });
        }
        Err(TryLockError::Error(error)) => {
            return Err(EngineError::NoLocks {
                folder: dir.to_owned(),
                cause: error.to_string(),
            });
        }
    }
    let mut lock = Lock { file };
    let mut text = String::new();
    lock.file.read_to_string(&mut text).map_err(read)?;
    accept(dir, &text)?;
    Ok(lock)
}

/// Checks the format of a directory that this process has locked already.
pub(super) fn check(dir: &Path) -> Result<()> {
    let text = fs::read_to_string(dir.join(FILE))
        .map_err(|error| EngineError::from_io(dir, "reading the file FORMAT", &error))?;
    accept(dir, &text)
}

fn accept(dir: &Path, text: &str) -> Result<()> {
    let found = text
        .strip_prefix(TITLE)
        .and_then(|rest| rest.trim().strip_prefix("format "));
    match found.and_then(|number| number.trim().parse::<u64>().ok()) {
        Some(found) if found > FORMAT_VERSION => Err(EngineError::Future {
            folder: dir.to_owned(),
            found,
            known: FORMAT_VERSION,
        }),
        Some(_) => Ok(()),
        None => Err(damaged(
            dir,
            "the file `FORMAT` does not say which format the directory has",
        )),
    }
}

/// Writes the `FORMAT` file with this release's format version.
pub(super) fn mark(dir: &Path) -> Result<()> {
    create_file(dir).map_err(|error| EngineError::from_io(dir, "writing the file FORMAT", &error))
}

fn create_file(dir: &Path) -> std::io::Result<()> {
    let unfinished = dir.join("FORMAT.tmp");
    let mut file = File::create(&unfinished)?;
    write!(file, "{TITLE}\nformat {FORMAT_VERSION}\n")?;
    file.sync_all()?;
    fs::rename(&unfinished, dir.join(FILE))?;
    File::open(dir)?.sync_all()
}

fn holds_data(dir: &Path) -> std::io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        if entry?
            .path()
            .extension()
            .is_some_and(|end| end == "sst" || end == "log")
        {
            return Ok(true);
        }
    }
    Ok(false)
}

fn damaged(dir: &Path, cause: &str) -> EngineError {
    EngineError::Corrupt {
        folder: dir.to_owned(),
        cause: cause.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn lock_is_released_although_a_copy_of_its_descriptor_is_open() {
        let dir = tempfile::tempdir().unwrap();
        let lock = prepare(dir.path()).unwrap();
        let _inherited = lock.file.try_clone().unwrap();
        assert!(matches!(prepare(dir.path()), Err(EngineError::Locked { .. })));
        drop(lock);
        prepare(dir.path()).unwrap();
    }
}
