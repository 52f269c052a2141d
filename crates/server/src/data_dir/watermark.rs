//! Stores the log index of the last clean shutdown outside the database. This detects that `db/` was replaced by an
//! older copy, even if no other replica is reachable.
//!
//! The index is durable in the database before it is written here.

use std::path::{Path, PathBuf};

use palyra_pki::layout;

use crate::base::exit::{Code, Failure};
use crate::data_dir::files;

/// Fails if the database is older than the log index saved at the last shutdown. With `restored`, clears that index
/// instead.
pub(crate) fn check(dir: &Path, applied: u64, restored: bool) -> Result<(), Failure> {
    let path = dir.join(layout::STARTED);
    // The file is empty before the first shutdown, and in data directories from the first release.
    let had: u64 = String::from_utf8_lossy(&files::read(&path)?)
        .trim()
        .parse()
        .unwrap_or(0);
    if applied >= had {
        return Ok(());
    }
    if restored {
        return Ok(files::replace(&path, b"", 0o600)?);
    }
    let message = format!(
        "{} is an old copy: it ends at log index {applied}, but this replica had reached {had} when it stopped; put \
         its newest database back, or run `palyra cluster replace NAME`",
        dir.join(layout::DB).display()
    );
    Err(Failure::new(Code::Outdated, message))
}

/// Saves the applied log index at shutdown. If that fails, the older index remains, and is still a valid lower bound.
pub(crate) async fn raise(dir: PathBuf, applied: u64) {
    let write = move || {
        files::replace(
            &dir.join(layout::STARTED),
            format!("{applied}\n").as_bytes(),
            0o600,
        )
    };
    if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
        tracing::warn!(%error, "cannot record the log index at shutdown");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn database_older_than_the_last_shutdown_is_rejected_unless_marked_as_restored() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        files::mark_started(dir).unwrap();
        check(dir, 0, false).unwrap();
        raise(dir.to_owned(), 70).await;
        assert_eq!(std::fs::read(dir.join("started")).unwrap(), b"70\n");
        check(dir, 70, false).unwrap();
        assert!(
            check(dir, 69, false)
                .unwrap_err()
                .to_string()
                .starts_with("E9116")
        );
        check(dir, 69, true).unwrap();
        check(dir, 69, false).unwrap();
    }
}
