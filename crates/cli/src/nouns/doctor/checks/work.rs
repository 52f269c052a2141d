//! The `palyra doctor` check for work that has failed or waits for a person. Its findings are only `info`, because both
//! are normal. The cluster status warns about lasting problems.

use super::{Facts, Findings, Info};
use crate::nouns::cluster::fleet::WorkView;
use crate::shared::output::time::span;

pub(super) fn check(facts: &Facts, found: &mut Findings) -> Option<String> {
    let (work, fleet) = (facts.status.work?, facts.status.fleet?);
    if fleet.pending_approvals > 0 {
        let (count, age) = (fleet.pending_approvals, span(work.oldest_approval_age_ms));
        let evidence = format!("{count} waiting for approval, the oldest for {age}");
        found.add(Info, "", evidence, "palyra approval ls");
    }
    let view = WorkView::from(work);
    if work.jobs_awaiting_mediation > 0 {
        let fix = "palyra job ls --state awaiting_local_mediation";
        found.add(Info, "", view.mediation(), fix);
    }
    let lists = [
        (
            work.failed_jobs,
            "palyra job ls --state failed,timed_out,rejected,session_lost",
        ),
        (work.rollouts_failed, "palyra rollout ls --state failed"),
        (
            work.failed_runs,
            "palyra run ls --state failed,timed_out,refused,lost",
        ),
        (work.failed_tasks, "palyra task ls"),
    ];
    let lists = lists.iter().filter(|(count, _)| *count > 0);
    let lists: Vec<_> = lists.map(|(_, command)| *command).collect();
    if !lists.is_empty() {
        found.add(Info, "", view.failures(), lists.join("; "));
    }
    Some("no approval is waiting, and nothing failed in the last hour".to_owned())
}
