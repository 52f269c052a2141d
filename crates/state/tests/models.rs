//! Tests that model budgets hold with any set of open calls, and that no caller can bypass a budget.

use palyra_state::Actor;
use palyra_state::access::Role;
use palyra_state::limits::{DAY, RESERVATION_TTL};
use palyra_state::models::{self, Budget, Reserve, SetBudget, Window};

use crate::kit::models::{budget, command, project, provider_with_settings, reserve, settle};
use crate::kit::{World, commands, operator};

fn limited(change: impl FnOnce(&mut Budget)) -> World {
    let mut world = World::born();
    world.raise_level(4);
    world.accept(operator("root"), commands::add_operator("ann", Role::Operator));
    world.accept(operator("root"), command("set_provider", 0));
    world.accept(operator("root"), project("p", "ann"));
    world.accept(operator("root"), budget(change));
    world
}

/// Spent and reserved tokens.
fn used(world: &World) -> (u64, u64) {
    let usage = &models::usages(&world.state, "b")[0];
    (usage.spent, usage.reserved)
}

#[test]
fn model_provider_settings_require_feature_level_5_and_have_size_limits() {
    let (mut world, mut set) = (limited(|_| {}), provider_with_settings());
    world.refuse("E0115", operator("root"), set.clone());
    world.raise_level(5);
    let applied = world.accept(operator("root"), set.clone());
    assert_eq!(applied.rows[0].detail("secret"), "key,gateway");
    assert_eq!(models::providers(&world.state), [set.provider.clone()]);
    set.provider.settings.as_mut().unwrap().omit = vec!["field".to_owned(); 17];
    world.refuse("E0907", operator("root"), set);
}

#[test]
fn concurrent_model_calls_share_one_token_budget_without_double_counting() {
    let mut world = limited(|_| {});
    for number in [1, 1] {
        world.accept(operator("ann"), reserve(number, 1));
    }
    world.refuse("E1802", operator("ann"), reserve(2, 1));
    world.accept(
        operator("ann"),
        Reserve {
            wanted: 300,
            ..reserve(2, 1)
        },
    );
    world.accept(Actor::System, command("extend", 1));
    assert_eq!(used(&world), (0, 1_000));
    world.refuse("E1802", operator("ann"), reserve(3, 1));
    for _ in 0..2 {
        world.accept(Actor::System, settle(2, 50, 1));
        world.accept(Actor::System, command("extend", 1));
        assert_eq!(used(&world), (50, 900));
    }
}

#[test]
fn lost_model_call_is_charged_for_all_tokens_that_it_reserved() {
    let mut world = limited(|it| it.tokens = Some(650));
    world.accept(operator("ann"), reserve(1, 1));
    assert!(world.accept(Actor::System, command("expire", 0)).rows.is_empty());
    world.advance(RESERVATION_TTL);
    assert_eq!(
        world.accept(Actor::System, command("expire", 0)).rows[0].detail("outcome"),
        "unknown"
    );
    let told = world
        .run(operator("ann"), reserve(2, 1))
        .reply
        .unwrap_err()
        .to_string();
    for part in [
        "E1801",
        "budget b",
        "650 tokens per day",
        "600 are used",
        "1970-01-02 00:00:00 UTC",
        "(root)",
    ] {
        assert!(told.contains(part), "{told}");
    }
}

#[test]
fn open_model_calls_carry_over_into_the_next_budget_period() {
    let mut world = limited(|_| {});
    world.accept(operator("ann"), reserve(1, 1));
    world.accept(Actor::System, settle(1, 400, 1));
    world.accept(operator("ann"), reserve(2, 1));
    world.accept(
        operator("ann"),
        Reserve {
            wanted: 400,
            ..reserve(3, DAY)
        },
    );
    assert_eq!(used(&world), (0, 1_000));
    world.accept(Actor::System, settle(3, 400, DAY));
    world.accept(Actor::System, settle(2, 600, 1));
    world.refuse("E1801", operator("ann"), reserve(4, 1));
    // Day 789 is 29 February 1972.
    assert_eq!(
        [761, 789, 790].map(|day| Window::Month.end_after(day * DAY) / DAY),
        [790, 790, 821]
    );
}

#[test]
fn changing_a_budget_limit_keeps_the_usage_unless_a_reset_is_requested() {
    let mut world = limited(|it| (it.tokens, it.requests) = (None, Some(1)));
    let raised = budget(|it| (it.tokens, it.requests) = (None, Some(2)));
    world.accept(operator("ann"), reserve(1, 1));
    world.accept(operator("root"), raised.clone());
    world.accept(operator("ann"), reserve(2, 1));
    world.refuse("E1801", operator("ann"), reserve(3, 1));
    world.accept(
        operator("root"),
        SetBudget {
            reset: true,
            ..raised
        },
    );
    world.accept(operator("ann"), reserve(3, 1));
}

#[test]
fn budget_applies_only_to_its_principal_or_project() {
    for (principal, project, others_may) in [
        ("", "", false),
        ("ann", "", true),
        ("*", "", true),
        ("", "p", true),
    ] {
        let mut world = limited(|it| {
            (it.principal, it.project, it.requests) = (principal.into(), project.into(), Some(1))
        });
        world.accept(operator("ann"), reserve(1, 1));
        world.refuse("E1801", operator("ann"), reserve(2, 1));
        assert_eq!(
            world.run(operator("root"), reserve(3, 1)).reply.is_ok(),
            others_may,
            "{principal} {project}"
        );
    }
    limited(|_| {}).refuse(
        "E1800",
        operator("root"),
        budget(|it| it.model = "typo".to_owned()),
    );
}

#[test]
fn caller_can_charge_model_calls_only_to_its_own_projects() {
    let (mut world, within) = (limited(|it| it.tokens = Some(9_000)), |name: &str| Reserve {
        project: name.to_owned(),
        ..reserve(1, 1)
    });
    world.accept(operator("root"), commands::add_operator("vera", Role::Viewer));
    world.accept(operator("root"), project("q", "ann"));
    for (who, named) in [("ann", ""), ("root", "p"), ("vera", "")] {
        world.refuse("E1803", operator(who), within(named));
    }
    world.accept(operator("ann"), within("q"));
    world.accept(operator("root"), project("q", "vera"));
    world.accept(operator("vera"), reserve(2, 1));
}
