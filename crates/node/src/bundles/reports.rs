//! [`Reports`]: turns the [`Status`] of each bundle into the facts `bundle.NAME` and `state.NAME`.
//!
//! Invariants: the two facts of a bundle change together; the facts of all bundles fit the cluster's limits, because it
//! would otherwise refuse every fact of the node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use palyra_bundle::life::Status;
use palyra_bundle::{AGENT, Condition, Store};
use palyra_capability::text::plain;
use palyra_types::{facts, limits};

use super::{BundleStatus, names};
use crate::facts::{Extra, Group};

/// The longest cause or problem in bytes, and the shorter lengths for a machine on which many bundles have one.
const TEXT_MAX: [usize; 3] = [400, 80, 0];

pub(crate) struct Reports {
    facts: Arc<Extra>,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    statuses: BTreeMap<String, Status>,
    /// The bundles whose signatures and files were right at the last refresh. Only their versions are reported.
    offered: BTreeSet<String>,
    /// The bundles that this agent has not looked at yet.
    unseen: BTreeSet<String>,
}

impl Reports {
    /// Begins with what the store says.
    pub(super) fn new(store: &Store, facts: Arc<Extra>) -> Reports {
        let mut known = Known::default();
        for name in names(store) {
            let Ok(state) = store.state(&name) else { continue };
            let mut status = Status {
                report: state.report(),
                ..Status::default()
            };
            if let Some(current) = state.current() {
                status.version = Some(current.release.version.clone());
                status.report.condition = Some(Condition::Unknown);
                "the agent has just started".clone_into(&mut status.report.cause);
                known.unseen.insert(name.clone());
            }
            known.statuses.insert(name, status);
        }
        Reports {
            facts,
            known: Mutex::new(known),
        }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Holds the facts back until each bundle has been looked at, so that a restart of the agent changes none.
    pub(super) fn await_first(&self) {
        self.facts.set_incomplete(!self.known().unseen.is_empty());
    }

    /// Reports a bundle. Returns whether its pending step has changed.
    pub(super) fn set(&self, name: &str, status: Status) -> bool {
        let mut known = self.known();
        let old = known.statuses.remove(name).unwrap_or_default();
        log(name, &old, &status);
        let is_pending_news = old.pending != status.pending;
        if status != Status::default() {
            known.statuses.insert(name.to_owned(), status);
        }
        known.unseen.remove(name);
        self.publish(&known);
        self.facts.set_incomplete(!known.unseen.is_empty());
        is_pending_news
    }

    pub(super) fn set_offered(&self, offered: BTreeSet<String>) {
        let mut known = self.known();
        known.offered = offered;
        self.publish(&known);
    }

    /// The names of the bundles that work.
    pub(crate) fn working(&self) -> Vec<String> {
        let mut names = Vec::from_iter(self.known().statuses.keys().cloned());
        names.retain(|name| self.why_not_working(name).is_none());
        names
    }

    /// Returns `None` if the bundle is offered, and works.
    pub(crate) fn why_not_working(&self, name: &str) -> Option<String> {
        let known = self.known();
        match known.statuses.get(name).filter(|_| known.offered.contains(name)) {
            Some(status) if status.report.condition == Some(Condition::Working) => None,
            Some(status) => Some(status.report.cause.clone()),
            None => Some("the agent does not offer it".to_owned()),
        }
    }

    /// Describes each step that keeps failing.
    pub(crate) fn pending(&self) -> Vec<String> {
        let known = self.known();
        let all = known.statuses.iter();
        all.filter_map(|(name, status)| Some(format!("the bundle {name}: {}", status.pending.as_ref()?)))
            .collect()
    }

    /// Adds the health to the status that `palyra node bundles` shows.
    pub(crate) fn describe(&self, bundles: &mut [BundleStatus]) {
        let known = self.known();
        for bundle in bundles {
            if let Some(Status { report, pending, .. }) = known.statuses.get(&bundle.name) {
                report
                    .condition
                    .map_or("", Condition::as_str)
                    .clone_into(&mut bundle.health);
                bundle.cause = pending.as_ref().unwrap_or(&report.cause).clone();
            }
        }
    }

    fn publish(&self, known: &Known) {
        let mut all = state_facts(&known.statuses);
        for (name, status) in known
            .statuses
            .iter()
            .filter(|(name, _)| known.offered.contains(*name))
        {
            all.extend(
                status
                    .version
                    .as_ref()
                    .map(|version| (facts::bundle(name), version.to_string())),
            );
        }
        all.extend(crate::base::version::bundle_version().map(|version| (facts::bundle(AGENT), version)));
        self.facts.set(Group::Bundles, all);
    }
}

fn log(name: &str, old: &Status, new: &Status) {
    let report = &new.report;
    if report.problem != old.report.problem && !report.problem.is_empty() {
        tracing::warn!("the bundle {name}: {}", report.problem);
    }
    match report
        .condition
        .filter(|_| report.condition != old.report.condition)
    {
        Some(Condition::Working) => tracing::info!("the bundle {name} is working"),
        Some(condition @ (Condition::Failing | Condition::Stopped)) => {
            tracing::warn!("the bundle {name} is {}: {}", condition.as_str(), report.cause);
        }
        Some(Condition::Unknown) | None => {}
    }
}

fn state_facts(statuses: &BTreeMap<String, Status>) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    for text_max in TEXT_MAX {
        for (name, status) in statuses {
            let mut report = status.report.clone();
            report.cause = plain(&report.cause, text_max);
            report.problem = plain(&report.problem, text_max);
            all.insert([facts::STATE, name].concat(), report.to_string());
        }
        all.retain(|_, text| !text.is_empty());
        if facts::size(&all) <= limits::STATE_FACTS_BYTES
            && all.values().all(|text| text.len() <= limits::FACTS_BYTES)
        {
            break;
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn causes_are_cut_until_all_bundles_fit_into_one_report() {
        let mut status = Status::default();
        status.report.condition = Some(Condition::Failing);
        status.report.cause = "exit\n".repeat(1_000);
        for (count, expected) in [(1, 400), (63, 80)] {
            let all = state_facts(
                &(0..count)
                    .map(|number| (format!("b{number}"), status.clone()))
                    .collect(),
            );
            let report = palyra_bundle::Report::parse(&all["state.b0"]);
            assert!(facts::size(&all) <= limits::STATE_FACTS_BYTES && !report.cause.contains('\n'));
            assert_eq!(
                (report.condition, report.cause.len()),
                (Some(Condition::Failing), expected)
            );
        }
    }
}
