//! Conditions that begin and end, such as a failing backup or a lost replica, and when a receiver hears of them.
//!
//! The checks return [`Findings`] about the present state. [`Tracker`] compares them with the memo, which has a row for
//! each reported problem. So a problem is reported once, and its end is reported only after it.

use std::collections::{BTreeMap, BTreeSet};

use palyra_state::notify;

use super::batch::{Batch, QUIET, Report, Window, digest};
use crate::extras::notify::events as names;

/// The number of memo changes of one type in one log entry. Further changes go into the next message.
const CHANGES: usize = 500;

/// The state of one thing.
#[derive(Clone)]
pub(super) enum Finding {
    Problem(Report),
    /// The report is sent if the thing was reported to have a problem.
    Fine(Report),
    /// Neither is certain, so the receiver's knowledge stays as it is.
    Unknown,
}

/// The findings of one check, by a stable key. A reported thing that is missing here is forgotten without a message.
pub(super) type Findings = BTreeMap<String, Finding>;

/// A type of condition.
pub(super) struct Condition {
    /// The events for the beginning and the end, each with the title of a digest after the count.
    events: [(&'static str, &'static str); 2],
    path: &'static str,
}

pub(super) const REPLICAS: Condition = Condition {
    events: [
        (names::REPLICA_LOST, "replicas are lost"),
        (names::REPLICA_BACK, "replicas are back"),
    ],
    path: "/cluster",
};
pub(super) const CLUSTER: Condition = Condition {
    events: [
        (names::CLUSTER_DEGRADED, "faults put the cluster at risk"),
        (names::CLUSTER_REPAIRED, "faults of the cluster are repaired"),
    ],
    path: "/cluster",
};
pub(super) const NODES: Condition = Condition {
    events: [
        (names::NODE_DEGRADED, "nodes are degraded"),
        (names::NODE_REPAIRED, "nodes are repaired"),
    ],
    path: "/nodes",
};
pub(super) const HEALTH: Condition = Condition {
    events: [
        (names::NODE_UNHEALTHY, "checks of nodes are failing"),
        (names::NODE_HEALTHY, "checks of nodes have recovered"),
    ],
    path: "/health",
};
pub(super) const DEPLOYMENTS: Condition = Condition {
    events: [
        (
            names::DEPLOYMENT_FAILING,
            "nodes of deployments are failing or stopped",
        ),
        (names::DEPLOYMENT_RECOVERED, "nodes of deployments work again"),
    ],
    path: "/deployments",
};
pub(super) const SCHEDULES: Condition = Condition {
    events: [
        (names::SCHEDULE_FAILING, "schedules are failing"),
        (names::SCHEDULE_RECOVERED, "schedules have recovered"),
    ],
    path: "/schedules",
};
pub(super) const BACKUPS: Condition = Condition {
    events: [(names::BACKUP_FAILING, ""), (names::BACKUP_RECOVERED, "")],
    path: "/backups",
};
pub(super) const RECEIVERS: Condition = Condition {
    events: [
        (names::RECEIVER_FAILING, "receivers are failing"),
        (names::RECEIVER_RECOVERED, "receivers have recovered"),
    ],
    path: "/notifications",
};
/// A renewed certificate is a new thing with a new key, so this condition has no event for its end.
pub(super) const CERTIFICATES: Condition = Condition {
    events: [(names::CERTIFICATE_EXPIRING, "certificates expire soon"); 2],
    path: "/security",
};
/// An extension is a new expiry with a new key, so this condition has no event for its end either.
pub(super) const OPERATORS: Condition = Condition {
    events: [(names::OPERATOR_EXPIRING, "operators expire soon"); 2],
    path: "/security",
};

impl Condition {
    /// Whether a receiver with these events needs the check. A subscription to a problem includes its end.
    pub(super) fn is_wanted(&self, subscribed: &[String]) -> bool {
        names::wants(subscribed, self.events[1].0)
    }
}

/// The keys of the problems of this type that the memo has.
fn stored_keys(batch: &Batch<'_>, condition: &Condition) -> BTreeSet<String> {
    let prefix = format!("{}/", condition.events[0].0);
    let rows = notify::memo_rows(batch.view, batch.receiver.serial, &prefix);
    rows.into_iter()
        .map(|(key, _)| key[prefix.len()..].to_owned())
        .collect()
}

pub(super) fn is_reported(batch: &Batch<'_>, problem: &str, key: &str) -> bool {
    notify::memo(batch.view, batch.receiver.serial, &format!("{problem}/{key}")).is_some()
}

/// One receiver's knowledge of one type of condition.
#[derive(Default)]
pub(super) struct Tracker {
    /// The keys of the reported problems, read from the memo on first use.
    reported: Option<BTreeSet<String>>,
    /// For unreported beginnings and ends: their number, and when it changed.
    gathered: [(usize, Window); 2],
}

impl Tracker {
    /// The keys of the reported problems.
    pub(super) fn reported(&mut self, batch: &Batch<'_>, condition: &Condition) -> &BTreeSet<String> {
        self.reported.get_or_insert_with(|| stored_keys(batch, condition))
    }

    pub(super) fn step(&mut self, batch: &mut Batch<'_>, condition: &Condition, findings: &Findings) {
        let prefix = format!("{}/", condition.events[0].0);
        let reported = self.reported.get_or_insert_with(|| stored_keys(batch, condition));
        let missing = reported.iter().filter(|key| !findings.contains_key(*key));
        for key in missing.take(CHANGES).cloned().collect::<Vec<_>>() {
            batch.set(format!("{prefix}{key}"), None);
            reported.remove(&key);
        }
        let mut news: [Vec<(&String, &Report)>; 2] = Default::default();
        for (key, finding) in findings {
            match finding {
                Finding::Problem(report) if !reported.contains(key) => news[0].push((key, report)),
                Finding::Fine(report) if reported.contains(key) => news[1].push((key, report)),
                _ => {}
            }
        }
        for (side, mut news) in news.into_iter().enumerate() {
            let ((kind, many), (count, window)) = (condition.events[side], &mut self.gathered[side]);
            if news.is_empty() {
                *window = Window::default();
            } else if news.len() != *count {
                window.add(batch.now);
            }
            *count = news.len();
            if news.is_empty() || !batch.is_ready(kind, *window, QUIET) {
                continue;
            }
            self.gathered[side] = Default::default();
            news.truncate(CHANGES);
            let reports = news.iter().map(|(_, report)| (*report).clone()).collect();
            batch.send(digest(kind, reports, news.len(), (many, condition.path)), |_| {});
            for (key, _) in news {
                batch.set(format!("{prefix}{key}"), (side == 0).then(Vec::new));
                if !reported.remove(key) {
                    reported.insert(key.clone());
                }
            }
        }
    }
}
