//! Checks and precautions before a command creates a cluster or reads a key.

use std::fs;
use std::path::Path;

use palyra_client::Class;
use palyra_client::context::Contexts;
use palyra_pki::layout;

use crate::shared::failure::{Failure, Result};

/// The directory that ext4 creates in the root of every file system.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// Fails unless `data_dir` is missing or empty.
pub(crate) fn refuse_existing(data_dir: &Path) -> Result {
    let stranger = match fs::read_dir(data_dir) {
        // A new file system may already contain `lost+found`.
        Ok(entries) => entries
            .flatten()
            .map(|entry| entry.file_name())
            .find(|name| name != LOST_AND_FOUND),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => return Err(Failure::file("read", data_dir, &error)),
    };
    let Some(stranger) = stranger else {
        return Ok(());
    };
    let folder = data_dir.display();
    let what = if data_dir.join(layout::CONFIG).exists() {
        "is already a replica's data directory".to_owned()
    } else {
        format!("is not empty (it contains {})", stranger.display())
    };
    Err(Failure::local(
        Class::Conflict,
        format!("{folder} {what}; nothing was changed"),
        "choose another directory: --data-dir DIR",
    ))
}

/// Fails if a context called `name` exists.
pub(crate) fn refuse_context(home: &Path, name: &str) -> Result {
    if !Contexts::load(home)?.contexts.contains_key(name) {
        return Ok(());
    }
    let message = format!("context {name:?} already exists; nothing was created");
    let next = format!("choose another name: --context NAME, or remove it: palyra context rm {name}");
    Err(Failure::local(Class::Conflict, message, next))
}

/// Disables core dumps, so that secrets that this process reads cannot end up in one.
pub(crate) fn forbid_core_dumps() {
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_dumpable(false);
}
