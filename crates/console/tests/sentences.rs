//! Tests that journal rows read as sentences with names.

use std::collections::BTreeSet;

use palyra_proto::journal::v1::{ListRowsResponse, Row};
use palyra_state::journal::audience::AUDIENCES;

use crate::{Api, NOW_MS, plain};

const TABLE: &str = include_str!("../src/sentences.txt");
const ID: &str = "01J00000000000000000ABCDEF";
const DEVICE: &str = "01J00000000000000000DEVJCE";

/// Builds a row about [`ID`]. `details` is a list of `name=value`, separated by commas.
fn row(actor: &str, action: &str, details: &str) -> Row {
    let pairs = details.split(',').filter_map(|pair| pair.split_once('='));
    Row {
        at_ms: NOW_MS,
        actor: actor.to_owned(),
        action: action.to_owned(),
        subject: ID.to_owned(),
        detail: pairs
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect(),
        ..Row::default()
    }
}

/// Returns the HTML of each row's sentence on the journal page. `stored` has the names of objects that still exist.
fn sentences(rows: Vec<Row>, stored: &[(&str, &str)]) -> Vec<String> {
    let response = ListRowsResponse {
        rows,
        titles: stored
            .iter()
            .map(|(id, name)| ((*id).to_owned(), (*name).to_owned()))
            .collect(),
        ..ListRowsResponse::default()
    };
    let page = Api::default()
        .with("JournalService/ListRows", &response)
        .open("journal", "");
    let rows = page["s-list"].split("<tr data-key").skip(1);
    rows.map(|row| row.split("</td>").nth(1).unwrap().to_owned())
        .collect()
}

#[test]
fn every_journal_action_has_a_sentence() {
    let known = BTreeSet::from_iter(AUDIENCES.iter().map(|audience| audience.action));
    let lines = TABLE
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let heads = Vec::from_iter(lines.map(|line| line.split(' ').next().unwrap()));
    let missing = Vec::from_iter(known.iter().filter(|action| !heads.contains(action)));
    assert!(
        missing.is_empty(),
        "add {missing:?} to crates/console/src/sentences.txt"
    );
    for head in heads {
        let (action, condition) = head.split_once('?').unwrap_or((head, ""));
        assert!(known.contains(action), "{action} is not an action");
        let details = if condition.contains('=') {
            condition.to_owned()
        } else {
            format!("{condition}=x")
        };
        let details = format!("device={DEVICE},run={ID},to=x,{details}");
        let stored = [(ID, "patch-night"), (DEVICE, "till-1")];
        let text = plain(&sentences(vec![row("operator/anna", action, &details)], &stored)[0]);
        assert!(
            text.contains(' ') && !text.contains(['{', '}', '[', ']']) && !text.contains(action),
            "{text}"
        );
    }
}

#[test]
fn sentence_names_the_operator_and_links_to_the_object() {
    let rows = vec![
        row(
            "operator/anna",
            "rollout.paused",
            "reason=paused by anna: disk_a is <full>",
        ),
        row(&format!("node/{DEVICE}"), "rollout.paused", ""),
        row("system", "rollout.released", "started=1024"),
        row("system", "rollout.finished", "state=failed"),
        row("system", "future.happened", ""),
    ];
    let shown = sentences(rows, &[(ID, "patch-night")]);
    assert_eq!(
        Vec::from_iter(shown.iter().map(|html| plain(html))),
        [
            "anna paused the rollout patch-night · disk_a is &#60;full&#62;",
            "The cluster paused the rollout patch-night",
            "The rollout patch-night started 1,024 jobs",
            "The rollout patch-night failed",
            "future.happened patch-night",
        ]
    );
    assert!(shown[0].contains(&format!("href=\"/rollouts/{ID}\"")));
    assert!(shown[3].contains("state bad"));
}

#[test]
fn removed_object_keeps_the_name_from_a_row_and_has_no_link() {
    let rows = vec![
        row("operator/anna", "identity.device_purged", "name=till-1"),
        row("system", "node.offline", "reason=heartbeat_timeout"),
    ];
    let shown = sentences(rows, &[]);
    assert_eq!(plain(&shown[0]), "anna purged the device till-1");
    assert_eq!(plain(&shown[1]), "till-1 went offline · heartbeat timeout");
    assert!(!shown.concat().contains("href"));
}

#[test]
fn sentence_is_complete_without_the_details_that_viewers_do_not_see() {
    let whole = row(
        "system",
        "pairing.enrolled",
        "device_name=till-1,enrolment_key=shops,source=10.1.2.3",
    );
    let mut redacted = whole.clone();
    redacted.detail.remove("source");
    let shown = sentences(vec![whole, redacted], &[]);
    assert_eq!(
        plain(&shown[0]),
        "till-1 enrolled with the key shops from 10.1.2.3"
    );
    assert_eq!(plain(&shown[1]), "till-1 enrolled with the key shops");
}

#[test]
fn overview_folds_a_series_of_like_rows() {
    let mut rows = vec![row("system", "pairing.enrolled", "device_name=till-1"); 40];
    rows.push(row("operator/anna", "egress.policy_set", ""));
    let response = ListRowsResponse {
        rows,
        ..ListRowsResponse::default()
    };
    let page = Api::default()
        .with("JournalService/ListRows", &response)
        .open("", "");
    let text = plain(&page["s-recent-changes"]);
    assert!(text.contains("till-1 enrolled and 39 more like it"), "{text}");
    assert!(text.contains("anna changed the egress rules"), "{text}");
}
