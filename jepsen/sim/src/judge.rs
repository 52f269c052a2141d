//! Runs the shared checkers of `palyra_jepsen_check`, which also check real-process runs, on a simulated history.
//!
//! Checks that need the simulator's full view are in `history`, `ledger`, `oracle` and `revocation`. Times are compared
//! only if the clocks were correct, because the cluster's time is the leader's clock.

use palyra_jepsen_check::context::{Context, Facts, RegisterRows};
use palyra_jepsen_check::evidence::{Setting, Window};
use palyra_jepsen_check::resolve::Canonical;
use palyra_jepsen_check::revocation::Bounds;
use palyra_jepsen_check::{
    Check, History, Outcome, dispatch, journal, lease, membership, pairing, registry, revocation as revoked,
    watch,
};
use palyra_state::journal::Row;

use crate::cluster::Cluster;
use crate::load::{Load, Workload};
use crate::revocation;
use crate::world::EPOCH_MS;

/// How long after the faults the cluster may take to notice expired deadlines.
const RECOVER_MS: u64 = 8_000;
/// The checks that compare the lease holders' clocks with the cluster's clock.
const BY_CLOCKS: [&str; 2] = ["lease.exclusive", "lease.not-early"];
/// Checks that are skipped, because they need isolated replicas or sessions, which this history does not record.
/// `replica.freshness` and `revocation.streams-close` cover the same properties.
const WITHOUT_MATTER: [&str; 2] = ["revocation.fail-closed", "revocation.streams-end"];
/// Operations that write a journal row under their own request id, in addition to the default ones.
const JOURNALED: [&str; 7] = ["submit", "cancel", "mint", "close", "redeem", "approve", "reject"];

/// The times at which the run's phases ended, in nanoseconds.
pub(crate) struct Times {
    /// When the faults ended.
    pub(crate) calm: u64,
    /// When all replicas were serving again and had applied the same index.
    pub(crate) settled: u64,
}

impl Load {
    /// Whether any of this load's checks needs the journal rows.
    pub(crate) fn needs_rows(&self) -> bool {
        self.replaced || self.nodes + self.doors + self.workers + self.watchers() + self.readers > 0
    }

    /// Returns the total number of watchers: those that move between replicas and those that stay at one.
    pub(crate) fn watchers(&self) -> usize {
        self.roaming + self.settled
    }
}

/// Runs the checkers of the active workloads and returns the violations. `rows` is the verified journal, which resolves
/// unknown outcomes.
pub(crate) fn check(cluster: &Cluster, times: &Times, rows: &[Row]) -> Vec<String> {
    let tape = cluster.tape.borrow();
    let history = tape.history();
    if let Some(broken) = history.problems().first() {
        return vec![format!("sim.history: it breaks its own rules: {broken}")];
    }
    let exact = !cluster.world.clocks_were_wrong();
    let mut checks = verdict(cluster, history, times, &context(cluster, rows), exact);
    checks.retain(|check| {
        let name = check.name.as_str();
        (exact || !BY_CLOCKS.contains(&name)) && !WITHOUT_MATTER.contains(&name)
    });
    violations(cluster, &checks)
}

/// Returns the first violation of each check.
pub(crate) fn violations(cluster: &Cluster, checks: &[Check]) -> Vec<String> {
    // Count the checks that reached a result, because a range of seeds does not pass if a check is unknown in all.
    for check in checks {
        if !matches!(check.outcome, Outcome::Unknown { .. }) {
            cluster.world.reach(&check.name);
        }
    }
    checks.iter().filter_map(told).collect()
}

fn verdict(
    cluster: &Cluster,
    history: &History,
    times: &Times,
    context: &Context,
    exact: bool,
) -> Vec<Check> {
    let load = cluster.load;
    let setting = setting(times.calm, RECOVER_MS, exact);
    let mut checks = registry::check(history, context);
    if load.workers > 0 {
        checks.extend(lease::check(history, &setting));
    }
    if load.probes > 0 {
        let bounds = Bounds {
            revoked_ms: revocation::bound_ms(cluster),
            ..Bounds::default()
        };
        checks.extend(revoked::check(history, &setting, &bounds));
    }
    if load.nodes + load.doors > 0 {
        checks.extend(dispatch::check(history));
    }
    if load.doors > 0 {
        // Pairing must succeed once all replicas are serving again.
        checks.extend(pairing::check(history, &self::setting(times.settled, 0, exact)));
    }
    if load.replaced {
        checks.extend(membership::check(history, context));
    }
    if load.needs_rows() {
        match journal::Book::read(history) {
            Ok(book) => {
                checks.extend(journal::judge(history, context, &book));
                if load.watchers() > 0 {
                    checks.extend(watch::judge(history, context, &book));
                }
            }
            Err(why) => checks.push(Check::unknown("journal.history", why)),
        }
    }
    checks
}

/// Builds a setting with a single fault window, from the start until `to`.
fn setting(to: u64, recover_ms: u64, exact: bool) -> Setting {
    Setting {
        faults: vec![Window {
            from: 0,
            to,
            name: "faults".to_owned(),
            isolated: Vec::new(),
        }],
        recover_ms,
        epoch_ms: exact.then_some(EPOCH_MS),
        end: 0,
    }
}

fn context(cluster: &Cluster, rows: &[Row]) -> Context {
    let mut canonical = Canonical {
        whole: true,
        ..Canonical::default()
    };
    for row in rows {
        let request = row.request_id.to_string();
        canonical.revs.entry(request).or_insert(row.index);
    }
    let facts = Facts {
        journaled: JOURNALED.map(str::to_owned).to_vec(),
        settled: true,
        replicas: cluster.members().iter().map(|id| format!("r{id}")).collect(),
        registers: Some(RegisterRows {
            action: "node.registered".to_owned(),
            version: "generation".to_owned(),
        }),
        ..Facts::default()
    };
    Context {
        facts,
        canonical: Some(canonical),
        ..Context::default()
    }
}

/// Formats a check's first violation. An unreadable history is a simulator bug and is reported too.
fn told(check: &Check) -> Option<String> {
    match &check.outcome {
        Outcome::Invalid { violations } => {
            let first = violations.first()?;
            let at = first.time / 1_000_000;
            Some(format!("{}: {} ({at} ms)", check.name, first.what))
        }
        Outcome::Unknown { why } if check.name.ends_with(".history") => {
            Some(format!("{}: the checker cannot read it: {why}", check.name))
        }
        // An unknown result is not reported for a single seed, only if it occurs in every seed.
        Outcome::Valid | Outcome::Unknown { .. } => None,
    }
}

/// Returns the names of the checks that a workload must pass.
pub(crate) fn names(workload: Workload) -> Vec<&'static str> {
    let load = match workload {
        // Each of these client kinds appears in at least some seeds of the mixed workload.
        Workload::Mix => Load {
            nodes: 1,
            doors: 1,
            probes: 1,
            workers: 1,
            roaming: 1,
            ..Load::default()
        },
        Workload::Schedule => return palyra_jepsen_check::schedule::CHECKS.to_vec(),
        Workload::Archive => return crate::archive::CHECKS.to_vec(),
        Workload::Spare => return crate::spares::CHECKS.to_vec(),
        Workload::Replacement => return crate::replacement::CHECKS.to_vec(),
        Workload::Key => return crate::keys::CHECKS.to_vec(),
        Workload::Notify => return crate::notify::CHECKS.to_vec(),
        Workload::Deployment => return crate::deployments::CHECKS.to_vec(),
        Workload::Task => return crate::tasks::CHECKS.to_vec(),
        Workload::Rollout => return palyra_jepsen_check::rollout::CHECKS.to_vec(),
        other => other.draw(),
    };
    let parts: [(bool, &[&str]); 8] = [
        (true, REGISTRY),
        (load.workers > 0, LEASE),
        (load.probes > 0, REVOCATION),
        (load.nodes + load.doors > 0, DISPATCH),
        (load.doors > 0, PAIRING),
        (load.replaced, MEMBERSHIP),
        (load.needs_rows(), JOURNAL),
        (load.watchers() > 0, WATCH),
    ];
    let there = parts.into_iter().filter(|(there, _)| *there);
    there.flat_map(|(_, names)| names.iter().copied()).collect()
}

const REGISTRY: &[&str] = &[
    "registry.linearizable",
    "registry.claimed-order",
    "registry.revs-follow-time",
    "registry.values-written",
];
const LEASE: &[&str] = &[
    "lease.tokens-rise",
    "lease.fenced-resource",
    "lease.fenced-control",
    "lease.exclusive",
    "lease.not-early",
    "lease.grantable-again",
    "lease.one-result",
    "lease.runs-end",
];
const REVOCATION: &[&str] = &[
    "revocation.answer-true",
    "revocation.bounded",
    "revocation.monotone",
];
const DISPATCH: &[&str] = &[
    "dispatch.all-end",
    "dispatch.delivered-once",
    "dispatch.attempts-follow",
    "dispatch.one-completion",
    "dispatch.effects",
    "dispatch.one-job-per-key",
    "dispatch.cancelled-stays",
];
const PAIRING: &[&str] = &[
    "pairing.one-winner",
    "pairing.same-answer",
    "pairing.in-time",
    "pairing.one-certificate",
    "pairing.live",
];
const MEMBERSHIP: &[&str] = &[
    "membership.one-config",
    "membership.chain",
    "membership.ids-once",
    "membership.settles",
];
const JOURNAL: &[&str] = &[
    "journal.gapless",
    "journal.chain",
    "journal.one-history",
    "journal.heads",
    "journal.mutations",
    "journal.state",
    "journal.converged",
];
const WATCH: &[&str] = &[
    "watch.ordered",
    "watch.committed",
    "watch.gapless",
    "watch.bookmarks",
    "watch.reaches-end",
];
