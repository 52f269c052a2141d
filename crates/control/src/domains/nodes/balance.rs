//! Evens out the sessions of the replicas.
//!
//! A replica with more than its share offers idle nodes a move. A node first connects to the other replica, and only
//! then reports that it is ready; its session then ends as in a drain. So a node that cannot or will not move loses
//! nothing, and no node is ever refused for balance. Each replica decides alone, from the replicated session counts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::join_all;
use palyra_platform as platform;
use palyra_state::{cluster, nodes};

use crate::components::outbox::{End, Waiting};
use crate::components::peer_messages::{Answer, AskStatus, Call};
use crate::components::registry::Entry;
use crate::control::Control;
use crate::domains::nodes::sessions::Session;

/// The time between two rounds of offers.
const ROUND: Duration = Duration::from_secs(1);
/// A round makes at most [`crate::Limits::connect_rate`] divided by this many offers.
const RATE_SHARE: u32 = 20;
/// A replica that the leader has not heard from for this long gets no nodes.
const SILENT: Duration = Duration::from_secs(2);
/// How long a stopping replica waits for the others to report their sessions.
const REFUGE_TIMEOUT: Duration = Duration::from_millis(300);
/// The first and the longest pause before a node that did not move gets another offer.
const ASK_AGAIN: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3_600));
/// A node is left alone for this long after a job, because a rollout still watches whether it stays connected.
const AFTER_JOB: Duration = Duration::from_secs(10);

/// The number of sessions of each replica that can take nodes.
type Counts = BTreeMap<u64, u64>;

/// Returns the mean, and the largest difference from it that counts as even: a tenth of it, and at least `slack`.
fn band(counts: &Counts, slack: u64) -> (u64, u64) {
    let mean = counts.values().sum::<u64>().checked_div(counts.len() as u64);
    let mean = mean.unwrap_or(0);
    (mean, slack.max(mean / 10))
}

/// Returns how far the least even replica is from the mean, or 0 if that is within `tolerance`.
fn excess(counts: &Counts, mean: u64, tolerance: u64) -> u64 {
    let furthest = counts.values().map(|count| count.abs_diff(mean)).max();
    furthest.filter(|furthest| *furthest > tolerance).unwrap_or(0)
}

/// Counts one more session at the least loaded replica other than `own`, and returns that replica.
fn fill(counts: &mut Counts, own: u64) -> Option<u64> {
    let others = counts.iter_mut().filter(|(id, _)| **id != own);
    let (id, count) = others.min_by_key(|(_, count)| **count)?;
    *count += 1;
    Some(*id)
}

/// Returns another replica below the mean, for a node that did not reach `failed`.
fn other_than(counts: &Counts, failed: u64) -> Option<u64> {
    let (mean, _) = band(counts, 0);
    let others = counts
        .iter()
        .filter(|(id, count)| **id != failed && **count < mean);
    others.min_by_key(|(_, count)| **count).map(|(id, _)| *id)
}

/// Whether a replica has come or gone, or has lost most of its sessions, as in a restart too quick to be missed.
fn is_disrupted(before: &Counts, now: &Counts) -> bool {
    let has_fallen = |(old, new): (&u64, &u64)| *old > new * 2 + 1;
    !before.keys().eq(now.keys()) || before.values().zip(now.values()).any(has_fallen)
}

/// Returns the target of each offer that replica `own` should make in this round.
fn plan(mut counts: Counts, own: u64, slack: u64, max_offers: u64) -> Vec<u64> {
    let (mean, tolerance) = band(&counts, slack);
    // Aim well inside the band, so that ordinary comings and goings do not leave it again.
    if excess(&counts, mean, tolerance / 2) == 0 {
        return Vec::new();
    }
    // Only half of the surplus, because the counts do not show the moves that are under way.
    let surplus = counts.get(&own).map_or(0, |count| count.saturating_sub(mean + 1));
    let offers = 0..surplus.div_ceil(2).min(max_offers);
    offers.filter_map(|_| fill(&mut counts, own)).collect()
}

impl Session {
    /// Records that the node accepts offers to move.
    pub fn allow_moves(&self) {
        self.entry.moves.lock().ask_at = Some(platform::now());
    }
}

impl Control {
    /// Offers moves while the sessions are uneven, until this replica stops.
    pub(crate) async fn balance_sessions(self) {
        let Some(calm) = self.timings().balance_after else {
            return;
        };
        let mut before = Counts::new();
        let mut calm_since = platform::now();
        while self.pause(ROUND.min(calm)).await {
            let counts = self.session_counts();
            let has_changed = is_disrupted(&before, &counts);
            before.clone_from(&counts);
            if has_changed {
                self.forget_failed_offers();
            }
            if has_changed || self.arrivals().has_backlog() || self.check_fresh().is_err() {
                calm_since = platform::now();
            }
            if calm_since.elapsed() >= calm && !self.is_draining() {
                let slack = self.limits().balance_slack;
                let max_offers = self.limits().connect_rate / RATE_SHARE;
                let targets = plan(counts.clone(), self.replica_id(), slack, max_offers.max(1).into());
                self.offer_moves(targets, &counts);
            }
        }
    }

    fn forget_failed_offers(&self) {
        for entry in self.registry().all() {
            let mut moves = entry.moves.lock();
            moves.ask_at = moves.ask_at.map(|_| platform::now());
            moves.pause = Duration::ZERO;
        }
    }

    fn offer_moves(&self, mut targets: Vec<u64>, counts: &Counts) {
        if targets.is_empty() {
            return;
        }
        let now = platform::now();
        // Targets are taken from the end, and the first ones are the least loaded.
        targets.reverse();
        for entry in self.registry().all() {
            let is_due = entry.moves.lock().ask_at.is_some_and(|at| at <= now);
            if !is_due || entry.has_worked_within(AFTER_JOB) {
                continue;
            }
            let Some(mut to) = targets.pop() else { return };
            {
                let mut moves = entry.moves.lock();
                if moves.to == to {
                    to = other_than(counts, to).unwrap_or(to);
                }
                moves.pause = (moves.pause * 2).clamp(ASK_AGAIN.0, ASK_AGAIN.1);
                moves.ask_at = Some(now + moves.pause);
                moves.to = to;
            }
            self.answer(&entry, Waiting::Move(to));
        }
    }

    /// Ends the session of a node that has connected to the replica that it was offered, if the move still helps.
    /// With `to` 0, the node changes its connection for a reason of its own, and first needs its assigned jobs.
    pub(crate) fn move_session(&self, entry: &Arc<Entry>, to: u64) {
        if to == 0 {
            return self.send_away(entry, End::Reconnecting);
        }
        let counts = self.session_counts();
        let helps = match (counts.get(&self.replica_id()), counts.get(&to)) {
            (Some(own), Some(other)) => *own > other + 1,
            _ => false,
        };
        let was_offered = entry.moves.lock().to == to;
        if was_offered && !entry.has_worked_within(AFTER_JOB) && helps {
            self.registry().moved.fetch_add(1, Relaxed);
            self.send_away(entry, End::Moved);
        }
    }

    /// Asks the other replicas for their session counts, before this one sends its nodes to them. The leader's last
    /// counts may be out of date: in a rolling restart, one of the replicas has only just started.
    pub(crate) async fn find_refuges(&self) {
        let ask = async |id: u64| {
            let asked = self.call_peer(id, Call::Status(AskStatus {}), REFUGE_TIMEOUT);
            match platform::timeout(REFUGE_TIMEOUT, asked).await {
                Ok(Ok(Answer::Status(status))) if !status.draining => Some((id, status.sessions)),
                _ => None,
            }
        };
        let members = cluster::replicas(&self.replica().view()).into_iter();
        let others = members.filter(|replica| replica.serves_clients() && replica.id != self.replica_id());
        let counts = join_all(others.map(|replica| ask(replica.id))).await;
        *self.registry().refuges.lock() = counts.into_iter().flatten().collect();
    }

    /// Chooses the replica for the next node that this stopping replica sends away. Returns 0 if it knows none.
    pub(crate) fn next_refuge(&self) -> u64 {
        fill(&mut self.registry().refuges.lock(), self.replica_id()).unwrap_or(0)
    }

    /// Returns by how many sessions the least even replica differs from the mean, or 0 if all count as even.
    #[must_use]
    pub fn session_imbalance(&self) -> u64 {
        let counts = self.session_counts();
        let (mean, tolerance) = band(&counts, self.limits().balance_slack);
        excess(&counts, mean, tolerance)
    }

    fn session_counts(&self) -> Counts {
        let view = self.replica().view();
        let members = cluster::replicas(&view).into_iter();
        let voters = members.filter(|replica| replica.status() == cluster::ReplicaStatus::Voter);
        let present = voters.filter(|replica| self.unheard_by_leader(replica.id) < SILENT);
        present
            .map(|replica| (replica.id, nodes::session_count(&view, replica.id)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays rounds in which all replicas see the same counts. Returns the number of rounds and of moves.
    fn settle(counts: &mut Counts) -> (u64, u64) {
        let mut moves = 0;
        for round in 0.. {
            let plans = Vec::from_iter(
                counts
                    .keys()
                    .map(|own| (*own, plan(counts.clone(), *own, 10, 50))),
            );
            let before = moves;
            for (own, to) in plans
                .iter()
                .flat_map(|(own, all)| all.iter().map(move |to| (own, to)))
            {
                counts.entry(*own).and_modify(|count| *count -= 1);
                counts.entry(*to).and_modify(|count| *count += 1);
                moves += 1;
            }
            if moves == before {
                return (round, moves);
            }
        }
        unreachable!()
    }

    #[test]
    fn sessions_even_out_in_time_and_hardly_any_moves_twice() {
        for start in [
            &[0, 12, 79][..],
            &[50_000, 50_000, 0],
            &[100_000 / 4, 100_000 / 4, 100_000 / 4, 100_000 / 4, 0],
            &[60, 60, 60, 60, 0, 0, 7],
        ] {
            let mut counts = Counts::from_iter((1..).zip(start.iter().copied()));
            let (mean, tolerance) = band(&counts, 10);
            let needed: u64 = start.iter().map(|count| count.saturating_sub(mean)).sum();
            let (rounds, moves) = settle(&mut counts);
            assert_eq!(excess(&counts, mean, tolerance), 0, "{counts:?}");
            assert!(
                rounds < 600 && moves <= needed * 5 / 4,
                "{start:?}: {rounds}, {moves}"
            );
        }
    }

    #[test]
    fn quick_restart_is_noticed_and_unreachable_replica_does_not_hide_the_next() {
        let counts = |each: &[u64]| Counts::from_iter((1..).zip(each.iter().copied()));
        let disrupted = |now: &[u64]| is_disrupted(&counts(&[12, 12, 12]), &counts(now));
        assert!(disrupted(&[2, 17, 17]) && disrupted(&[12, 12]) && !disrupted(&[10, 12, 14]));
        assert_eq!(other_than(&counts(&[22, 3, 23, 0]), 4), Some(2));
        assert_eq!(other_than(&counts(&[24, 24, 0]), 3), None);
    }

    #[test]
    fn even_or_tiny_fleet_is_left_alone() {
        for start in [&[1_000, 1_040, 960][..], &[7, 0, 0], &[500], &[]] {
            assert_eq!(
                settle(&mut Counts::from_iter((1..).zip(start.iter().copied()))),
                (0, 0)
            );
        }
    }
}
