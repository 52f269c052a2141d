//! Tests when finished rollouts are deleted.

use palyra_state::limits::DAY;
use palyra_state::rollouts::{self, Pace, limits};
use palyra_state::{Actor, access};

use super::Fleet;
use crate::kit::{commands, operator, rollouts as kit};

#[test]
fn large_rollout_is_selected_cancelled_retried_and_pruned_in_batches() {
    let mut fleet = Fleet::of(0);
    let size = limits::TARGET_BATCH as u32 + 5;
    fleet.world.checked = false;
    for number in 0..size {
        fleet.world.pair(&format!("n{number}"));
    }
    fleet.start("echo", Pace::unlimited());
    for (verb, pending_at_first, pending) in [("cancel", 5, 0), ("retry", size - 5, size), ("cancel", 5, 0)] {
        let command = kit::command(&mut fleet.world, verb);
        fleet.world.accept(operator("root"), command);
        assert_eq!(fleet.it().counts.pending, pending_at_first, "{verb}");
        fleet.lead();
        assert_eq!(fleet.it().counts.pending, pending, "{verb}");
    }
    let id = fleet.it().id;
    let mut entries = 0;
    assert_eq!(rollouts::next_to_prune(&fleet.world.state, fleet.world.at), None);
    fleet.world.advance(limits::KEPT_FOR);
    while let Some(rollout_id) = rollouts::next_to_prune(&fleet.world.state, fleet.world.at) {
        fleet.world.accept(Actor::System, rollouts::Prune { rollout_id });
        assert_eq!(rollouts::rollout(&fleet.world.state, id), None);
        entries += 1;
    }
    assert_eq!(
        (entries, rollouts::targets(&fleet.world.state, id, None, 1)),
        (2, vec![])
    );
    assert_eq!(palyra_state::invariants::check_records(&fleet.world.state), []);
}

#[test]
#[ignore = "starts 2,000 rollouts"]
fn operator_with_the_most_finished_rollouts_loses_their_oldest() {
    let mut fleet = Fleet::of(0);
    fleet.world.accept(
        operator("root"),
        commands::add_operator("bob", access::Role::Operator),
    );
    fleet.world.checked = false;
    let mut ids = Vec::new();
    for number in 0..=limits::KEPT.rollouts {
        fleet.world.advance(1);
        let start = kit::start(&mut fleet.world, "echo", Pace::unlimited());
        let rollout_id = start.rollout_id;
        fleet
            .world
            .accept(operator(if number == 0 { "root" } else { "bob" }), start);
        fleet.world.accept(
            Actor::System,
            rollouts::Enlist {
                rollout_id,
                ..Default::default()
            },
        );
        ids.push(rollout_id);
    }
    assert_eq!(
        rollouts::next_to_prune(&fleet.world.state, fleet.world.at),
        Some(ids[1])
    );
}

#[test]
fn finished_rollout_is_kept_for_a_day_after_a_jump_of_log_time() {
    let mut fleet = Fleet::of(0);
    fleet.world.pair("n1");
    fleet.start("echo", Pace::unlimited());
    let cancel = kit::command(&mut fleet.world, "cancel");
    fleet.world.accept(operator("root"), cancel);
    let rollout_id = fleet.it().id;
    let world = &mut fleet.world;
    crate::time_jumps::jump(world, limits::KEPT_FOR);
    world.accept(Actor::System, rollouts::Prune { rollout_id });
    assert!(rollouts::rollout(&world.state, rollout_id).is_some());
    world.advance(DAY);
    assert_eq!(rollouts::next_to_prune(&world.state, world.at), Some(rollout_id));
}
