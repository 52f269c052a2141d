//! Generates access policy commands for random test histories.

use palyra_state::{Actor, Command, Id, policy, runs, workers};

use super::{Step, later};
use crate::kit::policy::{judge, policy_decision, target};
use crate::kit::{World, operator};

/// Puts a policy in force, so that runs wait for permits. Random steps would rarely do that while a worker is free.
pub(crate) fn begin(world: &mut World) {
    world.accept(operator("root"), set());
}

fn set() -> policy::Set {
    policy::Set {
        text: "rules".to_owned(),
        ..Default::default()
    }
}

/// May pick a permit for a queued run or, rarely, a policy change. Returns `None` for run and worker steps.
pub(super) fn command(world: &World, step: &Step) -> Option<(Actor, Command)> {
    let head = policy::head(&world.state);
    if step.actor == u8::MAX && step.kind < 164 {
        let change: Command = if head.in_force {
            policy::Remove::default().into()
        } else {
            set().into()
        };
        return Some(later(world, operator("root"), change));
    }
    let run = runs::queue_heads(&world.state)
        .pop()
        .filter(|_| step.two < 3 && step.kind < 164)?;
    let free = *workers::candidates(&world.state, &run.tool, 1).first()?;
    let permit = policy::Permit {
        version: head.version,
        principal: *run.principal?,
        tool: run.tool,
        workers: vec![target(world, free)?],
    };
    Some((Actor::System, permit.into()))
}

/// Attaches a policy decision to the command if a policy is in force.
pub(super) fn judged(world: &World, actor: Actor, mut command: Command) -> (Actor, Command) {
    if policy::head(&world.state).in_force {
        judge(&mut command, |node| {
            policy_decision(world, &actor, node.unwrap_or(Id::ZERO))
        });
    }
    (actor, command)
}
