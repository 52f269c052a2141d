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
fn repeated_setting_writes_a_journal_row_only_below_feature_level_5() {
    let mut world = limited(|_| {});
    for (level, rows) in [(4, 1), (5, 0)] {
        if level == 5 {
            world.raise_level(level);
        }
        let written = [
            world.accept(operator("root"), command("set_provider", 0)),
            world.accept(operator("root"), project("p", "ann")),
            world.accept(operator("root"), budget(|_| {})),
        ];
        assert_eq!(written.map(|applied| applied.rows.len()), [rows; 3]);
    }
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
fn only_a_replica_at_feature_level_5_can_charge_a_call_to_a_payer() {
    let mut world = limited(|it| (it.principal, it.project) = (models::EACH.to_owned(), "p".to_owned()));
    let call = crate::kit::models::reserve_for_payer();
    world.refuse("E0115", Actor::System, call.clone());
    world.raise_level(5);
    world.refuse("E0904", operator("root"), call.clone());
    world.accept(Actor::System, call);
    let usage = &models::usages(&world.state, "b")[0];
    assert_eq!((usage.holder.as_str(), usage.reserved), ("ann", 600));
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

/// Makes one call that uses `tokens` on `day`.
fn spend(world: &mut World, who: &str, day: u64, tokens: u32) {
    world.accept(operator(who), reserve(1, day * DAY));
    world.accept(Actor::System, settle(1, tokens, day * DAY));
}

/// The tokens and requests of each window up to `day`.
fn history(world: &World, day: u64) -> Vec<(u64, u64)> {
    let all = models::history(&world.state, &models::budgets(&world.state)[0], day * DAY);
    all.iter().map(|one| (one.spent, one.requests)).collect()
}

fn stored_windows(world: &World) -> usize {
    let table = &palyra_state::tables::BUDGET_HISTORY;
    table.list(&world.state, (), usize::MAX).len()
}

#[test]
fn budget_history_sums_all_holders_and_counts_usage_before_a_reset_once() {
    let each = |it: &mut Budget| models::EACH.clone_into(&mut it.principal);
    let mut world = limited(each);
    world.raise_level(5);
    spend(&mut world, "ann", 1, 10);
    spend(&mut world, "root", 1, 5);
    spend(&mut world, "ann", 3, 20);
    assert_eq!(history(&world, 4), [(15, 2), (0, 0), (20, 1), (0, 0)]);
    let reset = SetBudget {
        reset: true,
        ..budget(each)
    };
    for _ in 0..2 {
        world.accept(operator("root"), reset.clone());
    }
    spend(&mut world, "ann", 3, 1);
    assert_eq!(used(&world), (1, 0));
    assert_eq!(history(&world, 3), [(15, 2), (0, 0), (21, 2)]);
    world.accept(operator("root"), budget(|_| {}));
    assert_eq!((history(&world, 3), stored_windows(&world)), (vec![(0, 0)], 0));
}

#[test]
fn budget_history_starts_at_feature_level_5_and_is_bounded() {
    let mut world = limited(|_| {});
    spend(&mut world, "ann", 1, 1);
    spend(&mut world, "ann", 2, 2);
    assert_eq!((history(&world, 2), stored_windows(&world)), (vec![], 0));
    world.raise_level(5);
    for day in 3..=70 {
        spend(&mut world, "ann", day.into(), day);
    }
    assert_eq!(history(&world, 70), Vec::from_iter((11..=70).map(|day| (day, 1))));
    assert_eq!(stored_windows(&world), palyra_state::limits::BUDGET_WINDOWS);
    world.accept(operator("root"), command("remove", 0));
    assert_eq!(stored_windows(&world), 0);
    // Day 789 is 29 February 1972.
    let starts = [761, 789, 790].map(|day| Window::Month.start_of(day * DAY) / DAY);
    assert_eq!(starts, [761, 761, 790]);
}
