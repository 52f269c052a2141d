//! Golden samples of schedules.

use std::collections::BTreeMap;

use palyra_state::schedules::Totals;
use palyra_state::{Actor, Envelope};

use super::records::{add, id};
use crate::kit::World;
use crate::kit::schedules::{VERBS, command, step, tick};

pub(super) fn samples(all: &mut BTreeMap<String, Vec<u8>>) {
    let mut world = World::born();
    world.raise_level(4);
    world.pair("n0");
    for verb in [0, 6, 3, 1, 3] {
        step(&mut world, verb);
    }
    add(all, "schedule", &tick(&world));
    add(all, "schedule_totals", &Totals { schedules: 1 });
    for verb in VERBS {
        let envelope = Envelope::new(id(9), Actor::System, command(&mut world, verb, "n0"));
        all.insert(format!("command.schedules.{verb}"), envelope.encode());
    }
}
