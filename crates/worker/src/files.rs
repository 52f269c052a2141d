//! Wraps `palyra_host::files` for the node's data directory, and converts its errors.

use std::fs::File;
use std::path::Path;

use palyra_host::files::{self, Folder, Mode};

use crate::{Error, Result};

/// Durably creates a directory and its parents, with mode 0700.
pub fn make_dir(dir: &Path) -> Result<()> {
    files::make_dir(dir, 0o700, Folder::Data).map_err(|error| Error::io("make", dir, &error))
}

/// Replaces a file, so that after a crash either the old or the new one is there.
pub fn write_atomic(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    files::replace(path, bytes, Mode::from_bits(mode), Folder::Data)
        .map_err(|error| Error::io("write", path, &error))
}

/// Opens a file for appending. A new file gets mode 0600.
pub fn open_append(path: &Path) -> Result<File> {
    files::open_append(path, Folder::Data).map_err(|error| Error::io("open", path, &error))
}

/// Syncs the directory that contains `path`.
pub fn sync_parent(path: &Path) -> Result<()> {
    files::sync_parent(path).map_err(|error| Error::io("sync", files::folder_of(path), &error))
}
