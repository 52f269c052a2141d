//! Helpers for lease tests, which create admitted workers and grants.

use palyra_state::{Actor, approvals, runs, workers};

use crate::kit::{self, World, attack, commands, operator};

/// Sets a policy that honest workers satisfy, with `slots` leases per worker.
pub fn policy(world: &mut World, slots: u32) {
    let policy = workers::Policy {
        leases_per_worker: slots,
        max_lease_ttl: 60_000,
        ..attack::policy()
    };
    let set = kit::workers::set_policy(world, policy);
    world.accept(operator("root"), set);
}

/// Changes the policy so that self-reported evidence is enough for every tool.
pub fn lax(world: &mut World) {
    let mut lax = workers::policy(&world.state).unwrap();
    for capability in &mut lax.capabilities {
        capability.min_evidence = workers::Evidence::SelfReported as i32;
    }
    let set = kit::workers::set_policy(world, lax);
    world.accept(operator("root"), set);
}

/// Reports the leases that a worker holds, in its current session.
pub fn report(world: &mut World, name: &str, held: Vec<runs::HeldLease>) {
    let report = runs::Reconcile {
        worker_id: world.id(name),
        epoch: kit::workers::epoch(world, name),
        held,
    };
    let node = world.node(name);
    world.accept(node, report);
}

/// Opens a new session for the worker, and reports the leases that it holds.
pub fn attach(world: &mut World, name: &str, held: Vec<runs::HeldLease>) {
    let node = world.node(name);
    let attach = commands::attach(world, name, 1, &[]);
    world.accept(node, attach);
    report(world, name, held);
}

/// Creates a worker that is ready for leases and offers `echo` and `lint`. `steps` modify its attestation statement,
/// using the syntax of `attacks.txt`.
pub fn ready(world: &mut World, name: &str, steps: &[&str]) -> Actor {
    let node = kit::workers::pair(world, name);
    report(world, name, Vec::new());
    let shown = kit::workers::attests(world, name, steps);
    assert_eq!(shown.refusal, None, "{name}");
    node
}

/// Creates a grant for this run, requested and approved by `root`.
pub fn grant(world: &mut World, run: &str, tool: &str) {
    let create = approvals::CreateGrant {
        grant_id: world.id(&format!("grant-{run}")),
        run_id: world.id(run),
        tool: tool.to_owned(),
        approval_id: world.id(&format!("approval-{run}")),
        ..approvals::CreateGrant::default()
    };
    let approval_id = create.approval_id;
    world.accept(operator("root"), create);
    let decide = commands::allow(approval_id);
    world.accept(operator("root"), decide);
}
