//! Tests that every journal action has a visibility rule, and that readers see only the rows permitted to them.

use std::collections::BTreeMap;

use super::*;

fn row(action: &str, actor: &str, subject: &str, detail: &[(&str, &str)]) -> Row {
    let detail = detail
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    Row {
        index: 7,
        ordinal: 1,
        at_ms: 9,
        actor: actor.to_owned(),
        action: action.to_owned(),
        subject: subject.to_owned(),
        request_id: Id::from_bytes([7; 16]),
        detail: detail.collect::<BTreeMap<_, _>>(),
        prev_hash: Digest::of(b"before"),
        hash: Digest::of(b"this"),
    }
}

/// The string literals of the form `domain.action` in this crate, other than names of commands and capabilities.
fn written() -> Vec<String> {
    fn collect(folder: &std::path::Path, found: &mut Vec<String>) {
        #[allow(clippy::disallowed_methods)]
        let entries = std::fs::read_dir(folder).unwrap();
        for entry in entries {
            let path = entry.unwrap().path();
            if path.is_dir() {
                collect(&path, found);
            } else if !path.ends_with("commands.rs") && !path.ends_with("tests.rs") {
                #[allow(clippy::disallowed_methods)]
                let text = std::fs::read_to_string(&path).unwrap();
                let text = text.split("#[cfg(test)]").next().unwrap_or_default();
                found.extend(
                    text.split('"')
                        .filter(|piece| is_action(piece))
                        .map(str::to_owned),
                );
            }
        }
    }
    fn is_action(piece: &str) -> bool {
        // Search every domain that has a command or a row, so that a new domain cannot be missed.
        let names = crate::Command::ALL
            .iter()
            .copied()
            .chain(AUDIENCES.iter().map(|known| known.action));
        let mut domains = names.filter_map(|name| name.split('.').next());
        let word = |text: &str| {
            text.chars()
                .all(|symbol| symbol.is_ascii_lowercase() || symbol == '_')
        };
        piece.split_once('.').is_some_and(|(domain, rest)| {
            domains.any(|known| known == domain) && !rest.is_empty() && word(rest)
        })
    }
    let mut found = Vec::new();
    collect(&std::path::Path::new(".").join("src"), &mut found);
    found.retain(|piece| !crate::Command::ALL.contains(&piece.as_str()) && piece != crate::bundles::INSTALL);
    // An event for receivers, and not a row.
    found.retain(|piece| piece != "receiver.suspended");
    found.sort();
    found.dedup();
    found
}

#[test]
fn every_journal_action_has_exactly_one_visibility_rule() {
    let names: Vec<&str> = AUDIENCES.iter().map(|known| known.action).collect();
    assert!(names.windows(2).all(|pair| pair[0] < pair[1]), "{names:?}");
    let written = written();
    assert!(written.len() > 30, "{written:?}");
    for action in written {
        assert!(
            audience(&action).is_some(),
            "{action} is written to the journal: say in journal/audience.rs who sees it"
        );
    }
}

#[test]
fn node_sees_only_its_own_journal_rows() {
    let (own, other) = (Id::from_bytes([1; 16]), Id::from_bytes([2; 16]));
    let device = own.to_string();
    let finished = row(
        "dispatch.finished",
        "operator/anna",
        "job",
        &[("device", &device), ("reason", "late"), ("replica", "3")],
    );
    let seen = for_node(&finished, own).unwrap();
    assert_eq!(
        (seen.actor.as_str(), seen.request_id),
        ("operator", Id::ZERO),
        "not who asked, and not under which request"
    );
    assert_eq!((seen.detail("reason"), seen.detail("replica")), ("late", ""));
    assert_eq!(seen.hash, Digest::ZERO, "it would not match");
    assert_eq!(for_node(&finished, other), None);
    let attached = row(
        "node.attached",
        &format!("node/{own}"),
        &device,
        &[("epoch", "7")],
    );
    assert_eq!(
        for_node(&attached, own).unwrap().actor,
        format!("node/{own}"),
        "what it did itself it may know"
    );
    assert_eq!(for_node(&attached, other), None);
}

#[test]
fn nodes_see_cluster_journal_rows_without_peer_addresses() {
    let moved = row(
        "cluster.replica_moved",
        "operator/anna",
        "2",
        &[("node", "a:7441"), ("peer", "a:7444")],
    );
    let seen = for_node(&moved, Id::from_bytes([1; 16])).unwrap();
    assert_eq!((seen.detail("node"), seen.detail("peer")), ("a:7441", ""));
}

#[test]
fn details_of_an_unknown_journal_action_are_hidden_from_nodes_and_viewers() {
    let odd = row("odd.thing", "system", "x", &[("device", "y"), ("source", "z")]);
    assert_eq!(concerns(&odd), Concerns::Nobody);
    assert_eq!(for_node(&odd, Id::from_bytes([1; 16])), None);
    assert!(for_viewer(&odd).detail.is_empty());
}

#[test]
fn viewer_does_not_see_anonymous_caller_addresses() {
    let attempt = row(
        "pairing.attempt",
        "anonymous/192.0.2.7",
        "code",
        &[("source", "192.0.2.7"), ("number", "C4")],
    );
    let seen = for_viewer(&attempt);
    assert_eq!(
        (seen.actor.as_str(), seen.detail("source"), seen.detail("number")),
        ("anonymous", "", "C4")
    );
    assert_eq!(seen.hash, Digest::ZERO);
    let plain = row("node.registered", "node/x", "x", &[("generation", "1")]);
    assert_eq!(for_viewer(&plain), plain, "whole, with its hash");
}
