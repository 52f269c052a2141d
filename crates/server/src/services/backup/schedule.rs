//! [`Runner`] runs scheduled backups on the leader: it stores a backup, test-restores it, and prunes old backups.
//!
//! A stored backup is kept unless its test restore (a "trial") finds damage. Old backups are pruned only after the new
//! one is stored and has passed any trial that is due. A failed trial or prune is retried without a new backup.
//!
//! Invariant: unless trials are off, pruning leaves a file in the store that has passed a trial.

#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use palyra_backup::archive::parse_backup_name;
use palyra_backup::{Manifest, Reader};
use palyra_control::{Control, KnownBackup};
use palyra_host::files::{Folder, Mode, Replacement};
use palyra_pki::Keyring;
use palyra_replica::Replica;
use palyra_state::backup::{self, Backup, Backups, RETRY, Record, Schedule, Step};
use palyra_state::{cluster, limits};
use tokio::task::spawn_blocking;

use super::copy::{self, Scratch};
use super::save::Checkpoint;
use super::source::Source;
use super::store::{self, Pruning, Retention, Store};
use super::{offline, replay};
use crate::base::exit::{Code, Failure};

/// How often the runner checks whether a backup is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before retrying when a backup's outcome could not be recorded, since the backup is then still due.
const UNRECORDED: Duration = Duration::from_secs(30);

/// Milliseconds that the archiver gets to find a new backup in the store, and to archive the entries up to it.
const ARCHIVER_TIME: u64 = 5 * limits::SECOND;

/// The step that failed, and why.
type Failed = (Step, anyhow::Error);

/// A backup file that has been written to the store.
#[derive(Clone)]
struct Stored {
    manifest: Manifest,
    backup: Backup,
}

/// A stored backup whose test restore or pruning failed. It is kept only in memory, so after a leader change the step
/// is not retried until the next scheduled backup.
#[derive(Clone)]
struct Unfinished {
    stored: Stored,
    step: Step,
    failed_at: u64,
    /// Identifies the scheduled run that stored the backup, by [`Backups::revision`] and [`Backups::scheduled_at`].
    run: (u64, u64),
}

/// Runs the backup schedule while this replica is the leader.
pub(super) struct Runner {
    scratch: PathBuf,
    control: Control,
    replica: Replica,
    unfinished: Option<Unfinished>,
    /// The name of the last file that passed a trial on this replica. Not knowing it costs one more trial.
    tested: Option<String>,
    /// The time at which this replica last transferred leadership because it lacked disk space.
    handed_over_at: u64,
    /// When this replica last took a backup before its time, because the log archive needed one.
    restarted_archive_at: u64,
}

impl Runner {
    pub(super) fn new(scratch: PathBuf, control: Control, replica: Replica) -> Runner {
        Runner {
            scratch,
            control,
            replica,
            unfinished: None,
            tested: None,
            handed_over_at: 0,
            restarted_archive_at: 0,
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            Box::pin(self.tick(self.replica.log_ms())).await;
        }
    }

    fn known(&self) -> Backups {
        self.replica.look(|state| backup::backups(state))
    }

    /// If work is due, returns the backup state and the unfinished backup to retry (`None` if a new backup is due).
    fn due(&self, now: u64) -> Option<(Backups, Option<Unfinished>)> {
        // A held cluster may be a drill, which must not prune the backups of the real one.
        let known = (self.replica.leads() && !self.control.is_held()).then(|| self.known())?;
        if self.is_needed_by_archive(&known, now) {
            return Some((known, None));
        }
        let run = (known.revision, known.scheduled_at);
        let Some(unfinished) = self.unfinished.as_ref().filter(|it| it.run == run) else {
            return (known.next_at()? <= now).then_some((known, None));
        };
        // Start a new backup after a full interval. Below feature level 5, the state cannot record a retry.
        if known.scheduled_at + known.schedule.as_ref()?.every <= now {
            return Some((known, None));
        }
        let is_due = known.failed_at() == Some(unfinished.step) && unfinished.failed_at + RETRY <= now;
        is_due.then(|| (known, Some(unfinished.clone())))
    }

    /// Whether the log archive waits for a backup. If the store keeps losing files, that causes one in each [`RETRY`].
    fn is_needed_by_archive(&self, known: &Backups, now: u64) -> bool {
        self.control.archive_needs_backup()
            && known.scheduled_at != 0
            && now >= known.scheduled_at + ARCHIVER_TIME
            && now.abs_diff(self.restarted_archive_at) >= RETRY
    }

    /// Does the work that is due at `now`, and records its outcome.
    async fn tick(&mut self, now: u64) {
        if self.due(now).is_none() {
            return;
        }
        // Check again after the read barrier: the previous leader may already have done this run.
        let (Ok(ring), Some((known, retried))) = (self.control.prepare_backup().await, self.due(now)) else {
            return;
        };
        if retried.is_none() && self.hands_over(&known, now).await {
            return;
        }
        if self.is_needed_by_archive(&known, now) {
            self.restarted_archive_at = now;
        }
        let mut record = Record {
            revision: known.revision,
            is_retry: retried.is_some(),
            ..Record::default()
        };
        let mut stored = retried.as_ref().map(|it| it.stored.clone());
        let tries = match &retried {
            Some(retried) => retried.step == Step::Trial,
            None => known.is_trial_due(now),
        };
        let outcome = match Run::open(self, known, ring).await {
            Ok(run) => run.complete(&mut stored, tries, &mut record.tried).await,
            Err(error) => Err((retried.as_ref().map_or(Step::Write, |it| it.step), error)),
        };
        if record.tried {
            self.tested = stored.as_ref().map(|stored| store::name_of(&stored.manifest));
        }
        let step = outcome.as_ref().err().map(|failed| failed.0);
        if let Err((step, error)) = outcome {
            let cause = match error.downcast_ref::<Failure>() {
                Some(failure) if failure.code() == Code::Damaged => {
                    super::report_damage(&self.scratch, failure);
                    // The failure's advice is for a stopped replica. The status has the advice for this one.
                    format!("{}: {}", failure.code().as_str(), failure.cause())
                }
                _ => format!("{error:#}"),
            };
            let text = format!("on {}: {cause}", own_name(&self.replica)).replace(char::is_control, " ");
            text[..text.floor_char_boundary(limits::BACKUP_TEXT_MAX)].clone_into(&mut record.failure);
            record.set_failed_step(step);
            tracing::warn!(
                step = step.as_str(),
                cause = record.failure,
                "the scheduled backup has failed"
            );
        }
        let stored = stored.filter(|_| step != Some(Step::Write));
        record.backup = stored.as_ref().map(|stored| stored.backup.clone());
        let revision = record.revision;
        let is_news = retried.is_none_or(|it| Some(it.step) != step);
        if is_news && let Err(error) = self.control.record_scheduled_backup(record).await {
            tracing::warn!(%error, "cannot record the outcome of the scheduled backup");
            return tokio::time::sleep(UNRECORDED).await;
        }
        self.unfinished = stored.zip(step).map(|(stored, step)| Unfinished {
            stored,
            step,
            failed_at: now.max(self.replica.log_ms()),
            run: (revision, self.known().scheduled_at),
        });
    }

    /// Transfers leadership if this replica lacks disk space for the backup. Does so at most once per [`RETRY`], so
    /// that replicas with wrong estimates of each other's disks do not keep passing leadership around.
    async fn hands_over(&mut self, known: &Backups, now: u64) -> bool {
        let uploads = known.schedule.as_ref().is_some_and(|it| it.bucket().is_some());
        let size = known.newest.as_ref().filter(|_| uploads).map_or(0, |it| it.size);
        if copy::check_room(&self.scratch, size).is_ok() || now.abs_diff(self.handed_over_at) < RETRY {
            return false;
        }
        self.handed_over_at = now;
        tracing::warn!("not enough disk space for the scheduled backup; trying to transfer leadership");
        self.control.hand_over_for_backup(size).await
    }
}

/// The part of a scheduled backup's location before its file name, if this replica stores the file.
pub(super) fn location_prefix(replica: &Replica, schedule: &Schedule) -> String {
    let target = schedule.target.trim_end_matches('/');
    match schedule.bucket() {
        Some(_) => format!("{target}/"),
        None => format!("{}:{target}/", own_name(replica)),
    }
}

fn own_name(replica: &Replica) -> String {
    cluster::replica(&replica.view(), replica.id())
        .unwrap_or_default()
        .name
}

/// One scheduled backup run, or a retry of its remaining steps.
struct Run {
    control: Control,
    replica: Replica,
    known: Backups,
    ring: Keyring,
    store: Arc<Store>,
    location_prefix: String,
    retention: Retention,
    /// See [`Runner::tested`].
    tested: Option<String>,
    scratch: Scratch,
}

impl Run {
    async fn open(runner: &Runner, known: Backups, ring: Keyring) -> Result<Run> {
        let schedule = known.schedule.clone().unwrap_or_default();
        let is_unexported = runner.control.is_kek_unexported(&runner.replica.view());
        Ok(Run {
            replica: runner.replica.clone(),
            control: runner.control.clone(),
            store: Arc::new(Store::open(&schedule, &ring).await?),
            retention: Retention {
                cluster_id: runner.control.present_id().to_string(),
                keep: schedule.keep as usize,
                spare_before: if is_unexported { known.unexported_since } else { 0 },
            },
            location_prefix: location_prefix(&runner.replica, &schedule),
            tested: runner.tested.clone(),
            scratch: Scratch::within(&runner.scratch)?,
            known,
            ring,
        })
    }

    /// Stores a new backup unless `stored` holds one, and prunes old backups. In between, it test-restores the backup
    /// if `tries` is set or if pruning needs that.
    async fn complete(
        &self,
        stored: &mut Option<Stored>,
        tries: bool,
        tried: &mut bool,
    ) -> Result<(), Failed> {
        let stored = match stored {
            Some(stored) => stored,
            None => stored.insert(self.store_new().await.map_err(|error| (Step::Write, error))?),
        };
        let pruning = self.store.plan_pruning(&self.retention).await;
        let mut replayed = Ok(());
        if tries || pruning.as_ref().is_ok_and(|pruning| self.needs_trial(pruning)) {
            self.try_stored(stored).await?;
            *tried = true;
            replayed = Box::pin(self.try_archive(&stored.manifest)).await;
        }
        let not_pruned = |error: anyhow::Error| (Step::Prune, error.context("older files were not deleted"));
        let mut pruning = pruning.map_err(not_pruned)?;
        // If the replicas were reset to older copies, the new file sorts before older ones.
        pruning.spare(&store::name_of(&stored.manifest));
        self.store.prune(pruning).await.map_err(not_pruned)?;
        // The new backup has passed, so damage in older segments is no reason to keep them.
        replayed.map_err(|error| (Step::Trial, error.context("the trial replay of the log archive")))
    }

    /// Replays the log archive up to the new backup, if the schedule has one.
    async fn try_archive(&self, newest: &Manifest) -> Result<()> {
        let Some(schedule) = self.known.schedule.as_ref().filter(|schedule| schedule.log) else {
            return Ok(());
        };
        self.control
            .await_archive(newest.index, Duration::from_millis(ARCHIVER_TIME))
            .await;
        let source = Source {
            location: schedule.target.clone(),
            store: Arc::clone(&self.store),
            runtime: tokio::runtime::Handle::current(),
            parent: None,
        };
        let tested = self
            .tested
            .as_deref()
            .and_then(parse_backup_name)
            .map(|(_, index)| index);
        let newest = newest.clone();
        let ring = self.ring.clone();
        let scratch = self.scratch.0.clone();
        Ok(spawn_blocking(move || replay::trial(&source, &newest, tested, &ring, &scratch)).await??)
    }

    /// Whether `pruning` may delete the newest file that has passed a trial.
    fn needs_trial(&self, pruning: &Pruning) -> bool {
        let schedule = self.known.schedule.as_ref();
        let has_trials = schedule.is_some_and(|schedule| schedule.trial_every != 0);
        let keeps_tested = self
            .tested
            .as_ref()
            .is_some_and(|name| pruning.newest.contains(name));
        has_trials && !keeps_tested && !pruning.surplus.is_empty()
    }

    /// Prunes a store that has no room for a new backup, and returns the number of deleted files.
    async fn make_room(&self) -> Result<usize> {
        let mut pruning = self.store.plan_pruning(&self.retention).await?;
        if self.needs_trial(&pruning)
            && let Some(newest) = pruning.newest.last()
            && let Err(error) = self.try_existing(newest).await
        {
            tracing::warn!("the store is full, and its newest backup has not passed a trial: {error:#}");
            // The trial may need the same full disk. Keep the file that passed an earlier one.
            match &self.tested {
                Some(tested) if pruning.surplus.contains(tested) => pruning.spare(tested),
                _ => return Ok(0),
            }
        }
        self.store.prune(pruning).await
    }

    /// Test-restores a file that an earlier run has stored.
    async fn try_existing(&self, name: &str) -> Result<()> {
        let scratch = self.scratch.0.clone();
        let size = self.known.newest.as_ref().map_or(0, |newest| newest.size);
        let file = self.store.get(name, size, &scratch).await?;
        let ring = self.ring.clone();
        Ok(spawn_blocking(move || trial(&file, None, &ring, &scratch)).await??)
    }

    async fn store_new(&self) -> Result<Stored> {
        let stored = self.write().await;
        // If the store is full on a schedule's first run, prune, so that lowering `keep` frees space.
        let is_first_run = self.known.scheduled_at == 0 && self.known.failure.is_empty();
        if stored.as_ref().is_err_and(|error| self.store.is_full(error))
            && is_first_run
            && let Ok(count @ 1..) = Box::pin(self.make_room()).await
        {
            tracing::warn!(
                count,
                "the store was full: older backups were deleted to make room"
            );
            return self.write().await;
        }
        stored
    }

    async fn write(&self) -> Result<Stored> {
        let dir = self.store.folder(&self.scratch.0);
        let (scratch, to) = (self.scratch.0.clone(), dir.to_owned());
        let (replica, ring, own_id) = (self.replica.clone(), self.ring.clone(), self.replica.id());
        let (manifest, size) =
            spawn_blocking(move || write(Checkpoint::take(&scratch, replica, &ring)?, &to, own_id)).await??;
        let name = store::name_of(&manifest);
        self.store.put(&name, &dir.join(&name)).await?;
        let archives = self.known.schedule.as_ref().is_some_and(|schedule| schedule.log);
        if archives && let Ok(version) = self.store.version(&name).await {
            self.control.note_stored_backup(KnownBackup {
                name: name.clone(),
                version,
                kek_id: Some(manifest.kek_id.clone()),
            });
        }
        let location = format!("{}{name}", self.location_prefix);
        tracing::info!(location, size, "a backup is stored");
        let backup = Backup {
            index: manifest.index,
            taken_at: manifest.taken_at_ms,
            location,
            size,
        };
        Ok(Stored { manifest, backup })
    }

    async fn try_stored(&self, stored: &Stored) -> Result<(), Failed> {
        let untried = |error: anyhow::Error| (Step::Trial, error.context("the trial restore could not run"));
        let (name, size, scratch) = (
            store::name_of(&stored.manifest),
            stored.backup.size,
            &self.scratch.0,
        );
        let file = self.store.get(&name, size, scratch).await.map_err(untried)?;
        let is_download = matches!(*self.store, Store::Bucket(..));
        if is_download && !file.metadata().is_ok_and(|found| found.len() == size) {
            // A proxy's error page or a truncated transfer does not mean that the stored file is damaged.
            return Err(untried(anyhow!(
                "the download of {name} does not have {size} bytes"
            )));
        }
        // The local copy of the backup. It exists only if this run uploaded it.
        let original = scratch.join(&name);
        let inputs = (file.clone(), original.clone(), self.ring.clone(), scratch.clone());
        let verdict = spawn_blocking(move || trial(&inputs.0, Some(&inputs.1), &inputs.2, &inputs.3)).await;
        let damage = match verdict.map_err(|error| untried(error.into()))? {
            Ok(()) => return Ok(()),
            Err(failure) if failure.is_damage() => anyhow!(failure).context("the trial restore"),
            Err(failure) => return Err(untried(failure.into())),
        };
        let copy = if original.exists() { original } else { file };
        let aside = store::untried_name(&stored.manifest, self.replica.id());
        if let Err(cause) = self.store.set_aside(&name, &copy, &aside).await {
            return Err((
                Step::Write,
                anyhow!("{damage:#}; {name} was not set aside: {cause:#}"),
            ));
        }
        Err((Step::Write, damage))
    }
}

/// Test-restores `file`. Deletes `original` first to free space, but only if `file` is verified as complete.
fn trial(file: &Path, original: Option<&Path>, ring: &Keyring, scratch: &Path) -> Result<(), Failure> {
    let refused = |error| copy::refused(file, &error);
    let open = || {
        File::open(file)
            .map_err(Into::into)
            .and_then(Reader::new)
            .map_err(refused)
    };
    if let Some(original) = original.filter(|path| path.exists()) {
        open()?.verify(&mut |_| {}).map_err(refused)?;
        let _ = std::fs::remove_file(original);
    }
    offline::trial(file, open()?, ring, scratch)
}

fn write(checkpoint: Checkpoint, folder: &Path, own_id: u64) -> Result<(Manifest, u64)> {
    let (manifest, size) = (checkpoint.manifest.clone(), checkpoint.size());
    copy::check_room(folder, size)?;
    let path = folder.join(store::name_of(&manifest));
    // The temporary file has a fixed name, so the next run cleans up after an interrupted run.
    let untried = folder.join(store::untried_name(&manifest, own_id));
    let written = Replacement::begin(&untried, Mode::Secret, Folder::Data).and_then(|new| {
        checkpoint.write(&mut |piece| new.file().write_all(&piece))?;
        new.commit()?;
        std::fs::rename(&untried, &path)?;
        File::open(folder)?.sync_all()
    });
    written.map_err(|error| store::unusable(folder, &error))?;
    Ok((manifest, size))
}
