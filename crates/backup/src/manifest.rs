//! The [`Manifest`] is a backup's unencrypted metadata. It names no node, operator or secret.

use serde::{Deserialize, Serialize};

/// The unencrypted metadata at the start of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// 32 random bytes in hexadecimal, so that each backup file has a different encryption key.
    pub salt: String,
    /// The id of the backed-up cluster.
    pub cluster_id: String,
    /// The index of the last log entry included in the state.
    pub index: u64,
    /// When the backup was taken, in Unix milliseconds of log time.
    pub taken_at_ms: u64,
    /// The state's hash, as `palyra cluster status -o wide` shows it.
    pub state_hash: String,
    /// The cluster's feature level.
    pub feature_level: u32,
    /// The version of the release that wrote the backup.
    pub version: String,
    /// The id of the key encryption key (KEK) needed to decrypt the backup.
    pub kek_id: String,
    /// The certificate of the root CA that signed the backup, as PEM.
    pub root: String,
    /// Record counts of the backed-up state.
    pub contents: Contents,
    /// The database files, in the order in which the backup stores them.
    pub parts: Vec<Part>,
    /// The kind of the file's content.
    #[serde(default, skip_serializing_if = "Kind::is_state")]
    pub kind: Kind,
}

impl Manifest {
    /// Returns the manifest with a new salt. Every file needs its own.
    #[must_use]
    pub fn with_salt(mut self, fill_random: &mut dyn FnMut(&mut [u8])) -> Manifest {
        let mut salt = [0; 32];
        fill_random(&mut salt);
        self.salt = hex::encode(salt);
        self
    }
}

/// The content of a file in the backup format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A backup of the state.
    #[default]
    State,
    /// A segment of the log archive. [`Manifest::index`] is that of its last entry.
    Log {
        /// The index of the first entry.
        first: u64,
    },
    /// The bytes of one blob.
    Blob,
}

impl Kind {
    /// Whether the file is a backup of the state.
    #[must_use]
    pub fn is_state(&self) -> bool {
        *self == Kind::State
    }
}

/// The numbers of records in a state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// The number of trusted devices.
    pub devices: u64,
    /// The number of revoked and removed devices.
    pub revoked_devices: u64,
    /// The number of operators.
    pub operators: u64,
    /// The number of secrets.
    pub secrets: u64,
    /// The number of jobs, finished or not.
    pub jobs: u64,
    /// The number of journal rows.
    pub journal_rows: u64,
    /// The number of records of blobs. A backup does not contain their bytes.
    #[serde(default)]
    pub blob_records: u64,
    /// The size of those blobs, in bytes.
    #[serde(default)]
    pub blob_bytes: u64,
}

/// One file of the database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The file's name, without a directory.
    pub name: String,
    /// The file's size in bytes.
    pub size: u64,
}
