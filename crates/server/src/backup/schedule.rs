//! The leader's runs of the backup schedule: write, store, try, prune.
//!
//! Invariant: older files are deleted only after the new one is stored, and has passed its trial when one is due.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use palyra_backup::Manifest;
use palyra_backup::offline::Target;
use palyra_control::Control;
use palyra_host::files::{Folder, Mode, Replacement};
use palyra_pki::Keyring;
use palyra_replica::Replica;
use palyra_state::backup::{self, Backup, Backups, Record};
use palyra_state::{cluster, limits};
use tokio::task::spawn_blocking;

use super::copy::{self, Scratch};
use super::offline;
use super::save::Checkpoint;
use super::store::{self, Store};

/// Pause between two looks at the schedule.
const LOOK: Duration = Duration::from_secs(1);
/// Pause after an outcome could not be recorded, which leaves the schedule due.
const UNRECORDED: Duration = Duration::from_secs(30);

pub(super) async fn run(scratch: PathBuf, control: Control, replica: Replica) {
    let due = || {
        let known = replica.look(|state| backup::backups(state));
        (replica.leads() && known.next_at()? <= replica.log_ms()).then_some(known)
    };
    loop {
        tokio::time::sleep(LOOK).await;
        if due().is_none() {
            continue;
        }
        // The barrier shows a new leader whether the one before has done this run.
        let (Ok(ring), Some(known)) = (control.prepare_backup().await, due()) else {
            continue;
        };
        let mut record = Record {
            revision: known.revision,
            ..Record::default()
        };
        if let Err(error) = Box::pin(run_once(&scratch, &replica, ring, known, &mut record)).await {
            record.failure = format!("on {}: {error:#}", own_name(&replica)).replace(char::is_control, " ");
            record
                .failure
                .truncate(record.failure.floor_char_boundary(limits::BACKUP_TEXT_MAX));
            tracing::warn!(cause = record.failure, "the scheduled backup has failed");
        }
        if let Err(error) = control.record_scheduled_backup(record).await {
            tracing::warn!(%error, "the outcome of the scheduled backup is not recorded");
            tokio::time::sleep(UNRECORDED).await;
        }
    }
}

fn own_name(replica: &Replica) -> String {
    cluster::replica(&replica.view(), replica.id())
        .unwrap_or_default()
        .name
}

/// Notes in `record` how far it has come.
async fn run_once(
    scratch: &Path,
    replica: &Replica,
    ring: Keyring,
    known: Backups,
    record: &mut Record,
) -> Result<()> {
    let is_trial_due = known.is_trial_due(replica.log_ms());
    let schedule = known.schedule.unwrap_or_default();
    let store = Store::open(&schedule, &ring).await?;
    let scratch = Scratch::within(scratch)?;
    let folder = store.folder(&scratch.0);
    let (within, to, of, keys) = (
        scratch.0.clone(),
        folder.to_owned(),
        replica.clone(),
        ring.clone(),
    );
    let own_id = replica.id();
    let (manifest, size) =
        spawn_blocking(move || write(Checkpoint::take(&within, of, &keys)?, &to, own_id)).await??;
    let name = store::name_of(&manifest);
    let file = folder.join(&name);
    store.put(&name, &file).await?;
    if is_trial_due {
        let aside = store::untried_name(&manifest, own_id);
        if let Err(error) = try_stored(&store, &name, file.clone(), ring, scratch.0.clone()).await {
            if let Err(cause) = store.set_aside(&name, &file, &aside).await {
                tracing::warn!(name, %cause, "a backup that failed its trial was not set aside");
            }
            return Err(error.context("the trial restore"));
        }
    }
    let machine = if schedule.bucket().is_some() {
        String::new()
    } else {
        own_name(replica) + ":"
    };
    let location = format!("{machine}{}/{name}", schedule.target.trim_end_matches('/'));
    tracing::info!(location, size, tried = is_trial_due, "a backup is stored");
    record.tried = is_trial_due;
    record.backup = Some(Backup {
        index: manifest.index,
        taken_at: manifest.taken_at_ms,
        location,
        size,
    });
    match schedule.keep {
        0 => Ok(()),
        keep => store
            .prune(&manifest.cluster_id, keep as usize)
            .await
            .context("older files were not deleted"),
    }
}

async fn try_stored(store: &Store, name: &str, file: PathBuf, ring: Keyring, scratch: PathBuf) -> Result<()> {
    store.get(name, &file).await?;
    spawn_blocking(move || offline::trial(&file, &ring, &Target::default(), &scratch, &mut |_| {})).await??;
    Ok(())
}

fn write(checkpoint: Checkpoint, folder: &Path, own_id: u64) -> Result<(Manifest, u64)> {
    let (manifest, size) = (checkpoint.manifest.clone(), checkpoint.size());
    copy::check_room(folder, size)?;
    let path = folder.join(store::name_of(&manifest));
    // The temporary file has a fixed name, so the next run removes what a stop has left.
    let untried = folder.join(store::untried_name(&manifest, own_id));
    let written = Replacement::begin(&untried, Mode::Secret, Folder::Data).and_then(|new| {
        checkpoint.write(&mut |piece| new.file().write_all(&piece))?;
        new.commit()?;
        std::fs::rename(&untried, &path)?;
        std::fs::File::open(folder)?.sync_all()
    });
    written.with_context(|| format!("cannot write {}", path.display()))?;
    Ok((manifest, size))
}
