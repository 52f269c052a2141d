//! Test helpers for workers. Their identity keys are real, so that they can sign attestations.

use bytes::Bytes;
use palyra_state::identity::{NewCertificate, RenewCertificate};
use palyra_state::{Actor, Applied, Command, Digest, Reply, cluster, nodes, reply, runs, workers};

use super::attack::{self, Shown, Situation};
use super::{World, certificate, commands, operator};

/// Builds a certificate for the real key of the worker `name`.
pub fn worker_certificate(name: &str, number: u64) -> NewCertificate {
    NewCertificate {
        der: Bytes::from(format!("worker certificate {number} of {name}")),
        spki: Digest::of(&attack::public_key(&attack::key(name))),
        ..certificate(name)
    }
}

/// Builds the command that replaces the current worker policy.
pub fn set_policy(world: &World, policy: workers::Policy) -> workers::SetPolicy {
    workers::SetPolicy {
        policy,
        expected_version: workers::policy(&world.state).map_or(0, |known| known.version),
        reason: "spring".to_owned(),
    }
}

/// Pairs a node that has a real key, and attaches it.
pub fn pair(world: &mut World, name: &str) -> Actor {
    let node = world.pair(name);
    let renew = RenewCertificate {
        device_id: world.id(name),
        certificate: worker_certificate(name, 1),
        counter: 1,
        source: "192.0.2.7".to_owned(),
    };
    world.accept(node.clone(), renew);
    let attach = commands::attach(world, name, 1, &[]);
    world.accept(node.clone(), attach);
    node
}

/// Returns the epoch of the node's current or last session.
pub fn epoch(world: &mut World, name: &str) -> u64 {
    let id = world.id(name);
    nodes::node(&world.state, id).map_or(0, |node| node.last_epoch)
}

pub fn challenge(world: &mut World, name: &str) -> workers::OpenChallenge {
    workers::OpenChallenge {
        worker_id: world.id(name),
        epoch: epoch(world, name),
        nonce: Digest::of(format!("challenge at {}", world.index).as_bytes()),
    }
}

/// Opens a challenge, asserts that it is accepted, and returns the context for a statement.
#[track_caller]
pub fn challenged(world: &mut World, name: &str) -> Situation {
    let (node, open) = (world.node(name), challenge(world, name));
    let applied = world.accept(node, open);
    match applied.reply {
        Ok(Reply::Challenged(reply::Challenged { nonce, .. })) => Situation {
            nonce,
            ..situation(world, name)
        },
        other => panic!("{other:?}"),
    }
}

/// Returns the worker's current attestation context, with the nonce of its open challenge.
pub fn situation(world: &mut World, name: &str) -> Situation {
    let worker_id = world.id(name);
    let open = workers::worker(&world.state, worker_id).and_then(|worker| worker.challenge);
    Situation {
        cluster_id: cluster::cluster(&world.state).map_or_else(Default::default, |born| born.cluster_id),
        worker_id,
        nonce: open.map_or_else(|| attack::digest("no nonce"), |open| open.nonce),
        now: world.at,
    }
}

pub fn attest(world: &mut World, name: &str, shown: Shown) -> workers::Attest {
    workers::Attest {
        worker_id: world.id(name),
        epoch: epoch(world, name),
        statement: shown.statement,
        public_key: shown.public_key,
        signature: shown.signature,
    }
}

/// Attests to a new challenge with a statement edited by `steps`. The log entry must be accepted.
#[track_caller]
pub fn attests(world: &mut World, name: &str, steps: &[&str]) -> reply::Attestation {
    let at = challenged(world, name);
    let shown = attack::forge(&at, &attack::key(name), steps);
    let (node, attest) = (world.node(name), attest(world, name, shown));
    outcome(&world.accept(node, attest))
}

/// Returns the attestation result from a reply.
pub fn outcome(applied: &Applied) -> reply::Attestation {
    match &applied.reply {
        Ok(Reply::Attestation(attestation)) => attestation.clone(),
        other => panic!("{other:?}"),
    }
}

/// Applies a command as the operator `root`, and asserts that it is accepted.
pub fn ask(world: &mut World, command: impl Into<Command>) -> Applied {
    world.accept(operator("root"), command)
}

/// Whether the worker has an attestation that the policy accepts.
pub fn is_admitted(world: &mut World, name: &str) -> bool {
    let id = world.id(name);
    let attested = workers::worker(&world.state, id).and_then(|worker| worker.attested);
    attested.is_some_and(|attested| attested.policy_version != 0)
}

/// Builds the report that the worker holds exactly the leases `held` in its current session.
pub fn reconcile(world: &mut World, name: &str, held: Vec<runs::HeldLease>) -> runs::Reconcile {
    runs::Reconcile {
        worker_id: world.id(name),
        epoch: epoch(world, name),
        held,
    }
}

/// Creates a reconciled and admitted worker, which can be given leases.
pub fn ready(world: &mut World, name: &str) -> Actor {
    if workers::policy(&world.state).is_none() {
        let set = set_policy(world, attack::policy());
        ask(world, set);
    }
    let node = pair(world, name);
    let nothing = reconcile(world, name, Vec::new());
    world.accept(node.clone(), nothing);
    assert_eq!(attests(world, name, &[]).refusal, None);
    node
}
