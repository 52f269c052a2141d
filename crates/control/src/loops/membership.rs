//! The leader makes Raft's membership follow the replicas' records, and gives the vote of a dead voter to a spare.
//!
//! A replacement is first recorded as an exchange of kinds, so that a new leader can finish or cancel it. One change of
//! Raft's membership then moves the vote. Invariants: the voters become fewer only at an admin's request, and the
//! leader removes no replica by itself.

use std::collections::BTreeMap;
use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_replica::Status;
use palyra_state::cluster::{
    self, ReplaceVoter, Replica as Record, ReplicaKind, ReplicaStatus, SetReplicaStatus,
};

use super::reconcile::peer;
use crate::base::error::Error;
use crate::control::Control;
use crate::domains::cluster::status::is_dependable;

/// How far a replica may lag behind to count as caught up, in entries.
const LAG: u64 = 64;
/// A busy cluster has more entries in flight to a distant replica, so entries of up to this age do not count as lag.
const IN_FLIGHT: Duration = Duration::from_secs(1);
/// How many passes in a row a learner must be caught up before it gets a vote.
const CAUGHT_UP: u32 = 3;
/// How long a preferred replica must be caught up before it gets the leadership, unless `replace_after` is shorter.
const PREFERRED_FOR: Duration = Duration::from_secs(60);
/// The conditions with which a spare still gets a vote.
const HARMLESS: [&str; 3] = ["DiskLow", "DiskSlow", "NodesRefused"];

/// The leader's observations of earlier passes. Losing them at a leader change only causes a delay.
#[derive(Default)]
pub(super) struct Membership {
    /// For each replica that is caught up: since when, and for how many passes.
    caught_up: BTreeMap<u64, (Instant, u32)>,
    /// The log's last index at recent passes, the oldest first.
    log_ends: Vec<(Instant, u64)>,
    /// The last pass changed the membership or a replica's record, or a learner is about to be promoted.
    pub(super) is_changing: bool,
}

impl Membership {
    fn observe(&mut self, status: &Status, lost_after: Duration) {
        self.log_ends.retain(|(at, _)| at.elapsed() < IN_FLIGHT);
        self.log_ends.push((platform::now(), status.last_log));
        let needed = self.log_ends[0].1.saturating_sub(LAG);
        let before = std::mem::take(&mut self.caught_up);
        for peer in &status.peers {
            let responds = peer.silent_for.is_some_and(|silence| silence < lost_after);
            if responds && peer.matched.is_some_and(|matched| matched >= needed) {
                let (since, passes) = before.get(&peer.id).copied().unwrap_or((platform::now(), 0));
                self.caught_up.insert(peer.id, (since, passes.saturating_add(1)));
            }
        }
    }
}

/// The facts on which one pass decides.
struct Pass<'a> {
    status: Status,
    records: Vec<Record>,
    observed: &'a Membership,
    /// How long this leader has been in contact with a quorum. It cannot judge a longer silence.
    steady_for: Duration,
}

impl Pass<'_> {
    fn votes(&self, id: u64) -> bool {
        self.status.members.voters.contains(&id)
    }

    fn is_caught_up(&self, id: u64) -> bool {
        id == self.status.id || self.observed.caught_up.contains_key(&id)
    }

    fn is_ready_to_vote(&self, id: u64) -> bool {
        self.observed
            .caught_up
            .get(&id)
            .is_some_and(|(_, passes)| *passes >= CAUGHT_UP)
    }

    fn silence_of(&self, id: u64) -> Duration {
        if id == self.status.id {
            return Duration::ZERO;
        }
        let silence = peer(&self.status, id).and_then(|peer| peer.silent_for);
        silence.unwrap_or(Duration::MAX).min(self.steady_for)
    }

    /// Whether a voter is waiting to pass its vote to the replica `id`.
    fn is_successor(&self, id: u64) -> bool {
        self.records
            .iter()
            .any(|record| self.votes(record.id) && record.replaced_by() == Some(id))
    }

    /// The spares in the order of their fitness to replace `dead`: its own zone, then the zones with the fewest voters.
    fn spares_for(&self, dead: &Record) -> Vec<&Record> {
        let mut spares: Vec<&Record> = self.records.iter().collect();
        spares.retain(|spare| {
            spare.kind() == ReplicaKind::Spare
                && spare.status() == ReplicaStatus::Learner
                && self.is_ready_to_vote(spare.id)
        });
        spares.sort_by_key(|spare| {
            let neighbours = self
                .records
                .iter()
                .filter(|other| other.keeps_vote() && other.zone() == spare.zone());
            (spare.zone() != dead.zone(), neighbours.count(), spare.id)
        });
        spares
    }
}

impl Control {
    /// Reconciles the Raft membership with the replica records. A failure for one replica does not block the others;
    /// the first error is returned.
    pub(super) async fn settle_membership(
        &self,
        steady_for: Duration,
        membership: &mut Membership,
    ) -> Result<(), Error> {
        let status = self.replica().status();
        membership.observe(&status, self.timings().replica_lost_after);
        if status.members.joint {
            // An earlier leader died during joint consensus, so finish its membership change.
            membership.is_changing = true;
            let flatten = async { self.replica().flatten_membership().await.map(drop) };
            return self.change(0, "flatten", flatten).await;
        }
        let mut pass = Pass {
            status,
            records: cluster::replicas(&self.replica().view()),
            observed: membership,
            steady_for,
        };
        let mut settled = Ok(());
        let mut is_changing = false;
        for id in Vec::from_iter(pass.records.iter().map(|record| record.id)) {
            match self.settle_member(id, &pass).await {
                Ok(false) => continue,
                Ok(true) => is_changing = true,
                Err(error) => settled = settled.and(Err(error)),
            }
            pass.status = self.replica().status();
            pass.records = cluster::replicas(&self.replica().view());
            if pass.status.members.joint {
                break;
            }
        }
        if !is_changing && settled.is_ok() {
            is_changing = self.replace_dead_voter(&pass).await?;
            if !is_changing && let Some(preferred) = self.preferred_leader(&pass) {
                // Whatever the outcome, the next attempt waits for the whole time again.
                membership.caught_up.remove(&preferred.id);
                settled = self.hand_over_to_preferred(preferred).await;
            }
        }
        membership.is_changing = is_changing;
        settled
    }

    /// Takes the next membership step for one replica. Returns whether a change is in progress.
    async fn settle_member(&self, id: u64, pass: &Pass<'_>) -> Result<bool, Error> {
        let Some(record) = pass.records.iter().find(|record| record.id == id) else {
            return Ok(false);
        };
        let is_learner = pass.status.members.learners.contains(&id);
        match record.status() {
            ReplicaStatus::Allocated => Ok(false),
            // The leader cannot remove itself. It transfers leadership, and the next leader does it.
            ReplicaStatus::Removed if id == self.replica_id() => {
                let hand_over = self.replica().transfer_leader(None);
                self.change(id, "hand over before the removal of", hand_over)
                    .await?;
                Ok(true)
            }
            ReplicaStatus::Removed if pass.votes(id) || is_learner => {
                self.change(id, "remove", self.replica().remove(id)).await?;
                Ok(true)
            }
            ReplicaStatus::Removed => Ok(false),
            _ if pass.votes(id) => self.settle_voter(record, pass).await,
            _ if is_learner => self.settle_learner(record, pass).await,
            _ => {
                self.change(id, "add as learner", self.replica().add_learner(id))
                    .await?;
                Ok(true)
            }
        }
    }

    async fn settle_learner(&self, record: &Record, pass: &Pass<'_>) -> Result<bool, Error> {
        let id = record.id;
        // Record a new voter first, so that the status never shows fewer voters than there are.
        let is_unrecorded = |other: &Record| pass.votes(other.id) && other.status() < ReplicaStatus::Voter;
        if self.leaving().has(id) || pass.records.iter().any(is_unrecorded) {
            return Ok(false);
        }
        let recorded = self.record_status(record, ReplicaStatus::Learner).await?;
        if record.kind() != ReplicaKind::Voter || pass.is_successor(id) || !self.supports_level(record) {
            return Ok(recorded);
        }
        if pass.is_ready_to_vote(id) {
            self.change(id, "promote", self.replica().promote(id)).await?;
        }
        Ok(recorded || pass.is_caught_up(id))
    }

    async fn settle_voter(&self, record: &Record, pass: &Pass<'_>) -> Result<bool, Error> {
        let id = record.id;
        if record.status() != ReplicaStatus::Voter || record.kind() == ReplicaKind::Voter {
            return self.record_status(record, ReplicaStatus::Voter).await;
        }
        if let Some(spare) = record.replaced_by().filter(|spare| !pass.votes(*spare)) {
            return self.finish_replacement(id, spare, pass).await;
        }
        // Without a majority of the remaining voters, the change could not commit and would block all writes.
        let others = pass.status.members.voters.iter().filter(|other| **other != id);
        if others.clone().filter(|other| pass.is_caught_up(**other)).count() <= others.count() / 2 {
            return Ok(false);
        }
        if id == self.replica_id() {
            let successor = pass
                .records
                .iter()
                .find(|other| other.keeps_vote() && pass.is_caught_up(other.id));
            let hand_over = self
                .replica()
                .transfer_leader(successor.map(|successor| successor.id));
            self.change(id, "hand over before the demotion of", hand_over)
                .await?;
        } else {
            self.change(id, "demote", self.replica().demote(id)).await?;
        }
        Ok(true)
    }

    /// Moves the vote. Cancels the replacement instead if the voter is back, or if the spare has failed too.
    async fn finish_replacement(&self, voter: u64, spare: u64, pass: &Pass<'_>) -> Result<bool, Error> {
        let has_waited = pass.steady_for > self.timings().replica_lost_after;
        let is_back = pass.is_caught_up(voter) && pass.silence_of(voter) < self.timings().replace_after;
        if is_back || (has_waited && !pass.is_caught_up(spare)) {
            let reverse = ReplaceVoter {
                voter: spare,
                spare: voter,
            };
            self.as_system(reverse).await?;
        } else if palyra_fault::planted("demote-first") {
            // Deliberate bug for the fault harness: the dead voter loses its vote before the spare has one.
            self.change(voter, "demote", self.replica().demote(voter)).await?;
        } else if pass.is_ready_to_vote(spare) {
            self.change(voter, "move the vote of", self.replica().move_vote(voter, spare))
                .await?;
        }
        Ok(true)
    }

    /// Begins to replace one voter that has been silent for too long. Returns whether it did.
    async fn replace_dead_voter(&self, pass: &Pass<'_>) -> Result<bool, Error> {
        let drill = self.replica().look(cluster::drill);
        let grace = crate::base::convert::millis(self.timings().replica_lost_after);
        let drill = drill.filter(|drill| self.replica().log_ms() < drill.ends_at() + grace);
        let dead = pass.records.iter().find(|record| {
            record.keeps_vote()
                && pass.votes(record.id)
                && pass.silence_of(record.id) >= self.timings().replace_after
                && drill
                    .as_ref()
                    .is_none_or(|drill| !drill.replica_ids.contains(&record.id))
        });
        let Some(dead) = dead else { return Ok(false) };
        for spare in pass.spares_for(dead) {
            let status = self.replica_status(spare.clone()).await;
            let is_healthy = status
                .conditions
                .iter()
                .all(|condition| HARMLESS.contains(&condition.as_str()));
            if is_dependable(&status) && is_healthy && !status.draining && self.supports_level(spare) {
                tracing::warn!(
                    voter = dead.name,
                    spare = spare.name,
                    "a spare replaces a voter that does not respond"
                );
                let replacement = ReplaceVoter {
                    voter: dead.id,
                    spare: spare.id,
                };
                return self.as_system(replacement).await.map(|_| true);
            }
        }
        Ok(false)
    }

    /// Returns a voter that should lead instead of this replica.
    fn preferred_leader(&self, pass: &Pass<'_>) -> Option<Record> {
        let mut preferred = pass
            .records
            .iter()
            .filter(|record| record.prefers_leader() && record.keeps_vote());
        if preferred.clone().any(|record| record.id == self.replica_id()) {
            return None;
        }
        let needed = PREFERRED_FOR.min(self.timings().replace_after);
        let is_steady = |record: &&Record| {
            let caught_up = pass.observed.caught_up.get(&record.id);
            caught_up.is_some_and(|(since, _)| since.elapsed() >= needed)
        };
        preferred.find(is_steady).cloned()
    }

    async fn hand_over_to_preferred(&self, preferred: Record) -> Result<(), Error> {
        let status = self.replica_status(preferred).await;
        // A leader hands over by itself under several conditions, so that leadership would go back and forth.
        if !is_dependable(&status) || !status.conditions.is_empty() || status.draining {
            return Ok(());
        }
        let hand_over = self.replica().transfer_leader(Some(status.id));
        self.change(status.id, "hand over to the preferred", hand_over)
            .await
    }

    /// Whether a replica has announced the cluster's feature level. One of an older release stores the log, but exits
    /// when it applies the level. With a vote, it could take the quorum with it.
    fn supports_level(&self, record: &Record) -> bool {
        let stored = cluster::cluster(&self.replica().view());
        stored.is_some_and(|stored| record.understands() >= stored.feature_level)
    }

    /// Commits a replica's status if it differs. Returns whether it did.
    async fn record_status(&self, record: &Record, status: ReplicaStatus) -> Result<bool, Error> {
        if record.status() == status {
            return Ok(false);
        }
        tracing::info!(
            replica = record.id,
            from = record.status().as_str(),
            to = status.as_str(),
            "membership"
        );
        self.as_system(SetReplicaStatus {
            replica_id: record.id,
            status: status as i32,
        })
        .await?;
        Ok(true)
    }

    /// Runs one Raft membership change with a timeout. The next pass sees its result.
    pub(crate) async fn change<E: std::fmt::Display>(
        &self,
        id: u64,
        what: &'static str,
        change: impl Future<Output = Result<(), E>>,
    ) -> Result<(), Error> {
        tracing::info!(replica = id, what, "changing the Raft membership");
        match platform::timeout(self.timings().call_timeout, change).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(Error::Internal(format!("{what} replica {id}: {error}"))),
            Err(_) => Err(Error::Internal(format!("{what} replica {id}: not done in time"))),
        }
    }
}
