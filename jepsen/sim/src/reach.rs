//! Coverage counters: every injected fault and every rare code path is counted by name in [`Reached`].
//!
//! A simulation that exercises nothing would also pass. So each seed reports its counts, and a long range of seeds does
//! not pass unless it reached every name in [`NEEDED`].

use std::collections::BTreeMap;

use crate::load::Workload;

/// A range of at least this many seeds must reach every name in [`NEEDED`].
pub(crate) const MANY_SEEDS: u64 = 100;

/// The faults and fault-handling paths that a range of seeds must reach.
pub(crate) const NEEDED: &[&str] = &[
    // Faults that took effect, not merely those that were planned.
    "kill",
    "power",
    "power-all",
    "crash-at-log.write",
    "crash-at-log.sync",
    "crash-at-log.synced",
    "crash-at-apply.write",
    "crash-at-apply.answer",
    "power-lost-entries",
    "power-lost-state",
    "died-in-change",
    "disk-failed",
    "disk-stalled",
    "disk-ruined",
    "space-came-back",
    "link-cut",
    "link-held-message",
    "leader-isolated",
    "swizzled",
    "message-lost",
    "message-repeated",
    "append-repeated",
    "answer-lost",
    "clock-skewed",
    "clock-drifted",
    "point-struck",
    "handed-over",
    // Code paths in Raft and in the replica.
    "leader-changed",
    "snapshot-installed",
    "log-purged",
    "log-truncated",
    "replica-joined",
    "replica-removed",
    // Code paths that the clients of every workload reach.
    "outcome-unknown",
    "answered-on-retry",
    "command-refused",
    "read-failed",
];

/// Returns the additional paths that a workload must reach.
fn by_load(workload: Workload) -> &'static [&'static [&'static str]] {
    match workload {
        Workload::Registry | Workload::Failover | Workload::Key => &[],
        Workload::Membership => &[&["change-cut-short"]],
        Workload::Pairing => &[PAIRING],
        Workload::Revocation => &[PAIRING, REVOCATION],
        Workload::Lease => &[LEASES],
        Workload::Dispatch => &[DISPATCHES],
        Workload::Journal => &[PAIRING, DISPATCHES, WATCH],
        Workload::Schedule => &[&["slot-fired", "slot-queued", "slot-skipped", "firing-repeated"]],
        Workload::Task => &[TASKS],
        Workload::Notify => &[&["webhook-repeated-to-flaky", "webhook-replaced"]],
        Workload::Rollout => &[ROLLOUTS],
        Workload::Deployment => &[DEPLOYMENTS],
        Workload::Archive => &[ARCHIVE],
        Workload::Spare => &[SPARES],
        Workload::Replacement => &[&["replacement-after-last-copy", "replacement-without-last-copy"]],
        Workload::Watch => &[WATCH],
        Workload::Mix => &[PAIRING, REVOCATION, LEASES, DISPATCHES, WATCH],
    }
}

const TASKS: &[&str] = &[
    "task-succeeded",
    "task-answer-incomplete",
    "task-taken-over-in-job",
    "task-over-budget",
    "routine-remembered",
    "memory-write-repeated",
    "model-call-lost",
];
const ROLLOUTS: &[&str] = &[
    "leader-changed",
    "line-held",
    "rollout-pause",
    "rollout-resume",
    "rollout-retry",
    "rollout-cancel",
    "target-failed-check_failed",
    "target-failed-silent",
    "target-skipped-expired",
    "target-skipped-offline",
    "target-unknown-session_lost",
    "target-unknown-timed_out",
];
const DEPLOYMENTS: &[&str] = &[
    "leader-changed",
    "deployment-pause",
    "deployment-resume",
    "deployment-retry",
    "deployment-rollback",
    "deployment-ends-complete",
    "deployment-ends-paused",
    "host-data-restored",
    "host-job-redelivered",
    "host-old-version-fails-too",
    "host-old-version-runs-again",
    "host-power-lost",
    "host-reserve-used-up",
    "host-runner-killed",
    "host-step-pending",
    "host-version-reused",
    "machine-ends-conflict",
    "machine-ends-current",
    "machine-ends-stuck",
    "quiet-disturbed-by-stale-replica",
    "secret-withdrawn",
];
const ARCHIVE: &[&str] = &[
    "ending-replayed",
    "ending-unconfirmed",
    "log-purged",
    "power-all",
    "store-read-failed",
    "store-response-lost",
    "store-write-refused",
];
const SPARES: &[&str] = &[
    "change-cut-short",
    "replacement-leader-died",
    "replacement-spare-died",
    "replacement-voter-returned",
    "vote-moved",
];
const PAIRING: &[&str] = &["code-raced", "approval-raced"];
const REVOCATION: &[&str] = &[
    "revoked-was-refused",
    "revoked-with-dispatches",
    "revoked-was-closed",
    "revocation-complete",
    "revocation-pending",
    "probe-accepted",
    "probe-revoked",
    "probe-stale",
];
const LEASES: &[&str] = &[
    "worker-admitted",
    "worker-paused",
    "lease-offered",
    "worker-died",
    "worker-cleaned-unknown",
    "lease-renewed",
    "lease-over-by-own-clock",
    "lease-ending-finished",
    "lease-ending-expired",
    "run-requeued",
];
const DISPATCHES: &[&str] = &[
    "line-held",
    "session-moved",
    "dispatch-rebound",
    "dispatch-lost",
    "dispatch-timed-out",
    "stale-epoch-refused",
];
const WATCH: &[&str] = &["feed-moved"];

/// A range of at least this many seeds must also reach every name in [`RARE`].
pub(crate) const VERY_MANY_SEEDS: u64 = 1_000;

/// Coverage counters that only a few seeds reach.
pub(crate) const RARE: &[&str] = &[
    "crash-at-snapshot.build",
    "crash-at-snapshot.receive",
    "crash-at-snapshot.flip",
    "crash-at-snapshot.flipped",
    "power-lost-vote",
];

/// Counts by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reached(BTreeMap<String, u64>);

impl Reached {
    /// Increments the counter `name`.
    pub(crate) fn note(&mut self, name: &str) {
        match self.0.get_mut(name) {
            Some(count) => *count += 1,
            None => {
                self.0.insert(name.to_owned(), 1);
            }
        }
    }

    /// Encodes the counts as `name:count,name:count`, for a seed's result line.
    pub(crate) fn encode(&self) -> String {
        let pairs: Vec<String> = self
            .0
            .iter()
            .map(|(name, count)| format!("{name}:{count}"))
            .collect();
        pairs.join(",")
    }

    /// Returns the count for `name`.
    pub(crate) fn count(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    /// Returns all counts.
    pub(crate) fn counts(&self) -> &BTreeMap<String, u64> {
        &self.0
    }

    /// Adds the encoded counts of another seed.
    pub(crate) fn add(&mut self, encoded: &str) {
        for (name, count) in encoded.split(',').filter_map(|pair| pair.split_once(':')) {
            *self.0.entry(name.to_owned()).or_default() += count.parse::<u64>().unwrap_or(0);
        }
    }

    /// Returns the names that a range of `seeds` seeds should have reached but did not.
    pub(crate) fn missing(&self, workload: Workload, seeds: u64) -> Vec<&'static str> {
        // These workloads lack the usual register clients, so they cannot reach all paths in `NEEDED` and `RARE`.
        let has_clients = !matches!(
            workload,
            Workload::Key
                | Workload::Schedule
                | Workload::Task
                | Workload::Rollout
                | Workload::Notify
                | Workload::Deployment
                | Workload::Archive
                | Workload::Spare
                | Workload::Replacement
        );
        let needed = if seeds >= MANY_SEEDS && has_clients {
            NEEDED
        } else {
            &[]
        };
        let load = if seeds >= MANY_SEEDS || workload == Workload::Schedule {
            by_load(workload)
        } else {
            &[]
        };
        let rare = if seeds >= VERY_MANY_SEEDS && has_clients {
            RARE
        } else {
            &[]
        };
        needed
            .iter()
            .chain(load.iter().copied().flatten())
            .chain(rare)
            .copied()
            .filter(|name| !self.0.contains_key(*name))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coverage_report_lists_the_code_paths_that_no_seed_reached() {
        let mut one = Reached::default();
        one.note("kill");
        one.note("kill");
        one.note("power");
        let mut sum = Reached::default();
        sum.add(&one.encode());
        sum.add(&one.encode());
        assert_eq!(sum.encode(), "kill:4,power:2");
        let missing = |workload, seeds| sum.missing(workload, seeds);
        assert!(!missing(Workload::Registry, 100).contains(&"kill"));
        assert_eq!(missing(Workload::Mix, 99).len(), 0, "too few seeds to say");
        assert_eq!(missing(Workload::Registry, 100).len(), NEEDED.len() - 2);
        assert_eq!(
            missing(Workload::Watch, VERY_MANY_SEEDS).len(),
            NEEDED.len() - 2 + WATCH.len() + RARE.len()
        );
    }
}
