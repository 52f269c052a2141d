//! Test kit for deployments. They install the bundle `shop`, whose service has the credential `password`.

use palyra_state::bundles::{INSTALL, Push};
use palyra_state::deployments::{self, Override, Pause, Remove, Resume, Retry, Set, Spec};
use palyra_state::dispatch::Outcome;
use palyra_state::rollouts::{self, Candidate, Counts, Finding, Pace, Repair, RevisionLink, Rollout, Target};
use palyra_state::vault::{self, SecretScope, ServiceScope, SetSecret};
use palyra_state::{Actor, Command, Id, config, nodes, ownership};

use super::rollouts::{amount, assigned, enlist, release, result};
use super::{Extra, bundles};
use crate::kit::labels::map;
use crate::kit::samples::{Samples, add, add_command, id};
use crate::kit::{World, commands, operator};

pub const EXTRA: Extra = Extra {
    name: "deployments",
    errors: ("E292", "Deployments, and the secrets of services"),
    command: |world, name, args| match name {
        "deployments.set" => {
            let version = args.first().map_or("1", |(_, version)| version);
            push(world, version);
            set("shop", version).into()
        }
        _ => change(name.trim_start_matches("deployments."), "shop"),
    },
    histories: 4,
    step,
    samples,
    cases: include_str!("deployments.txt"),
    rights: &[
        // Only the rollout of a revision starts work.
        "rollout: deployments deployment_revisions deployments.set",
        "resumed_rollout: deployments.resume deployments.retry",
        "immediate: deployments.pause deployments.remove",
        "system: rollouts.repair",
        "data: bundle_outages",
    ],
};

/// Uploads a version of `shop` as `root`, and returns its push.
pub fn uploaded(world: &mut World, version: &str) -> Push {
    let mut push = bundles::uploaded(world, &operator("root"), &format!("shop@{version}"), "a");
    push.content.settings = r#"{"greeting":{"type":"string","default":"Welcome"}}"#.to_owned();
    push.content.secrets = vec!["password".to_owned()];
    push
}

pub fn push(world: &mut World, version: &str) {
    let push = uploaded(world, version);
    world.run(operator("root"), push);
}

/// Deploys a version of `shop` to all nodes. The first wave has one node, and the first failure pauses it.
pub fn set(name: &str, version: &str) -> Set {
    let spec = Spec {
        bundle: "shop".to_owned(),
        version: version.to_owned(),
        pace: Pace {
            waves: vec![amount("1")],
            max_failures: Some(amount("0")),
            ..Pace::unlimited()
        },
        settings: map("greeting=hello"),
        ..Spec::default()
    };
    Set {
        name: name.to_owned(),
        spec,
        ..Set::default()
    }
}

/// Builds a pause, a resume, a retry or a removal.
pub fn change(verb: &str, name: &str) -> Command {
    let name = name.to_owned();
    let reason = "why".to_owned();
    let policy_decision = None;
    match verb {
        "pause" => Pause { name, reason }.into(),
        "resume" => Resume {
            name,
            reason,
            policy_decision,
        }
        .into(),
        "retry" => Retry {
            name,
            reason,
            policy_decision,
        }
        .into(),
        "remove" => Remove { name, reason }.into(),
        _ => panic!("no such command: {verb}"),
    }
}

/// Creates or rotates a secret that is the `password` of `shop` on the nodes with these labels.
pub fn secret(world: &World, name: &str, labels: &str) -> SetSecret {
    let service = ServiceScope {
        bundle: "shop".to_owned(),
        credential: "password".to_owned(),
        labels: map(labels),
        team: String::new(),
    };
    SetSecret {
        name: name.to_owned(),
        replaces: vault::secret(&world.state, name).map_or(0, |secret| secret.current),
        binding: SecretScope {
            service: Some(service),
            ..SecretScope::default()
        },
        key_sealed: format!("key {}", world.index).into(),
        value_sealed: "value".into(),
        seed_sealed: format!("seed {}", world.index).into(),
        reason: String::new(),
    }
}

/// Finds that each of a rollout's first targets is due for another turn, or else that it is stuck.
pub fn repair(world: &World, rollout_id: Id, is_due: bool) -> Repair {
    let targets = rollouts::targets(&world.state, rollout_id, None, rollouts::limits::TARGET_BATCH);
    let finding = |target: &Target| Finding {
        device_id: target.device_id,
        tries: target.tries,
        is_due,
        is_stuck: !is_due,
    };
    Repair {
        rollout_id,
        findings: targets.iter().map(finding).collect(),
    }
}

/// Applies one step of a random history.
fn step(world: &mut World, chance: u8) {
    let variant = usize::from(chance) + world.index as usize;
    let command = match chance % 32 {
        0..=2 => {
            let version = ["1", "2", "3"][variant % 3];
            let name = format!("n{}", variant % 4);
            let mut register = commands::register(world, &name);
            register
                .capabilities
                .push(commands::capability(INSTALL, nodes::Effect::Idempotent));
            let node = world.node(&name);
            world.run(node, register);
            push(world, version);
            set("shop", version).into()
        }
        3 => change("pause", "shop"),
        4 | 5 => change("resume", "shop"),
        6 => change("retry", "shop"),
        7 => change("remove", "shop"),
        8 => secret(world, "shop-password", ["site=oslo", "role=web"][variant % 2]).into(),
        9..=16 => return lead(world, variant),
        _ => return,
    };
    world.run(operator("root"), command);
}

/// Sends what the leader and the nodes would send next for each rollout of a deployment.
fn lead(world: &mut World, variant: usize) {
    let open = rollouts::open(&world.state).into_iter();
    for rollout in open.filter(|rollout| rollout.standing.is_some()) {
        let rollout_id = rollout.id;
        let jobs = assigned(world, rollout.id);
        let outcome = if variant.is_multiple_of(5) {
            Outcome::Failed
        } else {
            Outcome::Succeeded
        };
        let command: Command = if rollout.state() == rollouts::State::Selecting {
            enlist(world, &rollout).into()
        } else if rollouts::next_due(&world.state, &rollout).is_some_and(|due| due <= world.at) {
            rollouts::Advance { rollout_id }.into()
        } else if !jobs.is_empty() {
            let results = jobs.iter().map(|job| result(job, outcome)).collect();
            rollouts::Report { results }.into()
        } else {
            repair(world, rollout_id, variant.is_multiple_of(2)).into()
        };
        world.run(Actor::System, command);
        world.run(Actor::System, release(world, rollout_id));
    }
}

/// The fields that record the deliveries of secrets.
fn delivery_samples(all: &mut Samples) {
    let link = RevisionLink {
        has_delivered: true,
        ..RevisionLink::default()
    };
    add(all, "part.revision_link.delivered", &link);
    let delivered = palyra_state::deployments::Delivered {
        dispatch_id: id(1),
        secrets: vec![palyra_state::deployments::DeliveredSecret {
            serial: 2,
            version: 3,
        }],
    };
    let target = Target {
        delivered: Some(delivered.into()),
        ..Target::default()
    };
    add(all, "record.rollout_target.delivered", &target);
}

/// The records and fields that deployments have added to other domains.
fn rollout_samples(all: &mut Samples) {
    let standing = RevisionLink {
        deployment: "shop".to_owned(),
        revision: 2,
        is_complete: true,
        retries: 4,
        has_delivered: false,
    };
    let rollout = Rollout {
        standing: Some(standing.into()),
        until_at: rollouts::NEVER,
        counts: Counts {
            stuck: 15,
            proved: 16,
            ..Counts::default()
        },
        ..Rollout::default()
    };
    add(all, "record.rollout.standing", &rollout);
    let bundles = map("shop=failing");
    add(
        all,
        "record.bundle_outages",
        &palyra_state::nodes::Outages { bundles },
    );
    let target = Target {
        aim: 23,
        tries_at_aim: 24,
        is_stuck: true,
        ..Target::default()
    };
    add(all, "record.rollout_target.standing", &target);
    let candidate = Candidate {
        has_conflict: true,
        is_unconfigured: true,
        must_wait: true,
        aim: 10,
        ..Candidate::default()
    };
    add(all, "part.rollout_candidate.standing", &candidate);
    let findings = vec![Finding {
        device_id: id(2),
        tries: 2,
        is_due: true,
        is_stuck: true,
    }];
    add_command(
        all,
        Repair {
            rollout_id: id(1),
            findings,
        }
        .into(),
    );
}

fn samples(all: &mut Samples) {
    rollout_samples(all);
    delivery_samples(all);
    let mut world = World::born();
    world.raise_level(6);
    let push = uploaded(&mut world, "1");
    let secret = secret(&world, "brno", "site=brno");
    add(all, "part.bundle_content.configurable", &push.content);
    add(all, "part.set_secret.of_service", &secret);
    let mut set = set("shop", "1");
    set.reason = "why".to_owned();
    set.expected = Some(0);
    set.spec.selector = "role=till".to_owned();
    set.spec.overrides.push(Override {
        labels: map("site=brno"),
        device_id: Some(id(2)),
        settings: map("greeting=ahoj"),
    });
    for command in [
        push.into(),
        secret.into(),
        set.clone().into(),
        change("pause", "shop"),
    ] {
        world.accept(operator("root"), command);
    }
    let deployment = deployments::Deployment {
        completed: 7,
        completed_rollout: Some(id(8)),
        ..deployments::deployment(&world.state, "shop").unwrap()
    };
    add(all, "record.deployment", &deployment);
    let restored = deployments::Deployment {
        is_restored: true,
        ..Default::default()
    };
    add(all, "record.deployment.restored", &restored);
    let mut revision = deployments::Revision {
        completed_at: 7,
        ..deployments::revision(&world.state, "shop", 1).unwrap()
    };
    add(all, "record.deployment_revision.secret", &revision.secrets[0]);
    revision.secrets[0].set_at = 0;
    add(all, "record.deployment_revision", &revision);
    revision.rotated_by = vec!["root".to_owned()];
    add(all, "record.deployment_revision.rotated", &revision);
    let tags = [0xDF, 0xE4, palyra_state::tables::SECRETS_OF_TOOLS.key(())[0]];
    let rows = world.state.iter().filter(|(key, _)| tags.contains(&key[0]));
    all.insert(
        "key.deployments".to_owned(),
        rows.flat_map(|(key, _)| key.to_vec()).collect(),
    );
    let planned = |change| super::config::planned(&world, ownership::Kind::Deployment, "shop", change);
    let steps = [
        config::Change::SetDeployment(set.clone()),
        config::Change::RemoveDeployment(Remove::default()),
    ];
    add(
        all,
        "part.config_apply.deployments",
        &super::config::apply("git", steps.map(planned).into()),
    );
    add_command(all, set.into());
    for verb in ["pause", "resume", "retry", "remove"] {
        add_command(all, change(verb, "shop"));
    }
}
