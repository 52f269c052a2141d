//! The leader's [`Archiver`] writes applied log entries to the store of the backup schedule.
//!
//! It writes every five seconds if there are new entries, and at once if a caller waits. It never holds back the log:
//! if the entries that it needs were purged, it asks for a new backup. A new leader finds its place by listing the
//! store, and the same [`survey`] later notices lost and damaged files.
//!
//! Invariant: an entry is confirmed only after a listing in which the newest backup has a version that this leader has
//! written or verified, and every later segment one that it has read back.

mod findings;
mod survey;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use palyra_backup::Manifest;
use palyra_backup::archive::{SEGMENT_BYTES, Segment, Span};
use palyra_pki::{Kek, Root};
use palyra_platform::{self as platform, Instant};
use palyra_replica::Replica;
use palyra_state::backup::Schedule;

use self::findings::Findings;
use crate::components::archive::{Archive, ArchiveStore, OpenArchive, Progress};
use crate::control::Control;
use crate::domains::cluster::archive::log_schedule;

/// How often the loop looks at its leadership, the schedule and the number of new entries.
const POLL: Duration = Duration::from_millis(250);
/// How long an entry may wait for others to share its segment.
const DELAY: Duration = Duration::from_secs(5);
/// Entries are written without further delay once they are this share of those that the log keeps.
const URGENT_PERCENT: u64 = 10;
/// The delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time between two surveys of a directory, and of a bucket, whose requests may cost money.
const SURVEY_DIRECTORY: Duration = Duration::from_secs(30);
const SURVEY_BUCKET: Duration = Duration::from_secs(300);
/// How long a former store gets to accept the entry that changed the schedule.
const LAST_WRITE: Duration = Duration::from_secs(3);

/// Why the archive cannot advance.
enum Obstacle {
    /// The store has no backup from which the log could be continued.
    NeedsBackup,
    Failed(String),
}

impl From<String> for Obstacle {
    fn from(cause: String) -> Obstacle {
        Obstacle::Failed(cause)
    }
}

/// The end of the archive.
struct Position {
    /// The index of the newest backup.
    backup: u64,
    /// The last index in a segment.
    written: u64,
    /// The name of the newest file.
    newest: String,
}

/// Archives the log under one schedule, while this replica leads.
struct Archiver {
    control: Control,
    archive: Arc<Archive>,
    schedule: Schedule,
    cluster_id: String,
    store: Option<Arc<dyn ArchiveStore>>,
    /// `None` until a survey has found it.
    position: Option<Position>,
    findings: Findings,
    /// When a survey last read a sample of the segments again.
    sampled_at: Instant,
    /// The replicas that did not find the directory's newest file when they last answered.
    lacking: BTreeSet<u64>,
}

impl Control {
    /// Archives the log whenever this replica leads and the schedule asks for it, until the replica stops.
    pub async fn archive_log(self, open: OpenArchive) {
        let archive = self.archive();
        let _ = archive.open.set(open);
        while self.pause(POLL).await {
            let Some(schedule) = self.schedule_to_archive() else {
                continue;
            };
            archive.progress.send_replace(Progress {
                schedule: Some(schedule.clone()),
                caught_up_at: Some(platform::now()),
                ..Progress::default()
            });
            let mut archiver = Archiver {
                control: self.clone(),
                archive: Arc::clone(&archive),
                schedule: schedule.clone(),
                cluster_id: self.present_id().to_string(),
                store: None,
                position: None,
                findings: Findings::default(),
                sampled_at: platform::now(),
                lacking: BTreeSet::new(),
            };
            // A store that hangs must not keep the archiver from a new schedule.
            let superseded = async {
                while self.pause(POLL).await && self.schedule_to_archive().as_ref() == Some(&schedule) {}
            };
            tokio::select! {
                biased;
                () = superseded => {}
                () = Box::pin(archiver.run()) => {}
            }
            if self.replica().leads() && !self.is_stopping() {
                // From this entry, a restore learns that later ones are not in this store.
                let _ = platform::timeout(LAST_WRITE, Box::pin(archiver.write())).await;
            }
            archive.progress.send_replace(Progress::default());
        }
    }

    fn schedule_to_archive(&self) -> Option<Schedule> {
        self.replica()
            .leads()
            .then(|| self.replica().look(log_schedule))?
    }
}

impl Archiver {
    async fn run(&mut self) {
        let mut wanted = self.archive.wanted.subscribe();
        loop {
            let index = *wanted.borrow_and_update();
            match self.advance(index).await {
                Ok(()) => drop(platform::timeout(POLL, wanted.changed()).await),
                Err(obstacle) => {
                    self.note(obstacle);
                    platform::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    fn note(&mut self, obstacle: Obstacle) {
        self.position = None;
        self.archive.progress.send_modify(|progress| {
            progress.checked = 0;
            progress.needs_backup = matches!(obstacle, Obstacle::NeedsBackup);
            match obstacle {
                // A new schedule's first backup is on its way, which is no failure.
                Obstacle::NeedsBackup if progress.stored == 0 => {}
                Obstacle::NeedsBackup => {
                    tracing::warn!("the log archive waits for a new backup");
                    progress.stored = 0;
                    progress.failure = Some(
                        "the store has lost or damaged files, or lacks entries, and waits for a new backup"
                            .to_owned(),
                    );
                }
                Obstacle::Failed(cause) => {
                    if progress.failure.is_none() {
                        tracing::warn!(cause, "the log is not being archived");
                    }
                    progress.failure = Some(cause);
                }
            }
        });
    }

    fn store(&mut self) -> Result<Arc<dyn ArchiveStore>, Obstacle> {
        if let Some(store) = &self.store {
            return Ok(Arc::clone(store));
        }
        let store = self.control.open_archive(&self.schedule)?;
        Ok(Arc::clone(self.store.insert(store)))
    }

    /// Does the work that is due. `wanted` is the highest index that a caller has waited for.
    async fn advance(&mut self, wanted: u64) -> Result<(), Obstacle> {
        let applied = *self.control.replica().applied().borrow();
        let checked = self.archive.progress.borrow().checked;
        let interval = if self.schedule.bucket().is_some() {
            SURVEY_BUCKET
        } else {
            SURVEY_DIRECTORY
        };
        let new_backup = self.archive.new_backup.lock().take();
        let is_routine =
            new_backup.is_some() || self.position.is_none() || self.sampled_at.elapsed() >= interval;
        self.findings.backup = new_backup.or(self.findings.backup.take());
        if !is_routine && wanted.min(applied) <= checked {
            return self.write_if_due().await;
        }
        self.survey(is_routine).await?;
        self.write().await?;
        self.confirm(is_routine).await
    }

    /// Writes the new entries if they are many, or have waited long enough.
    async fn write_if_due(&mut self) -> Result<(), Obstacle> {
        let applied = *self.control.replica().applied().borrow();
        let caught_up_at = self.archive.progress.borrow().caught_up_at;
        let pending = applied.saturating_sub(self.position.as_ref().map_or(0, |position| position.written));
        let is_urgent = pending * 100 >= self.control.replica().kept_entries() * URGENT_PERCENT;
        if pending == 0 {
            self.archive
                .progress
                .send_modify(|progress| progress.caught_up_at = Some(platform::now()));
        } else if is_urgent || caught_up_at.is_none_or(|at| at.elapsed() >= DELAY) {
            self.write().await?;
        }
        Ok(())
    }

    /// Writes every entry that is applied by now.
    async fn write(&mut self) -> Result<(), Obstacle> {
        let store = self.store()?;
        let position = self.position.as_mut().ok_or(Obstacle::NeedsBackup)?;
        let began = platform::now();
        let batch = Arc::new(Batch::of(&self.control)?);
        while position.written < batch.manifest.index {
            let first = position.written + 1;
            let sealing = Arc::clone(&batch);
            let replica = self.control.replica().clone();
            let (span, file) = platform::blocking(move || sealing.seal(&replica, first)).await?;
            let name = span.name(&self.cluster_id);
            match write_and_compare(&*store, &name, file).await {
                Ok(Some(version)) => self.findings.record(&name, version, true),
                Ok(None) => {
                    // Writing the entries again and again would fill such a store.
                    self.findings.give_up_backup();
                    return Err(format!("the store does not return {name} as it was written").into());
                }
                // Deliberate bug for the fault harness: a segment that the store has refused counts as written.
                Err(_) if palyra_fault::planted("segment-dropped") => {}
                Err(cause) => return Err(cause.into()),
            }
            position.written = span.last;
            position.newest = name;
        }
        self.archive.progress.send_modify(|progress| {
            progress.stored = batch.manifest.index;
            progress.caught_up_at = Some(began);
        });
        Ok(())
    }

    /// Lets the waiting callers know about what is stored. `asks_all` is as for [`Archiver::check_sharing`].
    async fn confirm(&mut self, asks_all: bool) -> Result<(), Obstacle> {
        let not_shared = self.check_sharing(asks_all).await?;
        // Entries after a change of the schedule are confirmed only in the new store.
        if self.control.replica().look(log_schedule).as_ref() != Some(&self.schedule) {
            return Ok(());
        }
        self.archive.progress.send_modify(|progress| {
            progress.checked = progress.stored;
            progress.not_shared = not_shared;
            progress.failure = None;
            progress.needs_backup = false;
        });
        Ok(())
    }
}

/// Stores a file, and returns its version. Returns `None` if the store then has other bytes.
async fn write_and_compare(
    store: &dyn ArchiveStore,
    name: &str,
    file: Vec<u8>,
) -> Result<Option<String>, String> {
    let version = store.write(name, file.clone()).await?;
    Ok((store.read(name).await? == file).then_some(version))
}

/// The keys and the state hash for the entries up to one index.
struct Batch {
    manifest: Manifest,
    state_hash: String,
    kek: Kek,
    root: Root,
}

impl Batch {
    fn of(control: &Control) -> Result<Batch, String> {
        let view = control.replica().view();
        let (manifest, kek, root) = control
            .archive_keys(&view)
            .map_err(|error| format!("the leader cannot use the cluster's keys: {error}"))?;
        Ok(Batch {
            manifest,
            state_hash: palyra_state::state_hash(&view).to_string(),
            kek,
            root,
        })
    }

    /// Returns the segment that begins at `first`, and its file. It blocks.
    fn seal(&self, replica: &Replica, first: u64) -> Result<(Span, Vec<u8>), Obstacle> {
        let last = self.manifest.index;
        let entries = replica
            .applied_entries(first, last, SEGMENT_BYTES)
            .map_err(|error| error.to_string())?;
        let mut segment = Segment {
            first,
            entries: entries.ok_or(Obstacle::NeedsBackup)?,
            state_hash: None,
        };
        if segment.span().last == last {
            segment.state_hash = Some(self.state_hash.clone());
        }
        let manifest = self.manifest.clone().with_salt(&mut platform::fill_random);
        let file = segment
            .seal(manifest, &self.kek, &self.root)
            .map_err(|error| error.to_string())?;
        Ok((segment.span(), file))
    }
}
