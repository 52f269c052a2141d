//! Metrics about schedules, rollouts, approvals and failed work. They are not in the `health` module, because
//! collecting them may block and readiness probes do not need them.

use palyra_control::{Control, WorkReport};
use palyra_replica::Replica;
use palyra_state::notify::State;

use super::Page;

pub(super) fn write(page: &mut Page, control: &Control, replica: &Replica) {
    let report = control.work_report();
    let work = report.status;
    let pending = palyra_state::approvals::totals(&replica.view()).pending;
    let memory = palyra_state::memory::totals(&replica.view());
    let unembedded = if memory.model.is_empty() {
        0
    } else {
        memory.items - memory.embedded
    };
    let (blobs, copies) = (replica.look(palyra_state::blobs::totals), control.blob_report());
    let receivers = palyra_state::notify::receivers(&replica.view());
    let in_state = |state| receivers.iter().filter(|it| it.state() == state).count() as u64;
    #[rustfmt::skip]
    let gauges = [
        ("schedules", "Schedules, including paused ones.", work.schedules),
        ("schedules_blocked", "Schedules whose next occurrence cannot start.", work.schedules_blocked),
        ("schedules_failing", "Schedules that keep failing or being skipped.", work.schedules_failing),
        ("schedules_auto_paused", "Schedules that the cluster has paused.", work.schedules_auto_paused),
        ("schedules_unapproved", "Schedules without a valid approval.", work.schedules_unapproved),
        ("rollouts_open", "Rollouts that have not finished.", work.rollouts_open),
        ("rollouts_paused", "Rollouts that wait for a person to resume them.", work.rollouts_paused),
        ("rollouts_stalled", "Running rollouts that cannot start their pending targets.", work.rollouts_stalled),
        ("rollouts_failed", "Rollouts that failed in the last hour.", work.rollouts_failed),
        ("deployments_halted", "Deployments that are paused or stopped.", work.deployments_halted),
        ("deployments_stuck", "Deployments with a node that needs a person's help.", work.deployments_stuck),
        ("deployments_failing", "Deployments whose application is failing on a node.", work.deployments_failing),
        ("nodes_gone_expected", "Gone nodes that are revoked or cordoned.", work.nodes_gone_expected),
        ("nodes_degraded", "Online nodes that cannot offer a capability or bundle.", work.nodes_degraded),
        ("nodes_unhealthy", "Online nodes with a check that is neither ok nor silenced.", work.nodes_unhealthy),
        ("nodes_mcp_failing", "Online nodes with an MCP server that keeps failing.", work.nodes_mcp_failing),
        ("approvals_pending", "Pending approvals of pairings, grants and schedules.", pending),
        ("approval_oldest_age_seconds", "Age of the oldest waiting approval.", work.oldest_approval_age_ms / 1000),
        ("jobs_awaiting_mediation", "Jobs that wait for consent at their node.", work.jobs_awaiting_mediation),
        ("receivers", "Receivers of notifications, including paused ones.", receivers.len() as u64),
        ("receivers_failing", "Receivers whose oldest message cannot be delivered.", in_state(State::Failing)),
        ("receivers_suspended", "Receivers whose owner lost the right to them.", in_state(State::Suspended)),
        ("receiver_messages_unsent", "Messages in all outboxes.", receivers.iter().map(|it| it.unsent()).sum()),
        ("blobs", "Blobs that the cluster has records of.", blobs.blobs),
        ("blobs_size_bytes", "Size of all blobs that the cluster has records of.", blobs.stored_bytes),
        ("blobs_lacking", "Recorded blobs whose bytes this replica lacks.", copies.lacking),
        ("blobs_missing", "Recorded blobs whose bytes no responding replica has.", copies.missing),
        ("memory_items", "Stored memory items.", memory.items),
        ("memory_text_bytes", "Size of the texts of all memory items.", memory.bytes),
        ("memory_items_unembedded", "Memory items that wait for a vector.", unembedded),
        ("memory_items_indexed", "Memory items in this replica's indexes for recall.", control.indexed_memory_items()),
        ("memory_embedding_failing", "1 if embedding memory items keeps failing.", (!memory.problem.is_empty()).into()),
    ];
    for (name, help, value) in gauges {
        page.gauge(&format!("palyra_{name}"), help, value);
    }
    checks(page, &report.checks);
    deployment_nodes(page, control, &report);
    let (by_status, warned) = control.key_counts();
    page.family("palyra_enrolment_keys", "gauge", "Enrolment keys, by status.");
    for (status, count) in by_status {
        page.sample("palyra_enrolment_keys", &format!("status=\"{status}\""), count);
    }
    let help = "Enrolment keys that expire soon, have just run out, are suspended or cannot approve.";
    page.gauge("palyra_enrolment_keys_warned", help, warned);
    for (kind, counts) in ["jobs", "runs", "tasks"].into_iter().zip(control.finished_work()) {
        let help = format!("The cluster's {kind} that finished since this replica started.");
        page.counter(&format!("palyra_{kind}_finished_total"), &help, counts.finished);
        let help = format!("Finished {kind} that neither succeeded nor were cancelled.");
        page.counter(&format!("palyra_{kind}_failed_total"), &help, counts.failed);
    }
}

fn deployment_nodes(page: &mut Page, control: &Control, report: &WorkReport) {
    let name = "palyra_deployment_nodes";
    page.family(
        name,
        "gauge",
        "The nodes of each deployment, by the health of its application.",
    );
    // The names of deployments have no character that needs an escape.
    for ((deployment, health), count) in control.deployment_health(report) {
        let labels = format!("deployment=\"{deployment}\",health=\"{}\"", health.as_str());
        page.sample(name, &labels, count);
    }
}

fn checks(page: &mut Page, counts: &std::collections::BTreeMap<(String, String), u64>) {
    page.family(
        "palyra_node_checks",
        "gauge",
        "Online nodes by check and state, without ok and silenced ones.",
    );
    // The names of checks and states have no character that needs an escape.
    for ((check, state), count) in counts {
        page.sample(
            "palyra_node_checks",
            &format!("check=\"{check}\",state=\"{state}\""),
            count,
        );
    }
}
