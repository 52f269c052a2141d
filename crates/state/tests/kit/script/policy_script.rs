//! Parses the access policy commands and policy decisions of test scripts.

use palyra_state::policy::{self, Principal};
use palyra_state::{Actor, Command, Digest};

use super::{Args, actor_of};
use crate::kit::policy::{judge, policy_decision, target};

pub(crate) fn command(args: &mut Args<'_>, name: &str) -> Command {
    let expected_version = args.has("expect").map(|_| args.number("expect"));
    let reason = args.text("reason");
    match name {
        "policy.set" => policy::Set {
            text: args
                .has("text")
                .unwrap_or_else(|| "x".repeat(args.number("size") as usize)),
            expected_version,
            reason,
        }
        .into(),
        "policy.remove" => policy::Remove {
            expected_version,
            reason,
        }
        .into(),
        "policy.permit" => {
            let (name, workers) = (args.text("for"), args.ids("on"));
            let actor = actor_of(args.world, &name);
            policy::Permit {
                version: args.number("version"),
                principal: Principal::of(&args.world.state, &actor).unwrap(),
                tool: args.text("tool"),
                workers: workers.iter().filter_map(|id| target(args.world, *id)).collect(),
            }
            .into()
        }
        _ => panic!("no such command: {name}"),
    }
}

/// Adds a policy decision from `verdict=VERSION on=NODE`. `deny=` makes it a denial, and `stale=` makes it outdated.
pub(crate) fn add_policy_decision(args: &mut Args<'_>, actor: &Actor, command: &mut Command) {
    if args.has("verdict").is_none() {
        return;
    }
    let node = args.id("on");
    let mut made = policy_decision(args.world, actor, node);
    made.version = args.number("verdict");
    if let Some(cause) = args.has("deny") {
        (made.allowed, made.reason) = (false, cause);
    }
    match args.text("stale").as_str() {
        "node" => made.target.as_mut().unwrap().attributes = Digest::ZERO,
        "role" => made.principal.role -= 1,
        _ => {}
    }
    judge(command, |_| made);
}
