//! [`Rows`]: turns journal rows into a receiver's events about jobs, rollouts, approvals and workers.
//!
//! Each type is gathered and sent on its own, so a stream of failed jobs does not delay an approval. The receiver's
//! cursor stays before the oldest gathered row, and the memo has a cursor for each type, so a new leader reads the
//! rows again and skips those that were sent.

use std::collections::BTreeMap;

use palyra_state::approvals::{self, ApprovalState};
use palyra_state::labels::Selector;
use palyra_state::limits::MINUTE;
use palyra_state::notify::Severity;
use palyra_state::rollouts::{self, TargetState};
use palyra_state::{Cursor, Id, Read, Row, dispatch, journal};

use super::batch::{Batch, ITEMS, QUIET, Report, Window, digest, span};
use super::presence::is_selected;
use super::{conditions, patching};
use crate::base::selector::{device_label, with_device_name};
use crate::extras::notify::events::{
    APPROVAL_WAITING, DEPLOYMENT_COMPLETED, DEPLOYMENT_STUCK, JOB_FAILED, JOURNAL_GAP, NODE_CLONED,
    PATCHING_SUMMARY, ROLLOUT_FINISHED, ROLLOUT_PAUSED, SCHEDULE_FAILING, WORKER_QUARANTINED,
};
use crate::extras::notify::format::timestamp;

/// The number of rows that one pass reads.
const PAGE: usize = 4_000;
/// A cursor that passed no event is stored after this many rows or this time. A new leader reads no more than that.
const UNSAVED: (usize, u64) = (2_000, 10 * MINUTE);

/// A type of event that comes from a journal row.
struct Source {
    action: &'static str,
    kind: &'static str,
    /// The title of a digest after the count, and its page in the console.
    many: (&'static str, &'static str),
    report: fn(&Batch<'_>, &Row, Id) -> Report,
}

/// A pause comes before the end, so that the messages of one pass are in that order.
const SOURCES: [Source; 8] = [
    Source {
        action: "dispatch.finished",
        kind: JOB_FAILED,
        many: ("jobs failed", "/jobs"),
        report: job,
    },
    Source {
        action: "rollout.paused",
        kind: ROLLOUT_PAUSED,
        many: ("rollouts were paused", "/rollouts"),
        report: rollout,
    },
    Source {
        action: "rollout.finished",
        kind: ROLLOUT_FINISHED,
        many: ("rollouts finished", "/rollouts"),
        report: rollout,
    },
    Source {
        action: "rollout.stuck",
        kind: DEPLOYMENT_STUCK,
        many: ("reports of stuck deployments", "/deployments"),
        report: deployment,
    },
    Source {
        action: "rollout.completed",
        kind: DEPLOYMENT_COMPLETED,
        many: ("revisions are complete", "/deployments"),
        report: deployment,
    },
    Source {
        action: "approval.opened",
        kind: APPROVAL_WAITING,
        many: ("approvals are waiting", "/approvals"),
        report: approval,
    },
    Source {
        action: "worker.quarantined",
        kind: WORKER_QUARANTINED,
        many: ("workers were quarantined", "/workers"),
        report: worker,
    },
    Source {
        action: "identity.clone_suspected",
        kind: NODE_CLONED,
        many: ("nodes may have been cloned", "/devices"),
        report: clone,
    },
];

/// The rows after a cursor, reduced to those that may matter. Receivers at the same cursor share a page.
pub(super) struct Page {
    /// The rows with their subjects and their places in [`SOURCES`].
    events: Vec<(usize, Id, Row)>,
    /// The nodes whose status, labels or trust may have changed.
    pub(super) nodes: Vec<Id>,
    last: Cursor,
    count: usize,
}

impl Page {
    pub(super) fn read(view: &dyn Read, after: Cursor) -> Page {
        let newest = palyra_state::meta(view).journal_last;
        let rows = if after < newest {
            journal::held_after(view, after, PAGE)
        } else {
            Vec::new()
        };
        let mut page = Page {
            events: Vec::new(),
            nodes: Vec::new(),
            last: rows.get(PAGE - 1).map_or(newest.max(after), Row::cursor),
            count: rows.len(),
        };
        for row in rows {
            let source = SOURCES.iter().position(|it| it.action == row.action);
            let is_of_node = row.action.starts_with("node.") || row.action.starts_with("identity.device_");
            let is_no_failure =
                row.action == "dispatch.finished" && matches!(row.detail("state"), "succeeded" | "cancelled");
            // The rollout of a revision also ends when the next one replaces it.
            let is_replaced = row.action == "rollout.finished"
                && !row.detail("deployment").is_empty()
                && row.detail("state") != "cancelled";
            if is_of_node {
                page.nodes.extend(Id::parse(&row.subject));
            } else if let Some(source) = source.filter(|_| !is_no_failure && !is_replaced)
                && let Some(id) = Id::parse(&row.subject)
            {
                page.events.push((source, id, row));
            }
        }
        page
    }

    pub(super) fn is_last(&self) -> bool {
        self.count < PAGE
    }
}

/// The events of one coming digest.
#[derive(Default)]
struct Gathered {
    /// A cursor before the first row.
    before: Cursor,
    /// The first rows. Of approvals it has all, because those that are decided in the meantime are dropped.
    rows: Vec<(Id, Row)>,
    omitted: usize,
    window: Window,
}

pub(super) struct Rows {
    /// The last row that was read.
    pub(super) read: Cursor,
    /// The number of rows read since the cursor was stored, and when the first of them was read.
    unsaved: (usize, u64),
    gathered: BTreeMap<usize, Gathered>,
    /// An unreported gap: the cursors before and after the trimmed rows.
    gap: Option<(Cursor, Cursor)>,
}

impl Rows {
    pub(super) fn new(read: Cursor) -> Rows {
        Rows {
            read,
            unsaved: (0, 0),
            gathered: BTreeMap::new(),
            gap: None,
        }
    }

    pub(super) fn take(&mut self, batch: &Batch<'_>, selector: &Selector, page: &Page) {
        self.find_gap(batch);
        if !page.events.is_empty() {
            let sent = SOURCES.map(|it| batch.wants(it.kind).then(|| batch.sent(it.kind).cursor));
            for (source, id, row) in &page.events {
                let kind = SOURCES[*source].kind;
                if sent[*source].is_some_and(|sent| row.cursor() > sent)
                    && is_wanted(batch, selector, kind, *id, row)
                {
                    let fresh = || Gathered {
                        before: self.read,
                        ..Gathered::default()
                    };
                    let it = self.gathered.entry(*source).or_insert_with(fresh);
                    it.window.add(row.at_ms);
                    if it.rows.len() < ITEMS || kind == APPROVAL_WAITING {
                        it.rows.push((*id, row.clone()));
                    } else {
                        it.omitted += 1;
                    }
                }
            }
        }
        let since = if self.unsaved.0 == 0 {
            batch.now
        } else {
            self.unsaved.1
        };
        (self.read, self.unsaved) = (page.last, (self.unsaved.0 + page.count, since));
    }

    fn find_gap(&mut self, batch: &Batch<'_>) {
        if journal::complete_after(batch.view) <= self.read {
            return;
        }
        let actions: Vec<&str> = SOURCES
            .iter()
            .filter(|it| batch.wants(it.kind))
            .map(|it| it.action)
            .collect();
        let trimmed = journal::complete_after_for(batch.view, &actions.join(","));
        if !actions.is_empty() && trimmed > self.read.max(batch.sent(JOURNAL_GAP).cursor) {
            self.gap = Some((self.gap.map_or(self.read, |(before, _)| before), trimmed));
        }
    }

    pub(super) fn send(&mut self, batch: &mut Batch<'_>) {
        if let Some((_, trimmed)) = self
            .gap
            .take_if(|_| batch.is_ready(JOURNAL_GAP, Window::default(), 0))
        {
            let summary = "journal rows were trimmed before they were read for this receiver";
            let title = "Some events may be missing".to_owned();
            let report = Report::new(Severity::Warning, title, "", &batch.receiver.name, summary);
            let report = report.see("/journal".to_owned(), "palyra cluster status".to_owned());
            batch.send(report.alone(JOURNAL_GAP), |sent| sent.cursor = trimmed);
        }
        self.gathered.retain(|source, it| {
            let source = &SOURCES[*source];
            if source.kind == APPROVAL_WAITING {
                it.rows.retain(|(id, _)| is_pending(batch, *id));
            }
            if it.rows.is_empty() || !batch.is_ready(source.kind, it.window, QUIET) {
                return !it.rows.is_empty();
            }
            let reports = it
                .rows
                .iter()
                .take(ITEMS)
                .map(|(id, row)| (source.report)(batch, row, *id));
            let event = digest(
                source.kind,
                reports.collect(),
                it.rows.len() + it.omitted,
                source.many,
            );
            batch.send(event, |sent| sent.cursor = self.read);
            false
        });
    }

    /// Returns the cursor to store, or `None` if the batch is not worth a log entry.
    pub(super) fn cursor(&mut self, batch: &Batch<'_>) -> Option<Cursor> {
        let held = self
            .gathered
            .values()
            .map(|it| it.before)
            .chain(self.gap.map(|(before, _)| before));
        let (cursor, stored) = (held.min().unwrap_or(self.read), batch.receiver.cursor);
        let is_stale = cursor > stored
            && (self.unsaved.0 >= UNSAVED.0
                || batch.now >= self.unsaved.1 + UNSAVED.1
                || journal::complete_after(batch.view) > stored);
        (is_stale || !batch.memo.is_empty()).then(|| {
            self.unsaved = (usize::from(cursor < self.read), batch.now);
            cursor
        })
    }
}

fn is_pending(batch: &Batch<'_>, id: Id) -> bool {
    approvals::approval(batch.view, id)
        .is_some_and(|it| approvals::approval_status(&it, batch.now) == ApprovalState::Pending)
}

fn is_wanted(batch: &Batch<'_>, selector: &Selector, kind: &str, id: Id, row: &Row) -> bool {
    match kind {
        JOB_FAILED => {
            // The receiver already knows that the job's schedule is failing.
            let is_known = || {
                let schedule = dispatch::dispatch(batch.view, id)
                    .map(|job| job.schedule)
                    .unwrap_or_default();
                !schedule.is_empty() && conditions::is_reported(batch, SCHEDULE_FAILING, &schedule)
            };
            Id::parse(row.detail("device")).is_some_and(|node| is_selected(batch.view, selector, node))
                && !is_known()
        }
        ROLLOUT_FINISHED => !batch.wants(PATCHING_SUMMARY) || !patching::is_routine_rollout(batch.view, id),
        WORKER_QUARANTINED | NODE_CLONED => is_selected(batch.view, selector, id),
        _ => true,
    }
}

/// Joins the parts that are not empty.
fn phrase(parts: &[&str]) -> String {
    let parts: Vec<&str> = parts.iter().copied().filter(|part| !part.is_empty()).collect();
    parts.join(": ")
}

fn job(batch: &Batch<'_>, row: &Row, id: Id) -> Report {
    let node = device_label(batch.view, Id::parse(row.detail("device")).unwrap_or_default());
    let (capability, state) = (row.detail("capability"), row.detail("state"));
    let cause = Some(row.detail("message"))
        .filter(|it| !it.is_empty())
        .unwrap_or(row.detail("reason"));
    let summary = phrase(&[&state.replace('_', " "), row.detail("error"), cause]);
    let name = format!("{capability} on {node}");
    Report::new(
        Severity::Warning,
        format!("Job {name} failed"),
        &row.subject,
        &name,
        &summary,
    )
    .with("node", &node)
    .with("node_id", row.detail("device"))
    .with("capability", capability)
    .with("state", state)
    .with("error", row.detail("error"))
    .see(format!("/jobs/{id}"), format!("palyra job describe {id}"))
}

fn rollout(batch: &Batch<'_>, row: &Row, id: Id) -> Report {
    let (name, state) = (row.detail("name"), row.detail("state"));
    let (severity, what) = match state {
        "" => (Severity::Warning, "was paused"),
        "succeeded" => (Severity::Info, state),
        "cancelled" => (Severity::Info, "was cancelled"),
        _ => (Severity::Warning, state),
    };
    let counts = ["succeeded", "failed", "unknown", "skipped"];
    let counted = counts.iter().filter(|it| !matches!(row.detail(it), "" | "0"));
    let counted: Vec<String> = counted.map(|it| format!("{} {it}", row.detail(it))).collect();
    let mut summary = phrase(&[row.detail("reason"), &counted.join(", ")]);
    let failed_on = failed_nodes(batch.view, id);
    if !failed_on.is_empty() {
        summary += &format!("; failed on {failed_on}");
    }
    let report = Report::new(
        severity,
        format!("Rollout {name} {what}"),
        &row.subject,
        name,
        &summary,
    );
    let report = counts
        .iter()
        .fold(report, |report, it| report.with(it, row.detail(it)));
    report
        .with("state", state)
        .with("failed_on", &failed_on)
        .see(format!("/rollouts/{id}"), format!("palyra rollout get {name}"))
}

fn deployment(_: &Batch<'_>, row: &Row, _: Id) -> Report {
    let name = row.detail("deployment");
    let (severity, what, summary) = match row.detail("nodes") {
        "" => (
            Severity::Info,
            "is complete",
            format!("revision {}, {}", row.detail("revision"), row.detail("bundle")),
        ),
        nodes => (
            Severity::Warning,
            "is stuck",
            format!("nodes that lack its revision: {nodes}"),
        ),
    };
    Report::new(
        severity,
        format!("Deployment {name} {what}"),
        &row.subject,
        name,
        &summary,
    )
    .see(
        format!("/deployments/{name}"),
        format!("palyra deployment describe {name}"),
    )
}

/// Names the first nodes on which a rollout failed or has no known outcome.
fn failed_nodes(view: &dyn Read, id: Id) -> String {
    let failures = rollouts::rollout(view, id).map_or(0, |it| it.counts.failures()) as usize;
    let (mut names, mut after) = (Vec::new(), None);
    while names.len() < failures.min(5) {
        let page = rollouts::targets(view, id, after, 1_000);
        let Some(last) = page.last() else { break };
        after = Some(last.device_id);
        let failed = page
            .into_iter()
            .filter(|it| matches!(it.state(), TargetState::Failed | TargetState::Unknown));
        names.extend(failed.map(|it| it.name).take(5 - names.len()));
    }
    match failures.saturating_sub(names.len()) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// Leaves out the approval's summary, which has a pairing's check digits and a run's input.
fn approval(batch: &Batch<'_>, row: &Row, id: Id) -> Report {
    let (subject, by) = (row.detail("subject"), row.detail("requested_by"));
    let expires_at = row.detail("expires_at").parse().unwrap_or(0u64);
    let left = span(expires_at.saturating_sub(batch.now));
    let summary = format!(
        "{} risk, requested by {by}, expires in {left}",
        row.detail("risk")
    );
    let title = format!("Approval waiting: {}", row.detail("title"));
    Report::new(
        Severity::Warning,
        title,
        &row.subject,
        row.detail("title"),
        &summary,
    )
    .with("subject", subject)
    .with("risk", row.detail("risk"))
    .with("requested_by", by)
    .with("expires_at", &timestamp(expires_at))
    .see("/approvals".to_owned(), format!("palyra approval describe {id}"))
}

fn clone(batch: &Batch<'_>, row: &Row, id: Id) -> Report {
    let name = device_label(batch.view, id);
    let title = format!("Node {name} may have been cloned");
    let summary = "two machines seem to use its identity, as after imaging an enrolled machine";
    let next = with_device_name(batch.view, id, &format!("palyra device describe {id}"));
    Report::new(Severity::Critical, title, &row.subject, &name, summary).see(format!("/nodes/{id}"), next)
}

fn worker(batch: &Batch<'_>, row: &Row, id: Id) -> Report {
    let name = device_label(batch.view, id);
    let summary = phrase(&[row.detail("cause"), row.detail("reason")]);
    let next = with_device_name(batch.view, id, &format!("palyra worker describe {id}"));
    Report::new(
        Severity::Critical,
        format!("Worker {name} was quarantined"),
        &row.subject,
        &name,
        &summary,
    )
    .with("cause", row.detail("cause"))
    .see(format!("/workers/{id}"), next)
}
