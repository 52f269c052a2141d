//! Backs up this replica's database, and creates new clusters from backups or surviving data directories.

mod archive;
mod blob_copies;
mod blobs;
mod copy;
mod found;
mod offline;
mod presence;
mod recovery;
mod repairs;
mod replay;
pub(crate) mod s3;
mod save;
mod schedule;
mod source;
mod store;

use std::path::Path;

use palyra_control::Control;
use palyra_replica::Replica;
use palyra_state::backup;

use crate::base::config::Config;
use crate::base::exit::{Code, Failure};
use crate::data_dir::damage;

pub(crate) use offline::answer;
pub(crate) use recovery::refuse_fenced;

/// The subdirectory of the data directory that holds checkpoints and test restores.
const SCRATCH: &str = "backup.tmp";

/// Enables backup requests, and returns the task that runs scheduled backups and their archive.
pub(crate) fn serve(
    config: &Config,
    control: &Control,
    replica: &Replica,
) -> impl Future<Output = ()> + Send + use<> {
    let scratch = config.replica.data_dir.join(SCRATCH);
    // Remove checkpoints left by a crash, because they prevent deleted table files from freeing disk space.
    let _ = std::fs::remove_dir_all(&scratch);
    control.write_backups_with(Box::new(save::Host::new(
        scratch.clone(),
        !config.kek.command.is_empty(),
    )));
    let archiving = control
        .clone()
        .archive_log(archive::opener(config.replica.data_dir.clone()));
    let copying = blob_copies::keep(control.clone(), replica.clone(), config.replica.data_dir.clone());
    let running = schedule::Runner::new(scratch, control.clone(), replica.clone()).run();
    let watching = presence::watch(control.clone(), replica.clone(), config.timers.self_check.get());
    async move {
        tokio::join!(
            running,
            Box::pin(watching),
            Box::pin(archiving),
            Box::pin(copying)
        );
    }
}

/// Passes damage that a backup has found in this replica's database to the self-check. `scratch` is [`SCRATCH`].
fn report_damage(scratch: &Path, failure: &Failure) {
    if failure.code() == Code::Damaged
        && let Some(data_dir) = scratch.parent()
    {
        damage::set_marked(data_dir, true);
    }
}

/// Returns the name, help text and value of each backup gauge.
pub(crate) fn gauges(control: &Control, replica: &Replica) -> [(&'static str, &'static str, u64); 8] {
    let view = replica.view();
    let known = backup::backups(&view);
    let archive = control
        .archive_status_here()
        .filter(|_| replica.leads())
        .unwrap_or_default();
    [
        (
            "backup_archive_lag_seconds",
            "On the leader, the time since the log archive last had every entry.",
            archive.lag_ms / 1_000,
        ),
        (
            "backup_archive_failing",
            "1 on the leader if the log archive or the copies of blobs have a problem.",
            u64::from(!archive.problem.is_empty()),
        ),
        (
            "backup_blobs_pending",
            "On the leader, the blobs that the backup schedule has yet to copy.",
            archive.blobs - archive.blobs_copied,
        ),
        (
            "backup_kek_unexported",
            "1 if the KEK needed to restore new backups has not been exported and kek.command is not set.",
            control.is_kek_unexported(&view).into(),
        ),
        (
            "backup_last_success_timestamp_seconds",
            "Unix time of the newest backup, or 0 if there is none.",
            known.newest.map_or(0, |newest| newest.taken_at / 1_000),
        ),
        (
            "backup_last_trial_timestamp_seconds",
            "Unix time of the last successful test restore, or 0 if there is none.",
            known.tried_at / 1_000,
        ),
        (
            "backup_interval_seconds",
            "Interval between scheduled backups, or 0 if there is no schedule.",
            known.schedule.map_or(0, |schedule| schedule.every / 1_000),
        ),
        (
            "backup_failing",
            "1 if the last scheduled backup failed.",
            u64::from(!known.failure.is_empty()),
        ),
    ]
}

/// A stub backup writer for tests whose database has no files.
#[cfg(test)]
pub(crate) struct EmptyBackups;

#[cfg(test)]
impl palyra_control::BackupWriter for EmptyBackups {
    fn check_room(&self) -> Result<(), palyra_control::Error> {
        Ok(())
    }

    fn write(
        &self,
        _: Replica,
        _: palyra_pki::Keyring,
    ) -> Result<palyra_control::Answers<palyra_proto::backup::v1::SaveBackupResponse>, palyra_control::Error>
    {
        Ok(Box::pin(futures::stream::iter([Ok(Default::default())])))
    }

    fn check_target(&self, _: &backup::Schedule, _: &palyra_pki::Keyring) -> Result<(), String> {
        Ok(())
    }

    fn probe(
        &self,
        _: backup::Schedule,
        _: palyra_pki::Keyring,
    ) -> futures::future::BoxFuture<'static, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn has_kek_command(&self) -> bool {
        false
    }
}
