//! Verdicts as a replica would reach them, without Cedar.

use palyra_state::policy::{self, PolicyDecision, Principal, Resource, Target};
use palyra_state::{Actor, Command, Id, dispatch, runs};

use super::World;

pub fn target(world: &World, id: Id) -> Option<Target> {
    Resource::of(&world.state, id).map(|node| node.target())
}

/// A current verdict that allows.
pub fn policy_decision(world: &World, actor: &Actor, node: Id) -> PolicyDecision {
    PolicyDecision {
        version: policy::head(&world.state).version,
        principal: Principal::of(&world.state, actor).unwrap_or_default(),
        target: target(world, node),
        allowed: true,
        reason: "rule-1".to_owned(),
    }
}

/// Gives a dispatch or a run the verdict that `judge` makes of its node; a run has none.
pub fn judge(command: &mut Command, judge: impl FnOnce(Option<Id>) -> PolicyDecision) {
    match command {
        Command::Dispatch(dispatch::Command {
            action: Some(dispatch::Action::Submit(submit)),
        }) => {
            submit.policy_decision = Some(Box::new(judge(Some(submit.device_id))));
        }
        Command::Runs(runs::Command {
            action: Some(runs::Action::StartRun(start)),
        }) => start.policy_decision = Some(Box::new(judge(None))),
        _ => {}
    }
}
