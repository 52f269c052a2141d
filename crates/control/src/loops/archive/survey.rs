//! The archiver's checks of its store: where the archive ends, and whether the replicas share a directory.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use palyra_backup::archive::{Listing, Segment, Span, backup_name, name_prefix, name_start};
use palyra_platform as platform;
use palyra_state::{backup, cluster};

use super::{Archiver, Obstacle, Position};
use crate::components::peer_messages::{Answer, AskFile, Call};

/// How long a replica may take to look for a file. One that has been silent for this long is not asked.
const PEER_WAIT: Duration = Duration::from_secs(1);

/// The number of earlier segments that a survey reads back, besides the last one.
const SAMPLE: usize = 4;

impl Archiver {
    /// Finds the end of the archive, and checks that the store's last segment belongs to this log.
    pub(super) async fn survey(&mut self) -> Result<(), Obstacle> {
        let listing = self.list().await?;
        let backup = *listing.backups.last().ok_or(Obstacle::NeedsBackup)?;
        self.check_not_ahead(listing.end()).await?;
        let chain = listing.chain(backup);
        // A sample of the earlier segments, because reading all would delay confirmations for minutes.
        let earlier = chain.len().saturating_sub(1);
        let start = platform::random_below(earlier.max(1) as u64) as usize;
        for span in chain[..earlier]
            .iter()
            .cycle()
            .skip(start)
            .take(earlier.min(SAMPLE))
        {
            self.check_segment(*span).await?;
        }
        let written = match chain.last() {
            Some(last) => self.check_segment(*last).await?,
            None => self.place_before(&listing, backup),
        };
        let newest = match chain.last() {
            Some(last) => last.name(&self.cluster_id),
            None => backup_name(&self.cluster_id, backup),
        };
        self.position = Some(Position {
            backup,
            written,
            segments: chain.len(),
            newest,
            surveyed_at: platform::now(),
        });
        let is_on_own_disk = self.store()?.is_on_own_disk().await;
        self.archive.progress.send_modify(|progress| {
            progress.stored = written.max(backup);
            progress.checked = progress.checked.min(progress.stored);
            progress.listed_at_ms = self.control.replica().log_ms();
            progress.is_on_own_disk = is_on_own_disk;
        });
        Ok(())
    }

    /// Lists the store, and surveys it again unless it still has every file up to the position.
    pub(super) async fn survey_again(&mut self) -> Result<(), Obstacle> {
        let listing = self.list().await?;
        let reach = listing.backups.last().map(|backup| listing.reach(*backup));
        if reach < self.position.as_ref().map(|position| position.written) {
            return self.survey().await;
        }
        Ok(())
    }

    /// A cheaper [`Archiver::survey_again`], which notices an emptied store or a lost mount.
    pub(super) async fn check_backup(&mut self) -> Result<(), Obstacle> {
        let backup = self.position.as_ref().map_or(0, |position| position.backup);
        if self.store()?.has(&backup_name(&self.cluster_id, backup)).await {
            return Ok(());
        }
        self.survey().await
    }

    /// Lists the files from the newest known backup on. Lists all files if that backup or its segments are not there.
    async fn list(&mut self) -> Result<Listing, Obstacle> {
        let known = match &self.position {
            Some(position) => position.backup,
            None => {
                let newest = self.control.replica().look(|state| backup::backups(state).newest);
                newest.map_or(0, |newest| newest.index)
            }
        };
        let listing = self.list_from(known).await?;
        if known == 0 || !(listing.backups.is_empty() || listing.segments.is_empty()) {
            return Ok(listing);
        }
        self.list_from(0).await
    }

    async fn list_from(&mut self, index: u64) -> Result<Listing, Obstacle> {
        let store = self.store()?;
        let id = &self.cluster_id;
        let names = store.list(&name_prefix(id), &name_start(id, index)).await?;
        Ok(Listing::new(id, &names))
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

    /// Reads a segment back, compares it with the log, and returns the index after which the archive continues.
    async fn check_segment(&mut self, span: Span) -> Result<u64, Obstacle> {
        let file = self.store()?.read(&span.name(&self.cluster_id)).await?;
        let replica = self.control.replica().clone();
        let keys = replica.look(|state| self.control.keks().all(state));
        let cluster_id = self.cluster_id.clone();
        platform::blocking(move || {
            let segment =
                Segment::open(&file, &cluster_id, span, &keys).map_err(|_| Obstacle::NeedsBackup)?;
            let own = replica
                .applied_entries(span.last, span.last, 1)
                .map_err(|error| error.to_string())?;
            if own.is_some_and(|own| own.last() != segment.entries.last()) {
                return Err(Obstacle::NeedsBackup);
            }
            Ok(span.last)
        })
        .await
    }

    /// Where to continue if no segment follows the newest backup. If the log still has the entries after the last
    /// segment, they are written too, so that older backups can be replayed without a gap.
    fn place_before(&self, listing: &Listing, backup: u64) -> u64 {
        let ends = listing.segments.iter().map(|span| span.last);
        let purged = self.control.replica().status().purged;
        ends.filter(|last| (purged..=backup).contains(last))
            .max()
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
