//! Tests schedules: work starts once per due time, follows the overlap policy, and needs permission and approval.

use palyra_state::access::{RemoveOperator, Role};
use palyra_state::limits::MINUTE;
use palyra_state::schedules::{self, Backfill, Overlap, Resume, Set, Target};
use palyra_state::{Actor, approvals, dispatch, runs};

use crate::kit::schedules::{command, fire, set, tick};
use crate::kit::{World, backup, commands, operator};

/// Creates a schedule that ann owns. Its node is offline, so its jobs stay open.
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

/// Fires the schedule at `wall_ms`, and returns the numbers of started, skipped and waiting occurrences.
fn at(world: &mut World, wall_ms: u64) -> (u64, u64, usize) {
    world.accept(Actor::System, fire(world, wall_ms));
    let it = tick(world);
    (it.started, it.skipped, it.waiting.len())
}

fn backfill(it: &schedules::Schedule, minutes: &[u64]) -> Backfill {
    Backfill {
        name: it.name.clone(),
        occurrences: minutes.iter().map(|at| at * MINUTE).collect(),
        revision: it.revision,
        wall_ms: it.settled_at,
        include_restored: false,
        policy_decision: None,
    }
}

fn resume(world: &World, minute: u64, rewind: bool) -> Resume {
    Resume {
        name: "tick".to_owned(),
        reason: String::new(),
        wall_ms: minute * MINUTE,
        next_at: (minute + 1) * MINUTE,
        revision: tick(world).revision,
        rewind,
        policy_decision: None,
    }
}

fn ask(world: &mut World, verb: &str) {
    let asked = command(world, verb, "n1");
    world.accept(operator("ann"), asked);
}

fn run(params: &'static str) -> Target {
    Target::Run(runs::StartRun {
        tool: "lint".to_owned(),
        params: params.into(),
        ..Default::default()
    })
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
fn scheduled_job_starts_exactly_once_and_never_early() {
    let (mut world, _) = scheduled(|_| {});
    let (due, mut early) = (fire(&world, MINUTE), fire(&world, MINUTE));
    early.wall_ms -= 1;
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
fn schedule_follows_its_overlap_policy_while_the_previous_job_is_running() {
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
fn after_an_outage_a_schedule_starts_only_its_latest_job_unless_backfilled() {
    let (mut world, _) = scheduled(|_| {});
    assert_eq!(at(&mut world, 3 * MINUTE + 30_001), (0, 3, 0));
    assert_eq!(at(&mut world, 9 * MINUTE + 30_000), (1, 8, 0));
    let it = tick(&world);
    let backfill = |minutes: &[u64]| backfill(&it, minutes);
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
fn schedule_is_protected_from_other_operators_and_pauses_without_its_owner() {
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
fn one_approval_covers_all_runs_of_a_schedule_until_the_schedule_changes() {
    let (mut world, mut set) =
        scheduled(|set| (set.spec.target, set.spec.overlap) = (Some(run("1")), Overlap::Replace.into()));
    assert_eq!(at(&mut world, MINUTE), (0, 1, 0));
    let approval_id = tick(&world).approval_id.unwrap();
    world.accept(operator("root"), commands::allow(approval_id));
    world.advance(8 * 24 * 60 * MINUTE);
    assert!(world.accept(operator("ann"), set.clone()).rows.is_empty());
    assert_eq!(
        [2, 3, 3].map(|minute| at(&mut world, minute * MINUTE))[2],
        (2, 1, 0)
    );
    set.spec.target = Some(run("2"));
    world.accept(operator("ann"), set);
    assert_eq!(
        approvals::allows_schedule(&world.state, approval_id, world.at),
        None
    );
    assert_eq!([4, 4].map(|minute| at(&mut world, minute * MINUTE))[1], (2, 2, 0));
}

#[test]
fn jobs_that_were_due_before_a_restore_start_only_on_explicit_request() {
    for log_is_behind in [false, true] {
        let (mut world, _) = scheduled(|_| {});
        let now = if log_is_behind {
            world.at / MINUTE + 100_000
        } else {
            5
        };
        backup::restore(&mut world, true);
        assert_eq!(at(&mut world, now * MINUTE), (0, now, 0));
        let it = tick(&world);
        assert!(
            it.history
                .iter()
                .all(|occurrence| occurrence.outcome.contains("restore"))
        );
        assert_eq!(at(&mut world, (now + 2) * MINUTE).0, 1);
        let mut asked = backfill(&it, &[2]);
        world.refuse("E1703", operator("ann"), asked.clone());
        asked.include_restored = true;
        world.accept(operator("ann"), asked);
        world.accept(operator("ann"), backfill(&it, &[now + 1]));
    }
}

#[test]
fn paused_schedule_cannot_backfill_jobs_from_before_a_restore_by_default() {
    let (mut world, _) = scheduled(|_| {});
    ask(&mut world, "pause");
    backup::restore(&mut world, true);
    assert_eq!(schedules::next_due(&world.state), Some(0));
    at(&mut world, 5 * MINUTE);
    assert_eq!(schedules::next_due(&world.state), None);
    world.accept(operator("ann"), resume(&world, 9, false));
    world.refuse("E1703", operator("ann"), backfill(&tick(&world), &[5]));
    world.accept(operator("ann"), backfill(&tick(&world), &[6]));
}

#[test]
fn schedule_can_be_rewound_after_the_clock_jumped_forward() {
    let (mut world, _) = scheduled(|_| {});
    at(&mut world, 2 * MINUTE);
    let jump = fire(&world, 900 * MINUTE);
    world.accept(Actor::System, jump.clone());
    time_out(&mut world);
    for (minute, rewind) in [(2, false), (900, true)] {
        assert!(
            world
                .accept(operator("ann"), resume(&world, minute, rewind))
                .rows
                .is_empty()
        );
    }
    assert_eq!(schedules::ahead(&world.state, 2 * MINUTE), ["tick"]);
    world.accept(operator("ann"), resume(&world, 2, true));
    assert!(schedules::ahead(&world.state, 2 * MINUTE).is_empty());
    assert!(world.accept(Actor::System, jump).rows.is_empty());
    assert_eq!(at(&mut world, 3 * MINUTE).0, 2);
    world.refuse("E1703", operator("ann"), backfill(&tick(&world), &[3]));
    world.accept(operator("ann"), backfill(&tick(&world), &[1]));
}

#[test]
fn pausing_a_schedule_marks_its_unstarted_backfill_jobs_as_missed_again() {
    let (mut world, _) = scheduled(|_| {});
    at(&mut world, 300 * MINUTE);
    let before = tick(&world);
    for first in [150, 20] {
        let minutes: Vec<_> = (first..first + 99).collect();
        world.accept(operator("ann"), backfill(&before, &minutes));
        ask(&mut world, "trigger");
        ask(&mut world, "pause");
    }
    assert_eq!(tick(&world).gaps, before.gaps);
}

#[test]
fn scheduled_job_does_not_replace_a_manually_triggered_one() {
    let (mut world, _) = scheduled(|set| set.spec.overlap = Overlap::Replace.into());
    ask(&mut world, "trigger");
    assert_eq!([2, MINUTE, MINUTE].map(|now| at(&mut world, now))[2], (1, 0, 1));
    time_out(&mut world);
    assert_eq!(
        [1, 2, 2].map(|minute| at(&mut world, minute * MINUTE))[2],
        (3, 0, 0)
    );
}

#[test]
fn changing_the_cron_expression_skips_jobs_that_were_already_due() {
    let (mut world, mut set) = scheduled(|_| {});
    let (old, late) = (tick(&world), resume(&world, 3, false));
    "@hourly".clone_into(&mut set.spec.rhythm);
    (set.wall_ms, set.next_at) = (3 * MINUTE, 60 * MINUTE);
    (set.old_next_at, set.old_missed) = (MINUTE, 2);
    let rows = world.accept(operator("ann"), set).rows;
    assert_eq!(
        (rows[1].action.as_str(), rows[1].detail("count")),
        ("schedule.skipped", "3")
    );
    ask(&mut world, "pause");
    world.refuse("E1703", operator("ann"), late);
    world.accept(operator("ann"), resume(&world, 119, false));
    world.refuse("E1703", operator("ann"), backfill(&old, &[61]));
}

#[test]
fn changing_what_a_schedule_runs_clears_its_list_of_missed_times() {
    let (mut world, mut set) = scheduled(|_| {});
    at(&mut world, 5 * MINUTE);
    ask(&mut world, "pause");
    (set.spec.target, set.wall_ms, set.next_at) = (Some(run("1")), 9 * MINUTE, 10 * MINUTE);
    world.accept(operator("ann"), set);
    world.accept(operator("ann"), resume(&world, 9, false));
    assert_eq!(tick(&world).gaps, []);
}

#[test]
fn two_person_approval_does_not_cover_runs_that_were_due_before_it() {
    let (mut world, _) = scheduled(|set| set.spec.target = Some(run("1")));
    let policy = approvals::Policy {
        four_eyes: true,
        ..approvals::policy(&world.state)
    };
    world.accept(operator("root"), approvals::SetPolicy { policy });
    at(&mut world, 2 * MINUTE);
    let allow = commands::allow(tick(&world).approval_id.unwrap());
    world.accept(operator("root"), allow);
    world.advance(3 * MINUTE + 30_000);
    at(&mut world, 9 * MINUTE);
    world.refuse("E1703", operator("ann"), backfill(&tick(&world), &[5]));
    world.accept(operator("ann"), backfill(&tick(&world), &[6]));
    // The backfill is still refused after a jump in log time, which makes the approval look older than it is.
    world.advance(60 * MINUTE);
    world.refuse("E1703", operator("ann"), backfill(&tick(&world), &[2]));
}

#[test]
fn scheduled_job_is_skipped_if_its_policy_decision_stays_outdated() {
    let (mut world, _) = scheduled(|_| {});
    for minute in [1, 2] {
        let mut stale = fire(&world, minute * MINUTE);
        stale.firings[0].policy_decision = Some(Box::default());
        for expected in ["deferred", "deferred", "deferred", "skipped"] {
            let rows = world.accept(Actor::System, stale.clone()).rows;
            assert_eq!(rows[0].action, format!("schedule.{expected}"));
        }
    }
}

#[test]
fn invalid_cron_expression_pauses_only_its_own_schedule() {
    let (mut world, mut set) = scheduled(|_| {});
    "broken".clone_into(&mut set.name);
    world.accept(operator("ann"), set);
    let broken = |world: &World| schedules::schedule(&world.state, "broken").unwrap();
    let mut both = fire(&world, MINUTE);
    let first = schedules::Firing {
        name: "broken".to_owned(),
        revision: broken(&world).revision,
        unreadable: "no zone\n".repeat(200),
        ..both.firings[0].clone()
    };
    both.firings.insert(0, first);
    world.accept(Actor::System, both);
    assert!(broken(&world).paused.starts_with("no zone "));
    assert_eq!((broken(&world).due, tick(&world).started), (0, 1));
}

#[test]
fn unknown_enum_value_in_schedule_fails_to_decode() {
    use palyra_state::schedules::{Set, Spec, Target};
    let job = |priority| {
        Some(Target::Job(palyra_state::dispatch::Submit {
            priority,
            ..Default::default()
        }))
    };
    let run = |effect| {
        Some(Target::Run(palyra_state::runs::StartRun {
            effect,
            ..Default::default()
        }))
    };
    for (overlap, target, is_known) in [
        (0, job(0), true),
        (9, job(0), false),
        (0, job(9), false),
        (0, run(9), false),
    ] {
        let spec = Spec {
            overlap,
            target,
            ..Spec::default()
        };
        let set = Set {
            spec,
            ..Set::default()
        };
        let envelope = palyra_state::Envelope::new(palyra_state::Id::ZERO, palyra_state::Actor::System, set);
        assert_eq!(
            palyra_state::decode(&envelope.encode()).is_ok(),
            is_known,
            "{envelope:?}"
        );
    }
}
