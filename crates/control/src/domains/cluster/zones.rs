//! The parts of the status about sites: the effect of losing each zone, and whether the standbys could take over.
//!
//! Only replicas that have just answered, and could start again, count as survivors.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use palyra_platform::{self as platform, Instant};
use palyra_proto::cluster::v1 as wire;
use palyra_state::cluster::{self, ReplicaKind};
use palyra_state::limits::{PAGE, SECOND};
use palyra_state::{Read, nodes};

use super::status::{STATUS_TIMEOUT, is_dependable, is_voter, takes_part};
use crate::base::sync::Mutex;
use crate::components::peer_messages::{Answer, Call};
use crate::control::Control;
use crate::domains::work::rollouts::selection::trusted_name;

/// A replica may send its cached list of addresses for this many milliseconds after a change.
const CACHED_ADDRESSES: u64 = SECOND;
/// After this time, every session has had a heartbeat or has ended.
const ALL_HEARD: Duration = Duration::from_secs(900);
/// In a fleet of more than this many nodes, a count of the absent ones is reused for [`COUNT_TTL`].
const UNCACHED_NODES: u64 = 1_000;
const COUNT_TTL: Duration = Duration::from_secs(10);
const PASSIVE_DOWN: &str = "E1523";

/// The numbers of nodes that have been away since a time, and when each was counted.
#[derive(Default)]
struct AbsentCounts(Mutex<BTreeMap<u64, (Instant, u64)>>);

/// Returns the effect of losing each zone.
pub(super) fn zones(replicas: &[wire::ReplicaStatus]) -> Vec<wire::ZoneStatus> {
    let mut names: BTreeSet<&str> = replicas
        .iter()
        .map(|replica| replica.availability_zone.as_str())
        .collect();
    names.remove("");
    names.into_iter().map(|name| zone(name, replicas)).collect()
}

fn zone(name: &str, replicas: &[wire::ReplicaStatus]) -> wire::ZoneStatus {
    let voters = replicas.iter().filter(is_voter).count();
    let (unplaced, survivors): (Vec<_>, Vec<_>) = replicas
        .iter()
        .filter(|replica| replica.availability_zone != name && is_dependable(replica))
        .partition(|replica| replica.availability_zone.is_empty());
    let left = survivors.iter().copied().filter(is_voter).count();
    let tolerated = left > voters / 2;
    let survivors = names_of(survivors);
    let effect = if tolerated {
        format!("writes continue with {left} of {voters} voters")
    } else if !unplaced.is_empty() {
        format!(
            "the effect is not known, because no zone is set for {}",
            names_of(unplaced).join(", ")
        )
    } else if survivors.is_empty() {
        "writes stop, and no healthy copy remains".to_owned()
    } else {
        format!(
            "writes stop until the cluster is recovered from {}",
            survivors.join(", ")
        )
    };
    wire::ZoneStatus {
        name: name.to_owned(),
        replicas: names_of(
            replicas
                .iter()
                .filter(|replica| replica.availability_zone == name),
        ),
        tolerated,
        survivors,
        effect,
    }
}

fn names_of<'a>(replicas: impl IntoIterator<Item = &'a wire::ReplicaStatus>) -> Vec<String> {
    replicas.into_iter().map(|replica| replica.name.clone()).collect()
}

/// The warning for a standby or a spare that could not take over. No client would notice that.
pub(super) fn passive_warning(replica: &wire::ReplicaStatus) -> Option<String> {
    let wire::ReplicaStatus { name, kind, .. } = replica;
    (kind != ReplicaKind::Voter.as_str() && !takes_part(replica)).then(|| {
        format!(
            "{PASSIVE_DOWN}: the {kind} {name} is down or behind, so it cannot take over; start it, or: palyra \
             cluster replace {name}"
        )
    })
}

impl Control {
    /// Sets `unaware_nodes` of each standby. A node learns addresses when it connects, and with each heartbeat.
    pub(super) async fn count_unaware_nodes(&self, replicas: &mut [wire::ReplicaStatus]) {
        if self.teams().is_some() {
            return;
        }
        for at in 0..replicas.len() {
            let record = self
                .replica()
                .look(|state| cluster::replica(state, replicas[at].id));
            let placement = record.and_then(|record| record.placement);
            let Some(standby) = placement.filter(|placement| placement.kind() == ReplicaKind::Standby) else {
                continue;
            };
            let since = match standby.announced_at {
                0 => u64::MAX,
                time => time + CACHED_ADDRESSES,
            };
            let silent = join_all(replicas.iter().map(|replica| self.silent_at(replica, since))).await;
            let control = self.clone();
            let absent = platform::blocking(move || control.absent_since(since)).await;
            replicas[at].unaware_nodes = Some(absent + silent.iter().sum::<u64>());
        }
    }

    /// The number of sessions at `replica` that have not been heard since the log time `since`.
    async fn silent_at(&self, replica: &wire::ReplicaStatus, since: u64) -> u64 {
        let age_ms = self.replica().log_ms().saturating_sub(since);
        let age = Duration::from_millis(age_ms);
        let sessions = self
            .replica()
            .look(|state| nodes::session_count(state, replica.id));
        if sessions == 0 || age > ALL_HEARD {
            return 0;
        }
        if replica.id == self.replica_id() {
            return self.silent_sessions(age);
        }
        if takes_part(replica)
            && let Ok(Answer::SilentSessions(count)) = self
                .call_peer(replica.id, Call::SilentSessions(age_ms), STATUS_TIMEOUT)
                .await
        {
            return count;
        }
        sessions
    }

    /// The number of this replica's sessions that have been silent for at least `time`.
    pub(super) fn silent_sessions(&self, time: Duration) -> u64 {
        let sessions = self.registry().all();
        sessions
            .iter()
            .filter(|entry| !entry.is_settled() && entry.unheard_for() >= time)
            .count() as u64
    }

    /// The number of trusted nodes that have had no session since the log time `since`. It blocks.
    fn absent_since(&self, since: u64) -> u64 {
        let view = self.replica().view();
        let totals = nodes::totals(&view);
        if totals.online == totals.nodes {
            return 0;
        }
        if totals.nodes <= UNCACHED_NODES {
            return count_absent(&view, since);
        }
        let cache = self.handle().local::<AbsentCounts>();
        let mut counts = cache.0.lock();
        counts.retain(|_, (counted_at, _)| counted_at.elapsed() < COUNT_TTL);
        counts
            .entry(since)
            .or_insert_with(|| (platform::now(), count_absent(&view, since)))
            .1
    }
}

fn count_absent(view: &dyn Read, since: u64) -> u64 {
    let mut count = 0;
    let mut after = None;
    loop {
        let page = nodes::nodes(view, after, PAGE);
        let Some(last) = page.last() else { return count };
        after = Some(last.device_id);
        let absent = page
            .iter()
            .filter(|node| node.session.is_none() && node.last_seen_at < since);
        count += absent
            .filter(|node| trusted_name(view, node.device_id).is_some())
            .count() as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The effect of losing zone `a`, for replicas given as zone, status and whether they respond.
    fn loss_of_a(replicas: &[(&str, &str, bool)]) -> (bool, String) {
        let replicas = (1..)
            .zip(replicas)
            .map(|(id, (zone, status, reachable))| wire::ReplicaStatus {
                name: format!("r{id}"),
                availability_zone: (*zone).to_owned(),
                status: (*status).to_owned(),
                reachable: *reachable,
                ..Default::default()
            });
        let zone = zones(&Vec::from_iter(replicas)).remove(0);
        (zone.tolerated, zone.effect)
    }

    #[test]
    fn loss_of_a_zone_is_tolerated_only_with_a_healthy_majority_known_to_be_elsewhere() {
        let [a, b] = ["a", "b"].map(|zone| (zone, "voter", true));
        assert!(loss_of_a(&[a, b, ("c", "voter", true)]).0);
        for (replicas, effect) in [
            (vec![a, b, ("c", "voter", false)], "recovered from r2"),
            (vec![a, b, ("", "voter", true)], "no zone is set for r3"),
            (vec![a, a, b, b], "recovered from r3, r4"),
            (vec![a, ("b", "learner", true)], "recovered from r2"),
            (vec![a, ("b", "learner", false)], "no healthy copy remains"),
        ] {
            let found = loss_of_a(&replicas);
            assert!(!found.0 && found.1.ends_with(effect), "{found:?}");
        }
    }
}
