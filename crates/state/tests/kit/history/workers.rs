//! Generates worker commands for random test histories.

use bytes::Bytes;
use palyra_state::{Actor, Command, Feature, Id, cluster, identity, nodes, workers};

use super::Step;
use super::certificates::renewal;
use crate::kit::{self, World, attack, operator, shown};

/// The edits that workers make to their statements. Most statements stay valid.
const STEPS: [&[&str]; 8] = [
    &[],
    &[],
    &[],
    &["evidence 3", "quote good"],
    &["expires +10m"],
    &["image other"],
    &["sign impostor"],
    &["issued +40s"],
];

/// Sets up a policy and two workers with real keys: one has attested, and the other has an open challenge.
pub(super) fn begin(world: &mut World) {
    let set = kit::workers::set_policy(world, attack::policy());
    kit::workers::ask(world, set);
    for name in ["n0", "n1"] {
        let renew = identity::RenewCertificate {
            device_id: world.id(name),
            certificate: kit::workers::worker_certificate(name, 1),
            counter: 1,
            source: "192.0.2.7".to_owned(),
        };
        let node = world.node(name);
        world.accept(node.clone(), renew);
        let report = kit::workers::reconcile(world, name, Vec::new());
        world.accept(node, report);
        kit::workers::challenged(world, name);
    }
    kit::workers::attests(world, "n0", &[]);
}

pub(super) fn command(world: &mut World, step: &Step) -> (Actor, Command) {
    if workers::policy(&world.state).is_none() {
        let set = kit::workers::set_policy(world, attack::policy());
        return (operator("root"), set.into());
    }
    let due = workers::due(&world.state, world.at, 50);
    let unchecked = workers::unchecked(&world.state, 20);
    match step.actor % 16 {
        0 | 6 | 7 if !due.is_empty() => return (Actor::System, workers::Lapse { ids: due }.into()),
        1 | 4 | 5 if !unchecked.is_empty() => {
            return (Actor::System, workers::Recheck { ids: unchecked }.into());
        }
        2 => return (operator("root"), policy(world, step).into()),
        3 => {
            let older_than_ms = u64::from(step.one) * 100_000 + 1;
            return (Actor::System, workers::Reap { older_than_ms }.into());
        }
        _ => {}
    }
    // Use only two workers, so that each goes through several steps.
    let name = format!("n{}", step.two % 2);
    let worker_id = world.id(&name);
    let held = workers::worker(&world.state, worker_id).unwrap_or_default();
    let waits = held.quarantine.is_some() && held.reverify_at == 0;
    match step.kind % 3 {
        _ if waits && step.one > 0 => asked(world, step, worker_id),
        0 if step.actor > 128 && held.reverify_at == 0 => asked(world, step, worker_id),
        _ => attests(world, step, &name),
    }
}

fn policy(world: &World, step: &Step) -> workers::SetPolicy {
    let mut policy = attack::policy();
    policy.leases_per_worker = u32::from(step.one) + 1;
    policy.heartbeat_timeout = 5_000;
    if step.one == 5 {
        policy.images = vec![attack::digest("other")];
    }
    if cluster::has(&world.state, Feature::Isolation) {
        policy.capabilities[1].min_isolation = i32::from(step.one == 3);
        policy.capabilities[1].tolerate_refusals = step.one == 2;
        if step.one < 3 {
            policy.capabilities[0].input_schema = kit::schemas::schema(step.one);
        }
    }
    kit::workers::set_policy(world, policy)
}

/// Picks the next step towards an accepted attestation: a real key, a session, a challenge, then a statement.
fn attests(world: &mut World, step: &Step, name: &str) -> (Actor, Command) {
    let worker_id = world.id(name);
    let node = shown(world, name);
    let spki = kit::workers::worker_certificate(name, 0).spki;
    let kept = identity::certificates_of(
        &world.state,
        identity::CertificateKind::Node,
        &worker_id.to_string(),
    );
    let works = |found: &identity::Certificate| {
        found.spki == spki
            && found.not_after > world.at
            && !matches!(
                found.status(),
                identity::CertificateStatus::Superseded | identity::CertificateStatus::Revoked
            )
    };
    if !kept.iter().any(works) {
        let made = identity::NewCertificate {
            not_after: world.at + 3_000_000,
            der: Bytes::from(format!("worker certificate {}", world.index)),
            ..kit::workers::worker_certificate(name, 0)
        };
        return (node, renewal(world, worker_id, made, 1).into());
    }
    if nodes::node(&world.state, worker_id).is_none_or(|found| found.session.is_none()) {
        let attach = crate::kit::commands::attach(world, name, 1, &[]);
        return (node, attach.into());
    }
    let known = workers::worker(&world.state, worker_id).unwrap_or_default();
    if known.reconciled_epoch == 0 && step.one > 1 {
        return (node, kit::workers::reconcile(world, name, Vec::new()).into());
    }
    let open = known.challenge;
    if open.is_none() && step.one != 5 {
        return (node, kit::workers::challenge(world, name).into());
    }
    let at = kit::workers::situation(world, name);
    let mut steps = STEPS[usize::from(step.actor) % STEPS.len()].to_vec();
    if cluster::has(&world.state, Feature::Isolation) {
        steps.push(["isolation lint 1", "isolation lint 2", "local"][usize::from(step.one) % 3]);
    }
    let made = attack::forge(&at, &attack::key(name), &steps);
    (node, kit::workers::attest(world, name, made).into())
}

/// Picks an operator's command about a worker, or a worker's report about a lease.
fn asked(world: &World, step: &Step, worker_id: Id) -> (Actor, Command) {
    let reason = "spring".to_owned();
    let held = workers::worker(&world.state, worker_id).unwrap_or_default();
    if (held.cordoned && step.one > 0) || step.actor % 16 == 6 {
        return super::cordon_command(world, step, worker_id);
    }
    let command = match step.actor % 8 {
        _ if held.quarantine.is_some() && step.one > 1 => workers::Reverify { worker_id, reason }.into(),
        _ if held.drain.is_some() && step.one > 1 => workers::Release { worker_id, reason }.into(),
        _ if !held.unclean.is_empty() || held.failure.is_some() => workers::Cleanup {
            worker_id,
            reason,
            force: step.one > 2,
        }
        .into(),
        0 | 1 => workers::Quarantine { worker_id, reason }.into(),
        2 | 3 => workers::Reverify { worker_id, reason }.into(),
        4 | 5 => workers::Drain {
            worker_id,
            reason,
            deadline_ms: u64::from(step.one) * 1_000,
            force: step.one == 0,
        }
        .into(),
        6 => workers::Release { worker_id, reason }.into(),
        _ => workers::Cleanup {
            worker_id,
            reason,
            force: step.one > 2,
        }
        .into(),
    };
    (operator("root"), command)
}
