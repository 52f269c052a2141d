//! Test kit for tasks. The tasks use the model `m` and the worker tool `sum`.

use palyra_state::reply::TaskStarted;
use palyra_state::runs::StartRun;
use palyra_state::schedules::Target;
use palyra_state::tasks::{Append, Cancel, Claim, Kind, Spec, Start, Task, Tool};
use palyra_state::{Accepted, Actor, Command, Reply, limits, tables, tasks};

use super::Extra;
use crate::kit::samples::{Samples, add, add_command};
use crate::kit::{World, id_at, operator};

pub const EXTRA: Extra = Extra {
    name: "tasks",
    errors: ("E19", "Tasks"),
    command: |world, name, _| command(world, name),
    histories: 4,
    step,
    samples,
    cases: include_str!("tasks.txt"),
    rights: &[
        "task: tasks task_specs tasks.start",
        "data: tapes task_totals",
        "immediate: tasks.cancel",
        "system: tasks.claim tasks.append",
    ],
};

pub const VERBS: [&str; 4] = ["start", "cancel", "claim", "append"];

pub fn newest(world: &World) -> Task {
    tables::TASKS
        .list(&world.state, (), usize::MAX)
        .pop()
        .unwrap_or_default()
}

pub fn start(world: &World) -> Start {
    let run = StartRun {
        tool: "sum".to_owned(),
        ..StartRun::default()
    };
    let tool = Tool {
        name: "sum".to_owned(),
        description: "Adds.".to_owned(),
        schema: "{}".to_owned(),
        target: Some(Target::Run(run)),
    };
    Start {
        task_id: id_at(1, world.index),
        model: "m".to_owned(),
        spec: Spec {
            project: String::new(),
            tools: vec![tool],
            max_turns: 9,
        },
        instructions: "Be brief.".to_owned(),
        prompt: "Add.".to_owned(),
        timeout_ms: limits::HOUR,
        driver: 1,
    }
}

pub fn append(world: &World, kind: Kind) -> Append {
    let it = newest(world);
    Append {
        task_id: it.id,
        epoch: it.epoch,
        number: it.entries + 1,
        kind: kind.into(),
        tool: "sum".to_owned(),
        text: "[1,2]".to_owned(),
        policy_decision: None,
    }
}

pub fn command(world: &World, verb: &str) -> Command {
    let it = newest(world);
    match verb.trim_start_matches("tasks.") {
        "start" => start(world).into(),
        "cancel" => Cancel {
            task_id: it.id,
            reason: "why".to_owned(),
        }
        .into(),
        "claim" => Claim {
            task_id: it.id,
            epoch: it.epoch,
            driver: 1,
        }
        .into(),
        "append" => append(
            world,
            if it.work.is_some() {
                Kind::Run
            } else {
                Kind::Approval
            },
        )
        .into(),
        _ => panic!("no such command: {verb}"),
    }
}

/// Applies one step of a random history.
pub fn step(world: &mut World, chance: u8) {
    let at = usize::from(chance % 5).min(3);
    world.run(
        if at < 2 { operator("root") } else { Actor::System },
        command(world, VERBS[at]),
    );
}

fn samples(all: &mut Samples) {
    let mut world = World::born();
    world.raise_level(4);
    super::models::step(&mut world, 0);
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
        add_command(all, command(&world, verb));
    }
}
