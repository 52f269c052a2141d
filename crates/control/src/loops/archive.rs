//! The leader's [`Archiver`] writes applied log entries to the store of the backup schedule.
//!
//! It writes every five seconds if there are new entries, and at once if a caller waits. It never holds back the log:
//! if the entries that it needs were purged, it asks for a new backup. A new leader finds its place by listing the
//! store, and the same [`survey`] later notices lost files.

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

use crate::components::archive::{Archive, ArchiveStore, OpenArchive, Progress};
use crate::control::Control;
use crate::domains::cluster::archive::log_schedule;

/// How often the loop looks at its leadership, the schedule and the number of new entries.
const POLL: Duration = Duration::from_millis(250);
/// How long an entry may wait for others to share its segment.
const DELAY: Duration = Duration::from_secs(5);
/// This many entries are written without further delay. The log keeps ten times as many by default.
const ENTRIES: u64 = 10_000;
/// The delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time between two surveys of a directory, and of a bucket, whose requests may cost money.
const SURVEY_DIRECTORY: Duration = Duration::from_secs(30);
const SURVEY_BUCKET: Duration = Duration::from_secs(300);
/// Up to this many segments after the newest backup, each confirmation lists them again. It is one page of S3.
const QUICK_LISTING: usize = 990;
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
    /// The number of segments after the backup.
    segments: usize,
    /// The name of the newest file.
    newest: String,
    surveyed_at: Instant,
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
                    progress.stored = 0;
                    progress.failure =
                        Some("the store lacks files or entries, and waits for a new backup".to_owned());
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
        let progress = self.archive.progress.borrow().clone();
        let interval = if self.schedule.bucket().is_some() {
            SURVEY_BUCKET
        } else {
            SURVEY_DIRECTORY
        };
        let Some(position) = self
            .position
            .as_ref()
            .filter(|position| position.surveyed_at.elapsed() < interval)
        else {
            self.survey().await?;
            self.write().await?;
            return self.confirm(true).await;
        };
        if wanted.min(applied) > progress.checked {
            if position.segments < QUICK_LISTING {
                self.survey_again().await?;
            } else {
                self.check_backup().await?;
            }
            self.write().await?;
            return self.confirm(false).await;
        }
        let pending = applied.saturating_sub(position.written);
        if pending == 0 {
            self.archive
                .progress
                .send_modify(|progress| progress.caught_up_at = Some(platform::now()));
        } else if pending >= ENTRIES || progress.caught_up_at.is_none_or(|at| at.elapsed() >= DELAY) {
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
            // Deliberate bug for the fault harness: a segment that the store has refused counts as written.
            let stored = store.write(&name, file).await;
            if !palyra_fault::planted("segment-dropped") {
                stored?;
            }
            position.written = span.last;
            position.segments += 1;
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
