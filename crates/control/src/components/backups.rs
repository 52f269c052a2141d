//! The interface to the server's backup code, which has the files and sockets that the control plane lacks.

use futures::future::BoxFuture;
use palyra_pki::Keyring;
use palyra_proto::backup::v1::SaveBackupResponse;
use palyra_replica::Replica;
use palyra_state::backup::Schedule;

use crate::base::caller::Answers;
use crate::base::error::Error;

/// Writes backups and checks their targets on this replica's machine.
pub trait BackupWriter: Send + Sync {
    /// Checks that this replica's disk has room for a backup. Fails with [`Refusal::Disk`](crate::Refusal::Disk).
    fn check_room(&self) -> Result<(), Error>;

    /// Starts a backup of the replica's current state. May fail with [`Error::Busy`].
    fn write(&self, replica: Replica, keys: Keyring) -> Result<Answers<SaveBackupResponse>, Error>;

    /// Validates a schedule's target without contacting it. The error says what is wrong.
    fn check_target(&self, schedule: &Schedule, keys: &Keyring) -> Result<(), String>;

    /// Writes a small file to a schedule's target and deletes it. Takes at most [`PROBE_LIMIT`].
    fn probe(&self, schedule: Schedule, keys: Keyring) -> BoxFuture<'static, Result<(), String>>;

    /// Whether the KEK comes from the configured `kek.command`. If so, it survives the cluster without being exported.
    fn has_kek_command(&self) -> bool;
}

/// The time limit of [`BackupWriter::probe`]. A store may need several seconds for the first write to a bucket.
pub const PROBE_LIMIT: std::time::Duration = std::time::Duration::from_secs(20);
