//! Tests that a task's step runs once, with the owner's rights, and is stopped when the task finishes.

use palyra_state::access::{RemoveOperator, Role};
use palyra_state::approvals::{self, GrantState};
use palyra_state::models::Reserve;
use palyra_state::tasks::{self, Append, Kind, State};
use palyra_state::{Actor, Feature, limits, tables};

use crate::kit::tasks::{append, command, newest, remember, start, with_memory};
use crate::kit::{World, commands, models, operator};

fn claim(world: &mut World) {
    world.accept(Actor::System, command(world, "claim"));
}

/// A world with a running task that ann owns.
fn running() -> World {
    let mut world = World::born();
    world.raise_level(4);
    world.accept(operator("root"), commands::add_operator("ann", Role::Operator));
    world.accept(operator("root"), models::command("set_provider", 0));
    world.accept(operator("ann"), start(&world));
    claim(&mut world);
    world
}

fn last_text(world: &World) -> String {
    tasks::tape(&world.state, newest(world).id, 0, usize::MAX)
        .pop()
        .unwrap()
        .text
}

#[test]
fn task_step_is_recorded_once_and_only_by_the_replica_that_runs_the_task() {
    let mut world = running();
    let former = newest(&world).epoch;
    claim(&mut world);
    let step = append(&world, Kind::Approval);
    assert!(
        world
            .accept(
                Actor::System,
                Append {
                    epoch: former,
                    ..step.clone()
                }
            )
            .rows
            .is_empty()
    );
    assert_eq!(
        world.accept(Actor::System, step.clone()).rows[0].actor,
        "operator/ann"
    );
    assert!(world.accept(Actor::System, step).rows.is_empty());
}

#[test]
fn task_cannot_start_a_run_that_was_not_approved() {
    let mut world = running();
    for kind in [Kind::Approval, Kind::Run] {
        world.accept(Actor::System, append(&world, kind));
    }
    assert!(last_text(&world).starts_with("refused: "));
    assert!(tables::RUNS.list(&world.state, (), 1).is_empty());
}

#[test]
fn task_that_is_cancelled_times_out_or_fails_also_stops_its_current_step() {
    for end in [State::Cancelled, State::TimedOut, State::Failed] {
        let mut world = running();
        world.accept(Actor::System, append(&world, Kind::Approval));
        let run = newest(&world).work.unwrap();
        match end {
            State::Cancelled => drop(world.accept(operator("root"), command(&world, "cancel"))),
            State::TimedOut => world.advance(limits::HOUR),
            _ => drop(world.accept(
                operator("root"),
                RemoveOperator {
                    name: "ann".to_owned(),
                    ..Default::default()
                },
            )),
        }
        world.refuse(
            "E1901",
            Actor::System,
            Reserve {
                task_id: Some(newest(&world).id),
                ..models::reserve(1, 1)
            },
        );
        claim(&mut world);
        assert_eq!(newest(&world).state(), end);
        assert_eq!(
            approvals::grant_of_run(&world.state, run).unwrap().state(),
            GrantState::Revoked
        );
    }
}

#[test]
fn model_calls_of_a_task_are_charged_to_the_task_owner() {
    let mut world = running();
    let call = Reserve {
        task_id: Some(newest(&world).id),
        ..models::reserve(1, 1)
    };
    assert!(world.run(operator("root"), call.clone()).reply.is_err());
    world.accept(Actor::System, call);
    assert_eq!(
        world.accept(Actor::System, models::settle(1, 5, 1)).rows[0].detail("principal"),
        "ann"
    );
}

#[test]
fn task_stops_when_its_step_log_is_full() {
    let mut world = running();
    for _ in 0..20 {
        world.accept(
            Actor::System,
            Append {
                text: "x".repeat(limits::TAPE_TEXT),
                ..append(&world, Kind::ToolResult)
            },
        );
    }
    assert_eq!(last_text(&world), "its tape is full");
    assert!(newest(&world).bytes <= limits::TAPE_BYTES);
}

#[test]
fn approval_for_a_task_cannot_be_reused_outside_that_task() {
    let mut world = running();
    world.accept(
        Actor::System,
        Append {
            text: " ".repeat(limits::SUMMARY_MAX),
            ..append(&world, Kind::Approval)
        },
    );
    let grant = approvals::grant_of_run(&world.state, newest(&world).work.unwrap()).unwrap();
    let asked = |world: &World| approvals::approval(&world.state, grant.approval_id).unwrap();
    assert!(asked(&world).prompt.summary.starts_with("CUT SHORT"));
    world.accept(
        operator("root"),
        approvals::Decide {
            approval_id: grant.approval_id,
            allow: true,
            scope: approvals::Scope::Session.into(),
            ..Default::default()
        },
    );
    let by_hand = approvals::CreateGrant {
        grant_id: world.id("g"),
        run_id: world.id("r"),
        approval_id: world.id("a"),
        tool: grant.tool,
        session: grant.session,
        ..Default::default()
    };
    assert!(
        world
            .run(operator("ann"), by_hand)
            .reply
            .unwrap_err()
            .message()
            .contains("a task's")
    );
    world.accept(operator("root"), command(&world, "cancel"));
    assert_eq!(asked(&world).state(), approvals::ApprovalState::Withdrawn);
}

/// A task with memory, at this feature level, that waits for the approval of a run.
fn awaiting_approval(level: u32) -> World {
    let mut world = running();
    world.raise_level(level);
    world.accept(operator("ann"), with_memory(&world));
    claim(&mut world);
    world.accept(Actor::System, append(&world, Kind::Approval));
    claim(&mut world);
    world
}

#[test]
fn task_that_waits_for_an_approval_accepts_only_the_approved_run() {
    let mut world = awaiting_approval(Feature::AwaitedSteps.level());
    let work = newest(&world).work.unwrap();
    let other_tool = Append {
        tool: "other".to_owned(),
        ..append(&world, Kind::Run)
    };
    let result = append(&world, Kind::ToolResult);
    for step in [
        remember(&world),
        result,
        append(&world, Kind::Approval),
        other_tool,
    ] {
        let refusal = world.run(Actor::System, step).reply.unwrap_err();
        assert!(refusal.to_string().contains("waits for an approval"), "{refusal}");
    }
    world.clone().accept(Actor::System, append(&world, Kind::Run));
    world.accept(operator("ann"), command(&world, "cancel"));
    let grant = approvals::grant_of_run(&world.state, work).unwrap();
    assert_eq!(grant.state(), GrantState::Revoked);
}

#[test]
fn unexpected_step_is_accepted_while_a_replica_of_release_0_4_0_may_apply_it() {
    let mut world = awaiting_approval(Feature::AwaitedSteps.level() - 1);
    world.accept(Actor::System, remember(&world));
    assert_eq!(newest(&world).work, None);
}
