//! The [`History`] of each node's failing checks and bundles, with their causes and the last lines of their logs.
//!
//! The entry that stores a node's facts also updates its history, so the cause is in the cluster before the machine can
//! go away. An excerpt of a log has a table of its own. Invariants: a node sends at most [`EXCERPTS_OF_NODE`] excerpts
//! in a row, and then one in each [`EXCERPT_INTERVAL`]; the excerpts take at most [`EXCERPT_BYTES`]; an ended failure
//! and an excerpt are shown only to the team that had the machine when the failure began.

use std::collections::{BTreeMap, BTreeSet};

use palyra_types::facts::{CHECK, EXCERPT_INTERVAL, EXCERPTS_OF_NODE, Health, STATE, may_send_excerpt};
use palyra_types::{Condition, Report, limits::LOG_TAIL};

use crate::extras::Extra;
use crate::ids::Id;
use crate::invariants::Findings;
use crate::nodes::{self, Facts};
use crate::read::Read;
use crate::tables::{BUNDLE_OUTAGES, EXCERPT_TOTALS, EXCERPTS, FACTS, FAILURES, NODES};
use crate::txn::Txn;
use crate::{Feature, check, clock, cluster, limits, teams};

/// How long a failure is kept after its end.
pub const KEPT_FOR: u64 = 90 * limits::DAY;
/// The maximum number of ended failures in one node's history.
pub const ENDED_MAX: usize = 32;
/// The maximum size of all excerpts, in bytes. The oldest give way.
pub const EXCERPT_BYTES: u64 = 64 << 20;
/// The bytes that an excerpt counts besides its text, so that their number has a limit too.
const EXCERPT_COST: u64 = 128;

pub(crate) const EXTRA: Extra = Extra {
    refusals: &[],
    audiences: &[],
    class: |_, _| None,
    unjournaled: &[],
    invariants,
    on_restore: |_, _| {},
    on_time_reset: |txn, fix| {
        txn.change_all(&FAILURES, |history| {
            fix.fields([&mut history.refilled_at]);
            for failure in &mut history.failures {
                fix.fields([&mut failure.began_at, &mut failure.ended_at]);
            }
        });
    },
    on_rollout_end: |_, _| {},
    on_operator_removed: |_, _| {},
};

/// A time in which a check or a bundle had one bad state and cause.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Failure {
    /// The fact that reported it: `check.NAME`, or `state.NAME` for a bundle.
    #[prost(string, tag = "1")]
    pub fact: String,
    /// The state of the check, or the condition of the bundle.
    #[prost(string, tag = "2")]
    pub state: String,
    /// The cause. It has nothing of a service's output.
    #[prost(string, tag = "3")]
    pub cause: String,
    /// When the node reported it.
    #[prost(uint64, tag = "4")]
    pub began_at: u64,
    /// When the node reported something else; 0 while it lasts.
    #[prost(uint64, tag = "5")]
    pub ended_at: u64,
    /// The team that the node had at the beginning.
    #[prost(string, tag = "6")]
    pub team: String,
    /// The serial number of its excerpt, which may have been deleted since; 0 if it has none.
    #[prost(uint64, tag = "7")]
    pub excerpt: u64,
}

/// The failures of one node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct History {
    /// The failures, in the order of their beginnings.
    #[prost(message, repeated, tag = "1")]
    pub failures: Vec<Failure>,
    /// When the node may again send [`EXCERPTS_OF_NODE`] excerpts in a row: the state of a token bucket.
    #[prost(uint64, tag = "2")]
    pub refilled_at: u64,
}

/// The counters of the excerpts.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Totals {
    /// Their size, as [`EXCERPT_BYTES`] counts it.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The serial number of the newest.
    #[prost(uint64, tag = "2")]
    pub last: u64,
}

/// The state and the cause of everything that fails on a node, by its fact.
pub(crate) type Present = BTreeMap<String, (String, String)>;

/// A node's failures that the reader may see at `now`, oldest first.
#[must_use]
pub fn of_node(r: &dyn Read, device_id: Id, now: u64) -> Vec<Failure> {
    let mut failures = FAILURES.get(r, device_id).unwrap_or_default().failures;
    failures.retain_mut(|failure| {
        if r.teams().is_some_and(|own| !own.has(&failure.team)) {
            // The machine's present team sees what still fails, as it does in the machine's health.
            failure.excerpt = 0;
            return failure.ended_at == 0;
        }
        !has_expired(failure, now)
    });
    failures
}

/// The last lines of a failure's log; empty if it has none, or if they were deleted.
#[must_use]
pub fn excerpt(r: &dyn Read, failure: &Failure) -> String {
    EXCERPTS.get(r, failure.excerpt).unwrap_or_default()
}

/// Cuts the excerpts of a report to those that the node may send at `now`, so that no others reach the log.
#[must_use]
pub fn admit(
    r: &dyn Read,
    device_id: Id,
    now: u64,
    sent: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    if sent.is_empty() || !cluster::has(r, Feature::FailureHistory) {
        return BTreeMap::new();
    }
    let mut debt = FAILURES
        .get(r, device_id)
        .unwrap_or_default()
        .refilled_at
        .saturating_sub(now);
    let mut admitted = BTreeMap::new();
    // The facts of bundles sort last, and their excerpts matter most.
    for (fact, text) in sent.into_iter().rev() {
        let is_valid = fact.len() <= limits::NAME_MAX && (1..=LOG_TAIL).contains(&text.len());
        if is_valid && may_send_excerpt(&fact, debt) {
            debt += EXCERPT_INTERVAL;
            admitted.insert(fact, text);
        }
    }
    admitted
}

fn has_expired(failure: &Failure, now: u64) -> bool {
    failure.ended_at != 0 && failure.ended_at.saturating_add(KEPT_FOR) < now
}

/// Returns the present failures of a node, from these facts and its stored outages.
pub(crate) fn present(r: &dyn Read, device_id: Id, facts: &Facts) -> Present {
    let mut all = Present::new();
    for (check, state, cause) in facts.checks().filter(|(_, state, _)| *state != Health::Ok) {
        all.insert(
            format!("{CHECK}{check}"),
            (state.as_str().to_owned(), cause.to_owned()),
        );
    }
    // Another cause of an outage begins a new failure only if it comes with a log: see `update`.
    for (bundle, condition) in BUNDLE_OUTAGES.get(r, device_id).unwrap_or_default().bundles {
        all.insert(format!("{STATE}{bundle}"), (condition, String::new()));
    }
    all
}

/// Ends and begins the failures in which a node's new facts differ from what failed `before`. A bundle that stays
/// failing begins a new one if the node sends another cause with an excerpt, so that both logs are kept.
pub(crate) fn update(
    txn: &mut Txn<'_>,
    device_id: Id,
    before: &Present,
    facts: &Facts,
    excerpts: &BTreeMap<String, String>,
) {
    let after = present(txn, device_id, facts);
    if (*before == after && excerpts.is_empty()) || !cluster::has(txn, Feature::FailureHistory) {
        return;
    }
    let mut history = FAILURES.get(txn, device_id).unwrap_or_default();
    let mut excerpts = admit(txn, device_id, txn.now, excerpts.clone());
    let mut changed = BTreeSet::new();
    for fact in before.keys().chain(after.keys()) {
        if before.get(fact) != after.get(fact) {
            changed.insert(fact.clone());
        }
    }
    for failure in history
        .failures
        .iter_mut()
        .filter(|failure| failure.ended_at == 0)
    {
        if excerpts.contains_key(&failure.fact) && has_other_cause(failure, facts) {
            changed.insert(failure.fact.clone());
        }
        if changed.contains(&failure.fact) {
            failure.ended_at = txn.now;
        }
    }
    if changed.is_empty() {
        return;
    }
    for (fact, (state, cause)) in after.iter().filter(|(fact, _)| changed.contains(*fact)) {
        let cause = bundle_report(facts, fact).map_or(cause.clone(), |report| report.cause);
        let excerpt = excerpts.remove(fact).map_or(0, |text| add_excerpt(txn, &text));
        if excerpt != 0 {
            history.refilled_at = history.refilled_at.max(txn.now) + EXCERPT_INTERVAL;
        }
        history.failures.push(Failure {
            fact: fact.clone(),
            state: state.clone(),
            cause,
            began_at: txn.now,
            ended_at: 0,
            team: teams::of_device(txn, device_id),
            excerpt,
        });
    }
    trim(txn, &mut history.failures);
    txn.put(&FAILURES, device_id, &history);
}

/// The report in a bundle's fact, with the cause as the history stores it. `None` for the fact of a check.
fn bundle_report(facts: &Facts, fact: &str) -> Option<Report> {
    let mut report = Report::parse(facts.values.get(fact).filter(|_| fact.starts_with(STATE))?);
    report.cause = check::cut(report.cause, limits::DETAIL_VALUE);
    Some(report)
}

/// Whether a bundle reports the state of this failure with another cause.
fn has_other_cause(failure: &Failure, facts: &Facts) -> bool {
    bundle_report(facts, &failure.fact).is_some_and(|report| {
        let state = report.condition.map_or("", Condition::as_str);
        state == failure.state && report.cause != failure.cause
    })
}

/// Begins the failures that nodes reported before the cluster had [`Feature::FailureHistory`].
pub(crate) fn begin_existing(txn: &mut Txn<'_>) {
    for device_id in FACTS.ids(txn, (), None, usize::MAX) {
        let facts = nodes::reported_facts(txn, device_id);
        update(txn, device_id, &Present::new(), &facts, &BTreeMap::new());
    }
}

/// Ends the failures of a node whose facts are deleted.
pub(crate) fn end_all(txn: &mut Txn<'_>, device_id: Id) {
    let Some(mut history) = FAILURES.get(txn, device_id) else {
        return;
    };
    for failure in history
        .failures
        .iter_mut()
        .filter(|failure| failure.ended_at == 0)
    {
        failure.ended_at = txn.now;
    }
    trim(txn, &mut history.failures);
    txn.put(&FAILURES, device_id, &history);
}

/// Deletes the history of a removed node.
pub(crate) fn forget(txn: &mut Txn<'_>, device_id: Id) {
    let Some(history) = FAILURES.get(txn, device_id) else {
        return;
    };
    for failure in history.failures {
        delete_excerpt(txn, failure.excerpt);
    }
    txn.delete(&FAILURES, device_id);
}

/// Deletes the failures and excerpts that exceed one node's limits.
fn trim(txn: &mut Txn<'_>, failures: &mut Vec<Failure>) {
    let now = clock::deletion_time(txn, txn.now);
    while let Some(at) = next_to_delete(failures, now) {
        delete_excerpt(txn, failures.remove(at).excerpt);
    }
    while let Some(at) = oldest_of_most(failures, EXCERPTS_OF_NODE, |failure| failure.excerpt != 0) {
        delete_excerpt(txn, std::mem::take(&mut failures[at].excerpt));
    }
}

/// The position of an expired failure, or of an ended one if there are too many.
fn next_to_delete(failures: &[Failure], now: u64) -> Option<usize> {
    let expired = failures.iter().position(|failure| has_expired(failure, now));
    expired.or_else(|| oldest_of_most(failures, ENDED_MAX, |failure| failure.ended_at != 0))
}

/// If more than `limit` failures count, the position of the oldest of the check or bundle that has the most. So a
/// flapping check displaces only its own.
fn oldest_of_most(failures: &[Failure], limit: usize, is_counted: fn(&Failure) -> bool) -> Option<usize> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for failure in failures.iter().filter(|failure| is_counted(failure)) {
        *counts.entry(&failure.fact).or_default() += 1;
    }
    if counts.values().sum::<usize>() <= limit {
        return None;
    }
    let most = counts.values().max();
    failures
        .iter()
        .position(|failure| is_counted(failure) && counts.get(&*failure.fact) == most)
}

fn totals(r: &dyn Read) -> Totals {
    EXCERPT_TOTALS.get(r, ()).unwrap_or_default()
}

fn cost(text: &str) -> u64 {
    text.len() as u64 + EXCERPT_COST
}

/// Stores an excerpt, in place of the oldest if there is no room, and returns its serial number.
fn add_excerpt(txn: &mut Txn<'_>, text: &String) -> u64 {
    while totals(txn).bytes + cost(text) > EXCERPT_BYTES
        && let Some(oldest) = EXCERPTS
            .suffixes(txn, (), 1)
            .first()
            .and_then(|key| key.first_chunk())
    {
        delete_excerpt(txn, u64::from_be_bytes(*oldest));
    }
    let mut totals = totals(txn);
    totals.last += 1;
    totals.bytes += cost(text);
    txn.put(&EXCERPTS, totals.last, text);
    txn.put(&EXCERPT_TOTALS, (), &totals);
    totals.last
}

fn delete_excerpt(txn: &mut Txn<'_>, serial: u64) {
    let Some(text) = EXCERPTS.get(txn, serial) else {
        return;
    };
    let mut totals = totals(txn);
    totals.bytes -= cost(&text);
    txn.delete(&EXCERPTS, serial);
    txn.put(&EXCERPT_TOTALS, (), &totals);
}

/// The feature level that the command's fields need, because an older replica would ignore them. 0 if there is none.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    let crate::Command::Nodes(nodes::Command {
        action: Some(nodes::Action::ReportFacts(report)),
    }) = command
    else {
        return 0;
    };
    Feature::FailureHistory.level_if(!report.excerpts.is_empty())
}

fn invariants(r: &dyn Read, findings: &mut Findings) {
    let mut referenced = 0;
    for device_id in FAILURES.ids(r, (), None, usize::MAX) {
        let failures = FAILURES.get(r, device_id).unwrap_or_default().failures;
        let failing = present(r, device_id, &nodes::reported_facts(r, device_id));
        let mut open = failures.iter().filter(|failure| failure.ended_at == 0);
        let is_true = open.all(|failure| failing.contains_key(&failure.fact)) && NODES.has(r, device_id);
        findings.expect("a failure lasts only while it is reported", is_true, || {
            device_id.to_string()
        });
        let texts = failures
            .iter()
            .filter_map(|failure| EXCERPTS.get(r, failure.excerpt));
        referenced += texts.map(|text| cost(&text)).sum::<u64>();
    }
    let stored: u64 = EXCERPTS
        .list(r, (), usize::MAX)
        .iter()
        .map(|text| cost(text))
        .sum();
    let counted = totals(r).bytes;
    findings.equal(
        "excerpts are counted",
        "bytes",
        [stored, referenced],
        [counted; 2],
    );
}
