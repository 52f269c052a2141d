//! The protocol between `palyra` and `palyrad offline`, which opens the database: one JSON line each way. After
//! [`Request::Restore`], the bytes of the backup follow on standard input, unless it is in a store.
//!
//! Both programs come from the same release, so this format need not stay compatible.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::manifest::Contents;

/// A request to `palyrad offline`. It does not implement `Debug`, because it may hold a KEK.
#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Creates a cluster from a backup. The response is [`Restored`].
    Restore {
        /// The backup's file name, for messages and the restore record.
        file: PathBuf,
        /// The text of the key file.
        kek: String,
        /// The settings of the new cluster.
        target: Target,
        /// The stores to read.
        sources: Sources,
    },
    /// Inspects data directories. The response is [`Survey`].
    Survey(Vec<PathBuf>),
    /// Creates a cluster from the most up-to-date data directory, if the survey is still accurate. The response is
    /// [`Restored`]. The optional key file text supplies keys that the directories lack.
    Recover(Survey, Target, Option<String>, Sources),
    /// Runs the value of `--kek-command` as a replica will. The response is [`KekOutput`].
    KekCommand {
        /// The command as the user typed it.
        line: String,
        /// The future data directory, in which the command runs. It need not exist.
        dir: PathBuf,
    },
}

/// The stores that a restore or recovery reads. Each is an absolute path or an `s3://` URL.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Sources {
    /// `None` if standard input has the backup.
    pub backup: Option<StoredBackup>,
    /// The store with the log archive.
    pub log: Option<String>,
    /// The store that may have copies of blobs.
    pub blobs: Option<String>,
    /// The time of the last entry to replay, in Unix milliseconds.
    pub until_ms: Option<u64>,
    /// The access to the buckets.
    pub s3: S3Access,
}

/// A backup that `palyrad` reads by itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoredBackup {
    /// The store.
    pub store: String,
    /// The file's name. `None` selects the newest scheduled backup.
    pub name: Option<String>,
}

/// The address of an S3 service and its keys. It does not implement `Debug`, because it holds secrets.
#[derive(Clone, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields have the names of the options")]
pub struct S3Access {
    pub endpoint: String,
    pub region: String,
    pub virtual_host: bool,
    pub access_key: String,
    pub secret_key: String,
    pub session_token: String,
    pub ca: String,
}

/// The result of replaying a log archive.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Replay {
    /// The store.
    pub source: String,
    /// The index of the state before the replay.
    pub from_index: u64,
    /// The highest index in the store.
    pub store_index: u64,
    /// The number of applied entries.
    pub entries: u64,
    /// How long reading and applying them took.
    pub duration_ms: u64,
    /// Whether later entries were left out on request.
    pub stopped_early: bool,
    /// Why confirmed changes may be lost.
    pub problem: Option<String>,
    /// The directory with an audit export of the entries that were left out.
    pub audit_export: Option<PathBuf>,
}

impl Replay {
    /// Whether the state has everything that the archive is known to have had.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        !self.stopped_early && self.problem.is_none()
    }
}

/// The response to [`Request::KekCommand`]. It does not implement `Debug`, because it holds a KEK.
#[derive(Serialize, Deserialize)]
pub struct KekOutput {
    /// The value for `kek.command`.
    pub command: Vec<String>,
    /// The key files that the command printed.
    pub keys: String,
}

/// Returns the section that sets `kek.command`, to be appended to a new `palyrad.toml`.
#[must_use]
pub fn kek_section(command: &[String]) -> String {
    // A JSON list of strings is valid TOML, except that TOML also requires an escape for DEL.
    let list = serde_json::Value::from(command).to_string();
    format!("\n[kek]\ncommand = {}\n", list.replace('\x7f', "\\u007f"))
}

/// Settings of the new cluster. Defaults come from the best data directory (recovery) or `cluster init` (restore).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Target {
    /// The new replica's data directory. `None` for a dry run, which leaves nothing behind.
    pub data_dir: Option<PathBuf>,
    /// The replica's name.
    pub name: Option<String>,
    /// The address that the replica listens on.
    pub listen_host: Option<String>,
    /// The host name or address that clients use to reach the replica.
    pub advertise_host: Option<String>,
    /// The first port of the replica's port range.
    pub base_port: Option<u16>,
    /// The name of a new admin. A number is appended if the name is taken.
    pub operator: Option<String>,
    /// Whether to keep rejecting certificates that the restored state does not know.
    pub no_readmit: bool,
    /// Whether to admit only the new admin, and start no work, until the cluster is opened.
    #[serde(default)]
    pub hold: bool,
    /// Whether to set log time back, if it is ahead of this machine's clock.
    #[serde(default)]
    pub reset_time: bool,
    /// The value for `kek.command`. If it is set, the KEK is not written to disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kek_command: Option<Vec<String>>,
}

impl Target {
    /// The settings of a trial restore. It tests the file and keeps nothing, so no clock needs to be confirmed.
    #[must_use]
    pub fn for_trial() -> Target {
        Target {
            reset_time: true,
            ..Target::default()
        }
    }
}

/// The result of a restore or recovery, or of a dry run.
#[derive(Default, Serialize, Deserialize)]
pub struct Restored {
    /// The new cluster's id.
    pub cluster_id: String,
    /// The id of the cluster that was lost.
    pub former_cluster_id: String,
    /// The index of the lost cluster's last log entry that was restored.
    pub last_index: u64,
    /// Changes made after this time (Unix milliseconds) are lost.
    pub last_at_ms: u64,
    /// The hash of the state at `last_index`.
    pub state_hash: String,
    /// Counts of the restored records.
    pub contents: Contents,
    /// The number of records, by kind, that the restore terminated because the lost cluster may have used them.
    pub ended: BTreeMap<String, usize>,
    /// The name of the new replica.
    pub replica: String,
    /// The address at which nodes and operators reach the new replica.
    pub endpoint: String,
    /// The addresses of the lost replicas.
    pub former_endpoints: Vec<String>,
    /// The name of the new admin.
    pub operator: String,
    /// Whether the new cluster is held.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held: bool,
    /// The new admin's credential. Empty after a dry run.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub credential: String,
    /// Things that the operator must do before starting the replica.
    pub notes: Vec<String>,
    /// The blobs whose bytes the new cluster lacks, by holder.
    pub missing_blobs: Vec<MissingBlobs>,
    /// The number of blobs whose bytes were restored.
    #[serde(default)]
    pub restored_blobs: u64,
    /// The replay of the log archive, if there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replay: Option<Replay>,
}

/// The blobs of one holder whose bytes a restored cluster lacks.
#[derive(Serialize, Deserialize)]
pub struct MissingBlobs {
    /// The holder for people, such as `bundle web@1.2`.
    pub holder: String,
    /// The holder's blobs.
    pub blobs: Vec<MissingBlob>,
}

/// A blob whose bytes a restored cluster lacks.
#[derive(Serialize, Deserialize)]
pub struct MissingBlob {
    /// The SHA-256 of the bytes, in hexadecimal.
    pub digest: String,
    /// The size in bytes.
    pub size: u64,
}

/// A report on the surviving data directories of one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The cluster's id.
    pub cluster_id: String,
    /// The data directories, best first.
    pub folders: Vec<Folder>,
    /// Names of the voters that have no usable data directory.
    pub missing: Vec<String>,
    /// Whether a majority of voters have a usable data directory. If so, a restart is enough to recover.
    pub has_majority: bool,
    /// Whether writes may be lost: the missing voters form a majority, so they could have committed writes alone.
    pub may_lose_writes: bool,
    /// The number of entries that were reported as committed but are missing from the best log.
    pub known_lost_entries: u64,
    /// The store in which the cluster archived its log, according to the best directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<String>,
    /// Whether the best directory is that of a standby or a spare.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_standby: bool,
}

/// A report on one data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Folder {
    /// The directory's path.
    pub path: PathBuf,
    /// The name of the replica that owns the directory.
    pub replica: String,
    /// The term of the last log entry.
    pub term: u64,
    /// The index of the last log entry.
    pub last_index: u64,
    /// The time of the last command, in Unix milliseconds.
    pub last_at_ms: u64,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The hash of the applied state.
    pub state_hash: String,
    /// The feature level of the applied state.
    pub feature_level: u32,
    /// The candidate that the replica last voted for.
    pub vote: String,
    /// The term of the replica's last vote.
    pub vote_term: u64,
    /// Why the directory is unusable, or empty if it is usable.
    pub problem: String,
}

/// The error response to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Refusal {
    /// The stable error code.
    pub code: String,
    /// A message that names the cause and the next step.
    pub message: String,
    /// The exit code.
    pub exit: u8,
}

/// Returns a note on going back to the release that wrote a state at feature level `found`. The restore raises the
/// level to `restored`, and the first start raises it to this release's level `own`, unless it is pinned.
#[must_use]
pub fn level_note(found: u32, restored: u32, own: u32) -> Option<String> {
    if found < restored {
        return Some(format!(
            "the new cluster has feature level {restored} or higher, not {found}, so the release that wrote this state \
             cannot run it; to go back to that release, see docs/guides/upgrade.md#going-back"
        ));
    }
    (found < own).then(|| {
        format!(
            "the feature level rises from {found} to {own} at the first start, and the release that wrote this state \
             then cannot run it; to keep the way back, start palyrad with PALYRAD_UPGRADE_PIN_FEATURE_LEVEL={found}"
        )
    })
}
