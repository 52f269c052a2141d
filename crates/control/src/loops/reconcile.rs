//! The leader's reconcilers for deadlines, lost replicas, nodes that stay disconnected, and Raft membership.
//!
//! Each reads the state and proposes what is missing, so a new leader continues where the old one stopped. An idle pass
//! proposes nothing, and every batch is bounded. A failed step is retried in the next pass and blocks no other.
//! Deadlines have their own loop, because a membership change may take seconds.

use std::collections::BTreeSet;
use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_replica::{Peer, Status, Version};
use palyra_state::cluster::{self, Replica as Record, ReplicaStatus};
use palyra_state::nodes::{self, DetachReplica, Lapse};
use palyra_state::{Id, Read, approvals, dispatch, limits, pairing};

use super::membership::Membership;
use crate::base::convert::millis;
use crate::base::error::Error;
use crate::base::limits::DIGEST_ATTACHING;
use crate::control::Control;
use crate::control::background::{PAUSE_MIN, log_failure};

/// The maximum interval between reconciler passes. Followers also check for leadership at this interval.
pub(crate) const PASS: Duration = Duration::from_millis(500);
/// The interval between passes while a membership change is in progress.
const STEP: Duration = Duration::from_millis(100);
/// The maximum number of batches per pass, when ending sessions or updating the status of disconnected nodes.
const DETACH_PASSES: u32 = 16;
/// How far the sweeper looks ahead for the deadlines of dispatches, in milliseconds. It exceeds [`PASS`].
const AHEAD_MS: u64 = 1_000;

/// The sweeper's position among the deadlines of dispatches. Each finished dispatch leaves a deleted key there, so a
/// scan of the whole index would grow with every rollout.
#[derive(Default)]
struct Deadlines {
    /// No deadline is earlier, and no later entry can add one that is.
    from_ms: u64,
    /// How far log time had been set back when that was found.
    set_back_ms: u64,
}

impl Deadlines {
    /// Returns the earliest deadline, if it is less than [`AHEAD_MS`] after `now_ms`.
    fn next(&mut self, view: &dyn Read, now_ms: u64) -> Option<u64> {
        let meta = palyra_state::meta(view);
        if std::mem::replace(&mut self.set_back_ms, meta.set_back_ms) != meta.set_back_ms {
            self.from_ms = 0;
        }
        let until_ms = now_ms + AHEAD_MS;
        let next = dispatch::next_deadline(view, &(self.from_ms..until_ms));
        self.from_ms = next.unwrap_or(until_ms).min(meta.clock);
        next
    }
}

/// What the leader remembers between passes. Losing it at a leader change only causes a delay.
struct Leading {
    since: Instant,
    /// The start of this leader's uninterrupted quorum contact. Nodes may have been unable to reconnect before then.
    steady_since: Instant,
    membership: Membership,
    /// The earliest time at which a disconnected node is late, in this version of the state. Each node that has
    /// returned leaves a deleted key in `nodes_due`, so an idle leader does not scan it again.
    next_late: Option<(Version, Option<u64>)>,
}

impl Control {
    /// Commits expired deadlines while this replica is the leader, until it stops.
    pub(crate) async fn sweep(self) {
        let mut steady_since = platform::now();
        let mut deadlines = Deadlines::default();
        loop {
            let pause = if self.acts_as_leader() {
                self.until_next_deadline(&mut deadlines).clamp(PAUSE_MIN, PASS)
            } else {
                PASS
            };
            if !self.pause(pause).await {
                return;
            }
            if self.acts_as_leader() {
                let next = self
                    .replica()
                    .look(|view| deadlines.next(view, self.now_ms(view)));
                if next.is_some() {
                    log_failure("deadlines", self.expire_dispatches().await);
                    log_failure("attempts", self.wake_dispatches().await);
                }
                log_failure("pairing", self.expire_pairing().await);
                log_failure("approvals", self.expire_approvals().await);
                log_failure("operators", self.expire_operators().await);
                log_failure(
                    "enrolment keys",
                    self.sweep_keys(
                        self.arrivals().open_since(steady_since).elapsed() >= self.timings().suspect_for,
                    )
                    .await,
                );
            } else {
                steady_since = platform::now();
            }
        }
    }

    /// Reconciles lost replicas, disconnected nodes and Raft membership whenever this replica leads, until it stops.
    pub(crate) async fn reconcile(self) {
        let mut leading: Option<Leading> = None;
        loop {
            let changing = leading
                .as_ref()
                .is_some_and(|leading| leading.membership.is_changing);
            if !self.pause(if changing { STEP } else { PASS }).await {
                return;
            }
            log_failure(
                "connections of an earlier process",
                self.abandon_connections(self.replica_id()).await,
            );
            if !self.replica().leads() {
                leading = None;
                continue;
            }
            let leading = leading.get_or_insert_with(|| Leading {
                since: platform::now(),
                steady_since: platform::now(),
                membership: Membership::default(),
                next_late: None,
            });
            leading.membership.is_changing = false;
            if !self.acts_as_leader() {
                leading.steady_since = platform::now();
            } else {
                let status = self.replica().status();
                log_failure("lost replicas", self.detach_lost(&status, leading).await);
                log_failure("lost connections", self.abandon_lost(&status, leading).await);
                let is_any_late = self.is_any_node_late(leading);
                self.observe_arrivals(leading.since, leading.steady_since, is_any_late);
                if is_any_late {
                    log_failure("nodes that are late", self.give_up_late(&status, leading).await);
                }
                let steady_for = leading.steady_since.elapsed();
                let settled = self.settle_membership(steady_for, &mut leading.membership).await;
                log_failure("membership", settled);
                log_failure("feature level", self.raise_level().await);
            }
        }
    }

    /// Returns the time until the next deadline or retry of a dispatch, or expiry of an approval or grant.
    fn until_next_deadline(&self, deadlines: &mut Deadlines) -> Duration {
        let view = self.replica().view();
        let now_ms = self.now_ms(&view);
        let next = [deadlines.next(&view, now_ms), approvals::next_due(&view)];
        let next = next.into_iter().flatten().min().unwrap_or(u64::MAX);
        Duration::from_millis(next.saturating_sub(now_ms))
    }

    /// Ends dispatches whose deadline has passed.
    async fn expire_dispatches(&self) -> Result<(), Error> {
        let ids = {
            let view = self.replica().view();
            // Deliberate bug for the fault harness: also expire jobs that are not due yet.
            let ahead = 1_000 * u64::from(palyra_fault::planted("deadline-by-sweeper"));
            dispatch::due(&view, self.now_ms(&view) + ahead, limits::EXPIRE_BATCH)
        };
        if ids.is_empty() {
            return Ok(());
        }
        self.as_system(dispatch::Expire { ids }).await.map(drop)
    }

    /// Releases dispatches whose retry backoff has elapsed.
    async fn wake_dispatches(&self) -> Result<(), Error> {
        let ids = {
            let view = self.replica().view();
            dispatch::due_again(&view, self.now_ms(&view), limits::EXPIRE_BATCH)
        };
        if ids.is_empty() {
            return Ok(());
        }
        self.as_system(dispatch::Wake { ids }).await.map(drop)
    }

    /// Commits the expiry of pairing codes and pairing requests.
    async fn expire_pairing(&self) -> Result<(), Error> {
        let (mut codes, mut requests) = {
            let view = self.replica().view();
            let now = self.now_ms(&view);
            (pairing::due_codes(&view, now), pairing::due_requests(&view, now))
        };
        codes.truncate(limits::EXPIRE_BATCH);
        requests.truncate(limits::EXPIRE_BATCH - codes.len());
        if codes.is_empty() && requests.is_empty() {
            return Ok(());
        }
        self.as_system(pairing::Expire { codes, requests })
            .await
            .map(drop)
    }

    /// Ends approvals, standing decisions and grants whose time has passed.
    async fn expire_approvals(&self) -> Result<(), Error> {
        let (asked, given) = {
            let view = self.replica().view();
            let (now, limit) = (self.now_ms(&view), limits::EXPIRE_BATCH);
            (
                approvals::due_approvals(&view, now, limit),
                approvals::due_grants(&view, now, limit),
            )
        };
        if asked.is_empty() && given.is_empty() {
            return Ok(());
        }
        let expire = approvals::Expire {
            approvals: asked,
            grants: given,
        };
        self.as_system(expire).await.map(drop)
    }

    /// Raises the cluster's feature level once every replica supports a higher one.
    async fn raise_level(&self) -> Result<(), Error> {
        match cluster::next_feature_level(&self.replica().view()) {
            Some(level) => self
                .as_system(cluster::RaiseFeatureLevel { level })
                .await
                .map(drop),
            None => Ok(()),
        }
    }

    /// Ends the sessions of replicas that the leader has not heard from for too long, in batches.
    async fn detach_lost(&self, status: &Status, leading: &Leading) -> Result<(), Error> {
        let (lost, index) = {
            let view = self.replica().view();
            let holds = |record: &&Record| nodes::session_count(&view, record.id) > 0;
            let records = cluster::replicas(&view);
            let lost: Vec<u64> = records
                .iter()
                .filter(|record| record.id != self.replica_id() && self.is_lost(record, status, leading))
                .filter(holds)
                .map(|record| record.id)
                .collect();
            (lost, view.index())
        };
        for replica_id in lost {
            tracing::warn!(replica = replica_id, "replica is lost: its sessions end");
            let heard = peer(status, replica_id).and_then(|peer| peer.silent_for);
            let silent_for = heard.unwrap_or_else(|| leading.since.elapsed());
            let command = DetachReplica {
                replica_id,
                limit: 0,
                up_to_epoch: index,
                reason: "replica_lost".to_owned(),
                suspect_for: millis(self.timings().suspect_for),
                silent_for: millis(silent_for),
            };
            // One pass ends a few thousand sessions. The next pass continues.
            for _ in 0..DETACH_PASSES {
                if self.as_system(command.clone()).await? < limits::DETACH_BATCH {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Records the end of the connections that lost replicas were relaying.
    async fn abandon_lost(&self, status: &Status, leading: &Leading) -> Result<(), Error> {
        for record in self.replica().look(cluster::replicas) {
            if record.id != self.replica_id() && self.is_lost(&record, status, leading) {
                self.abandon_connections(record.id).await?;
            }
        }
        Ok(())
    }

    fn is_lost(&self, record: &Record, status: &Status, leading: &Leading) -> bool {
        if record.status() == ReplicaStatus::Removed {
            return true;
        }
        // A new leader has had no contact with any replica yet, so it first waits for the full timeout.
        let patience = self.timings().replica_lost_after;
        let raft = peer(status, record.id).and_then(|peer| peer.silent_for);
        let digest = self.liveness().digest_age(record.id, leading.since);
        let heard = raft.into_iter().chain(digest).min();
        leading.since.elapsed() > patience && heard.is_none_or(|age| age > patience)
    }

    /// Whether a disconnected node has not reconnected in time.
    fn is_any_node_late(&self, leading: &mut Leading) -> bool {
        let view = self.replica().view();
        let next = match leading.next_late {
            Some((version, next)) if version == view.version() => next,
            _ => nodes::next_due(&view),
        };
        leading.next_late = Some((view.version(), next));
        next.is_some_and(|at_ms| at_ms <= self.now_ms(&view))
    }

    /// Advances the status of nodes that have not reconnected in time, in batches. Does nothing until this leader has
    /// been stable and no crowd has been returning for `suspect_for`, since nodes could not reconnect before, and until
    /// every replica with sessions has sent a liveness report or is lost.
    async fn give_up_late(&self, status: &Status, leading: &Leading) -> Result<(), Error> {
        if self.arrivals().open_since(leading.steady_since).elapsed() < self.timings().suspect_for
            || !self.owners_have_told(status, leading)
        {
            return Ok(());
        }
        for _ in 0..DETACH_PASSES {
            let Some(ids) = self.late_nodes(leading) else {
                return Ok(());
            };
            let lapse = Lapse {
                lost_after: self.timings().lost_after_ms(),
                ids,
            };
            self.as_system(lapse).await?;
        }
        Ok(())
    }

    /// Returns the nodes that have not reconnected in time and are not connecting now, or `None` if there are none.
    fn late_nodes(&self, leading: &Leading) -> Option<Vec<Id>> {
        let view = self.replica().view();
        let now = self.now_ms(&view);
        let patience = self.timings().replica_lost_after;
        let elsewhere = self.liveness().attaching(leading.since, patience)?;
        let mut attaching: BTreeSet<Id> = elsewhere.into_iter().collect();
        let (own, more) = self.admission().attaching(DIGEST_ATTACHING);
        if more {
            return None;
        }
        attaching.extend(own);
        let mut ids = nodes::due(&view, now, limits::LAPSE_BATCH + attaching.len());
        ids.retain(|id| !attaching.contains(id));
        ids.truncate(limits::LAPSE_BATCH);
        (!ids.is_empty()).then_some(ids)
    }

    fn owners_have_told(&self, status: &Status, leading: &Leading) -> bool {
        let records = cluster::replicas(&self.replica().view());
        let others = records.iter().filter(|record| record.id != self.replica_id());
        let mut members = others.filter(|record| record.is_member());
        members.all(|record| {
            let told = self.liveness().digest_age(record.id, leading.since);
            told.is_some() || self.is_lost(record, status, leading)
        })
    }
}

pub(super) fn peer(status: &Status, id: u64) -> Option<&Peer> {
    status.peers.iter().find(|peer| peer.id == id)
}

#[cfg(test)]
mod tests {
    use palyra_state::{MemRead, Meta, Writes, tables};
    use prost::Message as _;

    use super::*;

    /// A state at this log time, with one dispatch's deadline.
    fn state(clock: u64, set_back_ms: u64, deadline: u64) -> MemRead {
        let meta = Meta {
            clock,
            set_back_ms,
            ..Meta::default()
        };
        let mut state = MemRead::new();
        state.absorb(&Writes::from([
            (tables::META.key(()), Some(meta.encode_to_vec().into())),
            (
                tables::DEADLINES.key((deadline, Id::ZERO)),
                Some(bytes::Bytes::new()),
            ),
        ]));
        state
    }

    #[test]
    fn sweeper_misses_no_deadline_of_a_late_entry_or_after_a_correction_of_time() {
        let mut deadlines = Deadlines::default();
        assert_eq!(deadlines.next(&state(10_000, 0, 90_000), 50_000), None);
        for _ in 0..2 {
            assert_eq!(deadlines.next(&state(60_000, 0, 10_000), 60_000), Some(10_000));
        }
        assert_eq!(deadlines.next(&state(70_000, 0, 90_000), 70_000), None);
        assert_eq!(deadlines.from_ms, 70_000);
        assert_eq!(deadlines.next(&state(5_000, 65_000, 4_000), 5_000), Some(4_000));
    }
}
