//! The checks of replicas, nodes, schedules, backups, certificates and receivers, and the content of the sign of life.

use std::collections::{BTreeMap, BTreeSet};

use palyra_proto::backup::v1::ArchiveStatus;
use palyra_state::cluster::{self, ReplicaStatus};
use palyra_state::labels::Selector;
use palyra_state::limits::{DAY, MINUTE, SECOND};
use palyra_state::notify::{Receiver, Severity};
use palyra_state::schedules::{self, Schedule};
use palyra_state::{Id, Read, backup, facts, nodes, rollouts};

use super::Inputs;
use super::batch::{Report, span};
use super::conditions::{Finding, Findings};
use super::presence::is_selected;
use crate::domains::identity::ca::expiry::{Expiring, expiring};
use crate::domains::identity::terms;
use crate::domains::work::rollouts::selection::trusted_name;
use crate::extras::notify::format::timestamp;
use crate::extras::schedules::health::Checker;

/// A replica that answered the leader within this time is up.
const ANSWERED: u64 = 2 * SECOND;
/// The number of schedules that one pass checks. A check may evaluate the access policy.
const SCHEDULES: usize = 200;
/// The most degraded nodes that one pass finds. `palyra cluster status` counts all.
const DEGRADED: usize = 500;
/// The time between two rounds over all schedules.
const SCHEDULE_PAUSE: u64 = 3 * SECOND;

/// How long a fault may last before it is reported: `usual`, or less for a receiver that waits less for nodes.
pub(super) fn patience(it: &Receiver, usual: u64) -> u64 {
    match it.spec.offline_after_ms {
        0 => usual,
        asked => asked.clamp(5 * SECOND, usual),
    }
}

/// Checks the voters, standbys and spares. `patience` is the silence after which one is lost.
pub(super) fn replicas(view: &dyn Read, inputs: &Inputs, patience: u64) -> Findings {
    let (voters, up) = voters(view, inputs);
    let summary = match up.saturating_sub(voters.len() / 2 + 1) {
        0 => format!(
            "{up} of {} replicas answer; losing another one stops the cluster",
            voters.len()
        ),
        _ => format!("{up} of {} replicas answer", voters.len()),
    };
    let check = |(it, silent): (cluster::Replica, Option<u64>)| {
        let (id, name) = (it.id.to_string(), &it.name);
        let report =
            |severity, what| Report::new(severity, format!("Replica {name} is {what}"), &id, name, &summary);
        let finding = if silent.is_some_and(|ms| ms <= ANSWERED) {
            Finding::Fine(report(Severity::Info, "back").see("/cluster".to_owned(), String::new()))
        } else if silent.unwrap_or(u64::MAX).min(inputs.leading_for_ms) >= patience {
            let next = "palyra cluster status".to_owned();
            Finding::Problem(report(Severity::Critical, "lost").see("/cluster".to_owned(), next))
        } else {
            Finding::Unknown
        };
        (id, finding)
    };
    let mut passive = cluster::replicas(view);
    passive.retain(|replica| replica.is_member() && replica.is_passive());
    let passive = passive.into_iter().map(|replica| {
        let silent = inputs.silent_ms.get(&replica.id).copied();
        (replica, silent)
    });
    voters.into_iter().chain(passive).map(check).collect()
}

/// Converts the result of `Control::slow_faults`.
pub(super) fn slow_faults(found: BTreeMap<String, Option<Vec<String>>>) -> Findings {
    let mut findings = Findings::new();
    for (subject, warnings) in found {
        let finding = match warnings.as_deref() {
            None => Finding::Unknown,
            Some([]) => {
                let title = format!("A fault of the cluster is repaired: {subject}");
                let report = Report::new(Severity::Info, title, "", &subject, "");
                Finding::Fine(report.see("/cluster".to_owned(), String::new()))
            }
            Some([first, ..]) => {
                let title = format!("The cluster is at risk: {subject}");
                let report = Report::new(Severity::Critical, title, "", &subject, first);
                Finding::Problem(report.see("/cluster".to_owned(), "palyra cluster status".to_owned()))
            }
        };
        findings.insert(subject, finding);
    }
    findings
}

/// The voters with their silence, and how many of them are up.
fn voters(view: &dyn Read, inputs: &Inputs) -> (Vec<(cluster::Replica, Option<u64>)>, usize) {
    let mut voters = Vec::new();
    for it in cluster::replicas(view)
        .into_iter()
        .filter(|it| it.status() == ReplicaStatus::Voter)
    {
        let silent = (it.id == inputs.leader)
            .then_some(0)
            .or(inputs.silent_ms.get(&it.id).copied());
        voters.push((it, silent));
    }
    let up = voters
        .iter()
        .filter(|(_, silent)| silent.is_some_and(|ms| ms <= ANSWERED))
        .count();
    (voters, up)
}

/// Checks the nodes that are degraded, and those that were `reported` so.
pub(super) fn degraded_nodes(view: &dyn Read, selector: &Selector, reported: &BTreeSet<String>) -> Findings {
    let reported = reported.iter().filter_map(|key| Id::parse(key));
    let check = |id: Id| {
        let name = trusted_name(view, id).filter(|_| is_selected(view, selector, id))?;
        let facts = nodes::reported_facts(view, id);
        let servers = facts
            .values
            .get(facts::MCP_FAILING)
            .map(|names| format!("failing MCP servers: {names}"));
        let problem = Vec::from_iter(facts.unavailable().into_iter().chain(servers.as_deref())).join("; ");
        let report = |severity, what, summary: &str| {
            Report::new(
                severity,
                format!("Node {name} is {what}"),
                &id.to_string(),
                &name,
                summary,
            )
            .see(format!("/nodes/{id}"), format!("palyra node describe {name}"))
        };
        let finding = match problem.is_empty() {
            true => Finding::Fine(report(Severity::Info, "repaired", "it offers everything again")),
            false => Finding::Problem(report(Severity::Warning, "degraded", &problem)),
        };
        Some((id.to_string(), finding))
    };
    let all = BTreeSet::from_iter(nodes::degraded(view, DEGRADED).into_iter().chain(reported));
    all.into_iter().filter_map(check).collect()
}

/// Checks the backup schedule and its archive.
pub(super) fn backups(view: &dyn Read, status: Option<&ArchiveStatus>, now: u64) -> Findings {
    let mut findings = scheduled_backups(view, now);
    if let Some(status) = status {
        let has_log = backup::backups(view)
            .schedule
            .is_some_and(|schedule| schedule.log);
        findings.insert("archive".to_owned(), archive(status, has_log));
    }
    findings
}

/// Checks the archive. A new leader knows nothing until it has looked at the store.
fn archive(status: &ArchiveStatus, has_log: bool) -> Finding {
    let report = |severity, title: &str| {
        Report::new(
            severity,
            title.to_owned(),
            "archive",
            "continuous backup",
            &status.problem,
        )
        .with("lag_ms", &status.lag_ms.to_string())
        .see("/backups".to_owned(), "palyra backup status".to_owned())
    };
    let is_complete = (status.index != 0 || !has_log) && status.blobs_copied == status.blobs;
    if !status.problem.is_empty() {
        Finding::Problem(report(Severity::Critical, "The continuous backup is failing"))
    } else if status.problem.is_empty() && is_complete {
        Finding::Fine(report(Severity::Info, "The continuous backup works again"))
    } else {
        Finding::Unknown
    }
}

fn scheduled_backups(view: &dyn Read, now: u64) -> Findings {
    let known = backup::backups(view);
    let Some(due) = known.next_at() else {
        return Findings::new();
    };
    let newest = known
        .newest
        .as_ref()
        .map_or("there is no backup yet".to_owned(), |it| {
            format!(
                "the newest backup is {} old",
                span(now.saturating_sub(it.taken_at))
            )
        });
    let report = |severity, title: &str, summary: &str| {
        Report::new(severity, title.to_owned(), "", "scheduled backup", summary)
            .see("/backups".to_owned(), "palyra backup status".to_owned())
    };
    let finding = if let Some(step) = known.failed_at() {
        let (severity, title) = match step {
            backup::Step::Write => (Severity::Critical, "The scheduled backup failed"),
            _ => (
                Severity::Warning,
                "The scheduled backup is stored, but a later step failed",
            ),
        };
        Finding::Problem(
            report(severity, title, &format!("{}; {newest}", known.failure)).with("step", step.as_str()),
        )
    } else if known.scheduled_at == 0 {
        Finding::Unknown
    } else if now > due + 15 * MINUTE {
        Finding::Problem(report(
            Severity::Critical,
            "The scheduled backup is overdue",
            &newest,
        ))
    } else {
        Finding::Fine(report(
            Severity::Info,
            "The scheduled backup works again",
            &newest,
        ))
    };
    Findings::from([("schedule".to_owned(), finding)])
}

/// Checks the receivers other than `me`. A minute of failures is forgiven, because the sender retries.
pub(super) fn receivers(all: &[Receiver], me: &Receiver, now: u64) -> Findings {
    let patience = patience(me, MINUTE);
    let check = |it: &Receiver| {
        let name = &it.name;
        let report = |severity, what, summary: &str| {
            Report::new(severity, format!("Receiver {name} {what}"), name, name, summary).see(
                format!("/notifications/{name}"),
                format!("palyra notify get {name}"),
            )
        };
        let finding = if it.is_suspended {
            Finding::Problem(report(Severity::Warning, "was paused", &it.paused))
        } else if !it.is_active() {
            Finding::Unknown
        } else if it.health.failure.is_empty() {
            Finding::Fine(report(Severity::Info, "works again", ""))
        } else if now >= it.health.failing_since + patience {
            Finding::Problem(report(Severity::Warning, "is failing", &it.health.failure))
        } else {
            Finding::Unknown
        };
        (it.serial.to_string(), finding)
    };
    all.iter()
        .filter(|it| it.serial != me.serial)
        .map(check)
        .collect()
}

pub(super) fn operators(view: &dyn Read, now: u64) -> Findings {
    let finding = |expiring: terms::Expiring| {
        let name = &expiring.operator.name;
        let expires_at = expiring.operator.expires_at;
        let when = format!("expires in {}", span(expires_at.saturating_sub(now)));
        let title = format!("The access of operator {name} {when}{}", expiring.consequence);
        let report = Report::new(Severity::Warning, title, name, name, &when)
            .with("expires_at", &timestamp(expires_at))
            .see("/security".to_owned(), expiring.next);
        (format!("{name}/{expires_at}"), Finding::Problem(report))
    };
    terms::expiring_soon(view, now).into_iter().map(finding).collect()
}

fn expiry(key: &str, what: &str, left: u64) -> Report {
    let severity = if left <= 7 * DAY {
        Severity::Critical
    } else {
        Severity::Warning
    };
    let when = match left {
        0 => "has expired".to_owned(),
        _ => format!("expires in {}", span(left)),
    };
    Report::new(severity, format!("The {what} {when}"), key, what, &when)
}

/// Finds the certificates whose renewal is late. The key changes at 30 days, 7 days and 1 day, which repeats the event.
pub(super) fn certificates(view: &dyn Read, inputs: &Inputs) -> Findings {
    let finding = |certificate: Expiring| {
        let Expiring {
            key,
            what,
            not_after,
            next,
        } = certificate;
        let left = not_after.saturating_sub(inputs.now);
        let stage = [1, 7, 30]
            .into_iter()
            .find(|days| left <= days * DAY)
            .unwrap_or(0);
        let report = expiry(&key, &what, left)
            .with("not_after", &timestamp(not_after))
            .see("/security".to_owned(), next);
        (format!("{key}/{not_after}/{stage}"), Finding::Problem(report))
    };
    let found = expiring(view, inputs.now, Some(inputs.replica_validity_ms));
    found.into_iter().map(finding).collect()
}

pub(super) fn alive(view: &dyn Read, inputs: &Inputs, every_ms: u64) -> Report {
    let ((voters, up), fleet) = (voters(view, inputs), nodes::totals(view));
    let summary = format!(
        "{up} of {} replicas answer, and {} of {} nodes are online. The next sign of life is due in {}.",
        voters.len(),
        fleet.online,
        fleet.nodes,
        palyra_state::duration(every_ms)
    );
    let name = cluster::cluster(view)
        .map(|it| it.trust_domain)
        .unwrap_or_default();
    let id = backup::cluster_id(view).unwrap_or_default().to_string();
    Report::new(
        Severity::Info,
        format!("Cluster {name} is alive"),
        &id,
        &name,
        &summary,
    )
    .with("nodes", &fleet.nodes.to_string())
    .with("nodes_online", &fleet.online.to_string())
    .with("next_by", &timestamp(inputs.now + every_ms))
    .see("/".to_owned(), String::new())
}

/// A check of all schedules that is spread over several passes.
#[derive(Default)]
pub(super) struct ScheduleRound {
    /// The result of the last complete round; `None` before there is one.
    pub(super) findings: Option<Findings>,
    partial: Findings,
    next_at: u64,
}

impl ScheduleRound {
    pub(super) fn is_due(&self, now: u64) -> bool {
        now >= self.next_at
    }

    pub(super) fn step(&mut self, view: &dyn Read, checker: &mut Checker<'_>, now: u64) {
        let after = self.partial.keys().next_back().map_or("", String::as_str);
        let page = schedules::schedules(view, after, SCHEDULES);
        for it in &page {
            self.partial.insert(it.name.clone(), schedule(view, checker, it));
        }
        if page.len() < SCHEDULES {
            (self.findings, self.next_at) = (Some(std::mem::take(&mut self.partial)), now + SCHEDULE_PAUSE);
        }
    }
}

/// Whether the last work that ran to its end has failed. Resuming a schedule resets its count of failures, but proves
/// nothing.
fn has_failed_last(schedule: &Schedule) -> bool {
    let mut started = schedule
        .history
        .iter()
        .rev()
        .filter(|occurrence| occurrence.work.is_some());
    match started.find(|occurrence| !["", "cancelled"].contains(&occurrence.outcome.as_str())) {
        Some(last) => last.outcome != "succeeded" && !last.only_absent,
        None => schedule.failures > 0,
    }
}

fn schedule(view: &dyn Read, checker: &mut Checker<'_>, it: &Schedule) -> Finding {
    let (health, name) = (checker.health(it), &it.name);
    let report = |severity, what: &str| {
        Report::new(
            severity,
            format!("Schedule {name} {what}"),
            name,
            name,
            &health.problem,
        )
        .with("state", health.state)
        .see(format!("/schedules/{name}"), health.fix.clone())
    };
    // A waiting approval and a paused rollout have their own events. A new leader catches up on overdue schedules.
    let has_own_event = || {
        let current = it.current.and_then(|id| rollouts::rollout(view, id));
        health.state == "unapproved" || current.is_some_and(|it| it.state() == rollouts::State::Paused)
    };
    match health.state {
        "active" if !has_failed_last(it) => Finding::Fine(report(Severity::Info, "has recovered")),
        "overdue" => Finding::Unknown,
        _ if health.problem.is_empty() || has_own_event() => Finding::Unknown,
        "paused" => Finding::Problem(report(Severity::Warning, "was paused")),
        "failing" => Finding::Problem(report(Severity::Warning, "is failing")),
        _ => Finding::Problem(report(Severity::Warning, "is blocked")),
    }
}

#[cfg(test)]
mod tests {
    use palyra_state::schedules::Occurrence;

    use super::*;

    fn started(outcome: &str) -> Occurrence {
        Occurrence {
            work: Some(Id::default()),
            outcome: outcome.to_owned(),
            ..Occurrence::default()
        }
    }

    /// A schedule with this history, whose count of failures has been reset.
    fn resumed(history: Vec<Occurrence>) -> Schedule {
        Schedule {
            history,
            ..Schedule::default()
        }
    }

    #[test]
    fn only_a_success_ends_the_failure_of_a_resumed_schedule() {
        let skipped = Occurrence {
            work: None,
            ..started("overlap")
        };
        let mut history = vec![started("failed"), skipped, started("cancelled"), started("")];
        assert!(has_failed_last(&resumed(history.clone())));
        history.push(started("succeeded"));
        assert!(!has_failed_last(&resumed(history)));
    }

    #[test]
    fn offline_machine_does_not_hold_back_the_recovery_of_a_schedule() {
        let missed = Occurrence {
            only_absent: true,
            ..started("failed")
        };
        assert!(!has_failed_last(&resumed(vec![started("failed"), missed])));
    }
}
