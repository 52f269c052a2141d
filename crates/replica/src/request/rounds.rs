//! [`Rounds`]: the leader gives Raft all waiting commands at once, and the next ones when those have committed.
//!
//! A round costs each replica a sync and a few messages, however many commands it has. No timer is involved: a command
//! that finds no round under way starts one. If a majority is far away, its round trip costs more than a round saves,
//! so rounds then overlap. Invariant: a command whose caller has left before its round begins is never appended.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::ClientWriteResult;
use palyra_platform::{self as platform, Instant};
use palyra_state::{Actor, Envelope};
use tokio::sync::oneshot;

use crate::MutexExt;
use crate::raft::core::Core;
use crate::raft::types::{LogCommand, Membership, Responder, TypeConfig};

/// A peer is near if it has responded this quickly within [`NEAR_FOR`]. Load delays most responses, but not all.
const NEAR: Duration = Duration::from_millis(2);
const NEAR_FOR: Duration = Duration::from_secs(60);
/// A near peer that has not responded at all for this long does not count, because commits then wait for a far one.
const SILENT: Duration = Duration::from_secs(1);

type Written = ClientWriteResult<TypeConfig>;

/// Whether a command waits for the next round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    NextRound,
    AtOnce,
}

impl Urgency {
    /// An operator's command, such as a revocation, does not wait behind the fleet. Jobs do: they can come in masses.
    pub(crate) fn of(envelope: &Envelope) -> Urgency {
        match envelope.actor {
            Actor::Operator { .. } if envelope.command.name() != "dispatch.submit" => Urgency::AtOnce,
            _ => Urgency::NextRound,
        }
    }
}

struct Write {
    bytes: Bytes,
    result: oneshot::Sender<Written>,
}

/// The commands that wait for the next round, and the distance of the peers.
#[derive(Default)]
pub(crate) struct Rounds {
    queue: Mutex<Queue>,
    /// How many commands have entered the queue, and how many have left it.
    queued: AtomicU64,
    taken: AtomicU64,
    near: Mutex<BTreeMap<u64, NearPeer>>,
}

/// When a peer last responded within [`NEAR`], and when it last responded at all.
struct NearPeer {
    quick_at: Instant,
    responded_at: Instant,
}

#[derive(Default)]
struct Queue {
    /// Whether the task [`run`] exists.
    is_running: bool,
    waiting: Vec<Write>,
}

impl Rounds {
    /// Queues a command. Returns whether the caller must start [`run`].
    fn push(&self, write: Write) -> bool {
        let mut queue = self.queue.locked();
        queue.waiting.push(write);
        self.queued.fetch_add(1, Ordering::Relaxed);
        !std::mem::replace(&mut queue.is_running, true)
    }

    /// Takes the commands of the next round. If there are none, [`run`] must end.
    fn take(&self) -> Vec<Write> {
        let mut queue = self.queue.locked();
        let mut round = std::mem::take(&mut queue.waiting);
        self.taken.fetch_add(round.len() as u64, Ordering::Relaxed);
        round.retain(|write| !write.result.is_closed());
        queue.is_running = !round.is_empty();
        round
    }

    /// The number of commands in all rounds so far.
    pub(crate) fn taken(&self) -> u64 {
        self.taken.load(Ordering::Relaxed)
    }

    /// Whether more commands have been queued than `taken`, which is an earlier value of [`Rounds::taken`].
    pub(crate) fn has_more_than(&self, taken: u64) -> bool {
        self.queued.load(Ordering::Relaxed) > taken
    }

    /// Records how long a peer took to respond to an append or a heartbeat.
    pub(crate) fn note_round_trip(&self, peer: u64, round_trip: Duration) {
        let now = platform::now();
        let mut peers = self.near.locked();
        if round_trip <= NEAR {
            let near = NearPeer {
                quick_at: now,
                responded_at: now,
            };
            peers.insert(peer, near);
        } else if let Some(near) = peers.get_mut(&peer) {
            near.responded_at = now;
        }
    }

    fn is_majority_near(&self, members: &Membership, me: u64) -> bool {
        let now = platform::now();
        let mut peers = self.near.locked();
        peers.retain(|_, peer| now - peer.quick_at < NEAR_FOR);
        let near = members
            .voter_ids()
            .filter(|id| *id == me || peers.get(id).is_some_and(|peer| now - peer.responded_at < SILENT));
        2 * near.count() > members.voter_ids().count()
    }
}

impl Core {
    /// Has Raft append and apply a command. Returns `None` if Raft has dropped it without a result, as when it stops.
    pub(crate) async fn write(self: &Arc<Self>, bytes: Bytes, urgency: Urgency) -> Option<Written> {
        let (result, written) = oneshot::channel();
        let write = Write { bytes, result };
        if urgency == Urgency::AtOnce {
            self.begin_round(vec![write]).await;
        } else if self.links.rounds.push(write) {
            platform::spawn(run(Arc::clone(self))).detach();
        }
        written.await.ok()
    }

    /// Gives the commands to Raft. The returned channel closes when they have committed, or Raft has refused them.
    async fn begin_round(&self, round: Vec<Write>) -> oneshot::Receiver<()> {
        let at_ms = self
            .machine
            .clock()
            .stamp(platform::wall_ms(), platform::boot_ms());
        let (uncommitted, committed) = oneshot::channel();
        let mut entries = Vec::with_capacity(round.len());
        for Write { bytes, result } in round {
            entries.push((LogCommand { at_ms, bytes }, Some(Responder::new(result))));
        }
        if let Some((_, Some(last))) = entries.last_mut() {
            last.close_on_commit(uncommitted);
        }
        if let Err(fatal) = self.raft.write_many(entries).await {
            self.raft_died(&fatal);
        }
        committed
    }
}

/// Runs one round after another while commands are waiting.
async fn run(core: Arc<Core>) {
    let rounds = &core.links.rounds;
    loop {
        let round = rounds.take();
        if round.is_empty() {
            return;
        }
        let committed = core.begin_round(round).await;
        if rounds.is_majority_near(&core.machine.members(), core.me()) {
            tokio::select! {
                biased;
                _ = committed => {}
                // A deposed leader may not learn the fate of its round for long, and must refuse the waiting commands.
                () = core.changed(core.config.timing.election_max) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(rounds: &Rounds) -> (bool, oneshot::Receiver<Written>) {
        let (result, written) = oneshot::channel();
        let bytes = Bytes::new();
        (rounds.push(Write { bytes, result }), written)
    }

    #[tokio::test]
    async fn round_takes_all_commands_whose_callers_still_wait() {
        let rounds = Rounds::default();
        let (starts, _first) = push(&rounds);
        assert!(starts);
        assert_eq!(rounds.take().len(), 1);
        let taken = rounds.taken();
        assert!(!rounds.has_more_than(taken));

        let [second, abandoned, third] = [(); 3].map(|()| push(&rounds));
        assert!(!second.0 && !third.0 && rounds.has_more_than(taken));
        drop(abandoned);
        assert_eq!(rounds.take().len(), 2);
        assert!(rounds.take().is_empty());
        assert!(push(&rounds).0, "the task has ended");
    }

    #[tokio::test(start_paused = true)]
    async fn majority_is_near_only_after_a_recent_quick_response() {
        let rounds = Rounds::default();
        let members = Membership::new_with_defaults(vec![[1, 2, 3].into()], [4]);
        rounds.note_round_trip(2, 10 * NEAR);
        rounds.note_round_trip(4, NEAR);
        assert!(!rounds.is_majority_near(&members, 1), "a learner does not count");
        rounds.note_round_trip(3, NEAR);
        rounds.note_round_trip(3, 10 * NEAR);
        assert!(rounds.is_majority_near(&members, 1));
        platform::sleep(SILENT).await;
        assert!(!rounds.is_majority_near(&members, 1), "the near peer is down");
        rounds.note_round_trip(3, 10 * NEAR);
        assert!(rounds.is_majority_near(&members, 1));
        platform::sleep(NEAR_FOR).await;
        rounds.note_round_trip(3, 10 * NEAR);
        assert!(!rounds.is_majority_near(&members, 1));
    }
}
