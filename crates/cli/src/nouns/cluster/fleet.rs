//! The lines of `palyra cluster status` about nodes, approvals, rollouts, schedules and failed work.

use crate::shared::output::view;
use palyra_proto::cluster::v1::{FleetCounts, WorkStatus};
use serde::Serialize;

/// Formats the non-zero counts, as in `2 jobs, 1 run`. `(s)` in a label marks the plural ending.
fn counted(counts: &[(u64, &str)]) -> String {
    let words = |&(count, text): &(u64, &str)| {
        let plural = if count == 1 { "" } else { "s" };
        (count > 0).then(|| format!("{count} {}", text.replace("(s)", plural)))
    };
    counts.iter().filter_map(words).collect::<Vec<_>>().join(", ")
}

view! {
    #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
    pub(super) struct FleetView from fleet: FleetCounts {
        nodes: u64,
        online: u64,
        suspect: u64,
        gone: u64,
        pending_approvals: u64,
        pending_pairings: u64,
        open_dispatches: u64,
    }
}

impl FleetView {
    pub(super) fn line(&self) -> String {
        let parts = [
            format!("{} of {} nodes online", self.online, self.nodes),
            counted(&[(self.suspect, "suspect"), (self.gone, "gone")]),
            format!("{} waiting for approval", self.pending_approvals),
            format!("{} open jobs", self.open_dispatches),
        ];
        let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        parts.join(", ")
    }
}

view! {
    #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
    pub(crate) struct WorkView from work: WorkStatus {
        schedules: u64,
        schedules_blocked: u64,
        schedules_failing: u64,
        schedules_auto_paused: u64,
        schedules_unapproved: u64,
        nodes_gone_expected: u64,
        nodes_mcp_failing: u64,
        nodes_degraded: u64,
        nodes_unhealthy: u64,
        deployments_failing: u64,
        oldest_approval_age_ms: u64,
        jobs_awaiting_mediation: u64,
        failed_jobs: u64,
        failed_runs: u64,
        failed_tasks: u64,
        rollouts_open: u64,
        rollouts_paused: u64,
        rollouts_stalled: u64,
        rollouts_failed: u64,
    }
}

impl WorkView {
    /// The counts of unfinished rollouts, or empty if there are none.
    pub(super) fn rollouts(&self) -> String {
        counted(&[
            (self.rollouts_open, "unfinished"),
            (self.rollouts_paused, "paused"),
            (self.rollouts_stalled, "stalled"),
        ])
    }

    /// The counts of schedules by state, or empty if there are no schedules.
    pub(super) fn schedules(&self) -> String {
        counted(&[
            (self.schedules, "in total"),
            (self.schedules_blocked, "blocked"),
            (self.schedules_failing, "failing"),
            (self.schedules_auto_paused, "paused by the cluster"),
            (self.schedules_unapproved, "unapproved"),
        ])
    }

    /// The count of jobs that wait for consent at their node, or empty if there are none.
    pub(crate) fn mediation(&self) -> String {
        counted(&[(
            self.jobs_awaiting_mediation,
            "job(s) waiting for consent at the node",
        )])
    }

    /// The counts of work that failed in the last hour, or empty if none did.
    pub(crate) fn failures(&self) -> String {
        let failed = counted(&[
            (self.failed_jobs, "job(s)"),
            (self.rollouts_failed, "rollout(s)"),
            (self.failed_runs, "run(s)"),
            (self.failed_tasks, "task(s)"),
        ]);
        if failed.is_empty() {
            return failed;
        }
        format!("{failed} failed in the last hour")
    }
}
