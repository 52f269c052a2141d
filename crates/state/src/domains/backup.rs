//! Backups: the [`Schedule`], the record of the newest backup, and the state change made by a restore.
//!
//! This module never touches files. Invariant: the newest recorded backup is never replaced by an older one.

mod hold;
mod readmit;
mod restore;
mod rules;

pub use hold::{Hold, Open, check_open, check_open_to, hold};
pub(crate) use hold::{check_removal, pass_hold};
pub(crate) use readmit::revoke_lost;
pub use readmit::{Issuer, Readmit, may_readmit, must_renew, readmission};
pub use restore::{Restoration, Restore, caveats, cluster_id, restoration, restore, will_hold};
pub(crate) use rules::{apply, make_due, on_kek_exported, on_rekey};

use bytes::Bytes;

use crate::Feature;
pub use crate::commands::backup::{Action, Command};
use crate::limits::MINUTE;
use crate::read::Read;
use crate::tables;

/// Milliseconds until a failed step of a scheduled backup is retried, unless the schedule's interval is shorter.
pub const RETRY: u64 = 5 * MINUTE;

/// When and where backups are written.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Schedule {
    /// Milliseconds between two backups.
    #[prost(uint64, tag = "1")]
    pub every: u64,
    /// An absolute directory path, or `s3://BUCKET/PREFIX`.
    #[prost(string, tag = "2")]
    pub target: String,
    /// The number of backup files to keep; 0 keeps all.
    #[prost(uint32, tag = "3")]
    pub keep: u32,
    /// Milliseconds between two trial restores; 0 disables them.
    #[prost(uint64, tag = "4")]
    pub trial_every: u64,
    /// The URL of the S3 service; empty means AWS.
    #[prost(string, tag = "5")]
    pub s3_endpoint: String,
    /// The bucket's region.
    #[prost(string, tag = "6")]
    pub s3_region: String,
    /// Id of the access key.
    #[prost(string, tag = "7")]
    pub s3_access_key: String,
    /// The access key's secret, sealed under the KEK.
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
    /// Whether the leader archives the Raft log beside the backups. From feature level 7.
    #[prost(bool, tag = "12")]
    pub log: bool,
    /// Whether the leader copies the bytes of blobs beside the backups. From feature level 7.
    #[prost(bool, tag = "13")]
    pub blobs: bool,
}

impl Schedule {
    /// The bucket and prefix, if the target is an S3 URL.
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
    /// Producing and storing a valid file. If this fails, there is no new backup.
    Write = 0,
    /// Running a trial restore. If the trial finds the backup corrupt, that counts as a failure of [`Step::Write`].
    Trial = 1,
    /// Deleting older files.
    Prune = 2,
}

named!(Step);

/// A backup file.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Backup {
    /// The index of the last log entry in the backup.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// When the backup was taken, according to the timestamps in the Raft log.
    #[prost(uint64, tag = "2")]
    pub taken_at: u64,
    /// The file's location, for display.
    #[prost(string, tag = "3")]
    pub location: String,
    /// The file's size in bytes.
    #[prost(uint64, tag = "4")]
    pub size: u64,
}

/// The cluster-wide backup schedule and status.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Backups {
    /// The backup schedule, if any.
    #[prost(message, optional, tag = "1")]
    pub schedule: Option<Schedule>,
    /// The log index of the entry that last set the schedule or requested an immediate backup.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// When the last scheduled backup finished or failed; 0 if none has.
    #[prost(uint64, tag = "3")]
    pub scheduled_at: u64,
    /// Why the last scheduled backup failed; empty if it succeeded.
    #[prost(string, tag = "4")]
    pub failure: String,
    /// The newest stored backup, scheduled or manual.
    #[prost(message, optional, tag = "5")]
    pub newest: Option<Backup>,
    /// When a trial restore last passed.
    #[prost(uint64, tag = "6")]
    pub tried_at: u64,
    /// When an admin last asked for a backup.
    #[prost(uint64, tag = "7")]
    pub exported_at: u64,
    /// The backup step that produced the error in `failure`. Requires feature level 5.
    #[prost(enumeration = "Step", tag = "8")]
    pub failed_step: i32,
    /// The log index of the first switch to a KEK that was never exported, or 0. The last backup before this index is
    /// kept, because the exported KEK cannot decrypt later backups. Requires feature level 5.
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

    /// Whether the next scheduled backup gets a trial restore. The first always does, to verify the target.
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
    /// The new schedule; `None` turns scheduled backups off.
    #[prost(message, optional, tag = "1")]
    pub schedule: Option<Schedule>,
}

/// Records that an admin downloads a backup. Actor: admin. Reply: `Done`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Export {}

/// Records the outcome of a backup. Actor: replica or admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Record {
    /// The stored file; `None` after a failure.
    #[prost(message, optional, tag = "1")]
    pub backup: Option<Backup>,
    /// Whether the backup passed a trial restore.
    #[prost(bool, tag = "2")]
    pub tried: bool,
    /// [`Backups::revision`] of the schedule that ran; 0 for a manual backup.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
    /// The error message, if a step failed.
    #[prost(string, tag = "4")]
    pub failure: String,
    /// The backup step that produced the error in `failure`. Requires feature level 5.
    #[prost(enumeration = "Step", tag = "5")]
    pub failed_step: i32,
    /// Whether this only retries the trial restore or pruning for a backup that is already recorded. A retry does not
    /// postpone the next backup. Requires feature level 5.
    #[prost(bool, tag = "6")]
    pub is_retry: bool,
}

/// The feature level that the command's fields need, because an older replica would ignore them. 0 if there is none.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    let crate::Command::Backup(command) = command else {
        return 0;
    };
    if let Some(Action::SetSchedule(SetSchedule { schedule: Some(new) })) = &command.action
        && (new.log || new.blobs)
    {
        return Feature::Archive.level();
    }
    Feature::BackupOptions.level_if(match &command.action {
        Some(Action::SetSchedule(SetSchedule { schedule: Some(it) })) => {
            it.s3_virtual_host || !it.s3_token_sealed.is_empty() || !it.s3_ca.is_empty()
        }
        Some(Action::Record(record)) => record.failed_step != 0 || record.is_retry,
        _ => false,
    })
}

/// The backup schedule and status.
#[must_use]
pub fn backups(r: &dyn Read) -> Backups {
    tables::BACKUPS.get(r, ()).unwrap_or_default()
}
