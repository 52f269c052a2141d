//! Tests of rollouts: waves, limits, the failure threshold, offline and silent nodes, retries, restores and pruning.

mod approval;
mod delivery;
mod evidence;
mod files;
pub(crate) mod fleet;
mod model;
mod order;
mod pruning;
mod random;
mod scheduled;

use bytes::Bytes;
use fleet::Fleet;
use palyra_state::dispatch::{self, Outcome};
use palyra_state::journal::{self, Class};
use palyra_state::limits::{DAY, MINUTE};
use palyra_state::rollouts::{self, Pace, PerLabel, Report, State, limits};
use palyra_state::{Actor, Reply, access, nodes, policy};

use crate::kit::rollouts::{self as kit, amount};
use crate::kit::{commands, operator};

/// The default pace with one change.
fn pace(change: impl FnOnce(&mut Pace)) -> Pace {
    let mut pace = Pace::unlimited();
    change(&mut pace);
    pace
}

#[test]
fn rollout_stores_equal_results_once_and_leaves_no_job_behind() {
    let mut fleet = Fleet::of(4);
    let routine = |fleet: &Fleet| journal::ledger(&fleet.world.state, Class::Routine).unwrap().rows;
    let before = routine(&fleet);
    fleet.start("pay", Pace::unlimited());
    assert_eq!(fleet.states(), "running running running running");
    let job = fleet.job(0);
    let payload = dispatch::payload(&fleet.world.state, job.id).unwrap();
    assert_eq!(payload, &b"{\"version\":2}"[..]);
    assert_eq!(rollouts::batch(&fleet.world.state, 1).unwrap().jobs.len(), 4);
    fleet.finish(&[0, 1, 2], Outcome::Succeeded);
    fleet.finish(&[3], Outcome::Failed);
    assert_eq!(fleet.states(), "succeeded succeeded succeeded failed:error");
    assert_eq!(fleet.it().state(), State::Failed);
    let counted = dispatch::totals(&fleet.world.state).outcomes.unwrap();
    assert_eq!((counted.succeeded, counted.failed), (3, 1));
    assert_eq!(fleet.target(0).output, fleet.target(2).output);
    assert_ne!(fleet.target(0).output, fleet.target(3).output);
    assert_eq!(dispatch::totals(&fleet.world.state).finished, 0);
    assert_eq!(
        routine(&fleet),
        before,
        "no row competes with those of single jobs"
    );
}

#[test]
fn next_wave_starts_only_after_the_soak_time() {
    let mut fleet = Fleet::of(5);
    fleet.start(
        "echo",
        pace(|it| (it.waves, it.soak_ms) = (vec![amount("1"), amount("50%")], 5 * MINUTE)),
    );
    assert_eq!(fleet.states(), "running pending pending pending pending");
    fleet.finish(&[0], Outcome::Succeeded);
    fleet.wait(5 * MINUTE - 1);
    assert_eq!(fleet.it().counts.running, 0);
    fleet.wait(1);
    assert_eq!(fleet.states(), "succeeded running running pending pending");
    fleet.finish(&[1, 2], Outcome::Succeeded);
    fleet.wait(5 * MINUTE);
    fleet.finish(&[3, 4], Outcome::Succeeded);
    assert_eq!(fleet.it().state(), State::Running, "the last wave soaks too");
    fleet.wait(5 * MINUTE);
    assert_eq!(fleet.it().state(), State::Succeeded);
}

#[test]
fn entry_that_records_one_failure_too_many_pauses_the_rollout() {
    let mut fleet = Fleet::of(6);
    fleet.start(
        "echo",
        pace(|it| (it.max_in_flight, it.max_failures) = (2, Some(amount("1")))),
    );
    fleet.finish(&[0], Outcome::Failed);
    assert_eq!(fleet.it().state(), State::Running);
    let results = vec![kit::result(&fleet.job(1), Outcome::Failed)];
    let applied = fleet.world.accept(Actor::System, Report { results });
    assert!(applied.rows.iter().any(|row| row.action == "rollout.paused"));
    fleet.finish(&[2], Outcome::Succeeded);
    assert_eq!(
        fleet.states(),
        "failed:error failed:error succeeded pending pending pending"
    );
    fleet.tell("resume");
    fleet.finish(&[3], Outcome::Failed);
    assert_eq!(
        fleet.it().state(),
        State::Running,
        "earlier failures were accepted"
    );
    fleet.finish(&[4], Outcome::Failed);
    assert_eq!(fleet.it().state(), State::Paused);
}

#[test]
fn percentage_threshold_refers_to_the_waves_so_far() {
    let mut fleet = Fleet::of(4);
    fleet.start(
        "echo",
        pace(|it| (it.waves, it.max_failures) = (vec![amount("1")], Some(amount("50%")))),
    );
    fleet.finish(&[0], Outcome::Failed);
    assert_eq!(fleet.it().state(), State::Paused);
    fleet.tell("retry");
    assert_eq!(
        fleet.states(),
        "running pending pending pending",
        "the first wave runs again"
    );
}

#[test]
fn offline_node_holds_no_place_and_gets_its_turn_when_it_connects() {
    let mut fleet = Fleet::of(3);
    fleet.detach(0);
    fleet.detach(1);
    fleet.start("pay", pace(|it| (it.max_in_flight, it.until_ms) = (1, 9 * DAY)));
    assert_eq!(fleet.states(), "pending pending running");
    fleet.finish(&[2], Outcome::Succeeded);
    fleet.wait(8 * DAY);
    fleet.attach(1, &[]);
    assert_eq!(
        fleet.job(1).deadline_at,
        fleet.world.at + 30_000,
        "the time to run starts now"
    );
    fleet.finish(&[1], Outcome::Succeeded);
    fleet.wait(DAY);
    assert_eq!(fleet.states(), "skipped:offline succeeded succeeded");
    assert_eq!(fleet.it().state(), State::Failed);
}

#[test]
fn limit_for_each_label_value_passes_the_place_on() {
    let mut fleet = Fleet::of(4);
    let label = crate::kit::labels::label(fleet.device(3), "site=oslo");
    fleet.world.accept(operator("root"), label);
    let per_label = PerLabel {
        key: "site".to_owned(),
        limit: 1,
    };
    fleet.start("echo", pace(|it| it.per_label = Some(per_label)));
    assert_eq!(fleet.states(), "running pending pending running");
    fleet.tell("pause");
    fleet.finish(&[0], Outcome::Succeeded);
    fleet.detach(1);
    fleet.tell("resume");
    assert_eq!(fleet.states(), "succeeded pending running running");
}

#[test]
fn node_that_falls_silent_after_its_job_is_a_failure_unless_it_returns() {
    let mut fleet = Fleet::of(3);
    let careful = |it: &mut Pace| (it.waves, it.soak_ms) = (vec![amount("2")], 10_000);
    fleet.start(
        "echo",
        Pace {
            max_failures: Some(amount("0")),
            ..pace(careful)
        },
    );
    fleet.finish(&[0, 1], Outcome::Succeeded);
    fleet.detach(0);
    fleet.detach(1);
    fleet.wait(20_000);
    assert_eq!(
        fleet.states(),
        "succeeded succeeded pending",
        "the wave waits for its nodes"
    );
    fleet.attach(0, &[]);
    fleet.wait(40_000);
    assert_eq!(fleet.states(), "succeeded failed:silent pending");
    assert_eq!(fleet.it().state(), State::Paused);
}

#[test]
fn node_that_leaves_long_after_its_job_stays_succeeded() {
    let mut fleet = Fleet::of(2);
    fleet.detach(1);
    fleet.start("echo", Pace::unlimited());
    fleet.finish(&[0], Outcome::Succeeded);
    fleet.wait(limits::WATCH + 1);
    fleet.detach(0);
    fleet.wait(DAY);
    assert_eq!(fleet.states(), "succeeded pending");
}

#[test]
fn check_runs_after_the_soak_time_and_decides_the_target() {
    let mut fleet = Fleet::of(3);
    fleet.start(
        "pay",
        pace(|it| (it.check, it.soak_ms, it.max_in_flight) = ("echo".to_owned(), 9_000, 1)),
    );
    fleet.finish(&[0], Outcome::Succeeded);
    assert_eq!(fleet.states(), "running:checking pending pending");
    assert!(!fleet.job(0).state().is_bound());
    fleet.wait(9_000);
    assert_eq!(fleet.job(0).capability, "echo");
    fleet.finish(&[0], Outcome::Succeeded);
    fleet.finish(&[1], Outcome::Succeeded);
    fleet.wait(9_000);
    fleet.finish(&[1], Outcome::Failed);
    fleet.finish(&[2], Outcome::Succeeded);
    fleet.detach(2);
    fleet.wait(MINUTE);
    assert_eq!(fleet.states(), "succeeded failed:check_failed failed:silent");
}

#[test]
fn retry_repeats_only_what_cannot_run_twice_by_mistake() {
    for (capability, retried) in [
        ("pay", "failed:error running unknown:session_lost running"),
        ("echo", "running running running running"),
    ] {
        let mut fleet = Fleet::of(4);
        let device_id = fleet.device(3);
        fleet.world.accept(
            operator("root"),
            nodes::Cordon {
                device_id,
                ..Default::default()
            },
        );
        fleet.start(capability, Pace::unlimited());
        fleet.finish(&[0], Outcome::Failed);
        fleet.finish(&[1], Outcome::Rejected);
        while fleet.it().state().is_open() {
            fleet.attach(2, &[]);
        }
        assert_eq!(
            fleet.states(),
            "failed:error failed:rejected unknown:session_lost skipped:cordoned"
        );
        fleet.world.accept(
            operator("root"),
            nodes::Uncordon {
                device_id,
                ..Default::default()
            },
        );
        fleet.tell("retry");
        assert_eq!(fleet.states(), retried);
    }
    let mut fleet = Fleet::of(1);
    fleet.start("pay", Pace::unlimited());
    fleet.finish(&[0], Outcome::Failed);
    let retry = kit::command(&mut fleet.world, "retry");
    fleet.world.refuse("E2007", operator("root"), retry);
}

#[test]
fn retried_target_starts_before_any_new_one() {
    let mut fleet = Fleet::of(3);
    fleet.detach(0);
    fleet.start(
        "echo",
        pace(|it| (it.waves, it.max_failures) = (vec![amount("1")], Some(amount("0")))),
    );
    fleet.attach(0, &[]);
    fleet.finish(&[1], Outcome::Failed);
    fleet.tell("retry");
    assert_eq!(fleet.states(), "pending running pending");
}

#[test]
fn retry_does_not_repeat_a_once_check() {
    let mut fleet = Fleet::of(2);
    fleet.start("echo", pace(|it| it.check = "pay".to_owned()));
    fleet.finish(&[0], Outcome::Succeeded);
    fleet.finish(&[0, 1], Outcome::Failed);
    fleet.tell("retry");
    assert_eq!(fleet.states(), "failed:check_failed running");
}

#[test]
fn late_result_resolves_an_unknown_target_once() {
    let mut fleet = Fleet::of(2);
    fleet.start("pay", Pace::unlimited());
    let (late, other) = (kit::result(&fleet.job(0), Outcome::Succeeded), fleet.device(1));
    fleet.finish(&[1], Outcome::Succeeded);
    fleet.wait(30_000);
    assert_eq!(fleet.states(), "unknown:timed_out succeeded");
    let forged = rollouts::NodeResult {
        device_id: other,
        ..late.clone()
    };
    let results = vec![forged, late.clone(), late];
    let Ok(Reply::Reported(reply)) = fleet.world.accept(Actor::System, Report { results }).reply else {
        panic!("not a report");
    };
    let recorded: Vec<bool> = reply.answers.iter().map(|it| it.reject.is_none()).collect();
    assert_eq!(recorded, [false, true, false]);
    assert_eq!(fleet.it().state(), State::Succeeded);
}

#[test]
fn late_success_of_an_accepted_failure_does_not_raise_the_threshold() {
    let mut fleet = Fleet::of(6);
    fleet.start(
        "echo",
        pace(|it| (it.max_in_flight, it.max_failures) = (1, Some(amount("1")))),
    );
    let results = vec![kit::result(&fleet.job(0), Outcome::Succeeded)];
    fleet.wait(30_000);
    fleet.finish(&[1], Outcome::Failed);
    assert_eq!(fleet.it().state(), State::Paused);
    fleet.tell("resume");
    fleet.finish(&[2], Outcome::Failed);
    fleet.world.accept(Actor::System, Report { results });
    assert_eq!(fleet.it().state(), State::Running);
    fleet.finish(&[3], Outcome::Failed);
    assert_eq!(
        fleet.states(),
        "succeeded failed:error failed:error failed:error pending pending"
    );
    assert_eq!(fleet.it().state(), State::Paused);
}

#[test]
fn restore_pauses_rollouts_and_never_starts_a_pending_once_target() {
    for (capability, states) in [("pay", "running unknown:restored"), ("echo", "running pending")] {
        let mut fleet = Fleet::of(2);
        fleet.start(capability, pace(|it| it.max_in_flight = 1));
        crate::kit::backup::restore(&mut fleet.world, true);
        assert_eq!(
            (fleet.it().state(), fleet.states().as_str()),
            (State::Paused, states)
        );
        assert_eq!(fleet.it().counts.retriable, 0);
    }
    // The old cluster may also have retried a rollout that had finished at the time of the backup.
    let mut fleet = Fleet::of(1);
    fleet.start("pay", Pace::unlimited());
    fleet.finish(&[0], Outcome::Rejected);
    crate::kit::backup::restore(&mut fleet.world, true);
    let retry = kit::command(&mut fleet.world, "retry");
    fleet.world.accept(operator("restored"), retry);
    fleet.lead();
    assert_eq!(fleet.states(), "unknown:restored");
}

#[test]
fn single_job_overtakes_a_queued_rollout_job_and_a_pause_takes_that_job_back() {
    let mut fleet = Fleet::of(1);
    let register = commands::limited(commands::register(&mut fleet.world, "n0"), [1, 0], [0, 0]);
    let node = fleet.world.node("n0");
    fleet.world.accept(node.clone(), register);
    let submit = |fleet: &mut Fleet, name| {
        let submit = commands::submit(&mut fleet.world, name, "n0", "echo");
        fleet.world.accept(operator("root"), submit);
    };
    submit(&mut fleet, "first");
    fleet.start("pay", Pace::unlimited());
    submit(&mut fleet, "second");
    fleet.tell("pause");
    let epoch = nodes::node(&fleet.world.state, fleet.device(0))
        .unwrap()
        .last_epoch;
    for (name, states) in [("first", "running"), ("second", "pending")] {
        let complete = commands::complete(&mut fleet.world, name, epoch, Outcome::Succeeded);
        fleet.world.accept(node.clone(), complete);
        assert_eq!(fleet.states(), states);
    }
    fleet.tell("resume");
    assert_eq!((fleet.job(0).attempt, fleet.target(0).tries), (1, 1));
}

#[test]
fn access_policy_judges_each_target_with_its_current_attributes() {
    let mut fleet = Fleet::of(3);
    let start = kit::start(&mut fleet.world, "echo", Pace::unlimited());
    fleet.world.accept(operator("root"), start);
    fleet
        .world
        .accept(Actor::System, kit::enlist(&fleet.world, &fleet.it()));
    let before_policy = kit::release(&fleet.world, fleet.it().id);
    let rules = policy::Set {
        text: "rules".to_owned(),
        ..Default::default()
    };
    fleet.world.accept(operator("root"), rules);
    assert!(fleet.world.run(Actor::System, before_policy).reply.is_err());
    let mut release = kit::release(&fleet.world, fleet.it().id);
    release.candidates[1].allowed = false;
    let label = crate::kit::labels::label(fleet.device(2), "site=oslo");
    fleet.world.accept(operator("root"), label);
    fleet.world.accept(Actor::System, release);
    assert_eq!(fleet.states(), "running skipped:denied pending");
}

#[test]
fn revoked_node_does_not_keep_a_rollout_open() {
    let mut fleet = Fleet::of(2);
    fleet.start("echo", pace(|it| it.max_in_flight = 1));
    for name in ["n1", "n0"] {
        let revoke = commands::revoke(&mut fleet.world, name);
        fleet.world.accept(operator("root"), revoke);
    }
    assert_eq!(fleet.states(), "unknown:cancelled skipped:revoked");
    assert_eq!(fleet.it().state(), State::Failed);
}

#[test]
fn anyone_may_stop_a_rollout_but_only_its_owner_or_an_admin_may_continue_it() {
    let mut fleet = Fleet::of(2);
    fleet.world.accept(
        operator("root"),
        commands::add_operator("bob", access::Role::Operator),
    );
    fleet.start("echo", pace(|it| it.max_in_flight = 1));
    for (verb, is_allowed) in [
        ("pause", true),
        ("resume", false),
        ("cancel", true),
        ("retry", false),
    ] {
        let command = kit::command(&mut fleet.world, verb);
        let code = fleet
            .world
            .run(operator("bob"), command)
            .reply
            .err()
            .map(|it| it.code());
        assert_eq!(code.as_deref(), (!is_allowed).then_some("E2005"), "{verb}");
    }
    assert_eq!(fleet.job(0).state(), dispatch::State::Cancelling);
    fleet.finish(&[0], Outcome::Cancelled);
    assert_eq!(fleet.states(), "failed:cancelled skipped:cancelled");
    assert_eq!(fleet.it().state(), State::Cancelled);
}

#[test]
fn rollout_that_selects_more_nodes_than_were_confirmed_starts_none() {
    let mut fleet = Fleet::of(3);
    let mut start = kit::start(&mut fleet.world, "pay", Pace::unlimited());
    start.selection.max_targets = 2;
    fleet.world.accept(operator("root"), start);
    fleet.lead();
    assert_eq!(
        (fleet.it().state(), fleet.it().counts.skipped),
        (State::Cancelled, 3)
    );
    let retry = kit::command(&mut fleet.world, "retry");
    fleet.world.refuse("E2004", operator("root"), retry);
}

#[test]
fn one_operator_cannot_use_up_the_open_rollouts() {
    let mut fleet = Fleet::of(0);
    fleet.world.accept(
        operator("root"),
        commands::add_operator("bob", access::Role::Operator),
    );
    fleet.world.checked = false;
    let mut start_as = |name| {
        let start = kit::command(&mut fleet.world, "start");
        fleet
            .world
            .run(operator(name), start)
            .reply
            .map_err(|it| it.code())
    };
    for _ in 0..limits::OPEN_PER_OPERATOR.rollouts {
        start_as("bob").unwrap();
    }
    assert_eq!(start_as("bob").unwrap_err(), "E2003");
    start_as("root").unwrap();
}

#[test]
fn invalid_pace_is_refused_with_its_cause() {
    let cases = [
        (
            pace(|it| it.waves = vec![amount("10%"), amount("10%")]),
            "cumulative",
        ),
        (pace(|it| it.waves = vec![amount("0")]), "empty"),
        (pace(|it| it.max_failures = Some(amount("101%"))), "above 100%"),
        (pace(|it| it.until_ms = 31 * DAY), "time limit"),
        (pace(|it| it.max_in_flight = 0), "running targets"),
    ];
    for (pace, cause) in cases {
        let message = pace.validate().unwrap_err().message();
        assert!(message.contains(cause), "{message}");
    }
}

#[test]
#[ignore = "hashes 64 MiB"]
fn results_past_the_limit_are_truncated_and_pause_the_rollout() {
    let mut fleet = Fleet::of(0);
    fleet.world.checked = false;
    fleet.grow(132);
    fleet.start("echo", pace(|it| it.max_in_flight = 1));
    while fleet.it().state() == State::Running {
        let at = fleet.it().counts.succeeded as usize;
        let mut result = kit::result(&fleet.job(at), Outcome::Succeeded);
        result.complete.result = Bytes::from(vec![at as u8; palyra_state::limits::PAYLOAD]);
        fleet.world.accept(
            Actor::System,
            Report {
                results: vec![result],
            },
        );
        fleet.lead();
    }
    let it = fleet.it();
    assert_eq!((it.state(), it.counts.succeeded), (State::Paused, 129));
    let last = rollouts::output(&fleet.world.state, it.id, fleet.target(128).output.unwrap()).unwrap();
    assert_eq!((last.bytes.len(), last.size), (limits::RESULT_START, 512 << 10));
}
