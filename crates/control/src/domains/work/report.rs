//! The report on work that needs attention, for the cluster status and the metrics: schedules that cannot start or keep
//! failing, rollouts that have stopped, nodes that are gone or have a failing MCP server, approvals that wait, and
//! recent failures.
//!
//! It is made from this replica's own state, so it needs no quorum.

use palyra_proto::cluster::v1::WorkStatus;
use palyra_state::approvals::{self, ApprovalState};
use palyra_state::health::unhealthy;
use palyra_state::identity::{self, DeviceStatus};
use palyra_state::nodes::{self, NodeStatus};
use palyra_state::{Condition, Read, deployments, dispatch, limits, rollouts, schedules};

use crate::components::work::{Finished, WorkReport};
use crate::control::Control;
use crate::domains::nodes::health::Fleet;
use crate::domains::work::deployments::monitor::Monitor;
use crate::domains::work::deployments::{DeploymentState, state_of};
use crate::domains::work::rollouts::health::{Trouble, trouble};
use crate::domains::work::rollouts::info::count;
use crate::extras::schedules::health;

/// A report that reads more records than this is cached, because clients and the console poll the status.
const UNCACHED_RECORDS: u64 = 256;
/// The maximum number of schedules or nodes that one warning names.
const NAMED: usize = 3;
/// How many characters of a node's problems a warning shows.
const CAUSE_SHOWN: usize = 160;
/// How long an approval may be pending before the status warns about it: a quarter of its default timeout.
const APPROVAL_PATIENCE: u64 = 15 * limits::MINUTE;

/// The records that one warning is about: their count, and descriptions of the first few.
#[derive(Default)]
struct Group {
    count: u64,
    named: Vec<String>,
}

impl Group {
    fn add(&mut self, text: impl FnOnce() -> String) {
        self.count += 1;
        if self.named.len() < NAMED {
            // Replace semicolons, because a warning's first semicolon separates the cause from the suggested fix.
            self.named.push(text().replace(';', ","));
        }
    }

    fn warning(&self, code: &str, noun: &str, state: &str, next: &str) -> Option<String> {
        let subject = match self.count {
            0 => return None,
            1 => format!("1 {noun} is"),
            count => format!("{count} {noun}s are"),
        };
        let more = if self.count > NAMED as u64 { ", ..." } else { "" };
        Some(format!(
            "{code}: {subject} {state}: {}{more}; {next}",
            self.named.join(", ")
        ))
    }
}

impl Control {
    /// Returns how many jobs, runs and tasks have finished in the whole cluster since this replica started.
    #[must_use]
    pub fn finished_work(&self) -> Finished {
        self.work().finished()
    }

    /// Returns the report on work that needs attention. May block. In a large cluster it is cached for ten seconds.
    #[must_use]
    pub fn work_report(&self) -> WorkReport {
        let view = self.replica().view();
        let now = self.now_ms(&view);
        let make = || {
            let mut report = WorkReport::default();
            self.report_schedules(&view, &mut report);
            report_rollouts(&view, now, self.wall_time_estimate(), &mut report);
            report_deployments(&view, &mut report);
            report_outages(&view, &mut report);
            report_nodes(&view, &mut report);
            report_clones(&view, &mut report);
            report_degraded_nodes(&view, &mut report);
            report_unhealthy_nodes(&view, now, &mut report);
            report_approvals(&view, now, &mut report);
            report
        };
        // The cache and the numbers of failures are those of the whole cluster.
        if self.teams().is_some() {
            return make();
        }
        let records = schedules::count(&view)
            + rollouts::totals(&view).started
            + nodes::totals(&view).gone
            + nodes::degraded(&view, UNCACHED_RECORDS as usize + 1).len() as u64
            + unhealthy(&view, None, UNCACHED_RECORDS as usize + 1).len() as u64
            + nodes::with_outages(&view, UNCACHED_RECORDS as usize + 1).len() as u64
            + approvals::totals(&view).pending;
        let mut report = if records > UNCACHED_RECORDS {
            self.work().cached(make)
        } else {
            make()
        };
        let status = &mut report.status;
        [status.failed_jobs, status.failed_runs, status.failed_tasks] = self.work().recent_failures(now);
        report
    }

    fn report_schedules(&self, view: &dyn Read, report: &mut WorkReport) {
        let status = &mut report.status;
        status.schedules = schedules::count(view);
        if status.schedules == 0 {
            return;
        }
        let mut groups = [
            ("E1712", "blocked", &mut status.schedules_blocked),
            ("E1713", "failing", &mut status.schedules_failing),
            ("E1714", "paused", &mut status.schedules_auto_paused),
            ("E1715", "unapproved", &mut status.schedules_unapproved),
        ]
        .map(|row| (row, Group::default()));
        let evaluator = self.policies().evaluator(view);
        let mut checker = self.checker(view, &evaluator);
        for it in health::all(view) {
            let found = checker.health(&it);
            let group = groups.iter_mut().find(|((_, state, _), _)| *state == found.state);
            if let Some((_, group)) = group.filter(|_| !found.problem.is_empty()) {
                group.add(|| format!("{} ({})", it.name, found.problem));
            }
        }
        for ((code, state, count), group) in groups {
            *count = group.count;
            let next = format!("palyra schedule ls --state {state}");
            report
                .warnings
                .extend(group.warning(code, "schedule", state, &next));
        }
    }
}

fn report_rollouts(view: &dyn Read, now: u64, wall_ms: u64, report: &mut WorkReport) {
    let status = &mut report.status;
    let mut groups = [
        (
            Trouble::Paused,
            "E2050",
            "paused",
            "paused",
            &mut status.rollouts_paused,
        ),
        (
            Trouble::Stalled,
            "E2051",
            "stalled",
            "running",
            &mut status.rollouts_stalled,
        ),
        (
            Trouble::Failed,
            "E2052",
            "marked as failed",
            "failed",
            &mut status.rollouts_failed,
        ),
    ]
    .map(|row| (row, Group::default()));
    for it in rollouts::all(view).into_iter().rev() {
        status.rollouts_open += u64::from(it.state().is_open());
        if let Some((trouble, cause)) = trouble(view, &it, now, wall_ms)
            && let Some((_, group)) = groups.iter_mut().find(|(row, _)| row.0 == trouble)
        {
            group.add(|| format!("{} ({cause})", it.name));
        }
    }
    for ((_, code, adjective, state, count), group) in groups {
        *count = group.count;
        let next = format!("palyra rollout ls --state {state}");
        report
            .warnings
            .extend(group.warning(code, "rollout", adjective, &next));
    }
}

fn report_deployments(view: &dyn Read, report: &mut WorkReport) {
    let (mut halted, mut stuck) = (Group::default(), Group::default());
    for it in deployments::all(view) {
        let latest = rollouts::rollout(view, it.latest_rollout);
        let deleted = (DeploymentState::Stopped, "its rollout was deleted".to_owned());
        let (state, reason) = latest.map_or(deleted, |latest| state_of(&it, &latest));
        if state.is_halted() {
            halted.add(|| format!("{} ({reason})", it.name));
        }
        if let Some(nodes @ 1..) = it.rollouts(view).iter().map(|it| it.counts.stuck).max() {
            stuck.add(|| format!("{} (on {})", it.name, count(nodes, "node")));
        }
    }
    (report.status.deployments_halted, report.status.deployments_stuck) = (halted.count, stuck.count);
    let next = "palyra deployment describe NAME";
    report
        .warnings
        .extend(halted.warning("E2930", "deployment", "paused or stopped", next));
    report
        .warnings
        .extend(stuck.warning("E2931", "deployment", "stuck", next));
}

/// Warns about the deployments whose application is failing or stopped on a node, with the cause on one such node.
fn report_outages(view: &dyn Read, report: &mut WorkReport) {
    let monitor = Monitor::new(view);
    let (counts, examples) = monitor.outages(view);
    let mut failing = Group::default();
    let mut stopped = Group::default();
    for example in examples {
        let nodes = match counts[&example.key()] {
            1 => example.node,
            total => format!("{} and {} more", example.node, total - 1),
        };
        let cause = String::from_iter(example.health.cause.chars().take(CAUSE_SHOWN));
        let group = if example.health.condition == Condition::Failing {
            &mut failing
        } else {
            &mut stopped
        };
        group.add(|| format!("{} (on {nodes}: {cause})", example.deployment));
    }
    report.outages = counts;
    report.status.deployments_failing = failing.count;
    let next = "palyra deployment describe NAME";
    report
        .warnings
        .extend(failing.warning("E2933", "deployment", "failing", next));
    report
        .warnings
        .extend(stopped.warning("E2934", "deployment", "reporting a stopped service", next));
}

/// Warns about nodes that are `gone`. Revoked or cordoned nodes are only counted, because their absence is expected.
fn report_nodes(view: &dyn Read, report: &mut WorkReport) {
    let (mut missing, mut after) = (Group::default(), None);
    loop {
        let page = nodes::by_status(view, NodeStatus::Gone, after, limits::PAGE_MAX);
        let Some(last) = page.last() else { break };
        after = Some(last.device_id);
        for node in page {
            match identity::device(view, node.device_id) {
                Some(device) if device.status() == DeviceStatus::Trusted && node.cordon.is_none() => {
                    missing.add(|| device.name);
                }
                _ => report.status.nodes_gone_expected += 1,
            }
        }
    }
    let next = "palyra node ls --status gone";
    report
        .warnings
        .extend(missing.warning("E1530", "node", "gone", next));
}

/// Warns about identities that several machines use, as after imaging a machine that was enrolled.
fn report_clones(view: &dyn Read, report: &mut WorkReport) {
    let mut suspected = Group::default();
    for device in identity::suspected_clones(view) {
        suspected.add(|| device.name);
    }
    let next = "palyra device describe NAME";
    report
        .warnings
        .extend(suspected.warning("E3302", "node", "suspected of being cloned", next));
}

/// Counts the failing health checks of online nodes, and warns about the critical ones.
fn report_unhealthy_nodes(view: &dyn Read, now: u64, report: &mut WorkReport) {
    // Nodes choose the names of their checks, and must not create any number of metrics.
    const SERIES: usize = 300;
    let (fleet, mut critical) = (Fleet::at(view, now), Group::default());
    for id in unhealthy(view, None, usize::MAX) {
        let checks = fleet.failing(id);
        report.status.nodes_unhealthy += u64::from(!checks.is_empty());
        if let Some(it) = checks.iter().find(|it| it.state == "critical") {
            critical.add(|| format!("{} ({}: {})", it.node, it.check, it.cause));
        }
        for key in checks.into_iter().map(|it| (it.check, it.state)) {
            let fits = report.checks.len() < SERIES || report.checks.contains_key(&key);
            *report
                .checks
                .entry(if fits { key } else { (String::new(), key.1) })
                .or_default() += 1;
        }
    }
    report.warnings.extend(critical.warning(
        "E1534",
        "node",
        "reporting a critical check",
        "palyra node health",
    ));
}

/// Warns about nodes that have stopped offering something. It skips offline nodes, whose facts may be outdated, and
/// cordoned ones, which get no jobs.
fn report_degraded_nodes(view: &dyn Read, report: &mut WorkReport) {
    let (mut failing, mut degraded) = (Group::default(), Group::default());
    for id in nodes::degraded(view, usize::MAX) {
        if nodes::node(view, id).is_some_and(|it| it.status() == NodeStatus::Online && it.cordon.is_none()) {
            let (facts, name) = (nodes::reported_facts(view, id), || {
                identity::device(view, id).unwrap_or_default().name
            });
            if facts.has_failing_mcp() {
                failing.add(name);
            }
            if let Some(problem) = facts.unavailable() {
                degraded.add(|| {
                    format!(
                        "{} ({})",
                        name(),
                        String::from_iter(problem.chars().take(CAUSE_SHOWN))
                    )
                });
            }
        }
    }
    report.status.nodes_degraded = degraded.count;
    let next = "palyra node ls --status online -l fact.unavailable";
    report
        .warnings
        .extend(degraded.warning("E1533", "node", "not offering a capability or bundle", next));
    report.status.nodes_mcp_failing = failing.count;
    let (state, next) = (
        "reporting a failing MCP server",
        "palyra node ls --status online -l fact.mcp_failing",
    );
    report
        .warnings
        .extend(failing.warning("E1532", "node", state, next));
}

fn report_approvals(view: &dyn Read, now: u64, report: &mut WorkReport) {
    let mut late = Group::default();
    let status: &mut WorkStatus = &mut report.status;
    for it in approvals::approvals_by_state(view, ApprovalState::Pending, None, usize::MAX) {
        let age = now.saturating_sub(it.requested_at);
        status.oldest_approval_age_ms = status.oldest_approval_age_ms.max(age);
        if age >= APPROVAL_PATIENCE {
            late.add(|| format!("{} ({})", it.id, it.subject().as_str()));
        }
    }
    let waiting = dispatch::by_state(
        view,
        dispatch::State::AwaitingLocalMediation,
        None,
        limits::PAGE_MAX,
    );
    status.jobs_awaiting_mediation = waiting.len() as u64;
    let state = format!(
        "waiting for more than {} minutes",
        APPROVAL_PATIENCE / limits::MINUTE
    );
    let warning = late.warning("E1531", "approval", &state, "palyra approval ls");
    report.warnings.extend(warning);
}

#[cfg(test)]
mod tests {
    use palyra_state::{Id, MemRead, tables};
    use prost::Message as _;

    use super::*;

    #[test]
    fn status_warns_about_an_approval_pending_for_fifteen_minutes() {
        let id = Id::from_key(b"approval");
        let approval = approvals::Approval {
            id,
            subject: approvals::Subject::Grant.into(),
            requested_at: limits::HOUR,
            ..Default::default()
        };
        let index = tables::APPROVALS_BY_STATE.key((ApprovalState::Pending as u32, id));
        let view = MemRead::from_iter([
            (tables::APPROVALS.key(id), approval.encode_to_vec().into()),
            (index, bytes::Bytes::new()),
        ]);
        for (age, warnings) in [(APPROVAL_PATIENCE - 1, 0), (APPROVAL_PATIENCE, 1)] {
            let mut report = WorkReport::default();
            report_approvals(&view, limits::HOUR + age, &mut report);
            assert_eq!(report.status.oldest_approval_age_ms, age);
            assert_eq!(report.warnings.len(), warnings);
        }
    }

    #[test]
    fn status_warning_lists_at_most_three_names_without_semicolons() {
        let mut group = Group::default();
        assert_eq!(group.warning("E1530", "node", "gone", "look"), None);
        for name in ["a;b", "c", "d", "e"] {
            group.add(|| name.to_owned());
        }
        let warning = group.warning("E1530", "node", "gone", "look").unwrap();
        assert_eq!(warning, "E1530: 4 nodes are gone: a,b, c, d, ...; look");
    }
}
