//! [`EngineError`] describes storage failures. Its messages name the directory, the cause and the next step.
//!
//! Retrying in the same process fixes none of them. Only after [`EngineError::TooLarge`] is nothing affected.

#[cfg(feature = "rocks")]
use std::path::Path;
use std::path::PathBuf;

/// The result type of engine operations.
pub type Result<T, E = EngineError> = std::result::Result<T, E>;

/// The error returned by a storage engine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The operating system failed a read, a write or a sync.
    #[error(
        "{}: {during} failed: {cause}; check the disk (`dmesg`, `smartctl -a`) and the directory's \
         permissions, then start this replica again",
        .folder.display()
    )]
    Io {
        /// The data directory.
        folder: PathBuf,
        /// The operation that failed.
        during: &'static str,
        /// The operating system's error message.
        cause: String,
    },
    /// The data is corrupt. Using it could lose acknowledged writes.
    #[error(
        "{}: the data is damaged: {cause}; do not repair it by hand: move the directory aside. If the \
         other replicas have a majority, remove this one and let it join again with an empty directory \
         (`palyrad join`); otherwise see `palyra cluster recover --help`",
        .folder.display()
    )]
    Corrupt {
        /// The data directory.
        folder: PathBuf,
        /// A description of the corruption.
        cause: String,
    },
    /// No space is left on the device.
    #[error(
        "{}: {during} failed: no space is left on the device; free some (`df -h {}`, and `df -i` for \
         inodes), then start this replica again",
        .folder.display(), .folder.display()
    )]
    Full {
        /// The data directory.
        folder: PathBuf,
        /// The operation that failed.
        during: &'static str,
    },
    /// An earlier write or sync failed, so this process must not use the directory any more.
    #[error("{}: closed after an earlier failure ({cause}); restart this replica", .folder.display())]
    Poisoned {
        /// The data directory.
        folder: PathBuf,
        /// The first failure.
        cause: String,
    },
    /// Another process has the data directory open.
    #[error(
        "{}: another process has this directory open; each replica needs its own: stop the other one \
         (`fuser {}/FORMAT` names it), or give this one another data_dir",
        .folder.display(), .folder.display()
    )]
    Locked {
        /// The data directory.
        folder: PathBuf,
    },
    /// The file system does not support locks, so two processes could write to the directory.
    #[error(
        "{}: the file system has no locks ({cause}); mount it with locks (NFS: version 4, or with the lock service), \
         or use a disk of this machine",
        .folder.display()
    )]
    NoLocks {
        /// The data directory.
        folder: PathBuf,
        /// The operating system's error message.
        cause: String,
    },
    /// A newer release wrote the data directory.
    #[error(
        "{}: the data has format {found}, this release knows formats up to {known}; start the \
         release that wrote it, or a later one",
        .folder.display()
    )]
    Future {
        /// The data directory.
        folder: PathBuf,
        /// The directory's format version.
        found: u64,
        /// The newest format that this release reads and writes.
        known: u64,
    },
    /// The batch exceeds [`crate::MAX_BATCH_BYTES`]. Nothing was written and the engine is still usable.
    #[error("a batch of {bytes} bytes is over the limit of {limit} bytes; split it")]
    TooLarge {
        /// The size of the batch, keys and values.
        bytes: usize,
        /// The maximum batch size in bytes.
        limit: usize,
    },
}

/// Operating system errors that persist until an operator fixes the directory.
const LASTING: [&str; 5] = [
    "Permission denied",
    "Operation not permitted",
    "Read-only file system",
    "Not a directory",
    "No such file or directory",
];

impl EngineError {
    /// Whether the error may be temporary, so that a restart can succeed with the same configuration and data.
    pub fn may_pass(&self) -> bool {
        match self {
            EngineError::Full { .. } | EngineError::Locked { .. } | EngineError::Poisoned { .. } => true,
            EngineError::Io { cause, .. } => !LASTING.iter().any(|text| cause.contains(text)),
            EngineError::Corrupt { .. }
            | EngineError::NoLocks { .. }
            | EngineError::Future { .. }
            | EngineError::TooLarge { .. } => false,
        }
    }
}

#[cfg(feature = "rocks")]
impl EngineError {
    /// Converts an I/O error, distinguishing a full disk from other failures.
    pub(crate) fn from_io(folder: &Path, during: &'static str, error: &std::io::Error) -> Self {
        let folder = folder.to_owned();
        match error.kind() {
            std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
                EngineError::Full { folder, during }
            }
            _ => EngineError::Io {
                folder,
                during,
                cause: error.to_string(),
            },
        }
    }
}
