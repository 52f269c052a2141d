//! What replicas remember of each other, so that one whose data went back in time takes no part.
//!
//! A folder that was put back from a copy has forgotten votes and entries that others count on, and looks like any
//! other folder. So each replica tells the others once a second how far it is, and they keep that on disk. One that
//! starts asks them before it votes or follows. (docs/decisions/old-copies.md)
//!
//! Invariants: what is told is durable where it comes from, and never falls: a vote, and an index up to which
//! everything is committed. So only who has lost something is behind what others remember. Who takes no part answers no
//! vote and keeps its disk as it is.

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

/// Between two words about oneself. What was written within it is forgotten with the folder and the leader together.
const EVERY: Duration = Duration::from_secs(1);
/// How long an answer may take; a replica that starts waits as long for a machine that is silent.
const ANSWER: Duration = Duration::from_millis(500);
/// The first pause between two rounds of questions; it doubles up to [`ANSWER`].
const PAUSE: Duration = Duration::from_millis(25);
/// A replica that no quorum answers takes part after this long: those that it knows may all have been replaced.
const ALONE: Duration = Duration::from_secs(10);

/// Why a replica takes no part any more, although its process and its disk are well.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unfit {
    /// Its data are older than what it told others: it was put back from a copy.
    Behind {
        /// Who remembers more; the replica itself when it was found out at an earlier start.
        witness: u64,
        /// The last index of its log.
        index: u64,
        /// The index that it once had.
        had: u64,
    },
    /// Others have another entry in the place of one that is committed here.
    Overruled {
        /// Index of the entry.
        index: u64,
    },
    /// Its state differs from that of a majority after the same entries.
    Diverged {
        /// The log index at which the hashes differed.
        index: u64,
    },
    /// It was removed from the cluster.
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

/// Whether who is at `now` has lost something of what it had at `before`.
fn has_lost(now: &Standing, before: &Standing) -> bool {
    vote(now) < vote(before) || now.index < before.index
}

/// Both together: what somebody said late takes nothing back.
fn furthest(one: Standing, other: Standing) -> Standing {
    let voted = if vote(&one) < vote(&other) { other } else { one };
    Standing {
        index: one.index.max(other.index),
        ..voted
    }
}

/// How far each replica said to be, on disk.
pub(crate) struct Recall {
    engine: Arc<dyn Engine>,
    known: Mutex<BTreeMap<u64, Standing>>,
}

impl Recall {
    /// What the disk has; `anew`: nothing, from now on.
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

    /// Remembers what a replica said.
    pub(crate) fn note(&self, id: u64, said: Standing) {
        let mut known = self.known();
        let before = known.get(&id).copied();
        let now = before.map_or(said, |before| furthest(before, said));
        if before != Some(now) {
            known.insert(id, now);
            self.keep(&known);
        }
    }

    /// Unsynced: the next entry of the log makes it durable.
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
    /// Why this replica takes no part any more, once it is so. It must serve nobody then, and not again
    /// before somebody has seen to it.
    #[must_use]
    pub fn unfit(&self) -> watch::Receiver<Option<Unfit>> {
        self.core.unfit.subscribe()
    }
}

impl Core {
    /// What this replica has.
    fn has(&self) -> Standing {
        let (voted, index) = self.log.reach();
        Standing {
            term: voted.map_or(0, |vote| vote.term),
            replica: voted.map_or(0, |vote| vote.node_id),
            index,
        }
    }

    /// What of that no later leader takes back.
    fn keeps(&self) -> Standing {
        Standing {
            index: *self.machine.watch().borrow(),
            ..self.has()
        }
    }

    /// Hears what the replica `from` says of itself; what is remembered of it.
    pub(crate) async fn recall(
        self: &Arc<Self>,
        from: u64,
        asked: &wire::RecallRequest,
    ) -> wire::RecallResponse {
        let (core, said) = (Arc::clone(self), asked.standing);
        // The note waits for the disk, and a disk that hangs must not hold the runtime's workers.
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

    /// What a leader knows of a follower to the last entry, and before anybody says it.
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

    /// Takes this replica out: from now on it answers nobody and votes for nobody.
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

    /// Ends this replica rather than let it follow a leader that has other entries in the place of committed ones.
    pub(crate) fn check_agrees<'a>(
        self: &Arc<Self>,
        leader: &Vote,
        ids: impl IntoIterator<Item = &'a LogId>,
    ) -> Result<(), PeerError> {
        // A diverged replica's process stays, and would store snapshot after snapshot that it never installs.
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

    /// Asks one replica what it remembers, and tells it `standing`. Its state hashes, if it answered.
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
                // An older release remembers nothing.
                (refusal != Refusal::Stopped).then(Vec::new)
            }
            answer => answer.is_ok().then(Vec::new),
        }
    }

    async fn is_behind(&self, witness: u64, before: Standing) {
        // The witness may be away at the next start.
        self.recall.note(self.me(), before);
        let index = self.has().index;
        let had = before.index;
        self.retire(Unfit::Behind { witness, index, had }).await;
    }

    /// All that this replica knows of, without itself.
    fn others(&self) -> BTreeSet<u64> {
        let members = self.machine.members();
        let mut ids: BTreeSet<u64> = members.nodes().map(|(id, _)| *id).collect();
        // Who has just joined knows no members yet, only where they are.
        if ids.is_empty()
            && let Some(book) = self.links.transport.address_book()
        {
            ids.extend(book.all().into_keys());
        }
        ids.remove(&self.me());
        ids
    }

    /// Whether these and this replica are a quorum.
    fn is_quorum(&self, answered: &BTreeSet<u64>) -> bool {
        let members = self.machine.members();
        let has = |id: &&u64| **id == self.me() || answered.contains(*id);
        let half = |voters: &BTreeSet<u64>| voters.iter().filter(has).count() * 2 > voters.len();
        members.get_joint_config().iter().all(half)
    }
}

/// Lets a replica take part, once the others had the chance to say that it must not; then tells them how far it is.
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
            // A disk that fails ends the process by itself.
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

/// Asks the others until a quorum has answered. `None`: this replica takes no part.
async fn roll_call(core: &Weak<Core>) -> Option<()> {
    let alone_until = platform::now() + ALONE;
    let mut answered = BTreeSet::new();
    let mut pause = PAUSE;
    loop {
        let core = core.upgrade().filter(|core| !core.stopping())?;
        // Found out at an earlier start.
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
    fn who_has_less_than_before_has_lost_something() {
        let before = at(4, 2, 100);
        for honest in [at(4, 2, 100), at(4, 2, 101), at(4, 3, 100), at(5, 1, 100)] {
            assert!(!has_lost(&honest, &before), "{honest:?}");
        }
        for reverted in [at(4, 2, 99), at(4, 1, 100), at(3, 3, 200), at(9, 1, 99)] {
            assert!(has_lost(&reverted, &before), "{reverted:?}");
        }
    }

    #[test]
    fn what_was_said_stays_on_disk_and_late_words_take_nothing_back() {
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
