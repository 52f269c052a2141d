//! Builds policy decisions as a replica would, but without Cedar.

use palyra_state::policy::{self, PolicyDecision, Principal, Resource, Target};
use palyra_state::{Actor, Command, Id, dispatch, runs};

use super::World;

pub fn target(world: &World, id: Id) -> Option<Target> {
    Resource::of(&world.state, id).map(|node| node.target())
}

/// Builds an "allow" decision for the current version of the access policy.
pub fn policy_decision(world: &World, actor: &Actor, node: Id) -> PolicyDecision {
    PolicyDecision {
        version: policy::head(&world.state).version,
        principal: Principal::of(&world.state, actor).unwrap_or_default(),
        target: target(world, node),
        allowed: true,
        reason: "rule-1".to_owned(),
    }
}

/// Attaches a policy decision to a job or run command. `judge` makes it, given the job's node (`None` for a run).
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
