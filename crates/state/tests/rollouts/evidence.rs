//! Examples of the rules that `model.rs` tests at random, and the journal rows that name a rollout's nodes.

use palyra_state::dispatch::Outcome;
use palyra_state::limits::{DAY, MINUTE, ROW_DEVICES};
use palyra_state::rollouts::{Pace, PerLabel, State, limits};
use palyra_state::{Actor, journal, nodes};

use super::{Fleet, pace};
use crate::kit::rollouts::{self as kit, amount};
use crate::kit::{commands, operator};

fn canary(pace: &mut Pace) {
    pace.waves = vec![amount("1")];
    pace.max_failures = Some(amount("0"));
}

fn one_per_site(pace: &mut Pace) {
    pace.per_label = Some(PerLabel {
        key: "site".to_owned(),
        limit: 1,
    });
}

#[test]
fn retry_does_not_accept_a_once_failure_that_it_leaves_out() {
    let mut fleet = Fleet::of(4);
    let device_id = fleet.device(0);
    fleet.world.accept(
        operator("root"),
        nodes::Cordon {
            device_id,
            ..Default::default()
        },
    );
    fleet.start("pay", pace(canary));
    fleet.finish(&[1], Outcome::Failed);
    fleet.tell("retry");
    assert_eq!(
        (fleet.it().state(), fleet.it().counts.running),
        (State::Paused, 0)
    );
    fleet.tell("resume");
    assert_eq!(fleet.states(), "skipped:cordoned failed:error running running");
}

#[test]
fn retried_failure_holds_back_new_targets_until_it_succeeds() {
    let mut fleet = Fleet::of(3);
    fleet.start(
        "echo",
        pace(|pace| {
            pace.max_in_flight = 1;
            pace.max_failures = Some(amount("0"));
        }),
    );
    fleet.finish(&[0], Outcome::Failed);
    fleet.wait(DAY);
    fleet.detach(0);
    fleet.tell("retry");
    assert_eq!(
        fleet.it().reason,
        "1 node is offline, and must pass the retry first"
    );
    fleet.attach(0, &[]);
    assert_eq!(fleet.states(), "running pending pending");
}

#[test]
fn missing_node_keeps_its_place_until_it_returns_or_a_resume_gives_it_up() {
    let mut fleet = Fleet::of(3);
    fleet.start("pay", pace(one_per_site));
    fleet.detach(0);
    fleet.wait(DAY);
    assert_eq!(fleet.states(), "unknown:timed_out pending pending");
    assert_eq!(fleet.it().reason, "1 node is missing since the job");
    fleet.attach(0, &[]);
    fleet.detach(1);
    fleet.wait(DAY);
    assert_eq!(fleet.states(), "unknown:timed_out unknown:timed_out pending");
    fleet.tell("resume");
    assert_eq!(fleet.it().counts.running, 1);
}

#[test]
fn target_keeps_its_place_until_a_loss_during_the_soak_would_be_noticed() {
    let mut fleet = Fleet::of(3);
    fleet.start(
        "echo",
        Pace {
            soak_ms: MINUTE,
            ..pace(one_per_site)
        },
    );
    fleet.finish(&[0], Outcome::Succeeded);
    fleet.wait(limits::SETTLE);
    fleet.finish(&[1], Outcome::Succeeded);
    fleet.wait(limits::SETTLE - 1);
    fleet.detach(1);
    fleet.wait(DAY);
    assert_eq!(fleet.states(), "succeeded failed:silent pending");
}

#[test]
fn first_wave_that_is_revoked_while_it_is_silent_has_failed() {
    let mut fleet = Fleet::of(2);
    fleet.start(
        "echo",
        Pace {
            soak_ms: 10_000,
            ..pace(canary)
        },
    );
    fleet.finish(&[0], Outcome::Succeeded);
    fleet.detach(0);
    let revoke = commands::revoke(&mut fleet.world, "n0");
    fleet.world.accept(operator("root"), revoke);
    fleet.wait(MINUTE);
    assert_eq!(
        (fleet.it().state(), fleet.states().as_str()),
        (State::Paused, "failed:silent pending")
    );
}

#[test]
fn cancelled_target_is_unknown_if_the_lost_cluster_may_have_run_it() {
    let mut fleet = Fleet::of(1);
    fleet.detach(0);
    fleet.start("echo", Pace::unlimited());
    crate::kit::backup::restore(&mut fleet.world, true);
    let cancel = kit::command(&mut fleet.world, "cancel");
    fleet.world.accept(operator("restored"), cancel);
    assert_eq!(fleet.states(), "unknown:restored");
}

#[test]
fn journal_names_every_node_with_its_outcome_in_batched_rows() {
    let mut fleet = Fleet::of(0);
    let size = ROW_DEVICES + 2;
    fleet.world.checked = false;
    fleet.grow(size);
    fleet.start("pay", Pace::unlimited());
    let outcome = |at| {
        if at == 1 {
            Outcome::Failed
        } else {
            Outcome::Succeeded
        }
    };
    let results = (0..size)
        .map(|at| kit::result(&fleet.job(at), outcome(at)))
        .collect();
    fleet
        .world
        .accept(Actor::System, palyra_state::rollouts::Report { results });
    let mut rows = journal::last_rows(&fleet.world.state, 20);
    rows.retain(|row| row.action == "rollout.targets");
    let summary = rows
        .iter()
        .map(|row| (row.detail("state"), journal::listed_devices(&row.detail).count()));
    let expected = [
        ("running", 50),
        ("running", 2),
        ("succeeded", 50),
        ("failed", 1),
        ("succeeded", 1),
    ];
    assert_eq!(Vec::from_iter(summary), expected);
    assert_eq!(
        [rows[3].detail("nodes"), rows[3].detail("reason")],
        ["n1", "error"]
    );
    let id = fleet.device(1).to_string();
    assert!(journal::subjects(&rows[3].subject, &rows[3].detail).any(|subject| subject == id));
}
