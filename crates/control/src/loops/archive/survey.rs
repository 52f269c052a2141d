//! The archiver's checks of its store: where the intact archive ends, and whether the replicas share a directory.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use palyra_backup::archive::{Listing, Segment, Span, backup_name, name_prefix, name_start};
use palyra_platform as platform;
use palyra_state::{backup, cluster};

use super::{Archiver, Obstacle, Position};
use crate::components::archive::{ArchiveStore, KnownBackup, Versions};
use crate::components::peer_messages::{Answer, AskFile, Call};

/// How long a replica may take to look for a file. One that has been silent for this long is not asked.
const PEER_WAIT: Duration = Duration::from_secs(1);

/// The number of unchanged segments that a routine survey reads again, because a disk can decay without a trace.
const SAMPLE: usize = 4;
/// The number of segments that are read at once, which hides a bucket's latency.
const READS: usize = 16;

impl Archiver {
    /// Finds the end of the archive, and reads back the segments that are new to this leader or have changed. The
    /// archive ends before a damaged segment, so its entries are written again.
    pub(super) async fn survey(&mut self, is_routine: bool) -> Result<(), Obstacle> {
        let listed_at_ms = self.control.replica().log_ms();
        let mut listed = self.list().await?;
        let mut chain = self.find_end(&listed).await?;
        if is_routine {
            self.sampled_at = platform::now();
            let start = platform::random_below(chain.len().max(1) as u64) as usize;
            for span in chain.iter().cycle().skip(start).take(SAMPLE) {
                self.findings.forget(&span.name(&self.cluster_id));
            }
        }
        while !self.read_back(chain, &listed).await? {
            listed = self.list().await?;
            chain = self.find_end(&listed).await?;
        }
        let is_on_own_disk = self.store()?.is_on_own_disk().await;
        let position = self.position.as_ref().ok_or(Obstacle::NeedsBackup)?;
        self.archive.progress.send_modify(|progress| {
            progress.stored = position.written.max(position.backup);
            progress.checked = progress.checked.min(progress.stored);
            progress.listed_at_ms = listed_at_ms;
            progress.is_on_own_disk = is_on_own_disk;
        });
        Ok(())
    }

    /// Sets the position, and returns the segments that lead there from the newest backup.
    async fn find_end(&mut self, listed: &Versions) -> Result<Vec<Span>, Obstacle> {
        self.findings.retain(listed);
        let mut listing = self.listing(listed);
        let backup = *listing.backups.last().ok_or(Obstacle::NeedsBackup)?;
        self.check_not_ahead(listing.end()).await?;
        let kek_id = self.check_backup(backup, listed).await?;
        self.archive
            .progress
            .send_modify(|progress| progress.backup_kek_id = kek_id);
        let id = &self.cluster_id;
        listing
            .segments
            .retain(|span| self.findings.is_intact(&span.name(id)) != Some(false));
        let chain = listing.chain(backup);
        let (written, newest) = match chain.last() {
            Some(last) => (last.last, last.name(id)),
            None => (self.place_before(&listing, backup), backup_name(id, backup)),
        };
        self.position = Some(Position {
            backup,
            written,
            newest,
        });
        Ok(chain)
    }

    /// Returns the id of a backup's key. A new backup must replace one that is damaged or unreadable.
    async fn check_backup(&mut self, index: u64, listed: &Versions) -> Result<String, Obstacle> {
        let name = backup_name(&self.cluster_id, index);
        if let Some(known) = self.findings.backup.as_ref().filter(|known| known.name == name) {
            return known.kek_id.clone().ok_or(Obstacle::NeedsBackup);
        }
        let kek_id = self.store()?.verify_backup(&name).await.map_err(|cause| {
            tracing::warn!(cause, "the newest backup cannot be verified");
            Obstacle::NeedsBackup
        })?;
        self.findings.backup = Some(KnownBackup {
            version: listed.get(&name).cloned().unwrap_or_default(),
            kek_id: kek_id.clone(),
            name,
        });
        kek_id.ok_or(Obstacle::NeedsBackup)
    }

    /// Reads those of the segments that have no finding, starting with the newest. Returns whether all are intact.
    async fn read_back(&mut self, mut spans: Vec<Span>, listed: &Versions) -> Result<bool, Obstacle> {
        let store = self.store()?;
        spans.retain(|span| self.findings.is_intact(&span.name(&self.cluster_id)).is_none());
        let mut are_intact = true;
        for (number, batch) in spans.rchunks(READS).enumerate() {
            // A new leader may have much to read, and the log does not wait.
            if number > 0 && are_intact {
                self.write_if_due().await?;
            }
            let verdicts = join_all(batch.iter().map(|span| self.check_segment(&*store, *span))).await;
            for (span, verdict) in batch.iter().zip(verdicts) {
                let is_intact = verdict?;
                let name = span.name(&self.cluster_id);
                self.findings
                    .record(&name, listed.get(&name).cloned().unwrap_or_default(), is_intact);
                are_intact &= is_intact;
            }
        }
        Ok(are_intact)
    }

    /// Lists the files from the newest known backup on. Lists all files if that backup or its segments are not there.
    async fn list(&mut self) -> Result<Versions, Obstacle> {
        let known = match &self.position {
            Some(position) => position.backup,
            None => {
                let newest = self.control.replica().look(|state| backup::backups(state).newest);
                newest.map_or(0, |newest| newest.index)
            }
        };
        let listed = self.list_from(known).await?;
        let listing = self.listing(&listed);
        if known == 0 || !(listing.backups.is_empty() || listing.segments.is_empty()) {
            return Ok(listed);
        }
        self.list_from(0).await
    }

    async fn list_from(&mut self, index: u64) -> Result<Versions, Obstacle> {
        let store = self.store()?;
        let id = &self.cluster_id;
        Ok(store.list(&name_prefix(id), &name_start(id, index)).await?)
    }

    fn listing(&self, listed: &Versions) -> Listing {
        Listing::new(&self.cluster_id, &Vec::from_iter(listed.keys().cloned()))
    }

    /// Fails if the store has entries that were never committed here. They belong to a history that was rolled back.
    async fn check_not_ahead(&self, end: u64) -> Result<(), Obstacle> {
        if end <= self.control.replica().view().index() {
            return Ok(());
        }
        self.control.barrier().await.map_err(|error| error.to_string())?;
        if end <= self.control.replica().view().index() {
            return Ok(());
        }
        Err(Obstacle::Failed(format!(
            "the store reaches index {end}, and this cluster does not, as after a start from old copies: restore from \
             the store, or move its files away"
        )))
    }

    /// Returns `None` if the segment stays unreadable while the store serves other files.
    async fn read_segment(&self, store: &dyn ArchiveStore, name: &str) -> Result<Option<Vec<u8>>, String> {
        let cause = match store.read(name).await {
            Ok(file) => return Ok(Some(file)),
            Err(cause) => cause,
        };
        match &self.findings.backup {
            Some(backup) if store.has(&backup.name).await => {
                tracing::warn!(cause, "an archived segment cannot be read");
                Ok(store.read(name).await.ok())
            }
            _ => Err(cause),
        }
    }

    /// Returns whether a segment is intact. Fails if it belongs to another history, because a replay would apply it.
    async fn check_segment(&self, store: &dyn ArchiveStore, span: Span) -> Result<bool, Obstacle> {
        let Some(file) = self.read_segment(store, &span.name(&self.cluster_id)).await? else {
            return Ok(false);
        };
        let replica = self.control.replica().clone();
        let keys = replica.look(|state| self.control.keks().all(state));
        let cluster_id = self.cluster_id.clone();
        platform::blocking(move || {
            let segment = match Segment::open(&file, &cluster_id, span, &keys) {
                Ok(segment) => segment,
                Err(error) => {
                    tracing::warn!("the archived segment {} {error}", span.name(&cluster_id));
                    return Ok(false);
                }
            };
            let own = replica
                .applied_entries(span.last, span.last, 1)
                .map_err(|error| error.to_string())?;
            if own.is_some_and(|own| own.last() != segment.entries.last()) {
                return Err(Obstacle::NeedsBackup);
            }
            Ok(true)
        })
        .await
    }

    /// Where to continue if no segment follows the newest backup. If the log still has the entries after the last
    /// segment, or else after the previous backup, they are written too, so that older backups can be replayed.
    fn place_before(&self, listing: &Listing, backup: u64) -> u64 {
        let ends = listing.segments.iter().map(|span| span.last);
        let purged = self.control.replica().status().purged;
        let previous = listing
            .backups
            .iter()
            .copied()
            .rfind(|index| (purged..backup).contains(index));
        ends.filter(|last| (purged..=backup).contains(last))
            .max()
            .or(previous)
            .unwrap_or(backup)
    }

    /// Asks the replicas whether they find the newest file, and returns why the directory does not count as shared.
    ///
    /// A majority of the voters must answer. Unless `asks_all` is set, the others are not waited for, and their last
    /// answer counts. So a dead or distant replica delays no revocation.
    pub(super) async fn check_sharing(&mut self, asks_all: bool) -> Result<Option<String>, Obstacle> {
        let Some(position) = self
            .position
            .as_ref()
            .filter(|_| self.schedule.bucket().is_none())
        else {
            return Ok(None);
        };
        let control = &self.control;
        let status = control.replica().status();
        if status.members.voters.len() == 1 && self.archive.progress.borrow().is_on_own_disk {
            return Ok(Some("the archive is on the disk of the only voter".to_owned()));
        }
        let waits_for_all = asks_all || !self.lacking.is_empty();
        let mut answers = FuturesUnordered::new();
        for peer in &status.peers {
            let is_up = peer.silent_for.is_some_and(|silence| silence < PEER_WAIT);
            if is_up || (peer.silent_for.is_none() && status.members.voters.contains(&peer.id)) {
                let call = Call::SeesFile(AskFile {
                    directory: self.schedule.target.clone(),
                    name: position.newest.clone(),
                });
                answers.push(async move { (peer.id, control.call_peer(peer.id, call, PEER_WAIT).await) });
            }
        }
        // The leader is one of the majority.
        let mut needed = status.members.voters.len() / 2;
        while (needed > 0 || waits_for_all)
            && let Some((id, answer)) = answers.next().await
        {
            match answer {
                Ok(Answer::SeesFile(true)) => self.lacking.remove(&id),
                Ok(Answer::SeesFile(false)) => self.lacking.insert(id),
                _ => continue,
            };
            if status.members.voters.contains(&id) {
                needed = needed.saturating_sub(1);
            }
        }
        if needed > 0 {
            return Err(Obstacle::Failed(
                "too few replicas have said whether they share the directory".to_owned(),
            ));
        }
        let mut lacking = control.replica().look(cluster::replicas);
        lacking.retain(|replica| replica.is_member() && self.lacking.contains(&replica.id));
        self.lacking = lacking.iter().map(|replica| replica.id).collect();
        let names = Vec::from_iter(lacking.into_iter().map(|replica| replica.name)).join(", ");
        Ok((!names.is_empty())
            .then(|| format!("the leader does not share the archive's directory with {names}")))
    }
}
