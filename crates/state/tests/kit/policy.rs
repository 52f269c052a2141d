//! Verdicts as a replica would reach them, without Cedar.

use palyra_state::policy::{self, Principal, Resource, Target, Verdict};
use palyra_state::{Actor, Command, Id, dispatch, leases};

use super::World;

pub fn target(world: &World, id: Id) -> Option<Target> {
    Resource::of(&world.state, id).map(|node| node.target())
}

/// A current verdict that allows.
pub fn verdict(world: &World, actor: &Actor, node: Id) -> Verdict {
    Verdict {
        version: policy::head(&world.state).version,
        principal: Principal::of(&world.state, actor).unwrap_or_default(),
        target: target(world, node),
        allowed: true,
        reason: "rule-1".to_owned(),
    }
}

/// Gives a dispatch or a run the verdict that `judge` makes of its node; a run has none.
pub fn judge(command: &mut Command, judge: impl FnOnce(Option<Id>) -> Verdict) {
    match command {
        Command::Dispatch(dispatch::Command {
            action: Some(dispatch::Action::Submit(submit)),
        }) => {
            submit.verdict = Some(Box::new(judge(Some(submit.device_id))));
        }
        Command::Leases(leases::Command {
            action: Some(leases::Action::StartRun(start)),
        }) => start.verdict = Some(Box::new(judge(None))),
        _ => {}
    }
}
