//! Checks that the newest scheduled backup is still in its store, so that the status does not vouch for a lost file.
//!
//! The replica that wrote a file checks its directory, and the leader checks a bucket. A loss is recorded as a failed
//! trial, and causes no extra backup, because a script may be moving each file away.

use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use palyra_backup::{Error, Reader};
use palyra_control::Control;
use palyra_replica::Replica;
use palyra_state::backup::{self, Backups, Record, Step};

use super::schedule::location_prefix;
use super::store::Store;

/// A bucket is checked this many times less often than a directory, because requests may cost money.
const BUCKET_FACTOR: u32 = 10;
/// The recorded failure. It is stored in the state, and is the only one that this check clears.
const LOST: &str = "the newest backup is missing or damaged; set the schedule again to take a new one";

/// The path, modification time and size of the file that was last verified, and whether it was intact.
type Verified = Option<((PathBuf, SystemTime, u64), bool)>;

/// Checks at this interval, until it is dropped.
pub(super) async fn watch(control: Control, replica: Replica, interval: Duration) {
    let mut suspected = None;
    let mut verified = None;
    loop {
        let known = replica.look(|state| backup::backups(state));
        let change = find_change(&control, &replica, &known, &mut verified).await;
        // A new run prunes the previous file before it records its own, so one finding proves nothing.
        if let Some(record) = change.clone().filter(|_| change == suspected)
            && let Err(error) = control.record_scheduled_backup(record).await
        {
            tracing::warn!(%error, "cannot record that the newest backup is lost, or is back");
        }
        let is_bucket = known.schedule.is_some_and(|schedule| schedule.bucket().is_some());
        let factor = if is_bucket && change.is_none() {
            BUCKET_FACTOR
        } else {
            1
        };
        suspected = change;
        tokio::time::sleep(interval * factor).await;
    }
}

/// Returns what to record, if this replica is the one to check the newest backup, and the file was lost or is back.
pub(super) async fn find_change(
    control: &Control,
    replica: &Replica,
    known: &Backups,
    verified: &mut Verified,
) -> Option<Record> {
    // With `keep` at 0, somebody else decides how long the files stay.
    let schedule = known.schedule.as_ref().filter(|schedule| schedule.keep != 0)?;
    let was_lost = known.failure == LOST;
    let is_between_runs = (was_lost || known.failure.is_empty()) && replica.log_ms() < known.next_at()?;
    if !is_between_runs || control.is_held() || (schedule.bucket().is_some() && !replica.leads()) {
        return None;
    }
    let newest = known.newest.as_ref()?;
    let name = newest
        .location
        .strip_prefix(&location_prefix(replica, schedule))?;
    let store = Store::new(schedule, &control.prepare_backup().await.ok()?).ok()?;
    let is_lost = !is_stored(store, name, verified).await?;
    if is_lost == was_lost || replica.look(|state| backup::backups(state)) != *known {
        return None;
    }
    let mut record = Record {
        revision: known.revision,
        is_retry: true,
        ..Record::default()
    };
    if is_lost {
        record.set_failed_step(Step::Trial);
        LOST.clone_into(&mut record.failure);
    } else {
        record.backup = Some(newest.clone());
    }
    Some(record)
}

/// Whether the store has the file. `None` if it could not be checked.
async fn is_stored(store: Store, name: &str, verified: &mut Verified) -> Option<bool> {
    match store {
        Store::Directory(dir) => match verify_if_changed(dir.join(name), verified).await {
            Ok(is_intact) => Some(is_intact),
            Err(error) => {
                matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory).then_some(false)
            }
        },
        Store::Bucket(bucket, prefix) => {
            let key = format!("{prefix}{name}");
            Some(bucket.list(&key).await.ok()?.contains(&key))
        }
    }
}

/// Returns whether the file matches its signature. Reads it only if it differs from the one that was `verified` last.
async fn verify_if_changed(path: PathBuf, verified: &mut Verified) -> std::io::Result<bool> {
    let metadata = tokio::fs::metadata(&path).await?;
    let version = (path.clone(), metadata.modified()?, metadata.len());
    if let Some((_, is_intact)) = verified.as_ref().filter(|(known, _)| *known == version) {
        return Ok(*is_intact);
    }
    let verify = move || Reader::new(File::open(path)?)?.verify(&mut |_| {});
    let is_intact = match tokio::task::spawn_blocking(verify).await? {
        Err(Error::Io(error)) => return Err(error),
        verdict => verdict.is_ok(),
    };
    *verified = Some((version, is_intact));
    Ok(is_intact)
}
