//! [`Outages`]: the index of nodes on which a bundle is failing or stopped, and the journal rows about them.
//!
//! An outage begins when a node reports `failing` or `stopped`, and lasts until it reports `working` or no health at
//! all. Agents report `unknown` during every change and start, so that neither begins nor ends one.

use std::collections::BTreeMap;

use palyra_types::{Condition, Report, facts};

use super::{Facts, reported_facts};
use crate::ids::Id;
use crate::invariants::Findings;
use crate::read::Read;
use crate::tables::{BUNDLE_OUTAGES, FACTS};
use crate::txn::Txn;
use crate::{Feature, check, cluster, limits};

/// The outages on one node. A node without any has no record.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Outages {
    /// `failing` or `stopped`, whichever the node reported last, by the bundle's name.
    #[prost(btree_map = "string, string", tag = "1")]
    pub bundles: BTreeMap<String, String>,
}

/// The ids of up to `limit` nodes with an outage.
#[must_use]
pub fn with_outages(r: &dyn Read, limit: usize) -> Vec<Id> {
    BUNDLE_OUTAGES.ids(r, (), None, limit)
}

/// The beginning or the end of an outage.
struct Transition<'a> {
    action: &'static str,
    bundle: &'a str,
    cause: String,
}

impl Outages {
    /// Returns the outages after a node has reported these facts, and what has changed.
    fn after<'a>(&self, reported: &'a Facts) -> (Outages, Vec<Transition<'a>>) {
        let mut bundles = BTreeMap::new();
        let mut transitions = Vec::new();
        for (bundle, text) in reported.states() {
            let report = Report::parse(text);
            let before = self
                .bundles
                .get(bundle)
                .map_or(Condition::Working, |word| Condition::parse(word));
            let is_offered = reported.values.contains_key(&facts::bundle(bundle));
            let after = match report.condition {
                None => continue,
                Some(Condition::Unknown) => before,
                Some(Condition::Working) if !is_offered => before,
                Some(condition) => condition,
            };
            if after != Condition::Working {
                bundles.insert(bundle.to_owned(), after.as_str().to_owned());
            }
            let action = match after {
                _ if after == before => continue,
                Condition::Failing => "node.bundle_failing",
                Condition::Stopped => "node.bundle_stopped",
                Condition::Working | Condition::Unknown => "node.bundle_recovered",
            };
            transitions.push(Transition {
                action,
                bundle,
                cause: report.cause,
            });
        }
        (Outages { bundles }, transitions)
    }
}

/// Updates a node's record from its new facts, and journals each change.
pub(super) fn update(txn: &mut Txn<'_>, device_id: Id, reported: &Facts) {
    let before = BUNDLE_OUTAGES.get(txn, device_id).unwrap_or_default();
    let (after, transitions) = before.after(reported);
    if after == before {
        return;
    }
    if after.bundles.is_empty() {
        txn.delete(&BUNDLE_OUTAGES, device_id);
    } else {
        txn.put(&BUNDLE_OUTAGES, device_id, &after);
    }
    // Only a faulty agent reports more states than a machine can have bundles. It must not flood the journal.
    for transition in transitions.into_iter().take(limits::BUNDLE_FACTS) {
        let detail = [
            ("bundle", transition.bundle.to_owned()),
            ("reason", check::cut(transition.cause, limits::DETAIL_VALUE)),
        ];
        txn.emit(transition.action, device_id, detail);
    }
}

/// Indexes the outages that nodes reported before the cluster had [`Feature::BundleHealth`].
pub(crate) fn index_existing(txn: &mut Txn<'_>) {
    for device_id in FACTS.ids(txn, (), None, usize::MAX) {
        let (outages, _) = Outages::default().after(&reported_facts(txn, device_id));
        if !outages.bundles.is_empty() {
            txn.put(&BUNDLE_OUTAGES, device_id, &outages);
        }
    }
}

pub(crate) fn invariants(r: &dyn Read, findings: &mut Findings) {
    let mut ids = with_outages(r, usize::MAX);
    if cluster::has(r, Feature::BundleHealth) {
        ids.extend(FACTS.ids(r, (), None, usize::MAX));
    }
    for device_id in ids {
        let stored = BUNDLE_OUTAGES.get(r, device_id).unwrap_or_default();
        let (expected, _) = stored.after(&reported_facts(r, device_id));
        findings.expect("outages of bundles are indexed", stored == expected, || {
            device_id.to_string()
        });
    }
}
