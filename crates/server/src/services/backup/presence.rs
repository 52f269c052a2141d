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

use super::schedule::{location_prefix, own_name};
use super::store::Store;

/// A bucket is checked this many times less often than a directory, because requests may cost money.
const BUCKET_FACTOR: u32 = 10;

/// The file whose signature was last verified, with its modification time and size.
type Verified = Option<(PathBuf, SystemTime, u64)>;

/// Checks at this interval, until it is dropped.
pub(super) async fn watch(control: Control, replica: Replica, interval: Duration) {
    let mut suspected = None;
    let mut verified = None;
    loop {
        let known = replica.look(|state| backup::backups(state));
        let loss = find_loss(&control, &replica, &known, &mut verified).await;
        // A new run prunes the previous file before it records its own, so one finding proves nothing.
        if let Some(record) = loss.clone().filter(|_| loss == suspected) {
            tracing::warn!("{}", record.failure);
            if let Err(error) = control.record_scheduled_backup(record).await {
                tracing::warn!(%error, "cannot record the loss of the newest backup");
            }
        }
        let is_bucket = known.schedule.is_some_and(|schedule| schedule.bucket().is_some());
        let factor = if is_bucket && loss.is_none() {
            BUCKET_FACTOR
        } else {
            1
        };
        suspected = loss;
        tokio::time::sleep(interval * factor).await;
    }
}

/// Returns the record of the failure, if this replica is the one to check the newest backup, and finds it lost.
pub(super) async fn find_loss(
    control: &Control,
    replica: &Replica,
    known: &Backups,
    verified: &mut Verified,
) -> Option<Record> {
    // With `keep` at 0, somebody else decides how long the files stay.
    let schedule = known.schedule.as_ref().filter(|schedule| schedule.keep != 0)?;
    let is_between_runs = known.failure.is_empty() && replica.log_ms() < known.next_at()?;
    if !is_between_runs || (schedule.bucket().is_some() && !replica.leads()) {
        return None;
    }
    let newest = known.newest.as_ref()?;
    let name = newest
        .location
        .strip_prefix(&location_prefix(replica, schedule))?;
    let store = Store::new(schedule, &control.prepare_backup().await.ok()?).ok()?;
    let is_lost = match store {
        Store::Directory(dir) => match verify_if_changed(dir.join(name), verified).await {
            Err(Error::Io(error)) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
            other => other.is_err(),
        },
        Store::Bucket(bucket, prefix) => {
            let key = format!("{prefix}{name}");
            bucket.list(&key).await.is_ok_and(|keys| !keys.contains(&key))
        }
    };
    let is_unchanged = replica.look(|state| backup::backups(state)) == *known;
    (is_lost && is_unchanged).then(|| Record {
        revision: known.revision,
        is_retry: true,
        failed_step: Step::Trial.into(),
        failure: format!(
            "on {}: the newest backup is missing or damaged; set the schedule again to take a new one",
            own_name(replica)
        ),
        ..Record::default()
    })
}

async fn verify_if_changed(path: PathBuf, verified: &mut Verified) -> Result<(), Error> {
    let metadata = tokio::fs::metadata(&path).await?;
    let version = Some((path.clone(), metadata.modified()?, metadata.len()));
    if version != *verified {
        let verify = move || Reader::new(File::open(path)?)?.verify(&mut |_| {});
        tokio::task::spawn_blocking(verify)
            .await
            .map_err(std::io::Error::other)??;
        *verified = version;
    }
    Ok(())
}
