//! Tests of the history of failures: when one begins and ends, the limits of excerpts, and who sees them.

use palyra_state::facts::{EXCERPT_INTERVAL, EXCERPTS_OF_NODE, EXCERPTS_RESERVED};
use palyra_state::failures::{self, ENDED_MAX};
use palyra_state::limits::{DAY, LOG_TAIL, MINUTE};
use palyra_state::teams::Lens;
use palyra_state::{Read, identity, tables};

use crate::kit::inventory::fails;
use crate::kit::teams::{assign, of};
use crate::kit::{World, operator};

fn stage() -> World {
    let mut world = World::born();
    world.raise_level(7);
    world.pair("till");
    world
}

fn report(world: &mut World, facts: &[(&str, &str)], log: &str) {
    world.advance(MINUTE);
    let id = world.id("till");
    let node = world.node("till");
    world.accept(node, fails(id, facts, log));
}

/// Each failure as `FACT STATE CAUSE open|ended LOG`.
fn seen_through(world: &mut World, teams: Option<&str>) -> Vec<String> {
    let id = world.id("till");
    let lens = teams
        .and_then(of)
        .map(|teams| Lens::new(world.state.clone(), teams));
    let view: &dyn Read = lens.as_ref().map_or(&world.state, |lens| lens);
    let describe = |failure: &failures::Failure| {
        let end = if failure.ended_at == 0 { "open" } else { "ended" };
        let log = failures::excerpt(view, failure);
        format!("{} {} {} {end} {log}", failure.fact, failure.state, failure.cause)
    };
    failures::of_node(view, id, world.at)
        .iter()
        .map(describe)
        .collect()
}

#[test]
fn failure_keeps_its_cause_and_log_after_the_recovery() {
    let mut world = stage();
    report(
        &mut world,
        &[("check.pos", "critical"), ("cause.pos", "refused")],
        "no printer",
    );
    report(
        &mut world,
        &[
            ("check.pos", "critical"),
            ("cause.pos", "refused"),
            ("os", "debian"),
        ],
        "again",
    );
    assert_eq!(
        seen_through(&mut world, None),
        ["check.pos critical refused open no printer"]
    );
    report(&mut world, &[("check.pos", "ok")], "unused");
    assert_eq!(
        seen_through(&mut world, None),
        ["check.pos critical refused ended no printer"]
    );

    let remove = identity::RemoveDevice {
        device_id: world.id("till"),
        reason: String::new(),
        revoke: true,
    };
    world.accept(operator("root"), remove);
    assert!(tables::EXCERPTS.list(&world.state, (), 9).is_empty());
}

#[test]
fn restarts_of_a_failing_bundle_are_one_failure() {
    let mut world = stage();
    for state in [
        "health=failing cause=exit+5",
        "health=unknown",
        "health=failing cause=exit+5",
        "health=working",
    ] {
        report(&mut world, &[("state.shop", state), ("bundle.shop", "1")], state);
    }
    let expected = "state.shop failing exit 5 ended health=failing cause=exit+5";
    assert_eq!(seen_through(&mut world, None), [expected]);
}

#[test]
fn other_cause_of_a_failing_bundle_is_kept_only_with_its_log() {
    let mut world = stage();
    for (cause, log) in [("killed", "ready"), ("exit+2", ""), ("exit+1", "bad file")] {
        let state = format!("health=failing cause={cause}");
        report(&mut world, &[("state.shop", &state), ("bundle.shop", "1")], log);
    }
    let expected = [
        "state.shop failing killed ended ready",
        "state.shop failing exit 1 open bad file",
    ];
    assert_eq!(seen_through(&mut world, None), expected);
}

#[test]
fn flapping_check_is_limited_and_displaces_only_its_own_failures() {
    let mut world = stage();
    report(
        &mut world,
        &[("check.rare", "critical")],
        &"x".repeat(LOG_TAIL + 1),
    );
    for state in ["critical", "ok"].repeat(ENDED_MAX + 5) {
        report(&mut world, &[("check.flaps", state)], "");
    }
    let seen = seen_through(&mut world, None);
    assert_eq!(
        (seen.len(), seen[0].as_str()),
        (ENDED_MAX, "check.rare critical  ended ")
    );

    let logged = |world: &mut World, count: usize, log: &str| {
        for state in ["critical", "ok"].repeat(count) {
            report(world, &[("check.flaps", state)], log);
        }
        let seen = seen_through(world, None);
        seen.iter().filter(|failure| failure.ends_with(log)).count()
    };
    let for_checks = EXCERPTS_OF_NODE - EXCERPTS_RESERVED;
    assert_eq!(logged(&mut world, EXCERPTS_OF_NODE, "first"), for_checks);
    assert_eq!(logged(&mut world, 2, "refused"), 0);
    world.advance(EXCERPT_INTERVAL);
    assert_eq!(logged(&mut world, 2, "later"), 1);

    // The check has used all that it may, and later goes on flapping.
    report(
        &mut world,
        &[("state.shop", "health=failing"), ("bundle.shop", "1")],
        "malformed",
    );
    world.advance(DAY);
    assert_eq!(logged(&mut world, for_checks, "second"), for_checks);
    world.advance(DAY);
    assert_eq!(logged(&mut world, for_checks, "third"), for_checks);
    assert!(
        seen_through(&mut world, None)
            .iter()
            .any(|failure| failure.ends_with("malformed"))
    );
    assert_eq!(
        tables::EXCERPTS.list(&world.state, (), 99).len(),
        EXCERPTS_OF_NODE
    );
}

#[test]
fn failure_from_before_the_upgrade_enters_the_history() {
    let mut world = World::born();
    world.raise_level(6);
    world.pair("till");
    let id = world.id("till");
    let node = world.node("till");
    let mut command = fails(id, &[("check.pos", "critical"), ("cause.pos", "refused")], "");
    command.excerpts.clear();
    world.accept(node, command);
    world.raise_level(7);
    assert_eq!(
        seen_through(&mut world, None),
        ["check.pos critical refused open "]
    );
}

#[test]
fn team_sees_only_the_failures_of_its_own_time_with_a_machine() {
    let mut world = stage();
    let id = world.id("till");
    for team in ["north", "south"] {
        world.accept(operator("root"), assign(id, team));
        report(
            &mut world,
            &[("check.pos", "critical"), ("cause.pos", team)],
            team,
        );
    }
    assert_eq!(
        seen_through(&mut world, Some("south")),
        ["check.pos critical south open south"]
    );
    assert!(seen_through(&mut world, Some("north")).is_empty());
    assert_eq!(seen_through(&mut world, None).len(), 2);

    world.accept(operator("root"), assign(id, "west"));
    assert_eq!(
        seen_through(&mut world, Some("west")),
        ["check.pos critical south open "]
    );
}
