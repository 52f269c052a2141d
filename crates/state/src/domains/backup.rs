//! Backups: their schedule, what is known of the newest one, and what a restore does to the state.
//!
//! What never lives here: files. Invariant: the newest backup on record never gets older.

mod readmit;
mod restore;
mod rules;

pub(crate) use readmit::revoke_lost;
pub use readmit::{Issuer, Readmit, may_readmit, must_renew, readmission};
pub use restore::{Restoration, Restore, caveats, cluster_id, restoration, restore};
pub(crate) use rules::{apply, make_due, on_kek_exported, on_rekey};

use bytes::Bytes;

pub use crate::commands::backup::{Action, Command};
use crate::limits::MINUTE;
use crate::read::Read;
use crate::tables;

/// Milliseconds until a failed step of a scheduled backup is retried, unless the schedule's interval is shorter.
pub const RETRY: u64 = 5 * MINUTE;

/// When backups are written, and where to.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Schedule {
    /// Milliseconds between two backups.
    #[prost(uint64, tag = "1")]
    pub every: u64,
    /// An absolute folder, or `s3://BUCKET/PREFIX`.
    #[prost(string, tag = "2")]
    pub target: String,
    /// How many files stay; 0: all.
    #[prost(uint32, tag = "3")]
    pub keep: u32,
    /// Milliseconds between two trial restores; 0: none.
    #[prost(uint64, tag = "4")]
    pub trial_every: u64,
    /// URL of the store; empty: AWS.
    #[prost(string, tag = "5")]
    pub s3_endpoint: String,
    /// The bucket's region.
    #[prost(string, tag = "6")]
    pub s3_region: String,
    /// Id of the access key.
    #[prost(string, tag = "7")]
    pub s3_access_key: String,
    /// Its secret, sealed under the KEK.
    #[prost(bytes = "bytes", tag = "8")]
    pub s3_secret_sealed: Bytes,
    /// The session token of temporary credentials, sealed under the KEK; may be empty. From feature level 5.
    #[prost(bytes = "bytes", tag = "9")]
    pub s3_token_sealed: Bytes,
    /// Whether the bucket is part of the host name instead of the path. From feature level 5.
    #[prost(bool, tag = "10")]
    pub s3_virtual_host: bool,
    /// Certificates in PEM that are trusted besides the system's. From feature level 5.
    #[prost(string, tag = "11")]
    pub s3_ca: String,
}

impl Schedule {
    /// Bucket and prefix, when the target is no folder.
    #[must_use]
    pub fn bucket(&self) -> Option<(&str, &str)> {
        let path = self.target.strip_prefix("s3://")?;
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        Some((bucket, prefix.trim_matches('/')))
    }
}

/// A step of a scheduled backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Step {
    /// Producing and storing a sound file. If this fails, there is no new backup.
    Write = 0,
    /// Running the trial restore. A trial that runs and finds damage is a failure of [`Step::Write`].
    Trial = 1,
    /// Deleting older files.
    Prune = 2,
}

named!(Step);

/// One file.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Backup {
    /// The last log entry that it holds.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// When it was taken, in the log's time.
    #[prost(uint64, tag = "2")]
    pub taken_at: u64,
    /// Where it lies, for people.
    #[prost(string, tag = "3")]
    pub location: String,
    /// Its bytes.
    #[prost(uint64, tag = "4")]
    pub size: u64,
}

/// What the cluster knows of its backups; there is one.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Backups {
    /// The schedule.
    #[prost(message, optional, tag = "1")]
    pub schedule: Option<Schedule>,
    /// Log index of the entry that set it, or made it due.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// When it last ran to its end, or failed; 0: not yet.
    #[prost(uint64, tag = "3")]
    pub scheduled_at: u64,
    /// Why that run failed; empty when it did not.
    #[prost(string, tag = "4")]
    pub failure: String,
    /// The newest backup that was stored, by the schedule or by hand.
    #[prost(message, optional, tag = "5")]
    pub newest: Option<Backup>,
    /// When a trial restore passed last.
    #[prost(uint64, tag = "6")]
    pub tried_at: u64,
    /// When an admin last asked for a backup.
    #[prost(uint64, tag = "7")]
    pub exported_at: u64,
    /// The step that `failure` is about. From feature level 5.
    #[prost(enumeration = "Step", tag = "8")]
    pub failed_step: i32,
    /// Log index of the first rekey to a KEK that has not been exported; 0: none. The newest file before this index is
    /// not pruned, because the exported key opens no later one. From feature level 5.
    #[prost(uint64, tag = "9")]
    pub unexported_since: u64,
}

impl Backups {
    /// The step at which the last run failed.
    #[must_use]
    pub fn failed_at(&self) -> Option<Step> {
        (!self.failure.is_empty()).then(|| self.failed_step())
    }

    /// When the schedule runs next. A new schedule is due at once.
    #[must_use]
    pub fn next_at(&self) -> Option<u64> {
        let every = self.schedule.as_ref()?.every;
        let pause = match self.failed_at() {
            Some(Step::Write) => every.min(RETRY),
            Some(Step::Trial | Step::Prune) | None => every,
        };
        Some(self.scheduled_at + pause)
    }

    /// Whether the schedule's next file gets a trial restore. Its first one does, which proves the target.
    #[must_use]
    pub fn is_trial_due(&self, now: u64) -> bool {
        let every = self.schedule.as_ref().map_or(0, |schedule| schedule.trial_every);
        let is_unproven =
            self.scheduled_at == 0 || matches!(self.failed_at(), Some(Step::Write | Step::Trial));
        every != 0 && (is_unproven || now >= self.tried_at.saturating_add(every))
    }
}

/// Replaces or removes the schedule. Actor: admin who may issue credentials. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SetSchedule {
    /// The new one.
    #[prost(message, optional, tag = "1")]
    pub schedule: Option<Schedule>,
}

/// Records that a backup is handed to an admin. Actor: admin. Reply: `Done`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Export {}

/// Records what became of a backup. Actor: replica or admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Record {
    /// The file that is stored; none after a failure.
    #[prost(message, optional, tag = "1")]
    pub backup: Option<Backup>,
    /// Whether it has passed a trial restore.
    #[prost(bool, tag = "2")]
    pub tried: bool,
    /// [`Backups::revision`] of the schedule that ran; 0 for a backup by hand.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
    /// What went wrong in that run.
    #[prost(string, tag = "4")]
    pub failure: String,
    /// The step that `failure` is about. From feature level 5.
    #[prost(enumeration = "Step", tag = "5")]
    pub failed_step: i32,
    /// Whether this retries the trial or the pruning of a backup that is on record, which does not postpone the next
    /// backup. From feature level 5.
    #[prost(bool, tag = "6")]
    pub is_retry: bool,
}

/// Whether a command sets a field that replicas below feature level 5 would drop.
pub(crate) fn needs_level_5(command: &crate::Command) -> bool {
    let crate::Command::Backup(command) = command else {
        return false;
    };
    match &command.action {
        Some(Action::SetSchedule(SetSchedule { schedule: Some(it) })) => {
            it.s3_virtual_host || !it.s3_token_sealed.is_empty() || !it.s3_ca.is_empty()
        }
        Some(Action::Record(record)) => record.failed_step != 0 || record.is_retry,
        _ => false,
    }
}

/// What the cluster knows of its backups.
#[must_use]
pub fn backups(r: &dyn Read) -> Backups {
    tables::BACKUPS.get(r, ()).unwrap_or_default()
}
