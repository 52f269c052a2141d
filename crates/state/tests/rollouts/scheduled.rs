//! Tests of schedules that start rollouts. The schedule `tick` has an occurrence every full minute.

use palyra_state::access::{RemoveOperator, Role};
use palyra_state::approvals::{self, Decide};
use palyra_state::dispatch::Outcome;
use palyra_state::limits::{DAY, MINUTE};
use palyra_state::rollouts::{self, Pace, Start, State};
use palyra_state::schedules::{Overlap, Set};
use palyra_state::{Actor, Command};
use proptest::prelude::Rng as _;
use proptest::test_runner::{RngAlgorithm, TestRng};

use super::{Fleet, pace};
use crate::kit::schedules::{self as ticks, tick};
use crate::kit::{World, commands, operator, rollouts as kit};

fn set(world: &mut World, overlap: Overlap, pace: Pace) -> Set {
    let mut set = ticks::set(world, "n0");
    let start = Start {
        capability: "echo".to_owned(),
        pace,
        ..Start::default()
    };
    (set.spec.target, set.spec.rollout) = (None, Some(Box::new(start)));
    set.spec.set_overlap(overlap);
    set
}

impl Fleet {
    fn scheduled(mut self, overlap: Overlap, pace: Pace) -> Fleet {
        let set = set(&mut self.world, overlap, pace);
        self.world.accept(operator("root"), set);
        self
    }

    /// Fires the schedule at this wall time, and again as the leader does for an occurrence that had to wait.
    fn fire_at(&mut self, wall_ms: u64) {
        for _ in 0..2 {
            self.world.advance(1);
            self.world
                .accept(Actor::System, ticks::fire(&self.world, wall_ms));
            self.lead();
        }
    }

    /// Fires the next occurrence. Almost no log time passes, so the earlier rollout has not reached its own time limit.
    fn fire(&mut self) {
        self.fire_at(tick(&self.world).next_at);
    }

    fn outcomes(&self) -> Vec<String> {
        tick(&self.world)
            .history
            .into_iter()
            .map(|it| it.outcome)
            .collect()
    }
}

#[test]
fn schedule_of_a_rollout_needs_level_5() {
    let mut world = World::born();
    world.raise_level(4);
    let command = Command::from(set(&mut world, Overlap::Forbid, Pace::unlimited()));
    assert_eq!(command.feature_level(), 5);
    assert!(world.run(operator("root"), command).reply.is_err());
}

#[test]
fn offline_node_is_no_failure_of_the_work_and_hides_none() {
    let mut fleet = Fleet::of(2).scheduled(Overlap::Forbid, Pace::unlimited());
    fleet.detach(1);
    for (outcome, expected) in [(Outcome::Succeeded, (1, 0)), (Outcome::Failed, (2, 1))] {
        fleet.fire();
        fleet.finish(&[0], outcome);
        fleet.wait(MINUTE);
        let schedule = tick(&fleet.world);
        assert_eq!((schedule.failures, schedule.failures_of_work()), expected);
    }
}

#[test]
fn offline_node_skips_no_occurrence_and_failed_rollouts_pause_the_schedule() {
    let mut fleet = Fleet::of(2).scheduled(Overlap::Forbid, Pace::unlimited());
    fleet.fire();
    assert_eq!((&*fleet.it().name, fleet.it().pace.until_ms), ("tick-1", MINUTE));
    fleet.finish(&[0, 1], Outcome::Succeeded);
    fleet.detach(1);
    for _ in 0..2 {
        fleet.fire();
        fleet.finish(&[0], Outcome::Succeeded);
    }
    assert_eq!(fleet.outcomes(), ["succeeded", "failed", ""]);
    fleet.wait(MINUTE);
    assert_eq!(fleet.states(), "succeeded skipped:offline");
    assert_eq!(
        (&*tick(&fleet.world).paused, tick(&fleet.world).skipped),
        ("failures in a row: 2", 0)
    );
}

#[test]
fn running_jobs_are_an_overlap() {
    let cases = [
        (Overlap::Forbid, 1, 0, false),
        (Overlap::QueueOne, 0, 1, false),
        (Overlap::Replace, 0, 1, true),
    ];
    for (overlap, skipped, waiting, is_cancelled) in cases {
        let mut fleet = Fleet::of(1).scheduled(overlap, Pace::unlimited());
        fleet.fire();
        fleet.fire();
        let (it, schedule) = (fleet.it(), tick(&fleet.world));
        assert_eq!((it.state(), it.is_cancelled), (State::Stopping, is_cancelled));
        assert_eq!((schedule.skipped, schedule.waiting.len()), (skipped, waiting));
    }
}

#[test]
fn rollout_that_stays_paused_pauses_its_schedule() {
    for (overlap, wait) in [
        (Overlap::Forbid, 0),
        (Overlap::Replace, 0),
        (Overlap::QueueOne, MINUTE),
    ] {
        let canary =
            pace(|it| (it.waves, it.max_failures) = (vec![kit::amount("1")], Some(kit::amount("0"))));
        let mut fleet = Fleet::of(2).scheduled(overlap, canary);
        fleet.fire();
        fleet.finish(&[0], Outcome::Failed);
        fleet.wait(wait);
        fleet.fire();
        let schedule = tick(&fleet.world);
        assert!(schedule.paused.contains("tick-1 was paused"), "{schedule:?}");
        assert_eq!(schedule.started, 1);
    }
}

#[test]
fn each_occurrence_asks_for_its_own_approval() {
    let mut fleet = Fleet::of(1)
        .guarded(0)
        .scheduled(Overlap::Forbid, Pace::unlimited());
    fleet.fire();
    fleet.allow();
    fleet.finish(&[0], Outcome::Succeeded);
    for _ in 0..2 {
        fleet.fire();
        assert_eq!(fleet.it().state(), State::AwaitingApproval);
    }
    assert_eq!(fleet.outcomes(), ["succeeded", "failed", ""]);
    assert_eq!(approvals::totals(&fleet.world.state).pending, 1);
}

#[test]
fn rollout_is_cancelled_with_the_schedules_owner_or_whoever_requested_it() {
    for (owner, requester) in [("ann", "root"), ("root", "ann")] {
        let mut fleet = Fleet::of(1);
        fleet
            .world
            .accept(operator("root"), commands::add_operator("ann", Role::Admin));
        let set = set(&mut fleet.world, Overlap::Forbid, Pace::unlimited());
        fleet.world.accept(operator(owner), set);
        let trigger = ticks::command(&mut fleet.world, "trigger", "n0");
        fleet.world.accept(operator(requester), trigger);
        fleet.fire_at(2);
        assert_eq!(
            (&*fleet.it().owner.operator, &*fleet.states()),
            (owner, "running")
        );
        let remove = RemoveOperator {
            name: "ann".to_owned(),
            ..RemoveOperator::default()
        };
        fleet.world.accept(operator("root"), remove);
        assert!(fleet.it().is_cancelled);
    }
}

/// One step of a random history of scheduled rollouts and their approvals.
fn step(fleet: &mut Fleet, below: &mut impl FnMut(usize) -> usize) {
    let it = fleet.it();
    let (approval_id, by) = (
        it.approval_id.unwrap_or_default(),
        operator(["bob", "bob", "root"][below(3)]),
    );
    let (actor, command): (Actor, Command) = match below(14) {
        0 | 1 => return fleet.fire(),
        2 => return fleet.fire_at(tick(&fleet.world).settled_at),
        3 => return fleet.wait([1_000, MINUTE][below(2)]),
        4 => return fleet.require_above(below(4) as i32 - 1),
        5 if below(2) == 0 => return fleet.detach(1),
        5 => return fleet.attach(1, &[]),
        6 | 7 => (
            by,
            Decide {
                allow: below(5) > 0,
                ..commands::allow(approval_id)
            }
            .into(),
        ),
        8 if below(2) == 0 => (
            by,
            approvals::Withdraw {
                approval_id,
                reason: String::new(),
            }
            .into(),
        ),
        8 => {
            let approvals = approvals::due_approvals(&fleet.world.state, fleet.world.at, 10);
            (
                Actor::System,
                approvals::Expire {
                    approvals,
                    grants: Vec::new(),
                }
                .into(),
            )
        }
        9 => (
            operator("root"),
            kit::command(&mut fleet.world, ["pause", "resume", "cancel", "retry"][below(4)]),
        ),
        10 | 11 => {
            let verb = ["resume", "resume", "trigger", "backfill"][below(4)];
            (operator("root"), ticks::command(&mut fleet.world, verb, "n0"))
        }
        _ => (Actor::System, kit::command(&mut fleet.world, "report")),
    };
    fleet.world.run(actor, command);
    fleet.lead();
}

#[test]
fn random_schedules_and_approvals_keep_their_invariants_and_finish() {
    let base = Fleet::of(2).guarded(1);
    for (seed, overlap) in (0..).zip(Overlap::ALL) {
        let mut random = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
        let mut fleet = base.clone().scheduled(overlap, pace(|it| it.max_in_flight = 1));
        for _ in 0..120 {
            step(&mut fleet, &mut |bound| random.next_u32() as usize % bound);
        }
        assert!(tick(&fleet.world).started > 2, "seed {seed}");
        if seed != 0 {
            crate::kit::backup::restore(&mut fleet.world, true);
        }
        fleet.wait(7 * DAY);
        assert_eq!(
            (rollouts::open(&fleet.world.state), tick(&fleet.world).current),
            (Vec::new(), None)
        );
    }
}
