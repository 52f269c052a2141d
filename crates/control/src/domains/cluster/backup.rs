//! Handlers for backup calls, and support for the server's backup scheduler. The server does the file and S3 I/O.
//!
//! A backup is taken after a read barrier. A schedule changes its target only after the leader has made a test write to
//! the new target.

use std::time::Duration;

use palyra_pki::moment::apart;
use palyra_pki::{Keyring, Purpose, layout};
use palyra_platform as platform;
use palyra_proto::backup::v1 as wire;
use palyra_state::backup::{self, Backup, Schedule, Step};
use palyra_state::rights::areas;
use palyra_state::rights::permissions::CONFIGURE;
use palyra_state::{Envelope, Feature, Id, Position, Read, ca, cluster, limits, vault};

use crate::base::caller::{Answers, Caller, Origin};
use crate::base::error::{Error, Refusal};
use crate::components::backups::{BackupWriter, PROBE_LIMIT};
use crate::components::peer_messages::{Answer, Call};
use crate::control::Control;

/// How long a scheduled backup may take before it is called overdue.
const GRACE_MS: u64 = 15 * limits::MINUTE;

impl Control {
    /// Installs the backup writer. Later calls have no effect.
    pub fn write_backups_with(&self, writer: Box<dyn BackupWriter>) {
        let _ = self.backup_writer().set(writer);
    }

    /// Returns the cluster's new id, if the cluster was restored from a backup.
    #[must_use]
    pub fn restored_as(&self) -> Option<Id> {
        self.replica()
            .look(|state| backup::restoration(state))
            .map(|restored| restored.cluster_id)
    }

    /// The cluster id shown in status, feeds and backups. Credentials keep the original id, [`Control::cluster_id`].
    #[must_use]
    pub fn present_id(&self) -> Id {
        self.restored_as().unwrap_or_else(|| self.cluster_id())
    }

    /// Waits for a read barrier, and returns the keys for a backup.
    ///
    /// Fails with [`Error::Unavailable`] without a leader, or without the current KEK.
    pub async fn prepare_backup(&self) -> Result<Keyring, Error> {
        self.barrier().await?;
        let view = self.replica().view();
        self.keks().current(&view)?;
        Ok(self.keks().all(&view))
    }

    /// Commits the outcome of a scheduled backup. Fails with [`Error::Unavailable`] or [`Error::Unknown`].
    pub async fn record_scheduled_backup(&self, mut record: backup::Record) -> Result<(), Error> {
        if !self.replica().has(Feature::BackupOptions) {
            record.failed_step = 0;
        }
        let written = self.propose(self.fresh_id(), self.as_replica(), record).await?;
        self.applied(written.receipt).await
    }

    /// Transfers leadership to a voter with disk space for a backup of `size` bytes. Returns whether that succeeded.
    pub async fn hand_over_for_backup(&self, size: u64) -> bool {
        let records = cluster::replicas(&self.replica().view());
        let statuses = self.replica_statuses(records).await;
        let roomiest = statuses
            .iter()
            .filter(crate::domains::cluster::status::is_voter)
            .filter(|one| one.id != self.replica_id() && crate::domains::cluster::status::takes_part(one))
            .filter(|one| {
                one.conditions
                    .iter()
                    .all(|it| it == "DiskLow" || it == "NodesRefused")
            })
            .filter(|one| {
                one.disk_free_bytes > size.saturating_add(crate::components::disk::DiskReport::BACKUP_RESERVE)
            })
            .max_by_key(|one| one.disk_free_bytes);
        match roomiest {
            Some(voter) => self.hand_over_here(voter.id).await.is_ok(),
            None => false,
        }
    }

    /// Whether the cluster has the only copy of its KEK: the key was never exported, and no `kek.command` supplies it.
    pub fn is_kek_unexported(&self, view: &dyn Read) -> bool {
        let has_command = self
            .backup_writer()
            .get()
            .is_some_and(|writer| writer.has_kek_command());
        let keks = vault::keks(view);
        // Only the latest export is recorded. During a rekey, it may refer to the new key instead of the current one.
        let is_next = !keks.next.is_empty() && keks.exported == keks.next;
        let is_other = self
            .keks()
            .current(view)
            .is_ok_and(|kek| kek.id() != keks.exported);
        // The export command does not exist below feature level 4.
        is_other
            && !is_next
            && !has_command
            && cluster::check_level(view, &vault::ExportKek::default().into()).is_ok()
    }

    /// Returns a warning if the cluster has backups and their KEK was never exported.
    pub(crate) fn kek_warning(&self, view: &dyn Read) -> Option<String> {
        let known = backup::backups(view);
        let has_backups = known.schedule.is_some() || known.newest.is_some();
        (has_backups && self.is_kek_unexported(view)).then(|| {
            format!(
                "{UNEXPORTED}: backups cannot be restored without the key encryption key (KEK), and the one in use has \
                 not been exported; palyra vault kek export --out FILE"
            )
        })
    }

    pub(crate) async fn save_backup(
        &self,
        origin: Origin,
        _: wire::SaveBackupRequest,
    ) -> Result<Answers<wire::SaveBackupResponse>, Error> {
        let caller = self.admit_operator(&origin.peer, CONFIGURE.on(areas::BACKUPS))?;
        let writer = self
            .backup_writer()
            .get()
            .ok_or(Error::Unavailable { leader_hint: None })?;
        // Check before the stream starts, so that the client tries another replica and no journal row is written.
        writer.check_room()?;
        if self.substitute_if_damaged().await.is_some() {
            return Err(Refusal::DatabaseDamaged.into());
        }
        // During an upgrade the cluster may not support the `Export` command yet. If so, skip it and take the backup.
        if self.check_level(&backup::Export {}.into()).is_ok() {
            self.propose(self.fresh_id(), caller.actor(), backup::Export {})
                .await?;
        }
        let keys = self.prepare_backup().await?;
        writer.write(self.replica().clone(), keys)
    }

    pub(crate) async fn get_backups(
        &self,
        _: &Caller,
        request: wire::GetBackupsRequest,
    ) -> Result<wire::GetBackupsResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let archive = self.archive_status().await;
        Ok(wire::GetBackupsResponse {
            status: Some(self.backup_status(&view, archive)),
            read: Some(read),
            hold: super::hold::describe(&view),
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
                "the backup belongs to another cluster",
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

    /// Sets the backup schedule. Fails with [`Error::Invalid`], [`Refusal::BackupTarget`] or a rejection by the state.
    pub async fn set_backup_schedule(
        &self,
        caller: &Caller,
        request: wire::SetBackupScheduleRequest,
    ) -> Result<wire::SetBackupScheduleResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let force = request.force;
        let schedule = self.schedule_of(request)?;
        let command = backup::SetSchedule {
            schedule: Some(schedule.clone()),
        };
        let envelope = self.envelope(request_id, caller.actor(), command.clone().into());
        self.check_new_schedule(&envelope, schedule, force).await?;
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::SetBackupScheduleResponse {
            write: Some(written.info),
        })
    }

    /// Builds a backup schedule from the request, encrypting its secrets.
    fn schedule_of(&self, request: wire::SetBackupScheduleRequest) -> Result<Schedule, Error> {
        let asked = request.schedule.unwrap_or_default();
        if asked.s3_endpoint.contains('@') {
            return Err(Error::invalid(
                "s3_endpoint",
                "it holds a user or password",
                "give keys in their own fields",
            ));
        }
        let seal = |field, secret: String| match zeroize::Zeroizing::new(secret).trim().as_bytes() {
            [] => Ok(Vec::new()),
            secret => self
                .kek()?
                .seal(Purpose::StoreKey, &[], secret, &mut platform::fill_random)
                .map_err(|_| Error::invalid(field, "it is too long", "give the key alone")),
        };
        // Keep only the certificates from the PEM text: it may also contain a private key, and viewers can read it.
        let certificates = layout::certificates_from_pem(&asked.s3_ca).unwrap_or_default();
        if certificates.is_empty() && !asked.s3_ca.is_empty() {
            return Err(Error::invalid(
                "s3_ca",
                "it contains no certificate in PEM",
                "give the certificate of the store's CA, or the store's own if it is self-signed",
            ));
        }
        let target = asked.target.trim();
        Ok(Schedule {
            every: asked.every_ms,
            target: target
                .strip_prefix("S3://")
                .map_or_else(|| target.to_owned(), |path| format!("s3://{path}")),
            keep: asked.keep,
            trial_every: asked.trial_every_ms,
            s3_endpoint: asked.s3_endpoint.trim().to_owned(),
            s3_region: asked.s3_region.trim().to_owned(),
            s3_access_key: asked.s3_access_key.trim().to_owned(),
            s3_secret_sealed: seal("s3_secret_key", request.s3_secret_key)?.into(),
            s3_token_sealed: seal("s3_session_token", request.s3_session_token)?.into(),
            s3_virtual_host: asked.s3_virtual_host,
            s3_ca: layout::certificates_to_pem(&certificates),
            log: asked.log,
            blobs: asked.blobs,
        })
    }

    /// Rejects a malformed target. If the target replaces a different one, a test write to it must succeed.
    async fn check_new_schedule(&self, envelope: &Envelope, new: Schedule, force: bool) -> Result<(), Error> {
        if self.check_level(&envelope.command).is_err() {
            Box::pin(self.await_level(&envelope.command)).await?;
        }
        let keys = self.prepare_backup().await?;
        let old = {
            let view = self.replica().view();
            let position = Position {
                term: 0,
                index: view.index() + 1,
            };
            // Do a dry run first, so that a caller who may not set the schedule cannot trigger a test write.
            let stamp = palyra_state::clock::stamp(&view, self.now_ms(&view));
            let preview = palyra_state::apply(&view, position, stamp, envelope, &[]);
            preview.reply?;
            backup::backups(&view).schedule.filter(|_| !preview.duplicate)
        };
        if let Some(writer) = self.backup_writer().get() {
            writer
                .check_target(&new, &keys)
                .map_err(|cause| Error::invalid("schedule", cause, "palyra backup schedule --help"))?;
        }
        // Skip the test write if the target is unchanged, so that `keep` can be lowered when the store is full.
        if force || old.is_none_or(|old| destination(&old, &keys) == destination(&new, &keys)) {
            return Ok(());
        }
        let answer = match self.replica().leader().filter(|id| *id != self.replica_id()) {
            Some(leader) => {
                let call = Call::ProbeTarget(Box::new(new.clone()));
                self.call_peer(leader, call, PROBE_LIMIT + Duration::from_secs(1))
                    .await
                    .ok()
            }
            None => None,
        };
        let cause = match answer {
            Some(Answer::TargetProbed(cause)) => cause,
            // This replica is the leader, or the leader runs an older release without this call.
            _ => self.probe_target_here(new).await,
        };
        if cause.is_empty() {
            return Ok(());
        }
        Err(Refusal::BackupTarget { cause }.into())
    }

    /// Makes a test write to a schedule's target. Returns why it failed, or an empty text.
    pub(crate) async fn probe_target_here(&self, schedule: Schedule) -> String {
        let Some(writer) = self.backup_writer().get() else {
            return String::new();
        };
        let (keys, own) = self
            .replica()
            .look(|state| (self.keks().all(state), cluster::replica(state, self.replica_id())));
        match writer.probe(schedule, keys).await {
            Ok(()) => String::new(),
            Err(cause) => format!("on {}: {cause}", own.unwrap_or_default().name),
        }
    }

    pub(crate) fn backup_status(
        &self,
        view: &dyn Read,
        archive: Option<wire::ArchiveStatus>,
    ) -> wire::BackupStatus {
        wire::BackupStatus {
            kek_unexported: self.is_kek_unexported(view),
            archive,
            ..status(view, self.now_ms(view))
        }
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

/// Returns the parts of a schedule that decide whether it can write: the target and the unsealed credentials.
fn destination(schedule: &Schedule, keys: &Keyring) -> impl PartialEq + use<> {
    let mut schedule = Schedule {
        every: 0,
        keep: 0,
        trial_every: 0,
        log: false,
        blobs: false,
        ..schedule.clone()
    };
    let secrets = [&mut schedule.s3_secret_sealed, &mut schedule.s3_token_sealed]
        .map(|blob| keys.open(Purpose::StoreKey, &[], &std::mem::take(blob)).ok());
    (schedule, secrets)
}

fn status(view: &dyn Read, now: u64) -> wire::BackupStatus {
    let known = backup::backups(view);
    wire::BackupStatus {
        held: backup::hold(view).is_some(),
        next_at_ms: known.next_at().map_or(0, |at| at.max(now)),
        failed_step: known.failed_at().map_or("", Step::as_str).to_owned(),
        kek_unexported: false,
        archive: None,
        has_session_token: known
            .schedule
            .as_ref()
            .is_some_and(|it| !it.s3_token_sealed.is_empty()),
        schedule: known.schedule.map(|schedule| wire::BackupSchedule {
            every_ms: schedule.every,
            target: schedule.target,
            keep: schedule.keep,
            trial_every_ms: schedule.trial_every,
            s3_endpoint: schedule.s3_endpoint,
            s3_region: schedule.s3_region,
            s3_access_key: schedule.s3_access_key,
            s3_virtual_host: schedule.s3_virtual_host,
            s3_ca: schedule.s3_ca,
            log: schedule.log,
            blobs: schedule.blobs,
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
const UNEXPORTED: &str = "E1403";

/// Returns a warning if the backups are failing, overdue or too outdated to restore the cluster.
pub(crate) fn warning(view: &dyn Read, now: u64) -> Option<String> {
    let known = backup::backups(view);
    if let Some(step) = known.failed_at() {
        let what = match step {
            Step::Write => "has failed",
            Step::Trial | Step::Prune => "is stored, but a later step has failed",
        };
        return Some(format!(
            "{FAILING}: the scheduled backup {what}: {}; palyra backup status",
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
