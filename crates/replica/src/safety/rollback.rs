//! Rollback detection: a replica stops if its data directory was replaced by an older copy.
//!
//! Such a copy looks valid but lacks votes and entries that other replicas rely on. So each replica reports its
//! progress once a second, and its peers store it in [`PeerProgress`]. A starting replica asks its peers before it
//! votes or follows. (docs/design/decisions/old-copies.md)
//!
//! Invariants: reported progress (a vote and a committed index) is durable at its source and never decreases, so only a
//! replica that lost data can be behind it. A stopped replica does not vote and leaves its data unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::future::join_all;
use openraft::ServerState;
use palyra_platform as platform;
use palyra_proto::peer::v1 as wire;
use palyra_storage::{Batch, Engine};
use tokio::sync::watch;
use wire::Standing;

use crate::MutexExt;
use crate::Replica;
use crate::net::peer::{Method, PeerError, Refusal};
use crate::raft::core::Core;
use crate::raft::types::{LogId, Vote};
use crate::store::meta::{self, OpenError};

/// The interval between progress reports. A rollback of later writes is undetected only if the leader is lost too.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for a peer's response. An unreachable peer delays startup by this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Initial backoff between startup rounds. Doubles up to [`RESPONSE_TIMEOUT`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(25);
/// A replica starts after this long even if no quorum responds, because all its known peers may have been replaced.
pub const QUORUM_WAIT: Duration = Duration::from_secs(10);

/// The reason why a replica with a healthy process and disk has stopped participating in Raft.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The replica's data is older than the progress that it once reported: it was restored from a copy.
    Behind {
        /// The replica that remembers more progress, or this replica if an earlier start detected the rollback.
        witness: u64,
        /// The last index in this replica's log.
        index: u64,
        /// The index that this replica reported before.
        had: u64,
    },
    /// The leader has a different entry at an index that this replica has committed.
    Overruled {
        /// Index of the entry.
        index: u64,
    },
    /// The replica's state differs from a majority's after the same entries.
    Diverged {
        /// The log index at which the hashes differed.
        index: u64,
    },
    /// The replica was removed from the cluster.
    Removed,
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StopReason::Behind { witness, index, had } if index < had => write!(
                f,
                "its log ends at index {index}, but replica {witness} remembers that it had reached {had}"
            ),
            StopReason::Behind { witness, .. } => {
                write!(f, "it has forgotten a vote that replica {witness} remembers")
            }
            StopReason::Overruled { index } => write!(
                f,
                "it has committed log entry {index}, but the other replicas have a different entry there"
            ),
            StopReason::Diverged { index } => {
                write!(f, "its state differs from a majority's at log index {index}")
            }
            StopReason::Removed => f.write_str("it was removed from the cluster"),
        }
    }
}

fn vote(of: &Standing) -> (u64, u64) {
    (of.term, of.replica)
}

/// Whether the vote or the index in `now` is behind that in `before`.
fn has_lost(now: &Standing, before: &Standing) -> bool {
    vote(now) < vote(before) || now.index < before.index
}

/// Merges two reports into the highest vote and index, so that a delayed report cannot lower the progress.
fn furthest(one: Standing, other: Standing) -> Standing {
    let voted = if vote(&one) < vote(&other) { other } else { one };
    Standing {
        index: one.index.max(other.index),
        ..voted
    }
}

/// The highest progress that each replica has reported, stored on disk.
pub(crate) struct PeerProgress {
    engine: Arc<dyn Engine>,
    known: Mutex<BTreeMap<u64, Standing>>,
}

impl PeerProgress {
    /// Loads the stored progress. If `reset` is set, clears it.
    pub(crate) fn open(engine: Arc<dyn Engine>, reset: bool) -> Result<PeerProgress, OpenError> {
        let known = meta::load_standings(&*engine)?;
        let peer_progress = PeerProgress {
            engine,
            known: Mutex::new(known),
        };
        if reset {
            let mut known = peer_progress.known.locked();
            known.clear();
            peer_progress.keep(&known);
        }
        Ok(peer_progress)
    }

    pub(crate) fn of(&self, id: u64) -> Option<Standing> {
        self.known.locked().get(&id).copied()
    }

    /// Records the progress that a replica reported.
    pub(crate) fn note(&self, id: u64, said: Standing) {
        let mut known = self.known.locked();
        let before = known.get(&id).copied();
        let now = before.map_or(said, |before| furthest(before, said));
        if before != Some(now) {
            known.insert(id, now);
            self.keep(&known);
        }
    }

    /// Writes the progress without a sync. The next log append makes it durable.
    fn keep(&self, known: &BTreeMap<u64, Standing>) {
        let mut batch = Batch::new();
        meta::put_standings(&mut batch, known);
        if let Err(error) = self.engine.write(batch) {
            platform::abort(&format!(
                "the progress of other replicas cannot be written: {error}"
            ));
        }
    }
}

impl Replica {
    /// Watches for the reason why this replica has stopped participating. Once it is set, the replica must serve no
    /// requests until an operator has intervened.
    #[must_use]
    pub fn stop_reason(&self) -> watch::Receiver<Option<StopReason>> {
        self.core.stop_reason.subscribe()
    }
}

impl Core {
    /// This replica's vote and last log index.
    fn has(&self) -> Standing {
        let (voted, index) = self.log.reach();
        Standing {
            term: voted.map_or(0, |vote| vote.term),
            replica: voted.map_or(0, |vote| vote.node_id),
            index,
        }
    }

    /// Returns this replica's vote and applied index. Unlike the log's end, these never go backwards.
    fn keeps(&self) -> Standing {
        Standing {
            index: *self.machine.watch().borrow(),
            ..self.has()
        }
    }

    /// Records the progress that replica `from` reports, and returns the highest progress known for it.
    pub(crate) async fn exchange_progress(
        self: &Arc<Self>,
        from: u64,
        asked: &wire::RecallRequest,
    ) -> wire::RecallResponse {
        let (core, said) = (Arc::clone(self), asked.standing);
        // Recording writes to disk, and a hung disk must not block the runtime's worker threads.
        let remembered = platform::blocking(move || {
            if let Some(said) = said {
                core.peer_progress.note(from, said);
            }
            core.peer_progress.of(from)
        });
        let standing = [remembered.await, self.acknowledged_by(from)];
        wire::RecallResponse {
            standing: standing.into_iter().flatten().reduce(furthest),
            hashes: self.machine.hashes().to_wire(),
        }
    }

    /// As leader: the committed index that a follower has acknowledged. It can be newer than the follower's report.
    fn acknowledged_by(&self, id: u64) -> Option<Standing> {
        let metrics = self.metrics();
        let matched = metrics.replication.as_ref()?.get(&id)?.as_ref()?.index;
        let committed = metrics.local_committed.as_ref()?.index;
        let leads = metrics.state == ServerState::Leader && metrics.vote.leader_id.node_id == self.me();
        leads.then_some(Standing {
            term: metrics.vote.leader_id.term,
            replica: self.me(),
            index: matched.min(committed),
        })
    }

    /// Stops this replica's Raft for good: it no longer responds or votes.
    pub(crate) async fn retire(&self, why: StopReason) {
        let is_first = self.stop_reason.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert_with(|| why.clone());
            is_first
        });
        if !is_first {
            return;
        }
        tracing::error!(%why, "this replica has stopped participating in the cluster");
        self.stop();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
    }

    /// Rejects a leader's request and stops this replica if the leader contradicts a locally committed entry.
    pub(crate) fn check_agrees<'a>(
        self: &Arc<Self>,
        leader: &Vote,
        ids: impl IntoIterator<Item = &'a LogId>,
    ) -> Result<(), PeerError> {
        // Reject all requests after divergence, or this replica would store snapshots that it never installs.
        if let Some(index) = self.machine.hashes().diverged_at() {
            return Err(PeerError::refused(
                Refusal::Stopped,
                StopReason::Diverged { index },
            ));
        }
        let Some(index) = self.log.contradicted(leader.leader_id, ids) else {
            return Ok(());
        };
        let core = Arc::clone(self);
        platform::spawn(async move { core.retire(StopReason::Overruled { index }).await }).detach();
        let message = format_args!("another log entry {index} was committed here");
        Err(PeerError::refused(Refusal::Stopped, message))
    }

    /// Reports `standing` to a peer and checks this replica for rollback. Returns the peer's hashes if it responded.
    async fn ask(&self, id: u64, standing: Option<Standing>) -> Option<Vec<wire::StateHash>> {
        let body = wire::request::Body::Recall(wire::RecallRequest { standing });
        match self.links.call(id, Method::Recall, body, RESPONSE_TIMEOUT).await {
            Ok(wire::response::Body::Recall(answer)) => {
                let lost = |before: &Standing| has_lost(&self.has(), before);
                if let Some(before) = answer.standing.filter(lost) {
                    self.is_behind(id, before).await;
                }
                Some(answer.hashes)
            }
            Err(PeerError::Refused { refusal, .. }) => {
                if refusal == Refusal::Removed {
                    self.retire(StopReason::Removed).await;
                }
                // An older release rejects this request. Count that as a response without hashes.
                (refusal != Refusal::Stopped).then(Vec::new)
            }
            answer => answer.is_ok().then(Vec::new),
        }
    }

    async fn is_behind(&self, witness: u64, before: Standing) {
        // Persist the reported progress, because the peer that reported it may be unreachable at the next start.
        self.peer_progress.note(self.me(), before);
        let index = self.has().index;
        let had = before.index;
        self.retire(StopReason::Behind { witness, index, had }).await;
    }

    /// The ids of all other known replicas.
    fn others(&self) -> BTreeSet<u64> {
        let members = self.machine.members();
        let mut ids: BTreeSet<u64> = members.nodes().map(|(id, _)| *id).collect();
        // A replica that has just joined has no membership yet, only an address book.
        if ids.is_empty()
            && let Some(book) = self.links.transport.address_book()
        {
            ids.extend(book.all().into_keys());
        }
        ids.remove(&self.me());
        ids
    }

    /// Whether the replicas in `answered` form a quorum together with this replica.
    fn is_quorum(&self, answered: &BTreeSet<u64>) -> bool {
        let members = self.machine.members();
        let has = |id: &&u64| **id == self.me() || answered.contains(*id);
        let half = |voters: &BTreeSet<u64>| voters.iter().filter(has).count() * 2 > voters.len();
        members.get_joint_config().iter().all(half)
    }
}

/// Runs the startup rollback check, then periodically reports progress to the peers and compares state hashes.
pub(crate) async fn monitor(core: Weak<Core>) {
    if check_at_startup(&core).await.is_none() {
        return;
    }
    let mut durable = None;
    loop {
        platform::sleep(REPORT_INTERVAL).await;
        let Some(core) = core.upgrade().filter(|core| !core.stopping()) else {
            return;
        };
        let standing = Some(core.keeps());
        if standing != durable && core.log.flushed().await.is_err() {
            // The log's I/O task aborts the process after a disk failure.
            return;
        }
        durable = standing;
        let others = core.others();
        let answers = join_all(others.iter().map(|id| core.ask(*id, standing))).await;
        let hashes = answers.into_iter().map(Option::unwrap_or_default);
        core.compare_hashes(&others.into_iter().zip(hashes).collect())
            .await;
    }
}

/// Asks the peers until a quorum has responded. Returns `None` if this replica must not participate.
async fn check_at_startup(core: &Weak<Core>) -> Option<()> {
    let alone_until = platform::now() + QUORUM_WAIT;
    let mut answered = BTreeSet::new();
    let mut pause = INITIAL_BACKOFF;
    loop {
        let core = core.upgrade().filter(|core| !core.stopping())?;
        // First check for a divergence or rollback that was detected before the restart.
        if let Some(index) = core.machine.hashes().diverged_at() {
            core.retire(StopReason::Diverged { index }).await;
            return None;
        }
        let me = core.me();
        if let Some(before) = core
            .peer_progress
            .of(me)
            .filter(|before| has_lost(&core.has(), before))
        {
            core.is_behind(me, before).await;
            return None;
        }
        let silent = core.others().into_iter().filter(|id| !answered.contains(id));
        let asked = silent.map(|id| {
            let core = &core;
            async move { core.ask(id, None).await.map(|_| id) }
        });
        let heard = join_all(asked).await;
        answered.extend(heard.into_iter().flatten());
        if core.stopping() {
            return None;
        }
        if core.is_quorum(&answered) || platform::now() >= alone_until {
            core.raft.run();
            return Some(());
        }
        drop(core);
        platform::sleep(pause).await;
        pause = (pause * 2).min(RESPONSE_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use palyra_storage::{Disk, MemEngine};

    use super::*;

    fn at(term: u64, replica: u64, index: u64) -> Standing {
        Standing { term, replica, index }
    }

    #[test]
    fn lower_vote_or_log_index_is_detected_as_a_rollback() {
        let before = at(4, 2, 100);
        for honest in [at(4, 2, 100), at(4, 2, 101), at(4, 3, 100), at(5, 1, 100)] {
            assert!(!has_lost(&honest, &before), "{honest:?}");
        }
        for reverted in [at(4, 2, 99), at(4, 1, 100), at(3, 3, 200), at(9, 1, 99)] {
            assert!(has_lost(&reverted, &before), "{reverted:?}");
        }
    }

    #[test]
    fn stored_peer_progress_survives_a_restart_and_never_decreases() {
        let disk = Disk::new("recall");
        let engine = Arc::new(MemEngine::open(&disk).expect("a new disk"));
        let peer_progress = PeerProgress::open(engine.clone(), false).expect("nothing is remembered");
        peer_progress.note(2, at(4, 2, 100));
        peer_progress.note(2, at(5, 1, 90));
        drop((peer_progress, engine));
        disk.kill();
        let engine = Arc::new(MemEngine::open(&disk).expect("its disk"));
        let peer_progress = PeerProgress::open(engine.clone(), false).expect("a record");
        assert_eq!(peer_progress.of(2), Some(at(5, 1, 100)));
        drop(peer_progress);
        for reset in [true, false] {
            let peer_progress = PeerProgress::open(engine.clone(), reset).expect("a record");
            assert_eq!(peer_progress.of(2), None, "anew={reset}");
        }
    }
}
