//! Golden samples of the access policy. Struct literals list every field, so that new fields cannot be missed.

use std::collections::BTreeMap;

use palyra_state::policy::{Head, Permit, PolicyDecision, Principal, Remove, Resource, Revision, Set};
use palyra_state::{Actor, Command, Envelope, dispatch, runs};

use super::records::{add, id, text};

pub(super) fn samples(all: &mut BTreeMap<String, Vec<u8>>) {
    let principal = Principal {
        operator: text("ann"),
        token: text("ci"),
        role: 1,
    };
    let node = Resource {
        id: id(1),
        name: text("web-1"),
        platform: text("linux/x86_64"),
        labels: [(text("zone"), text("b"))].into(),
        ..Resource::default()
    };
    records(all, &principal);
    let policy_decision = Some(Box::new(PolicyDecision {
        version: 2,
        principal: principal.clone(),
        target: Some(node.target()),
        allowed: true,
        reason: text("admins"),
    }));
    let set = Set {
        text: text("rules"),
        expected_version: Some(0),
        reason: text("audit"),
    };
    let remove = Remove {
        expected_version: Some(1),
        reason: text("audit"),
    };
    let permit = Permit {
        version: 2,
        principal,
        tool: text("lint"),
        workers: vec![node.target()],
    };
    let submit = dispatch::Submit {
        policy_decision: policy_decision.clone(),
        ..Default::default()
    };
    let start = runs::StartRun {
        policy_decision,
        ..Default::default()
    };
    let commands: [(Command, &str); 5] = [
        (set.into(), ""),
        (remove.into(), ""),
        (permit.into(), ""),
        (submit.into(), ".with_verdict"),
        (start.into(), ".with_verdict"),
    ];
    for (command, suffix) in commands {
        let name = format!("command.{}{suffix}", command.name());
        all.insert(name, Envelope::new(id(2), Actor::System, command).encode());
    }
}

fn records(all: &mut BTreeMap<String, Vec<u8>>, principal: &Principal) {
    let head = Head {
        version: 2,
        in_force: true,
        permits: 3,
    };
    add(all, "policy_head", &head);
    let revision = Revision {
        version: 2,
        text: text("rules"),
        set_at: 3,
        set_by: text("operator/root"),
        reason: text("audit"),
    };
    add(all, "policy_revision", &revision);
    let run = runs::Run {
        principal: Some(Box::new(principal.clone())),
        ..Default::default()
    };
    add(all, "run.with_principal", &run);
}
