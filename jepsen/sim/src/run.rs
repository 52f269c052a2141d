//! Runs one seed: bootstrap, load under faults, healing and draining, and the final checks.
//!
//! The seed determines the configuration (`setup`) and the fault plan (`faults`).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use palyra_pki::KeyPair;
use palyra_platform as platform;
use palyra_replica::{QUORUM_WAIT, Replica, offline};
use palyra_state::journal::Row;
use palyra_state::{Fingerprint, Id, MemRead};
use palyra_storage::MemEngine;
use serde_json::json;
use tokio::task::{JoinHandle, spawn_local};

use crate::agents;
use crate::change;
use crate::clients;
use crate::cluster::{Cluster, Phase};
use crate::commands;
use crate::enrol;
use crate::history;
use crate::judge::{self, Times};
use crate::ledger;
use crate::load::Workload;
use crate::nemesis;
use crate::oracle;
use crate::readers;
use crate::revocation;
use crate::runs;
use crate::schedules;
use crate::setup::Setup;
use crate::tasks;
use crate::watchers::Watcher;
use crate::workers;
use crate::world::{Life, World};

/// Number of registers. Each register is a label on one device.
const REGISTERS: usize = 3;
/// Number of writes and reads that each replica must serve at the end.
const LAST_ASKED: usize = 5;
/// Virtual time that the cluster gets after the faults to finish open work, and again to converge and serve requests.
const SETTLE: Duration = Duration::from_secs(60);

/// Runs the whole simulation on this process's paused Tokio runtime.
pub(crate) async fn whole(world: &'static World, setup: Setup, workload: Workload) -> Rc<Cluster> {
    let cluster = Cluster::new(world, setup, workload.draw());
    world.note(format_args!("{} {:?}", workload.name(), cluster.load));
    spawn_local(cluster.clone().watch_over());
    let devices = birth(&cluster).await;
    // Continue if bootstrap found only Raft violations, because the rest of the run shows more of their effects.
    if cluster
        .problems()
        .iter()
        .all(|problem| problem.starts_with("raft."))
    {
        if cluster.load.schedules {
            schedules::live(&cluster, devices.nodes[0]).await;
        } else if cluster.load.rollouts {
            crate::rollouts::live(&cluster, &devices.nodes).await;
        } else if cluster.load.deployments {
            crate::deployments::live(&cluster, &devices.nodes).await;
        } else if cluster.load.keys {
            crate::keys::live(&cluster).await;
        } else if cluster.load.replacements {
            crate::replacement::live(&cluster).await;
        } else if cluster.load.notify {
            crate::notify::live(&cluster, devices.nodes[0]).await;
        } else if cluster.load.archive {
            crate::archive::live(&cluster).await;
        } else if cluster.load.spares {
            crate::spares::live(&cluster, devices.registers[0]).await;
        } else if cluster.load.tasks {
            tasks::live(&cluster, devices.nodes[0]).await;
        } else {
            live(&cluster, devices).await;
        }
    }
    cluster
}

/// Paired and registered devices.
struct Devices {
    registers: Vec<Id>,
    nodes: Vec<Id>,
    workers: Vec<(Id, KeyPair)>,
}

/// Bootstraps the cluster, then pairs and registers its devices.
async fn birth(cluster: &Rc<Cluster>) -> Devices {
    let fresh = |count: usize| (0..count).map(|_| commands::fresh()).collect::<Vec<Id>>();
    let devices = Devices {
        registers: fresh(REGISTERS),
        nodes: fresh(cluster.load.nodes),
        workers: fresh(cluster.load.workers)
            .into_iter()
            .filter_map(|id| Some((id, KeyPair::generate(&mut platform::fill_random).ok()?)))
            .collect(),
    };
    if !change::birth(cluster).await {
        cluster.problem("the cluster was not born".into());
        return devices;
    }
    let plain = devices
        .registers
        .iter()
        .chain(&devices.nodes)
        .map(|id| (*id, None));
    let keyed = devices
        .workers
        .iter()
        .map(|(id, key)| (*id, Some(Fingerprint::from_bytes(key.spki_sha256()))));
    // `insist` records a rejection as a problem, which ends the run.
    let pair = async |(device, key)| {
        for envelope in commands::pair(device, key) {
            let _ = cluster.insist(envelope).await;
        }
    };
    join_all(plain.chain(keyed).map(pair)).await;
    let workers = devices.workers.iter().map(|(id, _)| id);
    let register = async |node: &Id| {
        let _ = cluster
            .insist(commands::write(commands::node(*node, 0), *node, 1))
            .await;
    };
    join_all(devices.nodes.iter().chain(workers).map(register)).await;
    let _ = cluster.insist(commands::policy()).await;
    if cluster.load.has_newest_level {
        change::raise_level(cluster).await;
    }
    devices
}

/// Spawns the clients that send requests until the faults end.
fn asking(cluster: &Rc<Cluster>, registers: &[Id], nodes: &[Id]) -> Vec<JoinHandle<()>> {
    let load = cluster.load;
    let mut busy = Vec::new();
    for number in 0..load.clients {
        let client = clients::registers(cluster.clone(), number, registers.to_vec());
        busy.push(spawn_local(client));
    }
    for number in 0..load.steady {
        let client = clients::steady(cluster.clone(), load.clients + number, registers.to_vec());
        busy.push(spawn_local(client));
    }
    if !nodes.is_empty() {
        busy.push(spawn_local(agents::operator(cluster.clone(), nodes.to_vec())));
    }
    for _ in 0..load.doors {
        busy.push(spawn_local(enrol::door(cluster.clone())));
    }
    if load.workers > 0 {
        busy.push(spawn_local(runs::operator(cluster.clone())));
    }
    for _ in 0..load.readers {
        busy.push(spawn_local(readers::reader(cluster.clone())));
    }
    if load.replaced {
        busy.push(spawn_local(change::again_and_again(cluster.clone())));
        busy.push(spawn_local(change::look_on(cluster.clone())));
    }
    busy
}

/// Spawns the nodes, workers and probers, which run until the end of the simulation.
fn serving(cluster: &Rc<Cluster>, nodes: &[Id], workers: Vec<(Id, KeyPair)>) -> Vec<JoinHandle<()>> {
    let mut steady: Vec<JoinHandle<()>> = nodes
        .iter()
        .map(|node| spawn_local(agents::agent(cluster.clone(), *node)))
        .collect();
    for (device, key) in workers {
        steady.push(spawn_local(workers::worker(cluster.clone(), device, key)));
    }
    for _ in 0..cluster.load.probes {
        steady.push(spawn_local(revocation::prober(cluster.clone())));
    }
    steady
}

/// Runs the load under faults, heals the cluster, and runs the final checks.
async fn live(cluster: &Rc<Cluster>, devices: Devices) {
    let Devices {
        registers,
        nodes,
        workers,
    } = devices;
    let busy = asking(cluster, &registers, &nodes);
    let steady = serving(cluster, &nodes, workers);
    let watchers = watching(cluster, &registers);

    nemesis::strike(cluster).await;

    cluster.world.note(format_args!("calm"));
    let calm = cluster.world.elapsed_ns();
    cluster.phase.set(Phase::Drain);
    cluster.relieve(true);
    let keeper = spawn_local(keep_up(cluster.clone()));
    let delay = spawn_local(startup_delay(cluster.clone()));
    // A healed cluster must respond to every client in time, and finish all open work.
    ended(cluster, busy).await;
    finish_change(cluster).await;
    if !agents::drained(cluster, SETTLE).await {
        cluster.problem("healed, but dispatches stay open".into());
    }
    if !runs::ended(cluster, SETTLE).await {
        cluster.problem("healed, but runs stay open".into());
    }
    cluster.phase.set(Phase::Over);
    ended(cluster, steady).await;
    let watchers = still_watching(cluster, watchers).await;
    settle(cluster, &registers).await;
    revocation::opens(cluster, registers[0]).await;
    let settled = cluster.world.elapsed_ns();
    cluster.tape.borrow_mut().fault(settled, "healed", json!({}));
    last_words(cluster, watchers).await;
    keeper.abort();
    let calm = calm + delay.await.unwrap_or_default();
    check(cluster, &Times { calm, settled }).await;
}

/// Returns for how many nanoseconds the faults keep the healed cluster from electing a leader.
///
/// A starting replica first waits for a quorum of the voters that it knows. If it missed a removal and another voter
/// has lost its disk, that quorum no longer exists, and it waits for [`QUORUM_WAIT`].
async fn startup_delay(cluster: Rc<Cluster>) -> u64 {
    // By then, every replica that can start has done so.
    platform::sleep(Duration::from_secs(1)).await;
    let mut members = cluster.members().into_iter();
    if !cluster.leaders().is_empty() || !members.any(|id| waits_for_lost_quorum(&cluster, id)) {
        return 0;
    }
    cluster.world.reach("start-waited-for-lost-quorum");
    u64::try_from(QUORUM_WAIT.as_nanos()).unwrap_or(u64::MAX)
}

/// Whether replica `id` has not started Raft yet, and knows a set of voters of which no majority runs.
fn waits_for_lost_quorum(cluster: &Cluster, id: u64) -> bool {
    let status = cluster
        .replica(id)
        .and_then(|(life, replica)| Cluster::status(life, &replica));
    // Raft reports no members until it runs.
    let is_waiting = status.is_some_and(|status| status.members.voters.is_empty());
    let has_no_quorum = |voters: &BTreeSet<u64>| {
        let running = voters.iter().filter(|voter| cluster.replica(**voter).is_some());
        running.count() * 2 <= voters.len()
    };
    is_waiting && stored_voters(cluster, id).is_some_and(|sets| sets.iter().any(has_no_quorum))
}

/// Returns the sets of voters that Raft has stored on a replica's disk. The state's records of the replicas are no
/// substitute: they show a replica as removed before it has lost its vote.
fn stored_voters(cluster: &Cluster, id: u64) -> Option<Vec<BTreeSet<u64>>> {
    let engine = MemEngine::open(&cluster.disk(id)?.copy()).ok()?;
    offline::reach(&engine).ok().map(|reach| reach.voters)
}

fn watching(cluster: &Rc<Cluster>, registers: &[Id]) -> Vec<JoinHandle<Watcher>> {
    let watch = |number| {
        let roams = number < cluster.load.roaming;
        spawn_local(Watcher::new(cluster, number, roams, registers).watch())
    };
    (0..cluster.load.watchers()).map(watch).collect()
}

async fn still_watching(cluster: &Cluster, tasks: Vec<JoinHandle<Watcher>>) -> Vec<Watcher> {
    let mut watchers = Vec::new();
    for task in tasks {
        match task.await {
            Ok(watcher) => watchers.push(watcher),
            Err(died) => cluster.problem(format!("a watcher did not end: {died}")),
        }
    }
    watchers
}

/// Runs the final operations after recovery: pairs a machine, lets watchers catch up, and reads journals and members.
async fn last_words(cluster: &Cluster, watchers: Vec<Watcher>) {
    if cluster.load.doors > 0 {
        enrol::alone_at_last(cluster).await;
    }
    join_all(watchers.into_iter().map(Watcher::see_all)).await;
    if cluster.load.readers > 0 {
        readers::last_heads(cluster).await;
    }
    if cluster.load.replaced {
        change::last_members(cluster).await;
    }
}

/// Keeps restarting dead replicas, because a fault armed earlier may still trigger.
pub(crate) async fn keep_up(cluster: Rc<Cluster>) {
    loop {
        cluster.start_all().await;
        platform::sleep(Duration::from_millis(200)).await;
    }
}

pub(crate) async fn ended(cluster: &Cluster, tasks: Vec<JoinHandle<()>>) {
    for task in tasks {
        if let Err(died) = task.await {
            cluster.problem(format!("a client did not end: {died}"));
        }
    }
}

pub(crate) async fn finish_change(cluster: &Cluster) {
    let end = platform::now() + SETTLE;
    while cluster.changing.get() {
        if platform::now() > end {
            let describe = |id: u64| {
                let running = cluster.replica(id);
                let Some(status) = running.and_then(|(life, replica)| Cluster::status(life, &replica)) else {
                    return format!("r{id} is down");
                };
                format!(
                    "r{id} is {:?} in term {} with {:?}",
                    status.role, status.term, status.members
                )
            };
            let replicas: Vec<String> = cluster.members().into_iter().map(describe).collect();
            return cluster.problem(format!(
                "healed, but a change of the members does not end: {}",
                replicas.join("; ")
            ));
        }
        platform::sleep(Duration::from_millis(100)).await;
    }
}

/// Whether a replica serves `times` concurrent writes, each followed by a read.
async fn serves(cluster: &Cluster, at: u64, key: Id, times: usize) -> bool {
    let ask = |_| async move {
        let value = platform::random_u64() >> 1;
        let wrote = clients::write(cluster, at, key, value).await.index().is_some();
        wrote && clients::read(cluster, at, key).await.index().is_some()
    };
    let answered = join_all((0..times).map(ask)).await;
    answered.into_iter().all(|answered| answered)
}

/// Waits until all replicas serve and have applied the same index, then repeats that with more requests.
async fn settle(cluster: &Rc<Cluster>, keys: &[Id]) {
    let deadline = platform::now() + SETTLE;
    let mut times = 1;
    loop {
        let asked = cluster.members().into_iter();
        let answered = join_all(asked.map(|id| serves(cluster, id, keys[0], times))).await;
        let serving = answered.into_iter().all(|answered| answered);
        platform::sleep(Duration::from_millis(250)).await;
        let mut indexes = BTreeSet::new();
        for id in cluster.members() {
            indexes.insert(cluster.look(id, |view| view.index()).await);
        }
        if serving && indexes.len() == 1 && !indexes.contains(&None) {
            // The current leader must complete a membership change that an earlier leader started.
            let joint = |(life, leader): &(Life, Replica)| {
                Cluster::status(*life, leader).is_some_and(|status| status.members.joint)
            };
            if cluster.leaders().iter().any(joint) && platform::now() <= deadline {
                continue;
            }
            if cluster.leaders().iter().any(joint) {
                let what = "membership.no-joint-left: healed, but a change of the members stays half done";
                cluster.problem(what.into());
            }
            if times == LAST_ASKED {
                return;
            }
            times = LAST_ASKED;
            continue;
        }
        if platform::now() > deadline {
            return cluster.problem(format!(
                "healed, but it does not settle: applied {indexes:?}, serving {serving}"
            ));
        }
    }
}

/// Returns all members' states at the same index. Retries until the indexes match, because the leader keeps writing.
pub(crate) async fn final_states(cluster: &Cluster) -> Vec<(u64, MemRead)> {
    let end = platform::now() + SETTLE;
    loop {
        let mut states = Vec::new();
        let mut indexes = BTreeSet::new();
        for id in cluster.members() {
            let found = cluster
                .look(id, |view| (view.index(), oracle::state_of(view)))
                .await;
            indexes.insert(found.as_ref().map(|(index, _)| *index));
            states.extend(found.map(|(_, state)| (id, state)));
        }
        if indexes.len() == 1 && !indexes.contains(&None) {
            return states;
        }
        if platform::now() > end {
            cluster.problem(format!(
                "healed, but replicas do not come to one index: {indexes:?}"
            ));
            return Vec::new();
        }
        platform::sleep(Duration::from_millis(50)).await;
    }
}

/// Checks that nothing has panicked, and that the replicas end with the same valid state. Returns that state.
pub(crate) async fn check_replicas(cluster: &Cluster) -> Option<MemRead> {
    let states = final_states(cluster).await;
    for problem in oracle::agreement(&states) {
        cluster.problem(problem);
    }
    for panic in cluster.world.panics() {
        cluster.problem(format!("panic: {panic}"));
    }
    states.into_iter().next().map(|(_, state)| state)
}

/// Runs the final checks: equal states, their invariants, and agreement between the history and the journal.
async fn check(cluster: &Cluster, times: &Times) {
    let states = final_states(cluster).await;
    let mut problems = oracle::agreement(&states);
    let agree = problems.is_empty();
    if let Some((_, state)) = states.first() {
        let rows = history::journal(state);
        let history = cluster.history.borrow();
        problems.extend(history.check(&rows));
        problems.extend(ledger::check(&history, &rows, state));
        runs::close(cluster, state);
        agents::close(cluster, state);
        if cluster.load.needs_rows() {
            cluster.close_journal(&states, agree);
        }
        problems.extend(judge::check(cluster, times, &rows));
        note_paths(cluster, &rows);
    }
    problems.extend(
        cluster
            .world
            .panics()
            .into_iter()
            .map(|panic| format!("panic: {panic}")),
    );
    for problem in problems {
        cluster.problem(problem);
    }
}

/// Counts the coverage paths that are visible only in the journal.
fn note_paths(cluster: &Cluster, rows: &[Row]) {
    let reach = |name: &str| cluster.world.reach(name);
    for row in rows {
        match (row.action.as_str(), row.detail("state")) {
            ("dispatch.finished", "timed_out") => reach("dispatch-timed-out"),
            ("dispatch.finished", "session_lost") => reach("dispatch-lost"),
            ("dispatch.rebound", _) => reach("dispatch-rebound"),
            ("run.requeued", _) => reach("run-requeued"),
            ("lease.rebound", _) => reach("lease-rebound"),
            _ => {}
        }
        match (row.action.as_str(), row.detail("reason")) {
            ("lease.ending", reason) => reach(&format!("lease-ending-{reason}")),
            ("node.gone" | "node.offline", _) => reach("node-given-up"),
            _ => {}
        }
    }
}
