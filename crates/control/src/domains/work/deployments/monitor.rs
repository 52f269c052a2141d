//! The health of all deployments, for the cluster status, the metrics and notifications, without a pass over the fleet.
//!
//! The state indexes the nodes that are failing or stopped, and [`Monitor`] reads only those. No index has the other
//! nodes, so each scrape of the metrics continues a [`Census`] by a bounded step.

use std::collections::BTreeMap;

use palyra_state::deployments::{self, Deployment};
use palyra_state::{Condition, Id, Read, nodes};

use super::health::Health;
use crate::base::sync::Mutex;
use crate::components::work::{HealthCounts, WorkReport};
use crate::control::Control;
use crate::domains::work::rollouts::bundles::Reported;
use crate::domains::work::rollouts::selection::{Matcher, fleet, trusted_name};

/// How many pairs of a node and a deployment one scrape examines, which keeps it far below a scrape's timeout.
const CENSUS_STEP: usize = 5_000;

/// The health of one deployment on one node.
pub(crate) struct Observation<'a> {
    pub(crate) deployment: &'a str,
    pub(crate) node: String,
    pub(crate) health: Health,
}

/// All deployments, with their parsed selectors.
pub(crate) struct Monitor(Vec<(Deployment, Matcher)>);

impl Monitor {
    pub(crate) fn new(view: &dyn Read) -> Monitor {
        let all = deployments::all(view).into_iter().map(|deployment| {
            let matcher = Matcher::new(&deployment.selector, deployment.teams.as_ref());
            (deployment, matcher)
        });
        Monitor(all.collect())
    }

    /// The node's health in each deployment that selects it. A revoked node is in none.
    pub(crate) fn observe(&self, view: &dyn Read, device_id: Id) -> Vec<Observation<'_>> {
        let Some(node) = trusted_name(view, device_id) else {
            return Vec::new();
        };
        let facts = nodes::reported_facts(view, device_id);
        let selecting = self
            .0
            .iter()
            .filter(|(_, matcher)| matcher.matches(view, device_id));
        selecting
            .map(|(deployment, _)| Observation {
                deployment: &deployment.name,
                node: node.clone(),
                health: Health::of(view, device_id, &Reported::among(&facts, &deployment.bundle)),
            })
            .collect()
    }

    /// A count of zero for each deployment and each of these conditions.
    fn zeros(&self, conditions: [Condition; 2]) -> HealthCounts {
        self.0
            .iter()
            .flat_map(|(deployment, _)| conditions.map(|condition| ((deployment.name.clone(), condition), 0)))
            .collect()
    }

    /// Counts the failing and the stopped nodes of each deployment. Also returns the first node of each count.
    pub(crate) fn outages(&self, view: &dyn Read) -> (HealthCounts, Vec<Observation<'_>>) {
        let mut counts = self.zeros([Condition::Failing, Condition::Stopped]);
        let mut examples = BTreeMap::new();
        for device_id in nodes::with_outages(view, usize::MAX) {
            for seen in self.observe(view, device_id) {
                if let Some(count) = counts.get_mut(&seen.key()) {
                    *count += 1;
                    examples.entry(seen.key()).or_insert(seen);
                }
            }
        }
        (counts, examples.into_values().collect())
    }
}

impl Observation<'_> {
    /// The key under which [`HealthCounts`] counts this node.
    pub(crate) fn key(&self) -> (String, Condition) {
        (self.deployment.to_owned(), self.health.condition)
    }
}

/// Counts the nodes that are working or whose health is not known, in rounds over the fleet.
#[derive(Default)]
struct Census {
    /// The last node that the current round has examined; `None` between two rounds.
    after: Option<Id>,
    partial: HealthCounts,
    /// The result of the last whole round.
    complete: HealthCounts,
}

impl Census {
    fn step(&mut self, view: &dyn Read) {
        let monitor = Monitor::new(view);
        if monitor.0.is_empty() {
            *self = Census::default();
            return;
        }
        if self.after.is_none() {
            self.partial = monitor.zeros([Condition::Working, Condition::Unknown]);
        }
        let mut remaining = fleet(view, self.after);
        for device_id in remaining.by_ref().take(CENSUS_STEP.div_ceil(monitor.0.len())) {
            for seen in monitor.observe(view, device_id) {
                self.partial.entry(seen.key()).and_modify(|count| *count += 1);
            }
            self.after = Some(device_id);
        }
        if remaining.next().is_none() {
            self.after = None;
            self.complete = std::mem::take(&mut self.partial);
        }
    }
}

impl Control {
    /// Returns the number of nodes for each deployment and health, for one scrape of the metrics. May block. In a large
    /// fleet, the numbers of working and unknown nodes are several calls old, and are missing at first.
    #[must_use]
    pub fn deployment_health(&self, report: &WorkReport) -> HealthCounts {
        let census = self.handle().local::<Mutex<Census>>();
        let mut census = census.lock();
        census.step(&self.replica().view());
        let mut counts = census.complete.clone();
        counts.extend(report.outages.clone());
        counts
    }
}
