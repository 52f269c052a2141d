//! Slots start once, by their overlap policy, and only with the rights and the approval of their schedule.

use palyra_state::access::{RemoveOperator, Role};
use palyra_state::limits::MINUTE;
use palyra_state::schedules::{Backfill, Overlap, Set, Target};
use palyra_state::{Actor, approvals, dispatch, leases};

use crate::kit::schedules::{command, fire, set, tick};
use crate::kit::{World, backup, commands, operator};

/// Ann owns the schedule. Its node is away, so that its jobs stay open.
fn scheduled(change: impl FnOnce(&mut Set)) -> (World, Set) {
    let mut world = World::born();
    world.raise_level(4);
    world.pair("n1");
    world.accept(operator("root"), commands::add_operator("ann", Role::Operator));
    let mut set = set(&mut world, "n1");
    set.spec.overlap = Overlap::Forbid.into();
    change(&mut set);
    world.accept(operator("ann"), set.clone());
    (world, set)
}

/// Fires, and returns how many slots have started, were skipped, and wait.
fn at(world: &mut World, civil_at: u64) -> (u64, u64, usize) {
    world.accept(Actor::System, fire(world, civil_at));
    let it = tick(world);
    (it.started, it.skipped, it.waiting.len())
}

fn time_out(world: &mut World) {
    world.advance(60 * MINUTE);
    world.accept(
        Actor::System,
        dispatch::Expire {
            ids: vec![tick(world).current.unwrap()],
        },
    );
}

#[test]
fn a_slot_starts_once_and_not_early() {
    let (mut world, _) = scheduled(|_| {});
    let (due, mut early) = (fire(&world, MINUTE), fire(&world, MINUTE));
    early.civil_at -= 1;
    assert!(world.accept(Actor::System, early).rows.is_empty());
    let rows = world.accept(Actor::System, due.clone()).rows;
    let said: Vec<_> = rows
        .iter()
        .map(|row| format!("{} {}", row.actor, row.action))
        .collect();
    assert_eq!(said, ["operator/ann dispatch.submitted", "system schedule.fired"]);
    time_out(&mut world);
    assert!(world.accept(Actor::System, due).rows.is_empty());
}

#[test]
fn overlapping_slots_are_skipped_queued_or_replace() {
    for (overlap, counts, first) in [
        (Overlap::Forbid, (1, 2, 0), ""),
        (Overlap::QueueOne, (1, 1, 1), ""),
        (Overlap::Replace, (3, 0, 0), "cancelled"),
    ] {
        let (mut world, _) = scheduled(|set| set.spec.overlap = overlap.into());
        let seen = [1, 2, 2, 3, 3].map(|minute| at(&mut world, minute * MINUTE));
        assert_eq!(
            (seen[4], tick(&world).history[0].outcome.as_str()),
            (counts, first)
        );
        time_out(&mut world);
        assert_eq!(at(&mut world, 3 * MINUTE).0, counts.0 + counts.2 as u64);
    }
}

#[test]
fn after_an_outage_the_newest_slot_starts_and_a_backfill_takes_each_other_once() {
    let (mut world, _) = scheduled(|_| {});
    assert_eq!(at(&mut world, 3 * MINUTE + 30_001), (0, 3, 0));
    assert_eq!(at(&mut world, 9 * MINUTE + 30_000), (1, 8, 0));
    let backfill = |minutes: &[u64]| Backfill {
        name: "tick".to_owned(),
        slots: minutes.iter().map(|at| at * MINUTE).collect(),
    };
    world.accept(operator("ann"), backfill(&[3, 4]));
    for taken in [&[4][..], &[9], &[10], &[5, 5], &[]] {
        world.refuse("E1703", operator("ann"), backfill(taken));
    }
    world.accept(operator("ann"), backfill(&[2, 5]));
    time_out(&mut world);
    assert_eq!(at(&mut world, 9 * MINUTE), (2, 8, 3));
    time_out(&mut world);
    assert_eq!(tick(&world).paused, "failures in a row: 2");
    assert_eq!(at(&mut world, 10 * MINUTE), (2, 11, 0));
}

#[test]
fn a_schedule_lends_nobody_its_rights_and_ends_with_them() {
    let (mut world, set) = scheduled(|_| {});
    world.refuse(
        "E1701",
        operator("ann"),
        Set {
            replace: false,
            ..set
        },
    );
    world.accept(operator("root"), commands::add_operator("bob", Role::Operator));
    for verb in ["set", "resume", "trigger", "backfill", "remove"] {
        let asked = command(&mut world, verb, "n1");
        world.refuse("E1702", operator("bob"), asked);
    }
    world.accept(
        operator("root"),
        RemoveOperator {
            name: "ann".to_owned(),
            ..Default::default()
        },
    );
    assert_eq!(at(&mut world, MINUTE), (0, 1, 0));
    assert!(tick(&world).paused.contains("owner was removed"));
    let remove = command(&mut world, "remove", "n1");
    world.accept(operator("root"), remove.clone());
    world.refuse("E1700", operator("root"), remove);
}

#[test]
fn an_approval_covers_every_run_until_the_schedule_changes() {
    let run = |params: &'static str| {
        Some(Target::Run(leases::StartRun {
            tool: "lint".to_owned(),
            params: params.into(),
            ..Default::default()
        }))
    };
    let (mut world, mut set) =
        scheduled(|set| (set.spec.target, set.spec.overlap) = (run("1"), Overlap::Replace.into()));
    assert_eq!(at(&mut world, MINUTE), (0, 1, 0));
    let approval_id = tick(&world).approval_id.unwrap();
    world.accept(
        operator("root"),
        approvals::Decide {
            approval_id,
            allow: true,
            ..Default::default()
        },
    );
    world.advance(8 * 24 * 60 * MINUTE);
    assert!(world.accept(operator("ann"), set.clone()).rows.is_empty());
    assert_eq!(
        [2, 3, 3].map(|minute| at(&mut world, minute * MINUTE))[2],
        (2, 1, 0)
    );
    set.spec.target = run("2");
    world.accept(operator("ann"), set);
    assert_eq!(
        approvals::allows_schedule(&world.state, approval_id, world.at),
        None
    );
    assert_eq!([4, 4].map(|minute| at(&mut world, minute * MINUTE))[1], (2, 2, 0));
}

#[test]
fn a_slot_from_before_a_restore_does_not_start() {
    let (mut world, _) = scheduled(|_| {});
    backup::restore(&mut world, true);
    assert_eq!(at(&mut world, MINUTE), (0, 1, 0));
    let later = (world.at / MINUTE + 1) * MINUTE;
    assert_eq!(at(&mut world, later).0, 1);
}
