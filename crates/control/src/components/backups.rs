//! The seam to the writer of backups, which has the files that the control plane has not.

use palyra_pki::Keyring;
use palyra_proto::backup::v1::SaveBackupResponse;
use palyra_replica::Replica;

use crate::base::caller::Answers;
use crate::base::error::Error;

/// Begins a backup of a replica's present state.
pub type BackupWriter =
    Box<dyn Fn(Replica, Keyring) -> Result<Answers<SaveBackupResponse>, Error> + Send + Sync>;
