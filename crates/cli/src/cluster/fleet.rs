//! The lines of `palyra cluster status` about nodes, approvals, schedules and failed work.

use palyra_proto::cluster::v1::{FleetCounts, WorkStatus};
use serde::Serialize;

/// `2 jobs, 1 run` for the counts that are not zero. A text has `(s)` where the plural has an `s`.
fn counted(counts: &[(u64, &str)]) -> String {
    let words = |&(count, text): &(u64, &str)| {
        let plural = if count == 1 { "" } else { "s" };
        (count > 0).then(|| format!("{count} {}", text.replace("(s)", plural)))
    };
    counts.iter().filter_map(words).collect::<Vec<_>>().join(", ")
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(super) struct FleetView {
    nodes: u64,
    online: u64,
    suspect: u64,
    gone: u64,
    pending_approvals: u64,
    pending_pairings: u64,
    open_dispatches: u64,
}

impl From<FleetCounts> for FleetView {
    fn from(fleet: FleetCounts) -> FleetView {
        FleetView {
            nodes: fleet.nodes,
            online: fleet.online,
            suspect: fleet.suspect,
            gone: fleet.gone,
            pending_approvals: fleet.pending_approvals,
            pending_pairings: fleet.pending_pairings,
            open_dispatches: fleet.open_dispatches,
        }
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

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct WorkView {
    schedules: u64,
    schedules_blocked: u64,
    schedules_failing: u64,
    schedules_auto_paused: u64,
    schedules_unapproved: u64,
    nodes_gone_expected: u64,
    oldest_approval_age_ms: u64,
    jobs_awaiting_mediation: u64,
    failed_jobs: u64,
    failed_runs: u64,
    failed_tasks: u64,
}

impl From<WorkStatus> for WorkView {
    fn from(work: WorkStatus) -> WorkView {
        WorkView {
            schedules: work.schedules,
            schedules_blocked: work.schedules_blocked,
            schedules_failing: work.schedules_failing,
            schedules_auto_paused: work.schedules_auto_paused,
            schedules_unapproved: work.schedules_unapproved,
            nodes_gone_expected: work.nodes_gone_expected,
            oldest_approval_age_ms: work.oldest_approval_age_ms,
            jobs_awaiting_mediation: work.jobs_awaiting_mediation,
            failed_jobs: work.failed_jobs,
            failed_runs: work.failed_runs,
            failed_tasks: work.failed_tasks,
        }
    }
}

impl WorkView {
    /// Empty when there are no schedules.
    pub(super) fn schedules(&self) -> String {
        counted(&[
            (self.schedules, "in all"),
            (self.schedules_blocked, "blocked"),
            (self.schedules_failing, "failing"),
            (self.schedules_auto_paused, "paused by the cluster"),
            (self.schedules_unapproved, "unapproved"),
        ])
    }

    /// Empty when no job waits for a person.
    pub(crate) fn mediation(&self) -> String {
        counted(&[(
            self.jobs_awaiting_mediation,
            "job(s) waiting for consent at the node",
        )])
    }

    /// Empty when nothing failed.
    pub(crate) fn failures(&self) -> String {
        let failed = counted(&[
            (self.failed_jobs, "job(s)"),
            (self.failed_runs, "run(s)"),
            (self.failed_tasks, "task(s)"),
        ]);
        if failed.is_empty() {
            return failed;
        }
        format!("{failed} failed in the last hour")
    }
}
