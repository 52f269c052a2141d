//! The interface to the store of the log archive, and the leader's [`Progress`] in filling it.
//!
//! Progress is never written to the log, because each such entry would have to be archived in turn.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use palyra_pki::Keyring;
use palyra_platform::Instant;
use palyra_state::backup::Schedule;
use tokio::sync::watch;

use crate::base::sync::Mutex;

/// The version of each file, by name. A version is a text that changes whenever the file is written.
pub type Versions = BTreeMap<String, String>;

/// A version of a backup that this replica has written or verified.
#[derive(Clone, Debug)]
pub struct KnownBackup {
    /// The file's name.
    pub name: String,
    /// See [`Versions`].
    pub version: String,
    /// The id of the key that a restore needs. `None` if the file is unusable.
    pub kek_id: Option<String>,
}

/// A directory or a bucket, as this replica reaches it. Each error is a message for the operator.
pub trait ArchiveStore: Send + Sync {
    /// Returns the files whose names start with `prefix` and sort after `after`.
    fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> BoxFuture<'a, Result<Versions, String>>;

    /// Stores a file durably, and returns its version. The file appears whole or not at all.
    fn write<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, Result<String, String>>;

    /// Returns the bytes of a segment.
    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, String>>;

    /// Reads a backup, and returns the id of its key. Returns `None` if it does not match its signature.
    fn verify_backup<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<String>, String>>;

    /// Whether this replica finds the file. False if it cannot look.
    fn has<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool>;

    /// Whether the store is on the same file system as this replica's data.
    fn is_on_own_disk(&self) -> BoxFuture<'_, bool>;
}

/// Returns the store of a schedule, without contacting it.
pub type OpenArchive =
    Box<dyn Fn(&Schedule, &Keyring) -> Result<Arc<dyn ArchiveStore>, String> + Send + Sync>;

/// How far this leader has archived the log under the present schedule.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    /// The schedule that the other fields are about.
    pub(crate) schedule: Option<Schedule>,
    /// A restore from the store reaches this index.
    pub(crate) stored: u64,
    /// The value of `stored` at the last check of the store, from which endings are confirmed.
    pub(crate) checked: u64,
    /// The log time of the last listing that found the archive complete.
    pub(crate) listed_at_ms: u64,
    /// Why the directory did not count as shared at the last check.
    pub(crate) not_shared: Option<String>,
    pub(crate) is_on_own_disk: bool,
    /// The id of the key of the store's newest backup.
    pub(crate) backup_kek_id: String,
    /// When the archive last had every applied entry, or else when this leader began.
    pub(crate) caught_up_at: Option<Instant>,
    /// Why the last attempt failed.
    pub(crate) failure: Option<String>,
    /// Whether the archive can continue only after a new backup.
    pub(crate) needs_backup: bool,
}

/// The outcome of the leader's last pass over the blobs.
#[derive(Clone, Debug, Default)]
pub struct BlobCopies {
    /// The number of the cluster's blobs whose copies were read back, and have not changed since.
    pub copied: u64,
    /// [`palyra_state::blobs::Totals::added`] when the pass began. It does not know the later blobs.
    pub added: u64,
    /// Why some blobs were not copied.
    pub failure: Option<String>,
}

/// A replica's in-memory state for the archive.
#[derive(Default)]
pub(crate) struct Archive {
    pub(crate) open: OnceLock<OpenArchive>,
    pub(crate) progress: watch::Sender<Progress>,
    /// The highest index that a caller has waited for.
    pub(crate) wanted: watch::Sender<u64>,
    /// The backup that this replica has just stored, until the archiver has seen it.
    pub(crate) new_backup: Mutex<Option<KnownBackup>>,
    pub(crate) blobs: Mutex<BlobCopies>,
}
