//! Bootstraps the simulated cluster and changes its membership during faults.
//!
//! This module plays the operator: it invites new replicas with join tokens and removes old ones. The leader's real
//! reconciler does the rest, such as promoting a replica that has caught up.

use std::rc::Rc;
use std::time::Duration;

use palyra_jepsen_check::Kind;
use palyra_jepsen_check::history::Answer as Told;
use palyra_platform as platform;
use palyra_replica::{Replica, View};
use palyra_state::cluster::{self as state, ReplicaSettings, ReplicaStatus};
use palyra_state::{Actor, Reply, limits};
use serde_json::json;

use crate::chance;
use crate::cluster::{Cluster, Phase};
use crate::commands;
use crate::raft::Change;
use crate::world::Life;

/// Maximum membership changes per run, not counting those injected as faults. Keeps replica ids small.
const CHANGES: u64 = 4;
/// The interval at which a change's progress is polled.
const AGAIN: Duration = Duration::from_millis(120);

/// Bootstraps the first replica, then adds the others, each to the replicated state first and then to Raft.
pub(crate) async fn birth(cluster: &Rc<Cluster>) -> bool {
    cluster.start_all().await;
    let Some((life, first)) = cluster.replica(1) else {
        return false;
    };
    let born = platform::scope_sync(life.tag(), || {
        platform::spawn(async move { first.initialize().await })
    });
    if !matches!(born.await, Ok(Ok(()))) || cluster.insist(commands::genesis(&cluster.papers)).await.is_none()
    {
        return false;
    }
    for id in 2..=cluster.setup.replicas {
        if invite(cluster, None).await != Some(id) {
            cluster.problem(format!("replica {id} got another id"));
            return false;
        }
    }
    for id in 2..=cluster.setup.replicas {
        joined(cluster, id).await;
    }
    true
}

/// Raises the cluster to this build's feature level.
pub(crate) async fn raise_level(cluster: &Cluster) {
    for id in cluster.members() {
        let _ = cluster.insist(commands::announce_level(id)).await;
    }
    let raise = state::RaiseFeatureLevel {
        level: limits::FEATURE_LEVEL,
    };
    let _ = cluster.insist(commands::envelope(Actor::System, raise)).await;
}

/// Replaces a replica by a new one, on a new disk and under a new id. Only one such change runs at a time.
pub(crate) async fn replace(cluster: Rc<Cluster>, old: u64) {
    comes_back_wiped(&cluster, old).await;
    if let Some(new) = invite(&cluster, None).await {
        cluster.world.note(format_args!("r{new} replaces r{old}"));
        cluster.admit(new);
        cluster.start(new).await;
        joined(&cluster, new).await;
        leave(&cluster, old).await;
    }
    cluster.changing.set(false);
}

/// Adds one replica. If a crash interrupts this change, no later change cleans up after it.
async fn grow(cluster: &Rc<Cluster>) {
    if let Some(new) = invite(cluster, None).await {
        cluster.world.note(format_args!("r{new} comes in"));
        cluster.admit(new);
        cluster.start(new).await;
        joined(cluster, new).await;
    }
    cluster.changing.set(false);
}

/// Repeatedly replaces or adds a replica until the faults end.
pub(crate) async fn again_and_again(cluster: Rc<Cluster>) {
    let replicas = usize::try_from(cluster.setup.replicas).unwrap_or(usize::MAX);
    for _ in 0..CHANGES {
        platform::sleep(Duration::from_millis(chance::between(200, 2_000))).await;
        if cluster.phase.get() != Phase::Faults {
            return;
        }
        if cluster.changing.replace(true) {
            continue;
        }
        if chance::percent(40) {
            cluster.world.kill_in_change();
        }
        if cluster.members().len() == replicas && chance::percent(30) {
            grow(&cluster).await;
        } else {
            replace(cluster.clone(), cluster.any_member()).await;
        }
    }
}

/// Checks that a replica with a wiped disk cannot rejoin under its name while it is still a member, because it has
/// forgotten its votes.
async fn comes_back_wiped(cluster: &Cluster, id: u64) {
    let named = move |view: &View| state::replica(view, id).map(|record| record.name);
    let Some((_, Some(name))) = cluster.read(cluster.any_member(), named).await else {
        return;
    };
    let [mint, allocate] = commands::invite(&name, None);
    // Ignore the outcome of minting the token: only the allocation's response matters.
    drop(cluster.ask(cluster.any_member(), mint).await);
    let answer = cluster.ask(cluster.any_member(), allocate).await;
    if let Some(Ok(Reply::ReplicaAllocated(allocated))) = answer.reply {
        let got = allocated.replica_id;
        cluster.problem(format!(
            "membership.ids-are-new: {name}, a member, was let in again without its disk, as replica {got}"
        ));
    }
}

/// Registers a new replica in the replicated state, and returns its allocated id.
pub(crate) async fn invite(cluster: &Cluster, settings: Option<ReplicaSettings>) -> Option<u64> {
    // A removed replica's name may be reused, so one random number is enough to keep the few names distinct.
    let name = format!("r-{:08x}", platform::random_u64() >> 32);
    let [mint, allocate] = commands::invite(&name, settings);
    cluster.insist(mint).await?;
    let Some(Reply::ReplicaAllocated(allocated)) = cluster.insist(allocate).await else {
        return None;
    };
    let id = allocated.replica_id;
    cluster.world.raft().expect(id, Change::Joins);
    cluster.insist(commands::admit(id, &cluster.papers)).await?;
    Some(id)
}

/// Waits until the leader has added the replica as a learner and promoted it to voter.
async fn joined(cluster: &Rc<Cluster>, id: u64) {
    let is_voter = move |view: &View| {
        let found = state::replica(view, id);
        found.is_some_and(|record| record.status() == ReplicaStatus::Voter)
    };
    let lacks_level = move |view: &View| {
        let found = state::replica(view, id).zip(state::cluster(view));
        found.is_some_and(|(record, born)| record.understands() < born.feature_level)
    };
    while cluster.phase.get() != Phase::Over {
        let progress = move |view: &View| (is_voter(view), lacks_level(view));
        match cluster.read(cluster.any_member(), progress).await {
            Some((_, (true, _))) => return cluster.world.reach("replica-joined"),
            // A real replica announces its level by itself. A lost announcement is repeated in the next round.
            Some((_, (false, true))) => drop(
                cluster
                    .ask(cluster.any_member(), commands::announce_level(id))
                    .await,
            ),
            _ => {}
        }
        platform::sleep(AGAIN).await;
    }
}

/// Removes a replica and waits until the leader drops it from the Raft group. Its process keeps running for a while,
/// unaware of the removal.
async fn leave(cluster: &Rc<Cluster>, id: u64) {
    cluster.world.raft().expect(id, Change::Leaves);
    // Ignore the result, because `insist` already reports a rejection as a violation.
    let _ = cluster.insist(commands::remove(id)).await;
    while cluster.phase.get() != Phase::Over {
        // Ask only the remaining replicas. A leader that was partitioned while transferring leadership, and then
        // removed, considers itself leader until it exits (docs/design/decisions/simulation.md).
        let stays = |(life, _): &(Life, Replica)| life.replica() != id;
        let is_out = |(life, leader): &(Life, Replica)| {
            Cluster::status(*life, leader).is_some_and(|status| {
                let members = status.members;
                !members.joint && !members.voters.contains(&id) && !members.learners.contains(&id)
            })
        };
        let leaders: Vec<_> = cluster.leaders().into_iter().filter(stays).collect();
        // A leader uses a membership before it is committed, and `remove-replica` returns only afterwards. Until then,
        // the others need this replica's vote if they lose the leader.
        let is_committed = !cluster.world.raft().has_committed_vote(id);
        if is_committed && !leaders.is_empty() && leaders.iter().all(is_out) {
            break;
        }
        platform::sleep(AGAIN).await;
    }
    // Disable restarts only now. While the Raft group depended on the replica, it had to be restarted after a crash.
    cluster.retire(id);
    platform::sleep(Duration::from_millis(chance::below(2_000))).await;
    cluster.kill(id, false);
    cluster.world.reach("replica-removed");
}

/// Polls replicas for their members until the faults end, for `palyra_jepsen_check::membership`. This includes
/// partitioned replicas, and removed replicas that are still running.
pub(crate) async fn look_on(cluster: Rc<Cluster>) {
    while cluster.phase.get() == Phase::Faults {
        platform::sleep(Duration::from_millis(chance::between(50, 300))).await;
        tell_members(&cluster, cluster.any_running()).await;
    }
}

/// Records each replica's members at the end of the run.
pub(crate) async fn last_members(cluster: &Cluster) {
    for id in cluster.members() {
        tell_members(cluster, id).await;
    }
}

/// Records one replica's local, possibly stale, view of the members.
async fn tell_members(cluster: &Cluster, at: u64) {
    let call = cluster.invoke("members", json!({}), Some(at), None);
    let members = |view: &View| {
        let known = state::replicas(view).into_iter();
        let members = known.filter(|record| record.status() != ReplicaStatus::Removed);
        let members: Vec<(u64, &str)> = members
            .map(|record| (record.id, record.status().as_str()))
            .collect();
        (view.index(), json!({"members": members}))
    };
    match cluster.look(at, members).await {
        Some((index, value)) => {
            let answer = Told {
                value,
                rev: Some(index),
                ..Told::default()
            };
            cluster.complete(&call, Kind::Ok, answer);
        }
        None => cluster.complete(&call, Kind::Fail, Told::default()),
    }
}
