//! What `palyra` asks of `palyrad offline`, which has the database: one line of JSON each way. After
//! [`Request::Restore`], the bytes of the backup follow on standard input.
//!
//! Both programs are of one release, so these types are no format that has to last.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::manifest::Contents;

/// The question. It has no `Debug`, because it may hold a KEK.
#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Makes a cluster from a backup; answered by [`Restored`].
    Restore {
        /// The name of the backup, for messages and the record.
        file: PathBuf,
        /// The text of the key file.
        kek: String,
        /// What to make.
        target: Target,
    },
    /// Looks at data folders; answered by [`Survey`].
    Survey(Vec<PathBuf>),
    /// Makes a cluster from the best folder, if the survey still holds; answered by [`Restored`].
    /// The text of a key file stands in for keys that the folders lack.
    Recover(Survey, Target, Option<String>),
}

/// The new cluster. A recovery takes what is not given from its best folder, and a restore from `cluster init`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Target {
    /// The folder of its replica; none for a trial, of which nothing stays.
    pub data_dir: Option<PathBuf>,
    /// The replica's name.
    pub name: Option<String>,
    /// The address that it listens on.
    pub listen_host: Option<String>,
    /// The host that others reach it at.
    pub advertise_host: Option<String>,
    /// The first of its ports.
    pub base_port: Option<u16>,
    /// The name of a new admin, which gets a number when it is taken.
    pub operator: Option<String>,
    /// Whether certificates that the state does not know stay refused.
    pub no_readmit: bool,
}

/// A cluster that was made, or would be.
#[derive(Default, Serialize, Deserialize)]
pub struct Restored {
    /// Its id.
    pub cluster_id: String,
    /// The id of the cluster that was lost.
    pub former_cluster_id: String,
    /// The last entry of that one which it holds.
    pub last_index: u64,
    /// The moment after which changes are lost.
    pub last_at_ms: u64,
    /// The hash of the state there.
    pub state_hash: String,
    /// What came back.
    pub contents: Contents,
    /// How many of each kind were ended, because the lost cluster may have used or run them.
    pub ended: BTreeMap<String, usize>,
    /// The name of its replica.
    pub replica: String,
    /// Where nodes and operators reach that.
    pub endpoint: String,
    /// Where they reached the lost replicas.
    pub former_endpoints: Vec<String>,
    /// The new admin.
    pub operator: String,
    /// That admin's credential; empty after a trial.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub credential: String,
    /// What the operator has to see to before the start.
    pub notes: Vec<String>,
}

/// The surviving folders of one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The cluster.
    pub cluster_id: String,
    /// The folders, the best first.
    pub folders: Vec<Folder>,
    /// Names of the voters without a usable folder.
    pub missing: Vec<String>,
    /// Whether a majority of the voters has a usable folder, so that starting them is enough.
    pub has_majority: bool,
    /// Whether the missing voters are a majority, which could acknowledge writes alone.
    pub may_lose_writes: bool,
    /// Entries beyond the best log that other replicas have reported as committed.
    pub known_lost_entries: u64,
}

/// One data folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Folder {
    /// Where it lies.
    pub path: PathBuf,
    /// Its replica's name.
    pub replica: String,
    /// Term of the last entry of its log.
    pub term: u64,
    /// Index of that entry.
    pub last_index: u64,
    /// Time of its last command.
    pub last_at_ms: u64,
    /// The last entry that its state reflects.
    pub applied_index: u64,
    /// The hash of that state.
    pub state_hash: String,
    /// The feature level of that state.
    pub feature_level: u32,
    /// Whom it voted for last.
    pub vote: String,
    /// The term of that vote.
    pub vote_term: u64,
    /// Why it cannot be used; empty when it can.
    pub problem: String,
}

/// Why a request was refused.
#[derive(Debug, Serialize, Deserialize)]
pub struct Refusal {
    /// The stable code.
    pub code: String,
    /// Cause and next step.
    pub message: String,
    /// The exit code.
    pub exit: u8,
}

/// The warning for a state of feature level `found` that a release of level `own` is about to make a cluster of.
#[must_use]
pub fn level_note(found: u32, own: u32) -> Option<String> {
    (found < own).then(|| {
        format!(
            "the new cluster has feature level {own}, not {found}, so the release that wrote this state cannot run it; \
             to go back to that release, see docs/upgrade.md#going-back"
        )
    })
}
