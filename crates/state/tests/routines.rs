//! Tests tasks that continue a conversation, use memory, or are started by a schedule.

use palyra_state::access::{self, RemoveOperator, Role};
use palyra_state::limits::{self, MINUTE};
use palyra_state::models::Remove;
use palyra_state::schedules::{Overlap, Set};
use palyra_state::tasks::{self, Append, FORGET, Kind, Memory, MemoryWrite, REMEMBER, Start, State, Task};
use palyra_state::{Actor, Command, memory, tables};

use crate::kit::schedules::{self, fire, tick};
use crate::kit::tasks::{append, command, follow_up, newest, remember, routine, with_memory};
use crate::kit::{World, backup, commands, id_at, models, operator};

fn world_at(level: u32) -> World {
    let mut world = World::born();
    world.raise_level(level);
    for name in ["ann", "bob"] {
        world.accept(operator("root"), commands::add_operator(name, Role::Operator));
    }
    world.accept(operator("root"), models::command("set_provider", 0));
    world
}

/// A world in which ann's routine has started its first task.
fn scheduled(change: impl FnOnce(&mut Set)) -> (World, Set) {
    let mut world = world_at(5);
    let mut set = routine(&mut world);
    set.spec.overlap = Overlap::Forbid.into();
    change(&mut set);
    world.accept(operator("ann"), set.clone());
    world.accept(Actor::System, fire(&world, MINUTE));
    (world, set)
}

fn current(world: &World) -> Task {
    tasks::task(&world.state, tick(world).current.unwrap()).unwrap()
}

fn finish(world: &mut World, kind: Kind) {
    let it = current(world);
    let step = Append {
        task_id: it.id,
        number: it.entries + 1,
        kind: kind.into(),
        ..Append::default()
    };
    world.accept(Actor::System, step);
}

fn outcomes(world: &World) -> Vec<String> {
    tick(world).history.into_iter().map(|it| it.outcome).collect()
}

fn items(world: &World) -> Vec<memory::Item> {
    tables::MEMORY_ITEMS.list(&world.state, (), usize::MAX)
}

/// Applies a step, and returns the result that the model gets.
fn result_of(world: &mut World, step: Append) -> String {
    world.accept(Actor::System, step.clone());
    tasks::tape(&world.state, step.task_id, step.number - 1, 1)[0]
        .text
        .clone()
}

#[test]
fn follow_ups_memory_and_routines_need_level_5() {
    let mut world = world_at(4);
    let starts = [follow_up(&world), with_memory(&world)].map(Command::from);
    let steps = [remember(&world), append(&world, Kind::Scheduled)].map(Command::from);
    for command in starts
        .into_iter()
        .chain(steps)
        .chain([routine(&mut world).into()])
    {
        assert_eq!(command.feature_level(), 5, "{command:?}");
    }
}

#[test]
fn follow_up_needs_a_finished_task_and_says_what_was_dropped() {
    let mut world = world_at(5);
    world.accept(operator("ann"), command(&world, "start"));
    world.refuse("E2330", operator("bob"), follow_up(&world));
    world.accept(operator("ann"), command(&world, "cancel"));
    let mut large = follow_up(&world);
    large
        .history
        .as_mut()
        .unwrap()
        .chats
        .push(" ".repeat(tasks::HISTORY_BYTES));
    assert!(world.run(operator("bob"), large).reply.is_err());
    world.accept(operator("bob"), follow_up(&world));
    let it = newest(&world);
    let entry = &tasks::tape(&world.state, it.id, 1, 1)[0];
    assert_eq!((&*it.owner, entry.kind()), ("bob", Kind::Continued));
    assert!(entry.text.contains("dropped for lack of room: 2"), "{entry:?}");
}

#[test]
fn write_to_memory_happens_once_as_the_owner_and_only_by_the_current_driver() {
    let mut world = world_at(5);
    world.accept(operator("ann"), with_memory(&world));
    let former = remember(&world);
    world.accept(Actor::System, command(&world, "claim"));
    let step = remember(&world);
    world.accept(
        Actor::System,
        Append {
            epoch: former.epoch,
            ..step.clone()
        },
    );
    assert!(items(&world).is_empty());
    let told = result_of(&mut world, step.clone());
    world.accept(Actor::System, step);
    let [item] = &items(&world)[..] else {
        panic!("{:?}", items(&world))
    };
    assert_eq!(told, format!("remembered as {}", item.id));
    assert_eq!((&*item.scope, &*item.author), ("operator:ann", "ann"));
    assert_eq!(item.task_id, Some(newest(&world).id));
}

#[test]
fn task_changes_only_its_own_scope_and_only_while_its_owner_may() {
    let mut world = world_at(5);
    let on = |world: &World, scope: &str, read_only| {
        let mut start = with_memory(world);
        start.spec.memory = Some(Memory {
            scope: scope.to_owned(),
            read_only,
        });
        start
    };
    world.refuse("E2302", operator("ann"), on(&world, "operator:bob", true));
    world.accept(operator("ann"), on(&world, "", false));
    world.accept(Actor::System, remember(&world));
    world.accept(operator("ann"), on(&world, "", true));
    let step = remember(&world);
    assert!(result_of(&mut world, step).contains("cannot change memory"));

    world.accept(operator("root"), models::project("shop", "ann"));
    world.accept(operator("ann"), on(&world, "Shop", false));
    let forget = Append {
        tool: FORGET.to_owned(),
        memory: Some(Box::new(MemoryWrite {
            id: Some(items(&world)[0].id),
            ..MemoryWrite::default()
        })),
        ..remember(&world)
    };
    assert!(result_of(&mut world, forget).starts_with("refused: E2300"));
    world.accept(operator("root"), models::project("shop", "bob"));
    let step = remember(&world);
    assert!(result_of(&mut world, step).starts_with("refused: E2302"));
    assert_eq!(items(&world).len(), 1);

    let mut clash = on(&world, "", false);
    clash.spec.tools[0].name = REMEMBER.to_owned();
    assert!(
        world
            .run(operator("ann"), clash)
            .reply
            .unwrap_err()
            .message()
            .contains("memory's functions")
    );
}

#[test]
fn routine_follows_its_overlap_policy() {
    for (overlap, state, skipped, waiting) in [
        (Overlap::Forbid, State::Accepted, 1, 0),
        (Overlap::QueueOne, State::Accepted, 0, 1),
        (Overlap::Replace, State::Cancelled, 0, 1),
    ] {
        let (mut world, _) = scheduled(|set| set.spec.overlap = overlap.into());
        let first = current(&world);
        assert_eq!((&*first.owner, first.occasion.unwrap().at), ("ann", MINUTE));
        world.accept(Actor::System, fire(&world, 2 * MINUTE));
        let (first, it) = (tasks::task(&world.state, first.id).unwrap(), tick(&world));
        assert_eq!(
            (first.state(), it.skipped, it.waiting.len()),
            (state, skipped, waiting)
        );
    }
}

#[test]
fn failed_tasks_pause_a_routine_and_a_backfilled_task_gets_its_own_time() {
    let (mut world, set) = scheduled(|_| {});
    assert!(world.accept(operator("ann"), set).rows.is_empty());
    world.accept(Actor::System, fire(&world, 2 * MINUTE));
    finish(&mut world, Kind::Failed);
    let backfill = schedules::command(&mut world, "backfill", "");
    world.accept(operator("ann"), backfill);
    world.accept(Actor::System, fire(&world, 2 * MINUTE + 30_000));
    assert_eq!(current(&world).occasion.unwrap().at, 2 * MINUTE);
    finish(&mut world, Kind::TimedOut);
    assert_eq!(tick(&world).paused, "failures in a row: 2");
}

#[test]
fn routine_and_its_task_stop_with_the_owner_or_the_token() {
    let by_token = Actor::Operator {
        name: "ann".to_owned(),
        fingerprint: access::token_key(b"ci"),
    };
    let remove = RemoveOperator {
        name: "ann".to_owned(),
        ..Default::default()
    };
    for (owner, loss) in [
        (operator("ann"), Command::from(remove)),
        (by_token, commands::revoke_token("ann", "ci").into()),
    ] {
        let mut world = world_at(5);
        world.accept(operator("ann"), commands::create_token("ci", limits::DAY));
        let set = routine(&mut world);
        world.accept(owner, set);
        world.accept(Actor::System, fire(&world, MINUTE));
        world.accept(operator("root"), loss);
        assert_eq!(outcomes(&world), ["failed"]);
        assert!(tick(&world).is_paused_by_cluster() && tasks::open_tasks(&world.state).is_empty());
    }
}

#[test]
fn restore_cancels_the_task_of_a_routine() {
    let (mut world, _) = scheduled(|_| {});
    backup::restore(&mut world, true);
    assert_eq!(outcomes(&world), ["cancelled"]);
}

#[test]
fn occurrence_is_skipped_without_a_provider_or_a_share_of_tasks() {
    let (mut world, set) = scheduled(|set| set.spec.pause_after = 0);
    finish(&mut world, Kind::Succeeded);
    world.checked = false;
    for number in 0..limits::TASKS_OPEN as u64 {
        let start = Start {
            task_id: id_at(2, number),
            ..with_memory(&world)
        };
        world.run(operator("ann"), start);
    }
    world.accept(operator("ann"), set);
    world.accept(Actor::System, fire(&world, 2 * MINUTE));
    assert!(
        outcomes(&world)[1].contains("open_tasks"),
        "{:?}",
        outcomes(&world)
    );
    assert_eq!(tick(&world).task_problem(&world.state, world.at, MINUTE), None);
    let remove = Remove {
        kind: palyra_state::models::Kind::Provider.into(),
        name: "one".to_owned(),
    };
    world.accept(operator("root"), remove);
    world.accept(Actor::System, fire(&world, 3 * MINUTE));
    assert!(
        tick(&world)
            .task_problem(&world.state, world.at, MINUTE)
            .is_some()
    );
    assert_eq!((tick(&world).started, tick(&world).failures), (1, 2));
}
