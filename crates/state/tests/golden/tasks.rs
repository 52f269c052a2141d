//! Golden samples of tasks and tapes.

use std::collections::BTreeMap;

use palyra_state::reply::TaskStarted;
use palyra_state::{Accepted, Actor, Envelope, Reply, tables, tasks};

use super::records::{add, id};
use crate::kit::tasks::{VERBS, command, newest, step};
use crate::kit::{World, models};

pub(super) fn samples(all: &mut BTreeMap<String, Vec<u8>>) {
    let mut world = World::born();
    world.raise_level(4);
    models::step(&mut world, 0);
    for chance in [0, 2, 3] {
        step(&mut world, chance);
    }
    let (state, it) = (&world.state, newest(&world));
    add(all, "task", &it);
    add(all, "task_spec", &tasks::spec(state, it.id));
    add(all, "task_totals", &tables::TASK_TOTALS.get(state, ()).unwrap());
    add(all, "tape_entry", &tasks::tape(state, it.id, 3, 1)[0]);
    let reply = Some(Reply::TaskStarted(TaskStarted { task_id: it.id }));
    add(all, "reply.task_started", &Accepted { reply });
    for verb in VERBS {
        all.insert(
            format!("command.tasks.{verb}"),
            Envelope::new(id(9), Actor::System, command(&world, verb)).encode(),
        );
    }
}
