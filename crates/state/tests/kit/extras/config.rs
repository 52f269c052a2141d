//! Test kit for configuration sets. Its objects have the names that the other kits change and remove by hand.

use palyra_state::config::{self, Apply, Change, Step};
use palyra_state::ownership::{self, Kind};
use palyra_state::shares::Pool;
use palyra_state::{Command, Digest, Id, identity, models as settings};

use super::{Extra, keys, models};
use crate::kit::samples::{Samples, add, add_command};
use crate::kit::{World, labels, operator};

pub const EXTRA: Extra = Extra {
    name: "config",
    errors: ("E28", "Configuration files and sets"),
    command: |world, _, _| apply("git", vec![project(world, "p"), budget(world, 1_000)]).into(),
    histories: 4,
    step,
    samples,
    cases: include_str!("config.txt"),
    // A record starts no work. Each object that a step creates follows the rule of its own command.
    rights: &["setting: owned owned_total config.apply"],
};

pub fn apply(set: &str, steps: Vec<Step>) -> Apply {
    Apply {
        set: set.to_owned(),
        steps,
    }
}

/// A step that was planned on the world's present state.
pub fn planned(world: &World, kind: Kind, name: &str, change: Change) -> Step {
    Step {
        kind: kind.into(),
        name: name.to_owned(),
        expected: config::version(&world.state, kind, name),
        change: Some(change),
        ..Step::default()
    }
}

pub fn pruning(step: Step) -> Step {
    Step { prunes: true, ..step }
}

pub fn project(world: &World, name: &str) -> Step {
    planned(
        world,
        Kind::Project,
        name,
        Change::SetProject(models::project(name, "root")),
    )
}

pub fn budget(world: &World, tokens: u64) -> Step {
    let set = models::budget(|it| it.tokens = Some(tokens));
    planned(world, Kind::Budget, "b", Change::SetBudget(set))
}

pub fn remove_project(name: &str) -> settings::Remove {
    settings::Remove {
        kind: settings::Kind::Project.into(),
        name: name.to_owned(),
    }
}

pub fn prune_project(world: &World, name: &str) -> Step {
    pruning(planned(
        world,
        Kind::Project,
        name,
        Change::RemoveSetting(remove_project(name)),
    ))
}

/// The step for label changes such as `site=oslo,role-`.
pub fn label(world: &World, device_id: Id, changes: &str) -> Step {
    let change = Change::Label(labels::label(device_id, changes));
    planned(world, Kind::Labels, &device_id.to_string(), change)
}

pub fn key(world: &mut World, name: &str) -> Step {
    let change = Change::CreateKey(keys::create(world, name));
    planned(world, Kind::EnrolmentKey, name, change)
}

/// A command that adds 16 labels to a new node.
pub fn label_new_node(world: &mut World) -> Command {
    let name = format!("labelled-{}", world.index);
    world.pair(&name);
    let changes = Vec::from_iter((0..16).map(|number| format!("l{number}=x"))).join(",");
    let device_id = world.id(&name);
    apply("git", vec![label(world, device_id, &changes)]).into()
}

/// Applies one step of a random history. The steps are rare, so that they do not slow down the other domains' tests.
fn step(world: &mut World, chance: u8) {
    let variant = usize::from(chance) + world.index as usize;
    let devices = identity::devices(&world.state, None, 4);
    let device_id = devices.get(variant % 4).map_or(Id::ZERO, |device| device.id);
    let steps = match chance % 32 {
        9 => vec![project(world, "p"), budget(world, 1_000)],
        10 => vec![label(world, device_id, "site=oslo,role=web")],
        11 => vec![pruning(label(world, device_id, "site-"))],
        25 => vec![prune_project(world, "p")],
        _ => return,
    };
    world.run(
        operator("root"),
        apply(["git", "git", "other"][variant % 3], steps),
    );
}

fn samples(all: &mut Samples) {
    let mut world = World::born();
    world.raise_level(5);
    let mut command = apply("git", vec![project(&world, "p"), budget(&world, 1_000)]);
    world.accept(operator("root"), command.clone());
    add(
        all,
        "owned",
        &ownership::owned(&world.state, Kind::Budget, "b").unwrap(),
    );
    let rows = world
        .state
        .iter()
        .filter(|(key, _)| (0xBE..=0xBF).contains(&key[0]));
    all.insert(
        "key.owned".to_owned(),
        rows.flat_map(|(key, _)| key.to_vec()).collect(),
    );
    all.insert(
        "enum.pool.config_objects".to_owned(),
        vec![Pool::ConfigObjects as u8],
    );
    for kind in Kind::ALL {
        all.insert(format!("enum.object_kind.{}", kind.as_str()), vec![kind as u8]);
    }
    // Apply compares versions, so the way in which they are computed is part of the format.
    let version = config::version(&world.state, Kind::Project, "p");
    all.insert("config_version".to_owned(), version.to_bytes().to_vec());
    command.steps.push(Step {
        expected: Digest::of(b"p"),
        release: vec!["p".to_owned()],
        ..prune_project(&world, "p")
    });
    add_command(all, command.into());
}
