//! What a backup says of itself in the clear. It names no node, operator or secret.

use serde::{Deserialize, Serialize};

/// The head of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// 32 random bytes in hexadecimal, which give each file a key of its own.
    pub salt: String,
    /// The cluster.
    pub cluster_id: String,
    /// The last log entry that the state reflects.
    pub index: u64,
    /// When it was taken, in the log's time.
    pub taken_at_ms: u64,
    /// The state's hash, as `palyra cluster status -o wide` shows it.
    pub state_hash: String,
    /// The cluster's feature level.
    pub feature_level: u32,
    /// The release that wrote it.
    pub version: String,
    /// The KEK that opens it.
    pub kek_id: String,
    /// The root that signed it, PEM.
    pub root: String,
    /// What the state holds.
    pub contents: Contents,
    /// The files of the database, in the order of their bytes.
    pub parts: Vec<Part>,
}

/// The numbers of records in a state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// Trusted devices.
    pub devices: u64,
    /// Revoked and removed devices.
    pub revoked_devices: u64,
    /// Operators.
    pub operators: u64,
    /// Secrets.
    pub secrets: u64,
    /// Jobs, open and ended.
    pub jobs: u64,
    /// Rows of the journal.
    pub journal_rows: u64,
}

/// One file of the database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Its name, without a folder.
    pub name: String,
    /// Its bytes.
    pub size: u64,
}
