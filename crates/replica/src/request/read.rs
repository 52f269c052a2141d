//! Linearizable reads (ReadIndex): get the commit index from the leader, wait until it is applied, then read locally.
//!
//! Reads that arrive during a ReadIndex round share the next round. A round thus starts after all its readers arrived
//! and covers every write acknowledged before them. Leader leases are not used: they depend on the rates of clocks,
//! fast failover drops them early, and a restarted follower of release 0.4.0 or earlier forgets the one it granted.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use palyra_platform as platform;
use palyra_platform::trace::{Kind, Span};
use palyra_proto::peer::v1 as wire;
use tokio::sync::oneshot;

use crate::MutexExt;
use crate::net::peer::Method;
use crate::raft::core::Core;
use crate::raft::types::LogId;
use crate::store::codec;

/// Delay before retrying a ReadIndex round, unless the leader changes sooner.
const RETRY: Duration = Duration::from_millis(50);

/// Why a read cannot be served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed the commit index before the deadline, or this replica is too far behind.
    #[error("no leader confirmed the read in time; retry, or accept a stale read from this replica")]
    Unavailable {
        /// The id of the known leader, if any.
        leader_hint: Option<u64>,
    },
}

type Waiter = oneshot::Sender<u64>;

/// The queue of readers waiting for the next ReadIndex round.
#[derive(Default)]
pub(crate) struct ReadGate {
    state: Mutex<Gate>,
}

#[derive(Default)]
struct Gate {
    running: bool,
    waiting: Vec<Waiter>,
}

impl ReadGate {
    fn gate(&self) -> MutexGuard<'_, Gate> {
        self.state.locked()
    }
}

impl Core {
    /// Waits until everything committed before this call is applied locally, and returns that index.
    pub(crate) async fn read_barrier(self: &Arc<Self>, limit: Duration) -> Result<u64, ReadError> {
        let _span = Span::child("raft.read_barrier", Kind::Internal);
        let (done, answer) = oneshot::channel();
        let end = platform::now() + limit;
        let start = {
            let mut gate = self.reads.gate();
            gate.waiting.push(done);
            !std::mem::replace(&mut gate.running, true)
        };
        if start {
            platform::spawn(rounds(self.clone())).detach();
        }
        let unavailable = || ReadError::Unavailable {
            leader_hint: self.leader_hint(),
        };
        let Ok(Ok(index)) = platform::timeout(limit, answer).await else {
            return Err(unavailable());
        };
        let left = end.saturating_duration_since(platform::now());
        if self.wait_applied(index, left).await {
            Ok(index)
        } else {
            Err(unavailable())
        }
    }

    /// As leader: returns the log id that a read starting now must wait for. On failure, returns the leader hint.
    pub(crate) async fn read_index_here(&self) -> Result<LogId, Option<u64>> {
        platform::io_point("read.index").await;
        match self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(linearizer) => Ok(*linearizer.read_log_id().log_id()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
                Err(to.leader_id.filter(|leader| *leader != self.me()))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(None),
            Err(RaftError::Fatal(fatal)) => {
                self.raft_died(&fatal);
                Err(None)
            }
        }
    }

    async fn round(&self) -> Option<u64> {
        let (leader, leads) = self.leader()?;
        if leads {
            // Mutant (deliberate bug): the leader serves reads without asking a quorum.
            if palyra_fault::planted("local-reads") {
                return Some(*self.machine.watch().borrow());
            }
            // Mutant (deliberate bug): the leader serves reads under a lease longer than the election timeout.
            let lease = self.config.timing.election_max * 4;
            if palyra_fault::planted("lease-read") && self.quorum_age().is_some_and(|age| age < lease) {
                return Some(*self.machine.watch().borrow());
            }
            return self.read_index_here().await.ok().map(|id| id.index);
        }
        let limit = self.config.timing.election_max;
        let body = wire::request::Body::ReadIndex(wire::ReadIndexRequest {});
        let answer = self
            .links
            .call(leader, Method::ReadIndex, body, limit)
            .await
            .ok()?;
        let wire::response::Body::ReadIndex(answer) = answer else {
            return None;
        };
        match answer.result? {
            wire::read_index_response::Result::Index(id) => Some(codec::to_log_id(&id).index),
            wire::read_index_response::Result::NotLeader(_) => None,
        }
    }
}

/// Runs ReadIndex rounds one after another while readers are waiting.
async fn rounds(core: Arc<Core>) {
    loop {
        let waiting: Vec<Waiter> = {
            let mut gate = core.reads.gate();
            // Drop readers that were cancelled or timed out.
            gate.waiting.retain(|waiter| !waiter.is_closed());
            if gate.waiting.is_empty() || core.stopping() {
                gate.running = false;
                gate.waiting.clear();
                return;
            }
            std::mem::take(&mut gate.waiting)
        };
        let tried = core.leader_hint();
        match core.round().await {
            Some(index) => {
                for waiter in waiting {
                    // The reader may have timed out during the round.
                    let _ = waiter.send(index);
                }
            }
            None => {
                core.reads.gate().waiting.extend(waiting);
                core.changed_from(tried, RETRY).await;
            }
        }
    }
}
