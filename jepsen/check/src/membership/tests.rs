//! Tests of the `membership` checker: a valid history passes, and each corruption fails the matching check.
#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use super::*;
use crate::context::Facts;
use crate::history::{Event, Kind};
use crate::journal::tests::{Teller, chain, request};
use crate::verdict::Outcome;

fn row(index: u64, number: u64, action: &str, subject: &str, detail: Value) -> Value {
    json!({
        "index": index, "ordinal": 0, "at_ms": 1_000 + index, "actor": "operator/x", "action": action,
        "subject": subject, "request": request(number), "detail": detail,
    })
}

fn status(index: u64, number: u64, id: &str, from: &str, to: &str) -> Value {
    row(
        index,
        number,
        "cluster.replica_status",
        id,
        json!({"from": from, "to": to}),
    )
}

/// Returns journal rows in which r1 starts alone, r2 joins (voter at index 8), r3 joins, and r1 is removed at index 20.
fn rows() -> Vec<Value> {
    let allocated = "cluster.replica_allocated";
    let admitted = "cluster.replica_admitted";
    vec![
        row(1, 1, "cluster.genesis", "01J", json!({})),
        row(4, 2, allocated, "2", json!({})),
        row(5, 3, admitted, "2", json!({})),
        status(6, 4, "2", "joining", "learner"),
        status(8, 5, "2", "learner", "voter"),
        row(10, 6, allocated, "3", json!({})),
        row(11, 7, admitted, "3", json!({})),
        status(14, 8, "3", "joining", "voter"),
        row(20, 9, "cluster.replica_removed", "1", json!({})),
    ]
}

fn members(told: &mut Teller, node: &str, rev: u64, members: Value) {
    told.answered("members", node, json!({}), json!({"members": members}), rev);
}

fn story(mut rows: Vec<Value>) -> History {
    chain(&mut rows);
    let mut told = Teller::default();
    members(&mut told, "r1", 2, json!([[1, "voter"]]));
    members(&mut told, "r1", 7, json!([[1, "voter"], [2, "learner"]]));
    members(&mut told, "r2", 7, json!([[1, "voter"], [2, "learner"]]));
    members(
        &mut told,
        "r2",
        12,
        json!([[1, "voter"], [2, "voter"], [3, "joining"]]),
    );
    told.time += 10;
    told.told.fault(told.time, "removed", json!({"replica": "r1"}));
    // A replica that has not learned of its removal may report its old membership.
    members(
        &mut told,
        "r1",
        16,
        json!([[1, "voter"], [2, "voter"], [3, "voter"]]),
    );
    told.write("r1", 50, Kind::Fail, None);
    told.write("r2", 51, Kind::Ok, Some(22));
    told.time += 10;
    told.told.fault(told.time, "healed", json!({}));
    for node in ["r2", "r3"] {
        members(&mut told, node, 20, json!([[2, "voter"], [3, "voter"]]));
        told.answered(
            "rows",
            node,
            json!({"after": null}),
            json!({"after": null, "rows": rows, "end": true}),
            23,
        );
    }
    told.told.history().clone()
}

fn context() -> Context {
    Context {
        facts: Facts {
            replicas: vec!["r2".into(), "r3".into()],
            ..Facts::default()
        },
        ..Context::default()
    }
}

fn outcome(history: &History, name: &str) -> Outcome {
    let checks = check(history, &context());
    let found = checks.into_iter().find(|check| check.name == name);
    found.unwrap_or_else(|| panic!("no check {name}")).outcome
}

fn is_invalid(history: &History, name: &str) {
    let outcome = outcome(history, name);
    assert!(matches!(outcome, Outcome::Invalid { .. }), "{name}: {outcome:?}");
}

/// Returns the `nth` response to `members`.
fn answer(history: &mut History, nth: usize) -> &mut Event {
    let mut answers = history
        .events
        .iter_mut()
        .filter(|event| event.f == "members" && event.kind == Kind::Ok);
    answers.nth(nth).unwrap()
}

#[test]
fn valid_membership_history_passes_all_checks() {
    for check in check(&story(rows()), &context()) {
        assert!(check.holds(), "{check:?}");
    }
}

#[test]
fn checker_detects_different_member_lists_at_the_same_log_index() {
    let mut history = story(rows());
    answer(&mut history, 2).value["members"] = json!([[1, "voter"], [2, "voter"]]);
    is_invalid(&history, "membership.one-config");
    is_invalid(&history, "membership.chain");
}

#[test]
fn checker_detects_a_member_that_the_journal_never_added() {
    let mut history = story(rows());
    answer(&mut history, 3).value["members"] =
        json!([[1, "voter"], [2, "voter"], [3, "joining"], [4, "voter"]]);
    is_invalid(&history, "membership.chain");
}

#[test]
fn checker_detects_a_membership_change_seen_before_its_journal_row() {
    let mut history = story(rows());
    answer(&mut history, 1).rev = Some(5);
    is_invalid(&history, "membership.chain");
}

#[test]
fn checker_detects_a_removed_replica_that_is_a_member_again() {
    let mut history = story(rows());
    answer(&mut history, 5).value["members"] = json!([[1, "learner"], [2, "voter"], [3, "voter"]]);
    is_invalid(&history, "membership.ids-once");
    is_invalid(&history, "membership.settles");
}

#[test]
fn checker_detects_a_write_acknowledged_by_a_removed_replica() {
    let mut history = story(rows());
    let late = history
        .events
        .iter_mut()
        .filter(|event| event.f == "write" && event.node.as_deref() == Some("r1"));
    late.last().unwrap().kind = Kind::Ok;
    is_invalid(&history, "membership.removed-silent");
}

#[test]
fn checker_detects_a_member_that_is_not_a_voter_at_the_end() {
    let mut history = story(rows());
    answer(&mut history, 6).value["members"] = json!([[2, "voter"], [3, "learner"]]);
    is_invalid(&history, "membership.settles");
    is_invalid(&history, "membership.one-config");
}

#[test]
fn membership_verdict_is_unknown_if_reads_are_missing() {
    let mut history = story(rows());
    history.events.retain(|event| event.f != "rows");
    assert!(matches!(
        outcome(&history, "membership.chain"),
        Outcome::Unknown { .. }
    ));
    history.events.retain(|event| event.f != "members");
    for name in ["membership.one-config", "membership.settles"] {
        assert!(
            matches!(outcome(&history, name), Outcome::Unknown { .. }),
            "{name}"
        );
    }
}

#[test]
fn membership_verdict_is_unknown_if_journal_rows_are_malformed() {
    let mut wrong = rows();
    wrong[3]["detail"] = json!({});
    assert!(matches!(
        outcome(&story(wrong), "membership.chain"),
        Outcome::Unknown { .. }
    ));
    let mut wrong = rows();
    wrong[1]["subject"] = json!("nobody");
    assert!(matches!(
        outcome(&story(wrong), "membership.chain"),
        Outcome::Unknown { .. }
    ));
}

#[test]
fn checker_detects_a_vote_that_is_taken_before_its_successor_has_one() {
    let mut context = context();
    context.facts.bounds.insert(VOTERS_KEPT.to_owned(), 2.0);
    let checks = check(&story(rows()), &context);
    assert!(checks.iter().all(Check::holds), "{checks:?}");

    let mut rows = rows();
    rows.insert(7, status(13, 10, "1", "voter", "learner"));
    let checks = check(&story(rows), &context);
    assert!(crate::sketch::violated(&checks).contains(&"membership.voters-kept"));
}

#[test]
fn final_members_must_have_exactly_the_expected_learners() {
    for (status, learners, holds) in [
        ("learner", vec!["r4"], true),
        ("learner", vec![], false),
        ("learner", vec!["r5"], false),
        ("joining", vec!["r4"], false),
        ("voter", vec!["r4"], false),
    ] {
        let mut history = story(rows());
        for nth in [5, 6] {
            answer(&mut history, nth).value["members"] = json!([[2, "voter"], [3, "voter"], [4, status]]);
        }
        let mut context = context();
        context.facts.learners = learners.into_iter().map(str::to_owned).collect();
        let check = settles(&history, &context, &told(&history).unwrap());
        assert_eq!(check.holds(), holds, "{check:?}");
    }
}
