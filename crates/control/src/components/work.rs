//! In-memory figures about work: counts of finished jobs, runs and tasks, and the cached [`WorkReport`].
//!
//! The counts come from the journal rows that this replica has applied since it started.

use std::collections::VecDeque;
use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_proto::cluster::v1::WorkStatus;
use palyra_state::{Condition, Row, limits};

use crate::base::sync::Mutex;

/// The journal actions that are counted, in the order of [`Finished`].
const ACTIONS: [&str; 3] = ["dispatch.finished", "run.finished", "task.finished"];
/// Recent failures are kept for this many minutes.
const MINUTES: u64 = 60;
/// How long a report is cached. This is shorter than the usual Prometheus scrape interval.
const REPORT_TTL: Duration = Duration::from_secs(10);

/// Counts of finished jobs, runs and tasks, in this order.
pub type Finished = [Outcomes; 3];

/// Counts of one kind of finished work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcomes {
    /// The number that finished, with any outcome.
    pub finished: u64,
    /// The number that failed, meaning any outcome other than success or cancellation.
    pub failed: u64,
}

/// Numbers of nodes, by the name of a deployment and its health on them.
pub(crate) type HealthCounts = std::collections::BTreeMap<(String, Condition), u64>;

/// Schedules, nodes and approvals that need attention.
#[derive(Clone, Debug, Default)]
pub struct WorkReport {
    /// The counts for the cluster status.
    pub status: WorkStatus,
    /// The warnings for the cluster status.
    pub warnings: Vec<String>,
    /// The number of online nodes for each check and state, without `ok` and silenced ones.
    pub checks: std::collections::BTreeMap<(String, String), u64>,
    /// The numbers of failing and of stopped nodes in each deployment.
    pub outages: HealthCounts,
}

#[derive(Default)]
struct Counts {
    total: Finished,
    /// Failure counts per minute of log time, oldest first.
    recent: VecDeque<(u64, [u64; 3])>,
}

/// One replica's counts of finished work, and its cached report.
#[derive(Default)]
pub(crate) struct Work {
    counts: Mutex<Counts>,
    report: Mutex<Option<(Instant, WorkReport)>>,
}

impl Work {
    /// Counts the row if it records the end of a job, run or task.
    pub(crate) fn note(&self, row: &Row) {
        let Some(kind) = ACTIONS.iter().position(|action| row.action == *action) else {
            return;
        };
        let mut counts = self.counts.lock();
        counts.total[kind].finished += 1;
        if matches!(row.detail("state"), "succeeded" | "cancelled") {
            return;
        }
        counts.total[kind].failed += 1;
        let minute = row.at_ms / limits::MINUTE;
        if counts.recent.back().is_none_or(|(last, _)| *last < minute) {
            counts.recent.retain(|(at, _)| at + MINUTES > minute);
            counts.recent.push_back((minute, [0; 3]));
        }
        if let Some((_, failed)) = counts.recent.back_mut() {
            failed[kind] += 1;
        }
    }

    pub(crate) fn finished(&self) -> Finished {
        self.counts.lock().total
    }

    /// The jobs, runs and tasks that failed in the hour before the log time `now`.
    pub(crate) fn recent_failures(&self, now: u64) -> [u64; 3] {
        let counts = self.counts.lock();
        let recent = counts.recent.iter();
        let recent = recent.filter(|(minute, _)| minute + MINUTES > now / limits::MINUTE);
        [0, 1, 2].map(|kind| recent.clone().map(|(_, failed)| failed[kind]).sum())
    }

    /// Returns the cached report, or rebuilds it with `make` if expired. During a rebuild, other callers get the old
    /// one.
    pub(crate) fn cached(&self, make: impl FnOnce() -> WorkReport) -> WorkReport {
        let lock = || self.report.lock();
        if let Some((made_at, report)) = lock().as_mut() {
            if made_at.elapsed() < REPORT_TTL {
                return report.clone();
            }
            *made_at = platform::now();
        }
        let report = make();
        *lock() = Some((platform::now(), report.clone()));
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_failure_counts_cover_only_the_last_hour() {
        let work = Work::default();
        for (action, state, minute) in [
            ("dispatch.finished", "timed_out", 0),
            ("dispatch.finished", "succeeded", 1),
            ("dispatch.finished", "cancelled", 1),
            ("dispatch.submitted", "queued", 1),
            ("run.finished", "lost", 30),
            ("task.finished", "failed", 30),
            ("task.finished", "timed_out", 59),
        ] {
            work.note(&Row {
                action: action.to_owned(),
                at_ms: minute * limits::MINUTE,
                detail: [("state".to_owned(), state.to_owned())].into(),
                ..Row::default()
            });
        }
        let totals = work.finished().map(|it| (it.finished, it.failed));
        assert_eq!(totals, [(3, 1), (1, 1), (2, 2)]);
        let recent = [59, 60, 90, 119].map(|minute| work.recent_failures(minute * limits::MINUTE));
        assert_eq!(recent, [[1, 1, 2], [0, 1, 2], [0, 0, 1], [0, 0, 0]]);
    }

    #[tokio::test(start_paused = true)]
    async fn cached_work_report_expires_after_its_ttl() {
        let work = Work::default();
        let get = |text: &str| {
            let make = || WorkReport {
                warnings: vec![text.to_owned()],
                ..WorkReport::default()
            };
            work.cached(make).warnings.concat()
        };
        assert_eq!([get("a"), get("b")], ["a", "a"]);
        platform::sleep(REPORT_TTL).await;
        assert_eq!([get("c"), get("d")], ["c", "c"]);
    }
}
