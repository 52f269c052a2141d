//! Reports each health check, and each schedule on many nodes, that starts or stops failing on a node.
//!
//! A problem's key is `DEVICE/NAME/DETAIL`. For a check, the detail is a digest of its state and cause, so a warning
//! that becomes critical is a new problem. Invariant: a node that is offline changes nothing for the others.

use std::collections::{BTreeMap, BTreeSet};

use palyra_proto::check::v1::CheckInfo;
use palyra_state::bundles::service_output;
use palyra_state::labels::Selector;
use palyra_state::notify::{Format, Severity};
use palyra_state::rollouts::{self, Rollout, TargetState};
use palyra_state::schedules::Schedule;
use palyra_state::{Digest, Id, Read, health};

use super::batch::{Batch, Report};
use super::conditions::{Finding, Findings, HEALTH, Tracker};
use super::patching;
use super::presence::is_selected;
use crate::domains::nodes::health::{Fleet, is_ok};
use crate::domains::work::rollouts::selection::trusted_name;
use crate::extras::notify::events::PATCHING_SUMMARY;
use crate::extras::schedules;

/// The most warnings that a receiver's memo holds. Critical problems have as many places again.
const PROBLEMS: usize = 5_000;
/// The detail in the key of a schedule's problem.
const SCHEDULE: &str = "schedule";

/// One receiver's knowledge of the fleet's health.
#[derive(Default)]
pub(super) struct Watch {
    tracker: Tracker,
    findings: Findings,
    next_at: u64,
}

impl Watch {
    pub(super) fn step(&mut self, batch: &mut Batch<'_>, selector: &Selector) {
        if batch.now >= self.next_at {
            let reported = self.tracker.reported(batch, &HEALTH);
            let mut round = Round {
                view: batch.view,
                selector,
                reported,
                findings: Findings::new(),
                new: 0,
                pages: batch.receiver.spec.format() == Format::Pagerduty,
                summarises_patching: batch.wants(PATCHING_SUMMARY),
                reads: 0,
            };
            round.run(batch.now);
            // A millisecond's pause for each record keeps the leader's load small in a large fleet.
            self.findings = round.findings;
            self.next_at = batch.now + round.reads as u64;
        }
        self.tracker.step(batch, &HEALTH, &self.findings);
    }
}

fn has_failed(target: &rollouts::Target) -> bool {
    matches!(target.state(), TargetState::Failed | TargetState::Unknown)
}

struct Round<'a> {
    view: &'a dyn Read,
    selector: &'a Selector,
    reported: &'a BTreeSet<String>,
    findings: Findings,
    /// The number of problems that are not reported yet.
    new: usize,
    reads: usize,
    /// Whether only critical checks count. A pager has one incident for all, which a lasting warning would keep open.
    pages: bool,
    /// Whether the warnings of routine patching go into the daily summary instead.
    summarises_patching: bool,
}

impl Round<'_> {
    fn run(&mut self, now: u64) {
        let view = self.view;
        let fleet = Fleet::at(self.view, now);
        let mut nodes = BTreeSet::from_iter(health::unhealthy(view, None, usize::MAX));
        let mut of_schedules = BTreeMap::<&str, BTreeSet<Id>>::new();
        for key in self.reported {
            match Vec::from_iter(key.split('/'))[..] {
                [id, name, SCHEDULE] => of_schedules.entry(name).or_default().extend(Id::parse(id)),
                [id, ..] => nodes.extend(Id::parse(id)),
                [] => {}
            }
        }
        self.reads += nodes.len();
        nodes.retain(|id| is_selected(view, self.selector, *id));
        for check in nodes.into_iter().flat_map(|id| fleet.checks(id)) {
            self.check(&check);
        }
        for schedule in schedules::health::all(view) {
            self.reads += 1;
            if schedule.spec.rollout.is_some() && !self.pages {
                let reported = of_schedules.remove(schedule.name.as_str()).unwrap_or_default();
                self.schedule(&schedule, reported);
            }
        }
    }

    fn problem(&mut self, key: String, report: Report) {
        let places = if report.severity == Severity::Critical {
            2 * PROBLEMS
        } else {
            PROBLEMS
        };
        if !self.reported.contains(&key) {
            if self.reported.len() + self.new >= places {
                return;
            }
            self.new += 1;
        }
        self.findings.insert(key, Finding::Problem(report));
    }

    fn check(&mut self, info: &CheckInfo) {
        let CheckInfo {
            node,
            device_id: id,
            check,
            state,
            cause,
            ..
        } = info;
        let report = |severity, summary: String| {
            Report::new(
                severity,
                format!("Check {check} on {node} is {state}"),
                id,
                node,
                &summary,
            )
            .with("check", check)
            .with("state", state)
            .see(format!("/health?node={id}"), format!("palyra node health {node}"))
        };
        let prefix = format!("{id}/{check}/");
        let key = format!(
            "{prefix}{:.12}",
            Digest::of([state.as_str(), cause].concat().as_bytes()).to_string()
        );
        let earlier = self
            .reported
            .range(prefix.clone()..)
            .take_while(|reported| reported.starts_with(&prefix));
        let mut earlier = earlier.filter(|reported| !reported.ends_with(SCHEDULE)).cloned();
        let is_summarised = self.summarises_patching && patching::is_routine_check(check, state, cause);
        if is_ok(info) || is_summarised || self.pages && state != "critical" {
            if let Some(key) = earlier.next() {
                let recovery = report(Severity::Info, format!("{check} is {state} again"));
                self.findings.insert(key, Finding::Fine(recovery));
            }
            return;
        }
        if !self.reported.contains(&key) {
            // The earlier problem stays until this one is reported, so that the recovery is reported in any case.
            self.findings.extend(earlier.map(|key| (key, Finding::Unknown)));
        }
        if info.silenced_until_ms == 0 || self.reported.contains(&key) {
            let severity = if state == "critical" {
                Severity::Critical
            } else {
                Severity::Warning
            };
            self.problem(key, report(severity, format!("{check} is {state}: {cause}")));
        }
    }

    /// Judges the `nodes` that were reported, and those that have failed, by the last two occurrences.
    fn schedule(&mut self, schedule: &Schedule, mut nodes: BTreeSet<Id>) {
        let view = self.view;
        let newest = Vec::from_iter(
            schedule
                .history
                .iter()
                .rev()
                .filter_map(|occurrence| rollouts::rollout(view, occurrence.work?))
                .take(2),
        );
        for rollout in newest
            .iter()
            .filter(|rollout| rollout.counts.failed + rollout.counts.unknown > 0)
        {
            self.reads += rollout.counts.total() as usize;
            let targets = rollouts::targets(view, rollout.id, None, usize::MAX);
            nodes.extend(
                targets
                    .into_iter()
                    .filter(has_failed)
                    .map(|target| target.device_id),
            );
        }
        for id in nodes {
            if let Some(node) = trusted_name(view, id)
                && is_selected(view, self.selector, id)
            {
                self.schedule_on_node(&schedule.name, &newest, id, &node);
            }
        }
    }

    /// Records the finding about the schedule `name` on one node. `newest` has its last rollouts, the latest first.
    fn schedule_on_node(&mut self, name: &str, newest: &[Rollout], id: Id, node: &str) {
        let view = self.view;
        let report = |severity, what: &str, summary: String, rollout: &Rollout| {
            let title = format!("Schedule {name} {what} on {node}");
            Report::new(severity, title, &id.to_string(), node, &summary)
                .with("schedule", name)
                .see(
                    format!("/rollouts/{}", rollout.id),
                    format!("palyra rollout results {} --node {node}", rollout.id),
                )
        };
        let mut targets = newest
            .iter()
            .filter_map(|rollout| Some((rollout, rollouts::target(view, rollout.id, id)?)));
        let key = format!("{id}/{name}/{SCHEDULE}");
        match targets.find(|(_, target)| has_failed(target) || target.state() == TargetState::Succeeded) {
            Some((rollout, target)) if has_failed(&target) => {
                let output = target
                    .output
                    .and_then(|key| service_output::public_output(view, rollout, key))
                    .unwrap_or_default();
                let printed = String::from_utf8_lossy(&output.bytes[..output.bytes.len().min(120)]);
                let cause = output.error.map_or(target.reason, |error| error.message);
                let summary = format!("{name} fails: {cause} {printed}");
                self.problem(key, report(Severity::Warning, "fails", summary, rollout));
            }
            Some((rollout, _)) => {
                let summary = format!("{name} succeeds again");
                let recovery = report(Severity::Info, "has recovered", summary, rollout);
                self.findings.insert(key, Finding::Fine(recovery));
            }
            None => {
                self.findings.insert(key, Finding::Unknown);
            }
        }
    }
}
