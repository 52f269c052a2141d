//! Test kit for tasks. The tasks use the model `m` and the worker tool `sum`.

use palyra_state::reply::TaskStarted;
use palyra_state::runs::StartRun;
use palyra_state::schedules::{Set, Target};
use palyra_state::tasks::{
    Append, Cancel, Claim, History, Kind, Memory, MemoryWrite, Spec, Start, Task, Tool,
};
use palyra_state::{Accepted, Actor, Command, Reply, limits, tables, tasks};

use super::Extra;
use crate::kit::samples::{Samples, add, add_command, id};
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
        "data: tapes task_totals task_histories",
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
            memory: None,
        },
        instructions: "Be brief.".to_owned(),
        prompt: "Add.".to_owned(),
        timeout_ms: limits::HOUR,
        driver: 1,
        history: None,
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
        memory: None,
        supersedes: Vec::new(),
        parameters: String::new(),
    }
}

/// A task with the caller's memory. It is newer than every task that a schedule has started.
pub fn with_memory(world: &World) -> Start {
    let mut start = start(world);
    start.task_id = id_at(world.at + 1, world.index);
    start.spec.memory = Some(Memory::default());
    start
}

/// A task that continues the newest one.
pub fn follow_up(world: &World) -> Start {
    let history = History {
        task_id: newest(world).id,
        chats: vec!["[]".to_owned()],
        dropped: 2,
        is_shortened: true,
    };
    Start {
        task_id: id_at(world.at + 1, world.index),
        history: Some(Box::new(history)),
        ..start(world)
    }
}

pub fn remember(world: &World) -> Append {
    let write = MemoryWrite {
        text: "All is well.".to_owned(),
        ..MemoryWrite::default()
    };
    Append {
        tool: tasks::REMEMBER.to_owned(),
        memory: Some(Box::new(write)),
        ..append(world, Kind::ToolResult)
    }
}

/// Makes the schedule `tick` start a task.
pub fn routine(world: &mut World) -> Set {
    let mut set = super::schedules::set(world, "n0");
    let task = Start {
        task_id: Default::default(),
        ..with_memory(world)
    };
    (set.spec.target, set.spec.task) = (None, Some(Box::new(task)));
    set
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
    let (at, root) = (usize::from(chance % 5).min(3), operator("root"));
    let (actor, command) = match (chance / 5 % 3, chance % 5) {
        (1, 0) => (root, follow_up(world).into()),
        (1, 3) => (root, with_memory(world).into()),
        (1, 4) => (Actor::System, remember(world).into()),
        (2, 0) => (root, routine(world).into()),
        (2, 1) => return super::schedules::step(world, chance / 15),
        (2, 2 | 3) => (Actor::System, super::schedules::command(world, "fire", "n0")),
        _ if at < 2 => (root, command(world, VERBS[at])),
        _ => (Actor::System, command(world, VERBS[at])),
    };
    world.run(actor, command);
}

/// Samples of the fields that feature level 5 adds.
fn later_samples(all: &mut Samples) {
    let memory = Memory {
        scope: "project:p".to_owned(),
        read_only: true,
    };
    let history = History {
        task_id: id(1),
        chats: vec!["[]".to_owned()],
        dropped: 2,
        is_shortened: true,
    };
    add(all, "task_history", &history);
    let mut start = Start::default();
    (start.spec.memory, start.history) = (Some(memory), Some(Box::new(history)));
    add(all, "field.task_start_memory_history", &start);
    let occasion = tasks::Occasion {
        schedule: "tick".to_owned(),
        at: 3,
        zone: "UTC".to_owned(),
    };
    let task = Task {
        after: Some(id(1)),
        occasion: Some(occasion),
        step: Kind::Continued.into(),
        ..Task::default()
    };
    add(all, "field.task_after_occasion", &task);
    let task = Task {
        scopes: vec!["project:p".to_owned()],
        ..Task::default()
    };
    add(all, "field.task_scopes", &task);
    let write = MemoryWrite {
        key: "k".to_owned(),
        text: "t".to_owned(),
        id: Some(id(2)),
    };
    let step = Append {
        kind: Kind::Scheduled.into(),
        memory: Some(Box::new(write)),
        ..Append::default()
    };
    add(all, "field.task_append_memory", &step);
    let spec = palyra_state::schedules::Spec {
        task: Some(Box::default()),
        ..Default::default()
    };
    add(all, "field.schedule_task", &spec);
}

fn samples(all: &mut Samples) {
    later_samples(all);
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
