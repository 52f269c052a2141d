//! The marker file that remembers damage in the database across restarts.
//!
//! The self-check and backups set it. The self-check removes it once the whole database was reread without error.

use std::path::Path;

use crate::data_dir::files;

const MARKER: &str = "damaged";

/// Whether damage was found in the database of the data directory `dir`.
pub(crate) fn is_marked(dir: &Path) -> bool {
    dir.join(MARKER).exists()
}

/// Sets or removes the marker. A failure is only logged, because rereading finds the damage again.
pub(crate) fn set_marked(dir: &Path, is_damaged: bool) {
    if is_marked(dir) == is_damaged {
        return;
    }
    let path = dir.join(MARKER);
    let changed = if is_damaged {
        files::replace(&path, b"", 0o600)
    } else {
        files::remove(&path)
    };
    if let Err(error) = changed {
        tracing::warn!(%error, "cannot record whether the database is damaged");
    }
}
