//! Confirms that an ending of access is in the log archive, and reports the archive's status.
//!
//! An entry is confirmed when the store has a backup and every entry from there to it, the replicas share that store,
//! and its key exists outside the cluster. Only the leader knows that, so other replicas ask it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use palyra_backup::Manifest;
use palyra_pki::{Kek, Root, layout};
use palyra_platform as platform;
use palyra_proto::backup::v1 as wire;
use palyra_proto::common::v1::{Archival, WriteInfo};
use palyra_replica::View;
use palyra_state::backup::{self, Schedule};
use palyra_state::{Read, blobs, ca, cluster, vault};

use crate::base::caller::Caller;
use crate::base::convert::millis;
use crate::base::error::Error;
use crate::components::archive::{Archive, ArchiveStore, BlobCopies, KnownBackup, Progress};
use crate::components::peer_messages::{Answer, AskFile, AskStatus, AwaitArchive, Call};
use crate::control::{Control, bounded_wait};

/// How long the response to an ending waits. Released clients give up on an attempt after six seconds, so a client
/// that wants to wait longer calls `WaitArchived`.
const RESPONSE_WAIT: Duration = Duration::from_secs(3);
/// The longest wait of `WaitArchived`.
const LONGEST_WAIT: Duration = Duration::from_secs(10);
/// How long one request to the leader waits. The next request may go to a new leader.
const LEADER_WAIT: Duration = Duration::from_secs(1);
/// The delay after a request that the leader did not answer.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The lag from which the status warns, even if no request to the store has failed yet.
const LAG_LIMIT: Duration = Duration::from_secs(30);
const FAILING: &str = "E1405";

/// The schedule, unless the cluster is held and so does not run it.
fn running_schedule(state: &dyn Read) -> Option<Schedule> {
    if backup::hold(state).is_some() {
        return None;
    }
    backup::backups(state).schedule
}

/// The schedule, if it is running and archives the log.
pub(crate) fn log_schedule(state: &dyn Read) -> Option<Schedule> {
    running_schedule(state).filter(|schedule| schedule.log)
}

/// The status warning for an archive with a problem.
pub(super) fn warning(status: &wire::BackupStatus) -> Option<String> {
    let problem = &status.archive.as_ref()?.problem;
    (!problem.is_empty()).then(|| format!("{FAILING}: {problem}; palyra backup status"))
}

impl Control {
    pub(crate) fn archive(&self) -> Arc<Archive> {
        self.handle().local()
    }

    pub(crate) fn open_archive(&self, schedule: &Schedule) -> Result<Arc<dyn ArchiveStore>, String> {
        let archive = self.archive();
        let open = archive.open.get().ok_or("the replica is still starting")?;
        open(schedule, &self.replica().look(|state| self.keks().all(state)))
    }

    /// Returns the keys for the store's files as of `view`, and a manifest that lacks only its salt and its content.
    pub fn archive_keys(&self, view: &View) -> Result<(Manifest, Kek, Root), Error> {
        let kek = self.keks().current(view)?;
        let root = ca::root(view, ca::ca(view).issuing).ok_or(Error::Unavailable { leader_hint: None })?;
        let root = self.open_root_of(&root)?;
        let manifest = Manifest {
            cluster_id: self.present_id().to_string(),
            index: view.index(),
            taken_at_ms: self.now_ms(view),
            feature_level: cluster::cluster(view).map_or(0, |cluster| cluster.feature_level),
            version: self.version().to_owned(),
            kek_id: kek.id(),
            root: layout::certificates_to_pem(&[root.der()]),
            ..Manifest::default()
        };
        Ok((manifest, kek, root))
    }

    /// Whether this leader's archive can continue only after a new backup.
    #[must_use]
    pub fn archive_needs_backup(&self) -> bool {
        self.archive().progress.borrow().needs_backup
    }

    /// Tells the archiver of a backup that this replica has stored, which saves it a download.
    pub fn note_stored_backup(&self, backup: KnownBackup) {
        *self.archive().new_backup.lock() = Some(backup);
    }

    /// Records the outcome of a pass over the blobs, for the status.
    pub fn note_blob_copies(&self, copies: BlobCopies) {
        *self.archive().blobs.lock() = copies;
    }

    /// Waits briefly for the archive, and records in `write` whether its entry is there.
    pub(crate) fn confirm_ending<'a>(&'a self, write: &'a mut WriteInfo) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let archival = self.await_archive(write.index, RESPONSE_WAIT).await;
            write.set_archival(archival);
        })
    }

    pub(crate) async fn wait_archived(
        &self,
        _: &Caller,
        request: wire::WaitArchivedRequest,
    ) -> Result<wire::WaitArchivedResponse, Error> {
        let (view, _) = self.read(None).await?;
        if request.index > view.index() {
            let next = "give `write.index` of a response";
            return Err(Error::invalid("index", "the log has no such entry", next));
        }
        let index = if request.index == 0 {
            view.index()
        } else {
            request.index
        };
        drop(view);
        let wait = bounded_wait(request.wait_ms.into(), LONGEST_WAIT, LONGEST_WAIT);
        Ok(wire::WaitArchivedResponse {
            archival: self.await_archive(index, wait).await.into(),
            index,
        })
    }

    /// Has the leader archive the committed entry at `index`, and waits up to `wait` for that.
    pub async fn await_archive(&self, index: u64, wait: Duration) -> Archival {
        let deadline = platform::now() + wait;
        // An entry just before this one may have turned the archive on.
        self.replica().wait_applied(index, wait).await;
        let schedule = self.replica().look(|state| backup::backups(state).schedule);
        if !schedule.is_some_and(|schedule| schedule.log) {
            return Archival::Unspecified;
        }
        if self.is_held() {
            return Archival::Held;
        }
        // Deliberate bug for the fault harness: an ending is confirmed before it is archived.
        if palyra_fault::planted("archive-wait-skipped") {
            return Archival::Confirmed;
        }
        let asking = async {
            loop {
                match self.ask_leader_to_archive(index).await {
                    Archival::Pending => platform::sleep(RETRY_DELAY).await,
                    decided => return decided,
                }
            }
        };
        platform::timeout_at(deadline, asking)
            .await
            .unwrap_or(Archival::Pending)
    }

    async fn ask_leader_to_archive(&self, index: u64) -> Archival {
        let Some(leader) = self.replica().leader() else {
            return Archival::Pending;
        };
        if leader == self.replica_id() {
            return self.await_archive_here(index, LEADER_WAIT).await;
        }
        let call = Call::AwaitArchive(AwaitArchive {
            index,
            wait_ms: millis(LEADER_WAIT),
        });
        match self.call_peer(leader, call, 2 * LEADER_WAIT).await {
            Ok(Answer::Archival(archival)) => archival.try_into().unwrap_or(Archival::Pending),
            _ => Archival::Pending,
        }
    }

    /// Waits for this replica's archiver, which runs only on the leader.
    pub(crate) async fn await_archive_here(&self, index: u64, wait: Duration) -> Archival {
        let archive = self.archive();
        archive.wanted.send_modify(|wanted| *wanted = index.max(*wanted));
        let mut progress = archive.progress.subscribe();
        let checked = progress.wait_for(|progress| progress.checked >= index.max(1));
        let progress = match platform::timeout(wait, checked).await {
            Ok(Ok(progress)) => progress.clone(),
            _ => return Archival::Pending,
        };
        let view = self.replica().view();
        let keks = vault::keks(&view);
        // Only the latest export is recorded, so nothing is known about the key before it.
        let has_only_next_key = !keks.next.is_empty() && keks.exported == keks.next;
        let needs_former_key = !self
            .keks()
            .current(&view)
            .is_ok_and(|kek| kek.id() == progress.backup_kek_id);
        if progress.not_shared.is_some() {
            Archival::NotShared
        } else if self.is_kek_unexported(&view) || has_only_next_key {
            Archival::KeyNotExported
        } else if needs_former_key {
            Archival::Pending
        } else {
            Archival::Confirmed
        }
    }

    /// Whether this replica finds a file that the leader has written. `None` if it cannot look yet.
    pub(crate) async fn sees_archive_file(&self, ask: AskFile) -> Option<bool> {
        let schedule = Schedule {
            target: ask.directory,
            ..Schedule::default()
        };
        let is_ours = ask.name.starts_with("palyra-") && !ask.name.contains('/');
        Some(is_ours && self.open_archive(&schedule).ok()?.has(&ask.name).await)
    }

    /// Returns the leader's report, if the schedule archives the log or copies blobs.
    pub(crate) async fn archive_status(&self) -> Option<wire::ArchiveStatus> {
        let own = self.archive_status_here()?;
        let answer = match self.replica().leader() {
            Some(leader) if leader == self.replica_id() => return Some(own),
            Some(leader) => {
                let call = Call::ArchiveStatus(AskStatus {});
                self.call_peer(leader, call, LEADER_WAIT).await.ok()
            }
            None => None,
        };
        Some(match answer {
            Some(Answer::ArchiveStatus(status)) => status,
            _ => wire::ArchiveStatus {
                problem: "the state of the archive is not known, because no leader responds".to_owned(),
                ..wire::ArchiveStatus::default()
            },
        })
    }

    /// Like [`Control::archive_status`], but meaningful only on the leader.
    #[must_use]
    pub fn archive_status_here(&self) -> Option<wire::ArchiveStatus> {
        let schedule = self.replica().look(running_schedule)?;
        if !schedule.log && !schedule.blobs {
            return None;
        }
        let archive = self.archive();
        let mut status = wire::ArchiveStatus::default();
        let progress = archive.progress.borrow().clone();
        if progress.schedule.as_ref() == Some(&schedule) {
            status = log_status(&progress, *self.replica().applied().borrow());
        }
        if schedule.blobs {
            let copies = archive.blobs.lock().clone();
            let totals = self.replica().look(|state| blobs::totals(state));
            let unseen = totals.added.saturating_sub(copies.added);
            status.blobs = totals.blobs;
            status.blobs_copied = copies.copied.min(totals.blobs.saturating_sub(unseen));
            if let Some(cause) = copies.failure
                && status.problem.is_empty()
            {
                status.problem = format!("blobs are not copied: {cause}");
            }
        }
        Some(status)
    }
}

fn log_status(progress: &Progress, applied: u64) -> wire::ArchiveStatus {
    let lag = match progress.caught_up_at {
        Some(at) if progress.stored < applied => at.elapsed(),
        _ => Duration::ZERO,
    };
    let problem = if let Some(cause) = &progress.failure {
        format!("the log is not being archived: {cause}")
    } else if lag > LAG_LIMIT {
        let cause = if progress.needs_backup {
            "waits for a backup"
        } else {
            "its store is slow or does not respond"
        };
        format!("the log archive is {}s behind, and {cause}", lag.as_secs())
    } else if let Some(cause) = &progress.not_shared {
        format!("no revocation can be confirmed, because {cause}")
    } else {
        String::new()
    };
    // A new leader already writes while it reads the earlier segments back.
    let index = if progress.listed_at_ms == 0 {
        0
    } else {
        progress.stored
    };
    wire::ArchiveStatus {
        index,
        lag_entries: if index == 0 {
            0
        } else {
            applied.saturating_sub(index)
        },
        lag_ms: millis(lag),
        checked_at_ms: progress.listed_at_ms,
        problem,
        on_leader_disk: progress.is_on_own_disk,
        ..wire::ArchiveStatus::default()
    }
}
