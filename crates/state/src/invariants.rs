//! Invariant checks for every reachable state ([`check`]) and every log entry ([`check_step`]). Scripted tests,
//! property tests, the simulator and the fault harness (on a copied data directory) all run the same checks.
//!
//! The checks read the whole state and trust no index: indexes and counters are compared with the records.

mod approvals;
mod authorities;
mod dispatches;
mod files;
mod keys;
mod members;
mod nodes;
mod rights;
mod rollouts;
mod runs;
mod schemas;
mod shares;
mod steps;
mod trust;
mod vault;
mod workers;

pub use steps::{check_step, domain_changes};

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use prost::Message;

use crate::extras::EXTRAS;
use crate::ids::Id;
use crate::read::Read;
use crate::tables::{self, Present, Table};
use crate::{dedup, journal, limits, meta};

/// An invariant that a state violates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Stable name of the rule.
    pub rule: &'static str,
    /// A description of the offending data.
    pub detail: String,
}

/// Collects violations.
#[derive(Default)]
pub(crate) struct Findings {
    found: Vec<Violation>,
}

impl Findings {
    /// Records a violation unless `holds` is true.
    pub(crate) fn expect(&mut self, rule: &'static str, holds: bool, detail: impl FnOnce() -> String) {
        if !holds {
            self.found.push(Violation {
                rule,
                detail: detail(),
            });
        }
    }

    /// Records a violation unless `is` equals `should`.
    pub(crate) fn equal<T: PartialEq + std::fmt::Debug>(
        &mut self,
        rule: &'static str,
        what: &str,
        is: T,
        should: T,
    ) {
        self.expect(rule, is == should, || {
            format!("{what}: is {is:?}, should be {should:?}")
        });
    }
}

/// Checks every invariant and returns the violations. Reads the whole state.
#[must_use]
pub fn check(r: &dyn Read) -> Vec<Violation> {
    let mut findings = Findings::default();
    journal_is_intact(r, &mut findings);
    findings.found.extend(check_records(r));
    findings.found
}

/// Like [`check`], but skips the journal's hash chain, which is by far the slowest part.
#[must_use]
pub fn check_records(r: &dyn Read) -> Vec<Violation> {
    let mut findings = Findings::default();
    tables_are_known(r, &mut findings);
    requests_are_counted(r, &mut findings);
    members::check(r, &mut findings);
    rights::check(r, &mut findings);
    trust::check(r, &mut findings);
    keys::check(r, &mut findings);
    nodes::check(r, &mut findings);
    schemas::check(r, &mut findings);
    authorities::check(r, &mut findings);
    dispatches::check(r, &mut findings);
    rollouts::check(r, &mut findings);
    files::check(r, &mut findings);
    approvals::check(r, &mut findings);
    workers::check(r, &mut findings);
    runs::check(r, &mut findings);
    shares::check(r, &mut findings);
    vault::check(r, &mut findings);
    for extra in EXTRAS {
        (extra.invariants)(r, &mut findings);
    }
    findings.found
}

/// Describes a record for a [`Violation`]. The text depends on the compiler, so apply must never store it.
pub(crate) fn describe(record: &impl std::fmt::Debug) -> String {
    format!("{record:?}")
}

/// All rows of a table.
pub(crate) fn all<V: Message + Default>(r: &dyn Read, table: &Table<V>) -> Vec<V> {
    table.list(r, (), usize::MAX)
}

/// Every key of a table, without the table's tag.
pub(crate) fn keys<V: Message + Default>(r: &dyn Read, table: &Table<V>) -> Vec<Vec<u8>> {
    table.suffixes(r, (), usize::MAX)
}

/// The keys of an index, without the table's tag byte.
type Keys = BTreeSet<Vec<u8>>;

/// Checks that an index holds exactly the expected keys.
fn indexed(r: &dyn Read, table: &Table<Present>, expected: &Keys, findings: &mut Findings) {
    let is: Keys = keys(r, table).into_iter().collect();
    findings.expect("indexes follow their records", is == *expected, || {
        format!(
            "{}: {} rows instead of {}",
            table.name(),
            is.len(),
            expected.len()
        )
    });
}

fn tables_are_known(r: &dyn Read, findings: &mut Findings) {
    r.scan(&[], &[u8::MAX], &mut |key, _| {
        let known = key
            .first()
            .is_some_and(|tag| tables::ALL.iter().any(|(known, _)| known == tag));
        findings.expect("every key belongs to a table", known, || {
            format!("key {key:02x?}")
        });
        ControlFlow::Continue(())
    });
}

fn journal_is_intact(r: &dyn Read, findings: &mut Findings) {
    let meta = meta::meta(r);
    match journal::verify_all(r) {
        Ok(summary) => {
            findings.equal(
                "the journal's ends are known",
                "first row",
                meta.journal_first,
                summary.first,
            );
            if summary.rows > 0 {
                findings.equal(
                    "the journal's ends are known",
                    "last row",
                    meta.journal_last,
                    summary.last,
                );
            }
        }
        Err(broken) => findings.expect("the journal is an unbroken chain", false, || broken.to_string()),
    }
    findings.expect(
        "the journal is bounded",
        match journal::ledger(r, journal::Class::Routine) {
            Some(routine) => routine.unfinished || routine.rows <= journal::retention(r).routine_rows,
            None => meta.journal_rows <= limits::JOURNAL_ROWS,
        },
        || meta.journal_rows.to_string(),
    );
    findings.expect(
        "cursors do not run ahead",
        meta.journal_last.index <= meta.index,
        || format!("{:?} at index {}", meta.journal_last, meta.index),
    );
}

fn requests_are_counted(r: &dyn Read, findings: &mut Findings) {
    const RULE: &str = "remembered requests are counted and bounded";
    let by_actor = keys(r, &tables::REQUESTS_SEEN);
    let stored = all(r, &tables::REQUESTS_SEEN);
    let mut meta = meta::meta(r);
    for pool in dedup::Pool::ALL {
        let rows = by_actor
            .iter()
            .zip(&stored)
            .filter(|(_, seen)| dedup::Pool::of(seen) == pool);
        let replies: u64 = rows.clone().map(|(_, seen)| seen.replies()).sum();
        let seen_ages = Vec::from_iter(rows.map(|(key, seen)| (key.clone(), seen.age)));
        let count = *pool.count(&mut meta);
        findings.equal(RULE, "replies", replies, count);
        findings.expect(RULE, count <= limits::DEDUP_MAX, || count.to_string());
        // The age index and the per-actor table must list the same requests with the same ages.
        let mut listed: Vec<(Vec<u8>, u64)> = keys(r, pool.by_age())
            .iter()
            .filter_map(|key| dedup::split(key))
            .map(|(age, id, actor)| ([actor.to_bytes(), id.to_bytes()].concat(), age))
            .collect();
        listed.sort();
        let oldest = *pool.oldest(&mut meta);
        findings.expect(RULE, listed.iter().all(|(_, age)| *age >= oldest), || {
            format!("some are older than {oldest}")
        });
        findings.expect(RULE, listed == seen_ages, || {
            "the order of forgetting lists other requests".to_owned()
        });
    }
    for recent in all(r, &tables::RECENT_REQUESTS) {
        let is_sound = recent.replies.len() < limits::DEDUP_RECENT && recent.replies.is_sorted();
        findings.expect(RULE, is_sound, || format!("the replies of a node: {recent:?}"));
    }
    let mut per_actor: BTreeMap<Id, u64> = BTreeMap::new();
    for (key, seen) in by_actor.iter().zip(&stored) {
        let actor = Id::from_slice(&key[..16]).unwrap_or(Id::ZERO);
        *per_actor.entry(actor).or_default() += seen.replies();
    }
    for (actor, count) in per_actor {
        let record = tables::REQUESTERS.get(r, actor).unwrap_or_default();
        findings.equal(RULE, "requests of an actor", record.remembered, count);
        findings.expect(RULE, count <= limits::DEDUP_PER_ACTOR, || count.to_string());
    }
}
