//! Rollback detection: a replica stops if its data directory was replaced by an older copy.
//!
//! Such a copy looks valid but lacks votes and entries that other replicas rely on. So each replica reports its
//! progress once a second, and its peers store it in [`PeerProgress`]. A starting replica asks its peers before it
//! votes or follows. (docs/decisions/old-copies.md)
//!
//! Invariants: reported progress (a vote and a committed index) is durable at its source and never decreases, so only a
//! replica that lost data can be behind it. A stopped replica does not vote and leaves its data unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures::future::join_all;
use openraft::ServerState;
use palyra_platform as platform;
use palyra_proto::peer::v1 as wire;
use palyra_storage::{Batch, Engine};
use tokio::sync::watch;
use wire::Standing;

use crate::Replica;
use crate::core::Core;
use crate::meta::{self, OpenError};
use crate::peer::{Method, PeerError, Refusal};
use crate::types::{LogId, Vote};

/// Interval between progress reports. Losing newer writes goes unnoticed only if the leader is also lost.
const EVERY: Duration = Duration::from_secs(1);
/// Timeout for a peer's response, and so the startup delay that an unreachable peer causes.
const ANSWER: Duration = Duration::from_millis(500);
/// Initial backoff between startup rounds. Doubles up to [`RESPONSE_TIMEOUT`].
const PAUSE: Duration = Duration::from_millis(25);
/// A replica starts after this long even if no quorum responds, because all its known peers may have been replaced.
const ALONE: Duration = Duration::from_secs(10);

/// The reason why a replica with a healthy process and disk has stopped participating in Raft.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unfit {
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

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unfit::Behind { witness, index, had } if index < had => write!(
                f,
                "its data end at log index {index}, and it once had {had}, as replica {witness} remembers"
            ),
            Unfit::Behind { witness, .. } => {
                write!(f, "it has forgotten a vote that replica {witness} remembers")
            }
            Unfit::Overruled { index } => write!(
                f,
                "it has committed log entry {index}, in whose place the others have another one"
            ),
            Unfit::Diverged { index } => {
                write!(f, "its state differs from a majority's at log index {index}")
            }
            Unfit::Removed => f.write_str("it was removed from the cluster"),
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
pub(crate) struct Recall {
    engine: Arc<dyn Engine>,
    known: Mutex<BTreeMap<u64, Standing>>,
}

impl Recall {
    /// Loads the stored progress. If `reset` is set, clears it.
    pub(crate) fn open(engine: Arc<dyn Engine>, anew: bool) -> Result<Recall, OpenError> {
        let known = meta::load_standings(&*engine)?;
        let recall = Recall {
            engine,
            known: Mutex::new(known),
        };
        if anew {
            let mut known = recall.known();
            known.clear();
            recall.keep(&known);
        }
        Ok(recall)
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<u64, Standing>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn of(&self, id: u64) -> Option<Standing> {
        self.known().get(&id).copied()
    }

    /// Records the progress that a replica reported.
    pub(crate) fn note(&self, id: u64, said: Standing) {
        let mut known = self.known();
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
                "what is remembered of other replicas cannot be written: {error}"
            ));
        }
    }
}

impl Replica {
    /// Watches for the reason why this replica has stopped participating. Once it is set, the replica must serve no
    /// requests until an operator has intervened.
    #[must_use]
    pub fn unfit(&self) -> watch::Receiver<Option<Unfit>> {
        self.core.unfit.subscribe()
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

    /// This replica's vote and applied index, which no later leader can take back.
    fn keeps(&self) -> Standing {
        Standing {
            index: *self.machine.watch().borrow(),
            ..self.has()
        }
    }

    /// Records the progress that replica `from` reports, and returns the highest progress known for it.
    pub(crate) async fn recall(
        self: &Arc<Self>,
        from: u64,
        asked: &wire::RecallRequest,
    ) -> wire::RecallResponse {
        let (core, said) = (Arc::clone(self), asked.standing);
        // Recording writes to disk, and a hung disk must not block the runtime's worker threads.
        let remembered = platform::blocking(move || {
            if let Some(said) = said {
                core.recall.note(from, said);
            }
            core.recall.of(from)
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
    pub(crate) async fn retire(&self, why: Unfit) {
        let is_first = self.unfit.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert_with(|| why.clone());
            is_first
        });
        if !is_first {
            return;
        }
        tracing::error!(%why, "this replica takes no part any more");
        self.stop();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not end in good order");
        }
    }

    /// Rejects a leader's request and stops this replica if the leader contradicts a locally committed entry.
    pub(crate) fn check_agrees<'a>(
        self: &Arc<Self>,
        leader: &Vote,
        ids: impl IntoIterator<Item = &'a LogId>,
    ) -> Result<(), PeerError> {
        // A diverged replica keeps running, and would otherwise store snapshots that it never installs.
        if let Some(index) = self.machine.hashes().diverged_at() {
            return Err(PeerError::refused(Refusal::Stopped, Unfit::Diverged { index }));
        }
        let Some(index) = self.log.contradicted(leader.leader_id, ids) else {
            return Ok(());
        };
        let core = Arc::clone(self);
        platform::spawn(async move { core.retire(Unfit::Overruled { index }).await }).detach();
        let message = format_args!("another log entry {index} was committed here");
        Err(PeerError::refused(Refusal::Stopped, message))
    }

    /// Reports `standing` to a peer and checks this replica for rollback. Returns the peer's hashes if it responded.
    async fn ask(&self, id: u64, standing: Option<Standing>) -> Option<Vec<wire::StateHash>> {
        let body = wire::request::Body::Recall(wire::RecallRequest { standing });
        match self.links.call(id, Method::Recall, body, ANSWER).await {
            Ok(wire::response::Body::Recall(answer)) => {
                let lost = |before: &Standing| has_lost(&self.has(), before);
                if let Some(before) = answer.standing.filter(lost) {
                    self.is_behind(id, before).await;
                }
                Some(answer.hashes)
            }
            Err(PeerError::Refused { refusal, .. }) => {
                if refusal == Refusal::Removed {
                    self.retire(Unfit::Removed).await;
                }
                // An older release rejects this request. Count that as a response without hashes.
                (refusal != Refusal::Stopped).then(Vec::new)
            }
            answer => answer.is_ok().then(Vec::new),
        }
    }

    async fn is_behind(&self, witness: u64, before: Standing) {
        // Persist the evidence, because the witness may be unreachable at the next start.
        self.recall.note(self.me(), before);
        let index = self.has().index;
        let had = before.index;
        self.retire(Unfit::Behind { witness, index, had }).await;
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
pub(crate) async fn attend(core: Weak<Core>) {
    if roll_call(&core).await.is_none() {
        return;
    }
    let mut durable = None;
    loop {
        platform::sleep(EVERY).await;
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
async fn roll_call(core: &Weak<Core>) -> Option<()> {
    let alone_until = platform::now() + ALONE;
    let mut answered = BTreeSet::new();
    let mut pause = PAUSE;
    loop {
        let core = core.upgrade().filter(|core| !core.stopping())?;
        // First check for a divergence or rollback that was detected before the restart.
        if let Some(index) = core.machine.hashes().diverged_at() {
            core.retire(Unfit::Diverged { index }).await;
            return None;
        }
        let me = core.me();
        if let Some(before) = core.recall.of(me).filter(|before| has_lost(&core.has(), before)) {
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
        pause = (pause * 2).min(ANSWER);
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
    fn lower_vote_or_index_counts_as_rollback() {
        let before = at(4, 2, 100);
        for honest in [at(4, 2, 100), at(4, 2, 101), at(4, 3, 100), at(5, 1, 100)] {
            assert!(!has_lost(&honest, &before), "{honest:?}");
        }
        for reverted in [at(4, 2, 99), at(4, 1, 100), at(3, 3, 200), at(9, 1, 99)] {
            assert!(has_lost(&reverted, &before), "{reverted:?}");
        }
    }

    #[test]
    fn reported_progress_is_persisted_and_never_decreases() {
        let disk = Disk::new("recall");
        let engine = Arc::new(MemEngine::open(&disk).expect("a new disk"));
        let recall = Recall::open(engine.clone(), false).expect("nothing is remembered");
        recall.note(2, at(4, 2, 100));
        recall.note(2, at(5, 1, 90));
        drop((recall, engine));
        disk.kill();
        let engine = Arc::new(MemEngine::open(&disk).expect("its disk"));
        let recall = Recall::open(engine.clone(), false).expect("a record");
        assert_eq!(recall.of(2), Some(at(5, 1, 100)));
        drop(recall);
        for anew in [true, false] {
            let recall = Recall::open(engine.clone(), anew).expect("a record");
            assert_eq!(recall.of(2), None, "anew={anew}");
        }
    }
}
