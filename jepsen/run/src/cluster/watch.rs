//! Background tasks that track the leader and detect unexpected replica exits during a run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{Cluster, Ended, Metrics, State};
use crate::record::Record;

/// Poll interval for each replica. An election takes half a second.
const LOOK: Duration = Duration::from_millis(150);
/// Delay before restarting a replica that exited, like a service manager's.
const AGAIN: Duration = Duration::from_millis(1_000);

/// A leader, as reported by the replica itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The replica.
    pub replica: u64,
    /// The Raft term in which the replica leads.
    pub term: u64,
}

/// The leaders observed so far. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Leaders(Arc<Mutex<Seen>>);

#[derive(Debug, Default)]
struct Seen {
    /// By term: each replica that claimed leadership, with its start count.
    claims: BTreeMap<u64, BTreeSet<(u64, u32)>>,
    /// The latest metrics of each replica that responds.
    last: BTreeMap<u64, Metrics>,
    /// The newest leader in the status of an existing cluster, whose metrics the harness does not read.
    reported: Option<Leader>,
}

impl Leaders {
    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the replica that currently claims leadership in the highest term.
    #[must_use]
    pub fn now(&self) -> Option<Leader> {
        let seen = self.lock();
        if seen.reported.is_some() {
            return seen.reported;
        }
        let leading = seen.last.iter().filter(|(_, metrics)| metrics.leads());
        let leader = leading.max_by_key(|(_, metrics)| metrics.term())?;
        Some(Leader {
            replica: *leader.0,
            term: leader.1.term(),
        })
    }

    /// Returns the number of Raft terms in which a leader was observed.
    #[must_use]
    pub fn count(&self) -> usize {
        self.lock().claims.len()
    }

    /// Returns a replica's latest metrics, or `None` if it does not respond.
    #[must_use]
    pub fn last(&self, id: u64) -> Option<Metrics> {
        self.lock().last.get(&id).cloned()
    }

    /// Waits up to `within` for a leader.
    pub async fn wait(&self, within: Duration) -> Option<Leader> {
        let until = Instant::now() + within;
        loop {
            let leader = self.now();
            if leader.is_some() || Instant::now() >= until {
                return leader;
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Notes the leader that a status names. Returns whether its term is new.
    pub(super) fn note_reported(&self, leader: Leader) -> bool {
        let mut seen = self.lock();
        let is_new = seen.reported.is_none_or(|known| known.term < leader.term);
        if is_new {
            seen.reported = Some(leader);
        }
        is_new
    }

    /// Forgets removed replicas, so that their last claim of leadership does not count.
    fn keep(&self, members: &[u64]) {
        self.lock().last.retain(|id, _| members.contains(id));
    }

    /// Records a replica's metrics. Returns the replica as leader the first time that its process claims to lead a
    /// term.
    fn note(&self, id: u64, starts: u32, metrics: Option<Metrics>) -> Option<Leader> {
        let mut seen = self.lock();
        let Some(metrics) = metrics else {
            seen.last.remove(&id);
            return None;
        };
        let (leads, term) = (metrics.leads(), metrics.term());
        seen.last.insert(id, metrics);
        let new = leads && seen.claims.entry(term).or_default().insert((id, starts));
        new.then_some(Leader { replica: id, term })
    }
}

/// Polls each replica's role, and records each new leader in the history.
pub async fn follow_leaders(
    cluster: Arc<Cluster>,
    leaders: Leaders,
    record: Record,
    stop: CancellationToken,
) {
    loop {
        let members = cluster.replicas();
        leaders.keep(&members);
        let looks = members.into_iter().map(|id| {
            let cluster = &cluster;
            // Read the start count first, so that a response is never attributed to a newer process.
            async move { (id, cluster.starts(id), cluster.metrics(id).await.ok()) }
        });
        for (id, starts, metrics) in futures::future::join_all(looks).await {
            if let Some(leader) = leaders.note(id, starts, metrics) {
                let replica = format!("r{}", leader.replica);
                let value = json!({"replica": replica, "term": leader.term, "start": starts});
                record.fault("leader", value);
            }
        }
        tokio::select! {
            () = sleep(LOOK) => {},
            () = stop.cancelled() => return,
        }
    }
}

/// Records unexpected replica exits, and restarts those replicas.
pub async fn mind(cluster: Arc<Cluster>, record: Record, stop: CancellationToken) {
    loop {
        for id in cluster.replicas() {
            if let Some(ended) = cluster.has_ended(id, &record) {
                let value = json!({"replica": format!("r{id}"), "how": ended.how, "allowed": ended.allowed});
                record.fault("ended", value);
                let (cluster, stop) = (Arc::clone(&cluster), stop.clone());
                tokio::spawn(async move {
                    sleep(AGAIN).await;
                    // A nemesis may have stopped or started the replica meanwhile. Ignore a failed start, because the
                    // final wait for a healthy cluster detects it.
                    if !stop.is_cancelled() {
                        drop(cluster.start_if_ended(id).await);
                    }
                });
            }
        }
        tokio::select! {
            () = sleep(Duration::from_millis(100)) => {},
            () = stop.cancelled() => return,
        }
    }
}

impl Cluster {
    fn has_ended(&self, id: u64, record: &Record) -> Option<Ended> {
        let (status, allowed) = self
            .with(id, |member| {
                let status = member.child.as_mut()?.exited().ok()??;
                member.child = None;
                member.exit = Some(status);
                member.state = State::Ended;
                Some((status, Arc::strong_count(&member.excuses) > 1))
            })
            .ok()??;
        let ended = Ended {
            time: record.clock().nanos(),
            replica: id,
            how: format!("{status}; it said: {}", self.last_words(id)),
            allowed,
        };
        self.ended
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(ended.clone());
        Some(ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_replica_is_not_reported_as_the_leader() {
        let leaders = Leaders::default();
        let says = Metrics::parse("palyra_role{role=\"leader\"} 1\npalyra_raft_term 7\n");
        assert!(leaders.note(3, 1, Some(says)).is_some());
        assert_eq!(leaders.now().map(|leader| leader.replica), Some(3));
        leaders.keep(&[1, 2, 4]);
        assert_eq!(leaders.now(), None);
        assert_eq!(leaders.count(), 1, "it was one");
    }
}
