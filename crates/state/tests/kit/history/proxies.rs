//! Generates egress proxy commands for random test histories.

use palyra_state::egress::{Claim, RemoveProxy, proxy};
use palyra_state::runs::LeaseState;
use palyra_state::{Actor, Command, cluster, runs, tables};

use super::Step;
use crate::kit::{World, egress, leasing, operator};

/// The TTL of leases with network access. It is longer than most waits between steps.
const TTL_MS: u64 = 60_000;

/// Gives a worker two active leases with network access, which random steps would rarely produce.
pub(crate) fn begin_leases(world: &mut World) {
    world.pair("proxy");
    leasing::policy(world, 2);
    leasing::lax(world);
    let worker = leasing::ready(world, "busy", &["slots 2"]);
    for name in ["first", "second"] {
        leasing::grant(world, name, "lint");
        let start = runs::StartRun {
            run_id: world.id(name),
            tool: "lint".to_owned(),
            params: "{}".into(),
            limits: Some(runs::Limits {
                network: true,
                ..Default::default()
            }),
            ttl_ms: TTL_MS,
            ..Default::default()
        };
        world.accept(operator("root"), start);
    }
    for lease in tables::LEASES.list(&world.state, (), usize::MAX) {
        world.accept(worker.clone(), crate::kit::commands::accept(&lease));
    }
}

/// May pick the next command that a proxy needs to report on an active lease. Returns `None` for run and worker steps.
pub(super) fn command(world: &mut World, step: &Step) -> Option<(Actor, Command)> {
    if step.kind >= 164 || step.actor.is_multiple_of(3) || cluster::cluster(&world.state)?.feature_level < 4 {
        return None;
    }
    let leases = tables::LEASES.list(&world.state, (), usize::MAX);
    let lease = leases
        .into_iter()
        .find(|lease| lease.state() == LeaseState::Active && lease.ttl == TTL_MS)?;
    let (proxy_id, node, root) = (world.id("proxy"), world.node("proxy"), operator("root"));
    let claim = Claim {
        proxy_id,
        lease_id: lease.id,
        fence: lease.fence,
    };
    Some(match (proxy(&world.state, proxy_id), step.kind % 8) {
        (None, _) => (root, egress::trust(proxy_id, "proxy", "build").into()),
        (Some(known), _) if known.attested_until == 0 => {
            (node, egress::attest(world, proxy_id, "build", None).into())
        }
        (_, 0) => (
            root,
            RemoveProxy {
                name: "proxy".to_owned(),
            }
            .into(),
        ),
        (_, 1) => (root, egress::allow(&format!("h{}.example", step.one)).into()),
        (_, 2..5) => (node, egress::use_secret(claim, step.one.into()).into()),
        (_, kind) => (node, egress::refuse(claim, kind > 5).into()),
    })
}
