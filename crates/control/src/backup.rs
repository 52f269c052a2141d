//! The calls about backups, and what the schedule's runner needs.
//!
//! What never lives here: files and stores. Invariant: a backup is taken after a read barrier.

use palyra_pki::moment::apart;
use palyra_pki::{Keyring, Purpose};
use palyra_platform as platform;
use palyra_proto::backup::v1 as wire;
use palyra_state::access::Role;
use palyra_state::backup::{self, Backup, Schedule};
use palyra_state::{Id, Read, ca, limits};

use crate::base::caller::{Answers, Caller, Origin};
use crate::base::error::Error;
use crate::components::backups::BackupWriter;
use crate::control::Control;

/// How long a scheduled backup may take before it is called overdue.
const GRACE_MS: u64 = 15 * limits::MINUTE;

impl Control {
    /// Names the writer of backups; the first one stays.
    pub fn write_backups_with(&self, writer: BackupWriter) {
        let _ = self.backup_writer().set(writer);
    }

    /// The id that a restore gave the cluster.
    #[must_use]
    pub fn restored_as(&self) -> Option<Id> {
        self.replica()
            .look(|state| backup::restoration(state))
            .map(|restored| restored.cluster_id)
    }

    /// The id that status, feeds and backups show. [`Control::cluster_id`] is the founding one, of credentials.
    #[must_use]
    pub fn present_id(&self) -> Id {
        self.restored_as().unwrap_or_else(|| self.cluster_id())
    }

    /// The keys for a backup, once this replica has every write that was answered.
    ///
    /// # Errors
    /// [`Error::Unavailable`] without a leader, or without the current KEK.
    pub async fn prepare_backup(&self) -> Result<Keyring, Error> {
        self.barrier().await?;
        let view = self.replica().view();
        self.keks().current(&view)?;
        Ok(self.keks().all(&view))
    }

    /// Records what became of a run of the schedule.
    ///
    /// # Errors
    /// [`Error::Unavailable`], [`Error::Unknown`].
    pub async fn record_scheduled_backup(&self, record: backup::Record) -> Result<(), Error> {
        let written = self.propose(self.fresh_id(), self.as_replica(), record).await?;
        self.applied(written.receipt).await
    }

    pub(crate) async fn save_backup(
        &self,
        origin: Origin,
        _: wire::SaveBackupRequest,
    ) -> Result<Answers<wire::SaveBackupResponse>, Error> {
        let caller = self.admit_operator(&origin.peer, Role::Admin)?;
        let writer = self
            .backup_writer()
            .get()
            .ok_or(Error::Unavailable { leader_hint: None })?;
        // A cluster in the middle of an upgrade has no such row yet, and needs its backup most.
        if self.check_level(&backup::Export {}.into()).is_ok() {
            self.propose(self.fresh_id(), caller.actor(), backup::Export {})
                .await?;
        }
        let keys = self.prepare_backup().await?;
        writer(self.replica().clone(), keys)
    }

    pub(crate) async fn get_backups(
        &self,
        _: &Caller,
        request: wire::GetBackupsRequest,
    ) -> Result<wire::GetBackupsResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        Ok(wire::GetBackupsResponse {
            status: Some(status(&view, self.now_ms(&view))),
            read: Some(read),
        })
    }

    pub(crate) async fn record_backup(
        &self,
        caller: &Caller,
        request: wire::RecordBackupRequest,
    ) -> Result<wire::RecordBackupResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        if Id::parse(&request.cluster_id) != Some(self.present_id()) {
            return Err(Error::invalid(
                "cluster_id",
                "the backup is of another cluster",
                "palyra backup save FILE",
            ));
        }
        let record = backup::Record {
            backup: request.backup.map(|file| Backup {
                index: file.index,
                taken_at: file.taken_at_ms,
                location: file.location,
                size: file.size,
            }),
            tried: request.tried,
            ..Default::default()
        };
        let written = self.propose(request_id, caller.actor(), record).await?;
        Ok(wire::RecordBackupResponse {
            write: Some(written.info),
        })
    }

    pub(crate) async fn set_backup_schedule(
        &self,
        caller: &Caller,
        request: wire::SetBackupScheduleRequest,
    ) -> Result<wire::SetBackupScheduleResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let (asked, secret) = (
            request.schedule.unwrap_or_default(),
            zeroize::Zeroizing::new(request.s3_secret_key),
        );
        if asked.s3_endpoint.contains('@') {
            return Err(Error::invalid(
                "s3_endpoint",
                "it holds a user or password",
                "give keys in their own fields",
            ));
        }
        let sealed = match secret.trim().as_bytes() {
            [] => Ok(Vec::new()),
            secret => self
                .kek()?
                .seal(Purpose::StoreKey, &[], secret, &mut platform::fill_random),
        };
        let sealed =
            sealed.map_err(|_| Error::invalid("s3_secret_key", "it is too long", "give the key alone"))?;
        let target = asked.target.trim();
        let schedule = Some(Schedule {
            every: asked.every_ms,
            target: target
                .strip_prefix("S3://")
                .map_or_else(|| target.to_owned(), |path| format!("s3://{path}")),
            keep: asked.keep,
            trial_every: asked.trial_every_ms,
            s3_endpoint: asked.s3_endpoint.trim().to_owned(),
            s3_region: asked.s3_region.trim().to_owned(),
            s3_access_key: asked.s3_access_key.trim().to_owned(),
            s3_secret_sealed: sealed.into(),
        });
        let written = self
            .propose(request_id, caller.actor(), backup::SetSchedule { schedule })
            .await?;
        Ok(wire::SetBackupScheduleResponse {
            write: Some(written.info),
        })
    }

    pub(crate) async fn remove_backup_schedule(
        &self,
        caller: &Caller,
        request: wire::RemoveBackupScheduleRequest,
    ) -> Result<wire::RemoveBackupScheduleResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let written = self
            .propose(request_id, caller.actor(), backup::SetSchedule::default())
            .await?;
        Ok(wire::RemoveBackupScheduleResponse {
            write: Some(written.info),
        })
    }
}

pub(crate) fn status(view: &dyn Read, now: u64) -> wire::BackupStatus {
    let known = backup::backups(view);
    wire::BackupStatus {
        next_at_ms: known.next_at().map_or(0, |at| at.max(now)),
        schedule: known.schedule.map(|schedule| wire::BackupSchedule {
            every_ms: schedule.every,
            target: schedule.target,
            keep: schedule.keep,
            trial_every_ms: schedule.trial_every,
            s3_endpoint: schedule.s3_endpoint,
            s3_region: schedule.s3_region,
            s3_access_key: schedule.s3_access_key,
        }),
        newest: known.newest.map(|file| wire::BackupInfo {
            index: file.index,
            taken_at_ms: file.taken_at,
            location: file.location,
            size: file.size,
        }),
        tried_at_ms: known.tried_at,
        scheduled_at_ms: known.scheduled_at,
        failure: known.failure,
    }
}

const FAILING: &str = "E1400";
const OUTDATED: &str = "E1401";

/// The warning of a cluster whose backups would not bring it back.
pub(crate) fn warning(view: &dyn Read, now: u64) -> Option<String> {
    let known = backup::backups(view);
    if !known.failure.is_empty() {
        return Some(format!(
            "{FAILING}: the scheduled backup has failed: {}; palyra backup status",
            known.failure
        ));
    }
    if let Some(due) = known
        .next_at()
        .filter(|due| known.scheduled_at != 0 && now > due + GRACE_MS)
    {
        return Some(format!(
            "{FAILING}: the scheduled backup is {} overdue; palyra backup status",
            apart(due, now)
        ));
    }
    let root = ca::root(view, ca::ca(view).issuing)?;
    (known.newest?.taken_at < root.added_at).then(|| {
        format!("{OUTDATED}: the newest backup is older than the cluster's root; palyra backup save FILE")
    })
}
