//! Reports each node on which a deployment's application becomes failing or stopped, and when it works again.
//!
//! A problem's key is `DEVICE/DEPLOYMENT/HEALTH`, so a stopped service that then fails is a new problem, and another
//! cause is not. Invariant: a health that is not known neither begins nor ends a problem.

use std::collections::BTreeSet;

use palyra_state::labels::Selector;
use palyra_state::notify::Severity;
use palyra_state::{Condition, Id, Read, nodes};

use super::batch::{Batch, Report};
use super::conditions::{DEPLOYMENTS, Finding, Findings, Tracker};
use super::presence::is_selected;
use crate::domains::work::deployments::monitor::{Monitor, Observation};

/// The most problems that a receiver's memo holds, which it shares with other events. Stopped nodes get only half, so
/// that they cannot hide failing ones.
const PROBLEMS: usize = 5_000;

/// One receiver's knowledge of the deployments' health.
#[derive(Default)]
pub(super) struct Watch {
    tracker: Tracker,
    findings: Findings,
    next_at: u64,
}

impl Watch {
    pub(super) fn step(&mut self, batch: &mut Batch<'_>, selector: &Selector) {
        if batch.now >= self.next_at {
            let reported = self.tracker.reported(batch, &DEPLOYMENTS);
            let mut nodes = BTreeSet::from_iter(nodes::with_outages(batch.view, usize::MAX));
            nodes.extend(
                reported
                    .iter()
                    .filter_map(|key| Id::parse(key.split_once('/')?.0)),
            );
            // A millisecond's pause for each node keeps the leader's load small in a large outage.
            self.next_at = batch.now + nodes.len() as u64;
            nodes.retain(|id| is_selected(batch.view, selector, *id));
            self.findings = examine(batch.view, &nodes, reported);
        }
        self.tracker.step(batch, &DEPLOYMENTS, &self.findings);
    }
}

fn examine(view: &dyn Read, nodes: &BTreeSet<Id>, reported: &BTreeSet<String>) -> Findings {
    let mut findings = Findings::new();
    if nodes.is_empty() {
        return findings;
    }
    let monitor = Monitor::new(view);
    let mut problems = reported.len();
    for &id in nodes {
        for seen in monitor.observe(view, id) {
            let condition = seen.health.condition;
            let present = key(id, &seen, condition);
            if reported.contains(&present) {
                findings.insert(present, Finding::Problem(report(id, &seen)));
                continue;
            }
            // An earlier problem stays until the present one is reported, so that the recovery is reported in any case.
            let possible = [Condition::Failing, Condition::Stopped].map(|earlier| key(id, &seen, earlier));
            if let Some(earlier) = possible.into_iter().find(|key| reported.contains(key)) {
                let finding = match condition {
                    Condition::Working => Finding::Fine(report(id, &seen)),
                    _ => Finding::Unknown,
                };
                findings.insert(earlier, finding);
            }
            let limit = match condition {
                Condition::Failing => PROBLEMS,
                Condition::Stopped => PROBLEMS / 2,
                Condition::Unknown | Condition::Working => continue,
            };
            if problems < limit {
                problems += 1;
                findings.insert(present, Finding::Problem(report(id, &seen)));
            }
        }
    }
    findings
}

fn key(id: Id, seen: &Observation<'_>, condition: Condition) -> String {
    format!("{id}/{}/{}", seen.deployment, condition.as_str())
}

fn report(
    id: Id,
    Observation {
        deployment,
        node,
        health,
    }: &Observation<'_>,
) -> Report {
    let (severity, verb) = match health.condition {
        Condition::Failing => (Severity::Critical, "is failing"),
        Condition::Stopped => (Severity::Warning, "has a stopped service"),
        Condition::Unknown | Condition::Working => (Severity::Info, "works again"),
    };
    let title = format!("Deployment {deployment} {verb} on {node}");
    let mut summary = format!("{deployment} {verb}");
    if !health.cause.is_empty() {
        summary += &format!(": {}", health.cause);
    }
    Report::new(severity, title, &id.to_string(), node, &summary)
        .with("deployment", deployment)
        .with("health", health.condition.as_str())
        .see(
            format!("/deployments/{deployment}"),
            format!("palyra deployment describe {deployment} --node {node}"),
        )
}
