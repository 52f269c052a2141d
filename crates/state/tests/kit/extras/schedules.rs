//! Test kit for schedules. It uses the schedule `tick`, which has an occurrence every full minute.

use palyra_state::schedules::{
    self, Backfill, Fire, Firing, Pause, Remove, Resume, Schedule, Set, Spec, Target, Totals, Trigger,
};
use palyra_state::{Actor, Command, limits::MINUTE, nodes};

use super::Extra;
use crate::kit::samples::{Samples, add, add_command};
use crate::kit::{World, commands, operator};

pub const EXTRA: Extra = Extra {
    name: "schedules",
    errors: ("E17", "Schedules"),
    command: |world, name, _| command(world, name, "node-0002"),
    histories: 0,
    step,
    samples,
    cases: include_str!("schedules.txt"),
    rights: &[
        "schedule: schedules schedules.set",
        "resumed_schedule: schedules.resume",
        "occurrence: schedules.trigger schedules.backfill",
        "data: schedule_totals",
        "immediate: schedules.pause schedules.remove",
        "system: schedules.fire",
    ],
};

pub const VERBS: [&str; 7] = ["set", "pause", "resume", "trigger", "backfill", "remove", "fire"];

pub fn tick(world: &World) -> Schedule {
    schedules::schedule(&world.state, "tick").unwrap_or_default()
}

pub fn set(world: &mut World, device: &str) -> Set {
    let id = world.id(device);
    let offered =
        nodes::node(&world.state, id).and_then(|node| Some(node.capabilities.first()?.name.clone()));
    let spec = Spec {
        rhythm: "* * * * *".to_owned(),
        zone: "UTC".to_owned(),
        overlap: (world.index % 3) as i32,
        start_within: 30_000,
        pause_after: 2,
        rollout: None,
        task: None,
        target: Some(Target::Job(commands::submit(
            world,
            "template",
            device,
            &offered.unwrap_or_default(),
        ))),
    };
    Set {
        name: "tick".to_owned(),
        spec,
        replace: true,
        wall_ms: 1,
        next_at: MINUTE,
        ..Set::default()
    }
}

/// Builds the command that the leader would propose at this cluster wall time.
pub fn fire(world: &World, wall_ms: u64) -> Fire {
    let it = tick(world);
    let mut firing = Firing {
        name: it.name,
        revision: it.revision,
        settled_at: it.settled_at,
        next_at: it.next_at,
        ..Firing::default()
    };
    if wall_ms >= it.next_at {
        (firing.occurrence, firing.missed) = (wall_ms - wall_ms % MINUTE, (wall_ms - it.next_at) / MINUTE);
        firing.next_at = firing.occurrence + MINUTE;
    }
    Fire {
        wall_ms,
        firings: vec![firing],
    }
}

pub fn command(world: &mut World, verb: &str, device: &str) -> Command {
    let (it, name, reason) = (tick(world), "tick".to_owned(), "why".to_owned());
    match verb.trim_start_matches("schedules.") {
        "set" => set(world, device).into(),
        "pause" => Pause { name, reason }.into(),
        "resume" => Resume {
            name,
            reason,
            wall_ms: it.next_at + 1,
            next_at: it.next_at + MINUTE,
            revision: it.revision,
            rewind: true,
            policy_decision: None,
        }
        .into(),
        "trigger" => Trigger {
            name,
            reason,
            wall_ms: it.settled_at + 1,
            policy_decision: None,
        }
        .into(),
        "backfill" => Backfill {
            name,
            occurrences: it.gaps.iter().take(1).map(|gap| gap.from).collect(),
            revision: it.revision,
            wall_ms: it.next_at,
            include_restored: true,
            policy_decision: None,
        }
        .into(),
        "remove" => Remove { name, reason }.into(),
        "fire" => fire(world, it.next_at).into(),
        _ => panic!("no such command: {verb}"),
    }
}

/// Applies one step of a random history.
pub fn step(world: &mut World, chance: u8) {
    let verb = VERBS[usize::from(chance % 12).min(6)];
    let command = command(world, verb, "n0");
    world.run(
        if verb == "fire" {
            Actor::System
        } else {
            operator("root")
        },
        command,
    );
}

fn samples(all: &mut Samples) {
    let mut world = World::born();
    world.raise_level(4);
    world.pair("n0");
    for verb in [0, 6, 3, 1, 3] {
        step(&mut world, verb);
    }
    add(all, "schedule", &tick(&world));
    add(all, "schedule_totals", &Totals { schedules: 1 });
    for verb in VERBS {
        add_command(all, command(&mut world, verb, "n0"));
    }
}
