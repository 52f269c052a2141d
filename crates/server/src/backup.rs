//! Backups of this replica's database, and new clusters made from backups and from surviving folders.

mod copy;
mod found;
mod offline;
mod recovery;
mod s3;
mod save;
mod schedule;
mod store;

use std::path::Path;

use palyra_control::Control;
use palyra_replica::Replica;
use palyra_state::backup;

pub(crate) use offline::answer;
pub(crate) use recovery::refuse_fenced;

/// The folder, within the data folder, of checkpoints and trial restores.
const SCRATCH: &str = "backup.tmp";

/// Serves backups from now on, and returns the runner of the schedule.
pub(crate) fn serve(
    dir: &Path,
    control: &Control,
    replica: &Replica,
) -> impl Future<Output = ()> + Send + use<> {
    let scratch = dir.join(SCRATCH);
    // A checkpoint that a crash has left keeps tables on disk that the database has deleted.
    let _ = std::fs::remove_dir_all(&scratch);
    control.write_backups_with(save::writer(scratch.clone()));
    schedule::run(scratch, control.clone(), replica.clone())
}

/// Name, help and value of each gauge.
pub(crate) fn gauges(replica: &Replica) -> [(&'static str, &'static str, u64); 4] {
    let known = backup::backups(&replica.view());
    [
        (
            "backup_last_success_timestamp_seconds",
            "When the newest backup was taken; 0: never.",
            known.newest.map_or(0, |newest| newest.taken_at / 1_000),
        ),
        (
            "backup_last_trial_timestamp_seconds",
            "When a trial restore passed last; 0: never.",
            known.tried_at / 1_000,
        ),
        (
            "backup_interval_seconds",
            "Time between scheduled backups; 0: no schedule.",
            known.schedule.map_or(0, |schedule| schedule.every / 1_000),
        ),
        (
            "backup_failing",
            "1 when the last run of the schedule failed.",
            u64::from(!known.failure.is_empty()),
        ),
    ]
}
