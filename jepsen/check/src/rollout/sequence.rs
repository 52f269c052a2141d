//! The checks that follow the journal's order of events: `rollout.missing` and `rollout.order`.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::Rollout;
use super::{End, MISSING, ORDER};
use crate::Check;
use crate::evidence::{Row, Rows, violation};

/// How long after its outcome a node's loss certainly keeps its place, in milliseconds. The product allows a minute.
const WATCHED_MS: u64 = 30_000;

pub(super) fn missing(all: &[Rollout<'_>], journal: &Rows) -> Check {
    let mut found = Vec::new();
    let mut losses = 0;
    for rollout in all {
        let mut offline = BTreeSet::new();
        let mut missing = BTreeSet::new();
        let mut ended = BTreeMap::<&str, u64>::new();
        for row in &journal.rows {
            let node = row.subject.as_str();
            let is_own = row.detail("name") == rollout.name;
            match row.action.as_str() {
                "node.attached" => _ = (offline.remove(node), missing.remove(node)),
                "node.detached" => {
                    offline.insert(node);
                    missing.extend(
                        ended
                            .get(node)
                            .is_some_and(|at| row.at_ms < at + WATCHED_MS)
                            .then_some(node),
                    );
                }
                "rollout.resumed" if is_own => missing.clear(),
                // A finished rollout does not follow its nodes.
                "rollout.finished" if is_own => (missing, ended) = Default::default(),
                "rollout.retried" if is_own => ended.clear(),
                "rollout.targets" if is_own && row.detail("state") == "running" => {
                    let is_full = |(site, limit): &(Option<&str>, usize)| {
                        devices(row).any(|device| rollout.is_at(*site, device))
                            && missing
                                .iter()
                                .filter(|device| rollout.is_at(*site, device))
                                .count()
                                >= *limit
                    };
                    if rollout.limits().into_iter().any(|limit| is_full(&limit)) {
                        let what = format!(
                            "{} started a target at {} while {missing:?} were missing",
                            rollout.name, row.index
                        );
                        found.push(violation(what, &[&rollout.start]));
                    }
                }
                "rollout.targets"
                    if is_own && row.detail("state") != "skipped" && row.detail("reason") != "rejected" =>
                {
                    // A silent node has been missing since its job, and a resume may have come in between.
                    for device in devices(row).filter(|_| row.detail("reason") != "silent") {
                        ended.insert(device, row.at_ms);
                        missing.extend(offline.contains(device).then_some(device));
                    }
                }
                _ => {}
            }
            losses = losses.max(missing.len());
        }
    }
    Check::of(MISSING, found).fact("most_nodes_missing", losses)
}

fn devices(row: &Row) -> impl Iterator<Item = &str> {
    row.detail("devices").split(' ')
}

pub(super) fn order(all: &[Rollout<'_>], journal: &Rows) -> Check {
    let started = journal.of_action("rollout.started");
    let ordered = Vec::from_iter(
        started.filter_map(|row| all.iter().find(|rollout| rollout.name == row.detail("name"))),
    );
    let mut found = Vec::new();
    let mut pairs = 0;
    for (at, newer) in ordered.iter().enumerate() {
        let older = ordered[..at]
            .iter()
            .filter(|rollout| rollout.spec.capability == newer.spec.capability);
        for (older, device) in
            older.flat_map(|rollout| rollout.spec.sites.keys().map(move |device| (rollout, device)))
        {
            let Some(first) = newer
                .jobs_on(device)
                .into_iter()
                // A rejected job has changed nothing.
                .filter(|job| job.outcome() != Some(End::Rejected))
                .map(|job| job.began())
                .min_by_key(|op| op.invoke.time)
            else {
                continue;
            };
            // The cluster has given up an abandoned job, which may still have been on its way.
            for job in older.jobs_on(device).into_iter().filter(|job| !job.is_abandoned) {
                pairs += 1;
                if job.until() > first.invoke.time {
                    let what = format!(
                        "{device} ran {} after it had begun the newer {}",
                        older.name, newer.name
                    );
                    found.push(violation(what, &[first, job.began()]));
                }
            }
        }
    }
    Check::of(ORDER, found).fact("pairs_of_jobs_on_one_node", pairs)
}
