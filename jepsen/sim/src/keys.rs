//! The `key` workload: more machines than an enrolment key allows race for it under the seed's faults, and repeat their
//! proofs. Then an operator revokes the key with its devices. The clients of [`notes`], [`connections`],
//! [`health`] and [`late_retry`] run meanwhile.
//!
//! - `key.exact-uses`: a key admits exactly its number of uses, and exactly the machines that were told so.
//! - `key.revokes-all`: once the faults are over, no device of a revoked key is trusted.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use palyra_platform as platform;
use palyra_state::identity::{self, DeviceStatus};
use palyra_state::pairing::{self, CreateKey, Enrol, RevokeKey};
use palyra_state::{Actor, Envelope, Id, MemRead, Reject, Reply};
use tokio::task::spawn_local;

use crate::cluster::{Cluster, Phase};
use crate::{chance, change, commands, connections, health, late_retry, nemesis, notes, oracle, run};

pub(crate) const CHECKS: [&str; 8] = [
    "connection.one-end",
    "health.listed",
    "inventory.current",
    "key.exact-uses",
    "key.revokes-all",
    "memory.own-write",
    "memory.forgotten",
    "registry.late-retry",
];

/// The time allowed after the faults for the revocations to finish.
const SETTLE: Duration = Duration::from_secs(60);

/// One key, and the machines that were told that it admitted them.
struct Round {
    key_id: Id,
    uses: u32,
    admitted: BTreeSet<Id>,
}

/// Runs the workload and its checks on a bootstrapped cluster.
pub(crate) async fn live(cluster: &Rc<Cluster>) {
    change::raise_level(cluster).await;
    let operator = spawn_local(rounds(cluster.clone()));
    let writer = spawn_local(notes::client(cluster.clone()));
    let connector = spawn_local(connections::client(cluster.clone()));
    let reporter = spawn_local(health::client(cluster.clone()));
    let repeater = spawn_local(late_retry::client(cluster.clone()));
    nemesis::strike(cluster).await;

    cluster.phase.set(Phase::Drain);
    cluster.relieve(true);
    let keeper = spawn_local(run::keep_up(cluster.clone()));
    let rounds = operator.await.unwrap_or_default();
    let kept = writer.await.ok().flatten();
    drop(connector.await);
    let has_reported = matches!(reporter.await, Ok(Some(())));
    let has_repeated = matches!(repeater.await, Ok(Some(())));
    run::finish_change(cluster).await;
    let end = platform::now() + SETTLE;
    while platform::now() < end {
        let is_busy = cluster.read(cluster.any_member(), |view| {
            pairing::keys_need_sweep(view, 0)
                || palyra_state::memory::needs_sweep(view, 0)
                || !palyra_state::ports::connections(view, None, 1).is_empty()
        });
        if matches!(is_busy.await, Some((_, false))) {
            break;
        }
        platform::sleep(Duration::from_millis(500)).await;
    }
    cluster.phase.set(Phase::Over);
    let states = run::final_states(cluster).await;
    keeper.abort();

    let mut problems = oracle::agreement(&states);
    problems.extend(
        cluster
            .world
            .panics()
            .iter()
            .map(|panic| format!("panic: {panic}")),
    );
    if let Some((_, state)) = states.first().filter(|_| !rounds.is_empty()) {
        problems.extend(rounds.iter().flat_map(|round| check(state, round)));
        problems.extend(kept.as_ref().and_then(|kept| notes::check(state, kept)));
        problems.extend(connections::check(state));
        let made = CHECKS
            .iter()
            .filter(|check| kept.is_some() || !check.starts_with("memory."))
            .filter(|check| has_reported || !check.starts_with("health."))
            .filter(|check| has_repeated || !check.starts_with("registry."));
        made.for_each(|check| cluster.world.reach(check));
    }
    for problem in problems {
        cluster.problem(problem);
    }
}

/// Sends a command until a replica reports its outcome; `None` if none ever does.
pub(crate) async fn decided(
    cluster: &Cluster,
    envelope: impl Fn() -> Envelope,
) -> Option<Result<Reply, Reject>> {
    for _ in 0..100 {
        if let Some(reply) = cluster.ask(cluster.any_member(), envelope()).await.reply {
            return Some(reply);
        }
        platform::sleep(Duration::from_millis(200)).await;
    }
    None
}

async fn rounds(cluster: Rc<Cluster>) -> Vec<Round> {
    let mut rounds = Vec::new();
    while cluster.phase.get() == Phase::Faults {
        // The first key has more devices than one entry revokes, so the leader's sweep has to finish the work.
        let extra = if rounds.is_empty() {
            pairing::KEY_SWEEP_BATCH as u32
        } else {
            0
        };
        let (key_id, uses) = (commands::fresh(), extra + chance::between(1, 4) as u32);
        let create = CreateKey {
            key_id,
            name: key_id.to_string().to_lowercase(),
            sealed: "sealed".into(),
            uses,
            approve: true,
            ..CreateKey::default()
        };
        let create = commands::envelope(commands::operator(), create);
        decided(&cluster, || create.clone()).await;
        let machines = join_all((0..uses + 2).map(|_| machine(&cluster, key_id))).await;
        let admitted = machines.into_iter().flatten().collect();
        rounds.push(Round {
            key_id,
            uses,
            admitted,
        });
        let revoke = RevokeKey {
            key_id,
            devices: true,
            reason: String::new(),
        };
        decided(&cluster, || {
            commands::envelope(commands::operator(), revoke.clone())
        })
        .await;
        platform::sleep(Duration::from_millis(chance::between(300, 1_500))).await;
    }
    rounds
}

/// Enrols a new machine, and returns its id if it was admitted. Half of the machines lose the first response.
pub(crate) async fn machine(cluster: &Cluster, key_id: Id) -> Option<Id> {
    let device_id = commands::fresh();
    let proof = || {
        let enrol = Enrol {
            key_id,
            pairing_id: commands::fresh(),
            device_id,
            device_name: "debian".to_owned(),
            csr_der: "csr".into(),
            certificate: commands::node_certificate(device_id, chance::below(1_000)),
            sas: "123 456".to_owned(),
            ..Enrol::default()
        };
        commands::envelope(Actor::System, enrol)
    };
    platform::sleep(Duration::from_millis(chance::below(1_000))).await;
    if chance::percent(50) {
        decided(cluster, proof).await;
    }
    decided(cluster, proof).await?.ok().map(|_| device_id)
}

fn check(state: &MemRead, round: &Round) -> Vec<String> {
    let Round {
        key_id,
        uses,
        admitted,
    } = round;
    let mut devices = identity::devices(state, None, usize::MAX);
    devices.retain(|device| device.enrolment_key == Some(*key_id));
    let mut problems = Vec::new();
    if admitted.len() != *uses as usize || !devices.iter().map(|device| &device.id).eq(admitted) {
        let (told, stored) = (admitted.len(), devices.len());
        problems.push(format!(
            "key.exact-uses: {key_id} has {uses} uses, admitted {told} and has {stored} devices"
        ));
    }
    if let Some(device) = devices
        .iter()
        .find(|device| device.status() == DeviceStatus::Trusted)
    {
        problems.push(format!(
            "key.revokes-all: {} of the revoked key {key_id} is trusted",
            device.id
        ));
    }
    problems
}
