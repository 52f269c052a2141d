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
            (self.findings, self.next_at) = (round.findings, batch.now + round.reads as u64);
        }
        self.tracker.step(batch, &HEALTH, &self.findings);
    }
}

fn has_failed(it: &rollouts::Target) -> bool {
    matches!(it.state(), TargetState::Failed | TargetState::Unknown)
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
        let (view, fleet) = (self.view, Fleet::at(self.view, now));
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
        nodes
            .into_iter()
            .flat_map(|id| fleet.checks(id))
            .for_each(|it| self.check(&it));
        for it in schedules::health::all(view) {
            self.reads += 1;
            if it.spec.rollout.is_some() && !self.pages {
                self.schedule(&it, of_schedules.remove(it.name.as_str()).unwrap_or_default());
            }
        }
    }

    fn problem(&mut self, key: String, report: Report) {
        let places = if report.severity == Severity::Critical {
            2 * PROBLEMS
        } else {
            PROBLEMS
        };
        if self.reported.contains(&key) || self.reported.len() + self.new < places {
            self.new += usize::from(!self.reported.contains(&key));
            self.findings.insert(key, Finding::Problem(report));
        }
    }

    fn check(&mut self, it: &CheckInfo) {
        let CheckInfo {
            node,
            device_id: id,
            check,
            state,
            cause,
            ..
        } = it;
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
            .take_while(|it| it.starts_with(&prefix));
        let mut earlier = earlier.filter(|it| !it.ends_with(SCHEDULE)).cloned();
        let is_summarised = self.summarises_patching && patching::is_routine_check(check, state, cause);
        if is_ok(it) || is_summarised || self.pages && state != "critical" {
            let fine = |key| {
                (
                    key,
                    Finding::Fine(report(Severity::Info, format!("{check} is {state} again"))),
                )
            };
            return self.findings.extend(earlier.next().map(fine));
        } else if !self.reported.contains(&key) {
            // The earlier problem stays until this one is reported, so that the recovery is reported in any case.
            self.findings.extend(earlier.map(|key| (key, Finding::Unknown)));
        }
        if it.silenced_until_ms == 0 || self.reported.contains(&key) {
            let severity = if state == "critical" {
                Severity::Critical
            } else {
                Severity::Warning
            };
            self.problem(key, report(severity, format!("{check} is {state}: {cause}")));
        }
    }

    /// Judges the `nodes` that were reported, and those that have failed, by the last two occurrences.
    fn schedule(&mut self, it: &Schedule, mut nodes: BTreeSet<Id>) {
        let (view, name) = (self.view, &it.name);
        let newest = Vec::from_iter(
            it.history
                .iter()
                .rev()
                .filter_map(|it| rollouts::rollout(view, it.work?))
                .take(2),
        );
        for rollout in newest
            .iter()
            .filter(|it| it.counts.failed + it.counts.unknown > 0)
        {
            self.reads += rollout.counts.total() as usize;
            let targets = rollouts::targets(view, rollout.id, None, usize::MAX);
            nodes.extend(targets.into_iter().filter(has_failed).map(|it| it.device_id));
        }
        for id in nodes {
            let Some(node) = trusted_name(view, id).filter(|_| is_selected(view, self.selector, id)) else {
                continue;
            };
            let report = |severity, what: &str, summary: String, it: &Rollout| {
                Report::new(
                    severity,
                    format!("Schedule {name} {what} on {node}"),
                    &id.to_string(),
                    &node,
                    &summary,
                )
                .with("schedule", name)
                .see(
                    format!("/rollouts/{}", it.id),
                    format!("palyra rollout results {} --node {node}", it.id),
                )
            };
            let mut targets = newest
                .iter()
                .filter_map(|it| Some((it, rollouts::target(view, it.id, id)?)));
            let key = format!("{id}/{name}/{SCHEDULE}");
            match targets.find(|(_, it)| has_failed(it) || it.state() == TargetState::Succeeded) {
                Some((rollout, target)) if has_failed(&target) => {
                    let output = target
                        .output
                        .and_then(|key| service_output::public_output(view, rollout, key))
                        .unwrap_or_default();
                    let printed = String::from_utf8_lossy(&output.bytes[..output.bytes.len().min(120)]);
                    let cause = output.error.map_or(target.reason, |it| it.message);
                    self.problem(
                        key,
                        report(
                            Severity::Warning,
                            "fails",
                            format!("{name} fails: {cause} {printed}"),
                            rollout,
                        ),
                    );
                }
                found => {
                    let fine = |(it, _)| {
                        Finding::Fine(report(
                            Severity::Info,
                            "has recovered",
                            format!("{name} succeeds again"),
                            it,
                        ))
                    };
                    self.findings.insert(key, found.map_or(Finding::Unknown, fine));
                }
            }
        }
    }
}
