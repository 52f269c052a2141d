//! The `spare` workload: besides the seed's faults, voters stay down for longer than `replace_after`, and return. In
//! the middle of a replacement, the voter may come back, or the leader or the spare may die. A client writes meanwhile.
//!
//! - `spare.voters-kept`: no membership entry in any log has fewer voters than the cluster began with.
//! - `spare.standby-never-votes`: no such entry gives the standby a vote.
//! - `spare.replaces`: after the faults, one more voter dies and is replaced. So a seed cannot pass without that.
//! - `spare.settles`: once all replicas run, the voters have their first number, and the records agree with Raft.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use palyra_platform as platform;
use palyra_replica::Status;
use palyra_state::Id;
use palyra_state::cluster::{self as state, Replica as Record, ReplicaKind, ReplicaSettings, ReplicaStatus};
use tokio::task::spawn_local;

use crate::cluster::{Cluster, Phase};
use crate::{chance, change, clients, commands, history, nemesis, run};

pub(crate) const CHECKS: [&str; 4] = [
    "spare.voters-kept",
    "spare.standby-never-votes",
    "spare.replaces",
    "spare.settles",
];

/// The time that a cluster without faults gets to replace a voter, or to settle.
const SETTLE: Duration = Duration::from_secs(60);
/// Shorter than the leader's pause between the steps of a replacement, so that a fault can fall between them.
const POLL: Duration = Duration::from_millis(50);

/// Runs the workload and its checks on a bootstrapped cluster.
pub(crate) async fn live(cluster: &Rc<Cluster>, register: Id) {
    change::raise_level(cluster).await;
    let Some(first) = settle(cluster).await else {
        return;
    };
    // The standby has the lowest id, so a leader that ignored the kinds would choose it.
    let standby = if chance::percent(50) {
        join(cluster, ReplicaKind::Standby).await
    } else {
        None
    };
    for _ in 0..chance::between(1, 2) {
        join(cluster, ReplicaKind::Spare).await;
    }
    settle(cluster).await;
    let tasks = vec![
        spawn_local(client(cluster.clone(), register)),
        spawn_local(outages(cluster.clone())),
    ];
    nemesis::strike(cluster).await;

    cluster.phase.set(Phase::Drain);
    run::ended(cluster, tasks).await;
    cluster.relieve(true);
    let keeper = spawn_local(run::keep_up(cluster.clone()));
    if let Some(settled) = settle(cluster).await {
        check_replaces(cluster, any_voter(&settled)).await;
        settle(cluster).await;
    }
    cluster.phase.set(Phase::Over);
    check_memberships(cluster, &first, standby);
    if let Some(state) = run::check_replicas(cluster).await {
        for problem in cluster.history.borrow().check(&history::journal(&state)) {
            cluster.problem(problem);
        }
    }
    keeper.abort();
    for check in CHECKS {
        if standby.is_some() || check != "spare.standby-never-votes" {
            cluster.world.reach(check);
        }
    }
}

/// Starts a new replica, whose join token has this kind.
async fn join(cluster: &Rc<Cluster>, kind: ReplicaKind) -> Option<u64> {
    let settings = ReplicaSettings {
        kind: Some(kind.into()),
        ..ReplicaSettings::default()
    };
    let id = change::invite(cluster, Some(settings)).await?;
    cluster
        .world
        .note(format_args!("r{id} joins as a {}", kind.as_str()));
    cluster.admit(id);
    cluster.start(id).await;
    cluster.insist(commands::announce_level(id)).await?;
    Some(id)
}

/// Returns the status of the leader with the highest term.
fn leader(cluster: &Cluster) -> Option<Status> {
    let leaders = cluster.leaders();
    let statuses = leaders
        .iter()
        .filter_map(|(life, replica)| Cluster::status(*life, replica));
    statuses.max_by_key(|status| status.term)
}

/// Returns the leader's status and its records of the replicas.
async fn leader_and_records(cluster: &Cluster) -> Option<(Status, Vec<Record>)> {
    let status = leader(cluster)?;
    let records = cluster.look(status.id, |view| state::replicas(view)).await?;
    Some((status, records))
}

fn any_voter(status: &Status) -> u64 {
    let voters = &status.members.voters;
    let position = chance::below(voters.len() as u64) as usize;
    voters.iter().nth(position).copied().unwrap_or(status.id)
}

/// Writes and reads a register at the voters, because the other replicas serve no clients.
async fn client(cluster: Rc<Cluster>, register: Id) {
    let mut value = 0;
    while cluster.phase.get() == Phase::Faults {
        if let Some(status) = leader(&cluster) {
            value += 1;
            clients::write(&cluster, any_voter(&status), register, value).await;
            clients::read(&cluster, any_voter(&status), register).await;
        }
        platform::sleep(Duration::from_millis(chance::between(20, 300))).await;
    }
}

/// Keeps one voter after another down, until the faults end.
async fn outages(cluster: Rc<Cluster>) {
    while cluster.phase.get() == Phase::Faults {
        platform::sleep(Duration::from_millis(chance::between(100, 1_000))).await;
        let Some(status) = leader(&cluster) else { continue };
        let voter = any_voter(&status);
        stop(&cluster, voter);
        if let Some(spare) = await_successor(&cluster, voter).await {
            cluster
                .world
                .note(format_args!("r{spare} is to replace r{voter}"));
            disturb_replacement(&cluster, spare).await;
        }
        restart(&cluster, voter).await;
    }
}

/// Kills a replica, and keeps it down until [`restart`].
fn stop(cluster: &Cluster, id: u64) {
    cluster.hold(id, true);
    cluster.kill(id, chance::percent(50));
}

async fn restart(cluster: &Rc<Cluster>, id: u64) {
    cluster.hold(id, false);
    cluster.start(id).await;
}

/// Returns the spare that the leader chooses for a dead voter. Other faults may prevent a choice.
async fn await_successor(cluster: &Cluster, voter: u64) -> Option<u64> {
    let end = platform::now() + 3 * cluster.timings.replace_after;
    while platform::now() < end && cluster.phase.get() == Phase::Faults {
        if let Some((_, records)) = leader_and_records(cluster).await
            && let Some(record) = records.iter().find(|record| record.id == voter)
            && let Some(spare) = record.replaced_by()
        {
            return Some(spare);
        }
        platform::sleep(POLL).await;
    }
    None
}

/// Usually adds a fault to a replacement that has just been recorded. Returns when the voter is to come back.
async fn disturb_replacement(cluster: &Rc<Cluster>, spare: u64) {
    let (path, victim) = match chance::below(5) {
        0 => {
            cluster.world.reach("replacement-voter-returned");
            return;
        }
        1 => ("replacement-spare-died", Some(spare)),
        2 => ("replacement-leader-died", leader(cluster).map(|status| status.id)),
        3 => {
            cluster.world.kill_in_change();
            ("replacement-crash-armed", None)
        }
        _ => ("replacement-left-alone", None),
    };
    cluster.world.reach(path);
    platform::sleep(Duration::from_millis(chance::below(150))).await;
    if let Some(victim) = victim {
        stop(cluster, victim);
    }
    platform::sleep(Duration::from_millis(chance::between(200, 4_000))).await;
    if let Some(victim) = victim {
        restart(cluster, victim).await;
    }
    platform::sleep(Duration::from_millis(chance::below(1_500))).await;
}

/// Whether the voters have their first number, no change is in progress, and every record agrees with Raft.
fn is_settled(cluster: &Cluster, status: &Status, records: &[Record]) -> bool {
    let members = &status.members;
    let records_agree = records.iter().all(|record| match record.kind() {
        ReplicaKind::Voter => record.status() == ReplicaStatus::Voter && members.voters.contains(&record.id),
        ReplicaKind::Spare | ReplicaKind::Standby => {
            record.status() == ReplicaStatus::Learner && members.learners.contains(&record.id)
        }
    });
    records_agree && !members.joint && members.voters.len() as u64 == cluster.setup.replicas
}

/// Waits until the membership is settled, and `dead` has no vote. The error describes the last state seen.
async fn await_settled(cluster: &Cluster, dead: Option<u64>) -> Result<Status, String> {
    let end = platform::now() + SETTLE;
    let mut seen = "there is no leader".to_owned();
    while platform::now() < end {
        // The read barrier excludes a leader that has been deposed.
        if let Some(status) = leader(cluster)
            && let Some((_, records)) = cluster.read(status.id, |view| state::replicas(view)).await
        {
            let dead_votes = dead.is_some_and(|dead| status.members.voters.contains(&dead));
            if !dead_votes && is_settled(cluster, &status, &records) {
                return Ok(status);
            }
            let records: Vec<_> = records
                .iter()
                .map(|record| (record.id, record.kind(), record.status()))
                .collect();
            seen = format!("r{} leads with {:?} and {records:?}", status.id, status.members);
        }
        platform::sleep(Duration::from_millis(250)).await;
    }
    Err(seen)
}

/// Checks that the membership settles, and returns the leader's status.
async fn settle(cluster: &Cluster) -> Option<Status> {
    let settled = await_settled(cluster, None).await;
    if let Err(seen) = &settled {
        cluster.problem(format!("spare.settles: after {SETTLE:?} without faults, {seen}"));
    }
    settled.ok()
}

async fn check_replaces(cluster: &Rc<Cluster>, voter: u64) {
    stop(cluster, voter);
    if let Err(seen) = await_settled(cluster, Some(voter)).await {
        cluster.problem(format!("spare.replaces: {SETTLE:?} after r{voter} died, {seen}"));
    }
    restart(cluster, voter).await;
}

/// Checks each membership entry that was written after `first`. Raft uses such an entry even before it is committed.
fn check_memberships(cluster: &Cluster, first: &Status, standby: Option<u64>) {
    let needed = first.members.voters.len();
    let memberships = cluster.world.raft().memberships_after(first.last_log);
    for (index, sets) in memberships {
        if sets.len() > 1 {
            cluster.world.reach("vote-moved");
        }
        if sets.iter().map(BTreeSet::len).any(|voters| voters < needed) {
            cluster.problem(format!(
                "spare.voters-kept: entry {index} has fewer than {needed} voters: {sets:?}"
            ));
        }
        if let Some(standby) = standby
            && sets.iter().any(|voters| voters.contains(&standby))
        {
            cluster.problem(format!(
                "spare.standby-never-votes: entry {index} gives r{standby} a vote"
            ));
        }
    }
}
