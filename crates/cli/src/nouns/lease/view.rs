//! Formats leases as table rows, labelled lines and JSON.

use palyra_client::wall_ms;
use palyra_proto::run::v1::{CleanupInfo, LeaseInfo, WorkspaceScope};
use serde::Serialize;

use crate::shared::output::table::{Field, column, name_or_id, text, wide};
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Record, view};

view! {
    /// A lease, in the form that the CLI prints.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct LeaseView from info: LeaseInfo {
        pub(crate) id: String,
        pub(crate) run_id: String,
        attempt: u32,
        pub(crate) tool: String,
        worker_id: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        worker_name: String,
        slot: u32,
        pub(crate) fence: u64,
        pub(crate) state: String,
        granted_at: Moment = Moment(info.granted_at_ms),
        deadline_at: Moment = Moment(info.deadline_at_ms),
        ttl_ms: u64,
        renewals: u64,
        renewed_at: Moment = Moment(info.renewed_at_ms),
        ended_at: Moment = Moment(info.ended_at_ms),
        end_reason: String,
        ended_by: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        cleanup: Option<CleanupView> = info.cleanup.map(CleanupView::from),
        epoch: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        scope: Option<ScopeView> = info.scope.map(ScopeView::from),
    }
}

view! {
    #[derive(Debug, Clone, Serialize)]
    struct CleanupView from info: CleanupInfo {
        at: Moment = Moment(info.at_ms),
        ok: bool,
        message: String,
        removed_files: u64,
        removed_bytes: u64,
        by: String,
    }
}

view! {
    /// The paths that a run may read and write.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct ScopeView from scope: WorkspaceScope {
        root: String,
        allowed: Vec<String>,
        read_only: Vec<String>,
    }
}

impl ScopeView {
    /// Describes the scope in one line.
    pub(crate) fn to_text(&self) -> String {
        let root = match self.root.as_str() {
            "" => "an empty directory",
            root => root,
        };
        let mut rendered = root.to_owned();
        if !self.allowed.is_empty() {
            rendered = format!("{rendered}; may write {}", self.allowed.join(", "));
        }
        if !self.read_only.is_empty() {
            rendered = format!("{rendered}; may read {}", self.read_only.join(", "));
        }
        rendered
    }
}

impl CleanupView {
    fn to_text(&self, now: u64) -> String {
        let at = self.at.to_text(now);
        match (self.ok, self.by.as_str()) {
            (true, "worker") => format!(
                "clean {at}: {} files, {} bytes removed",
                self.removed_files, self.removed_bytes
            ),
            (true, by) => format!("declared clean {at} by {by}: {}", self.message),
            (false, _) => format!("failed {at}: {}", self.message),
        }
    }
}

impl LeaseView {
    /// The worker's name, or its id if it has none.
    pub(crate) fn worker(&self) -> &str {
        name_or_id(&self.worker_name, &self.worker_id)
    }

    /// Describes the lease in one line.
    pub(crate) fn line(&self, now: u64) -> String {
        format!(
            "{} slot {} fence {} {}: run {} ({}), {}",
            self.id,
            self.slot,
            self.fence,
            self.state,
            self.run_id,
            self.tool,
            self.deadline_text(now)
        )
    }

    fn deadline_text(&self, now: u64) -> String {
        if self.state == "ended" {
            format!("ended {}", self.ended_at.to_text(now))
        } else {
            format!("until {}", self.deadline_at.to_text(now))
        }
    }

    fn end_text(&self, now: u64) -> String {
        if self.end_reason.is_empty() {
            return String::new();
        }
        let when = match self.ended_at.0 {
            0 => "its slot is taken until the worker is clean or its deadline has passed".to_owned(),
            _ => self.ended_at.to_text(now),
        };
        format!("{} by {}; {when}", self.end_reason, self.ended_by)
    }

    /// The labelled lines that describe this lease in table output.
    pub(crate) fn facts(&self) -> Vec<(&'static str, String)> {
        let now = wall_ms();
        let renewed = match self.renewals {
            0 => "never".to_owned(),
            count => format!("{count} times, last {}", self.renewed_at.to_text(now)),
        };
        vec![
            ("lease", self.id.clone()),
            ("state", self.state.clone()),
            (
                "run",
                format!("{} ({}), attempt {}", self.run_id, self.tool, self.attempt),
            ),
            ("worker", format!("{} slot {}", self.worker(), self.slot)),
            ("fence", self.fence.to_string()),
            (
                "deadline",
                match self.state.as_str() {
                    "ended" => String::new(),
                    _ => format!(
                        "{}, {} a renewal",
                        self.deadline_at.to_text(now),
                        span(self.ttl_ms)
                    ),
                },
            ),
            (
                "granted",
                format!("{} in session {}", self.granted_at.to_text(now), self.epoch),
            ),
            ("renewed", renewed),
            ("end", self.end_text(now)),
            (
                "cleanup",
                self.cleanup
                    .as_ref()
                    .map(|cleanup| cleanup.to_text(now))
                    .unwrap_or_default(),
            ),
            (
                "scope",
                self.scope.as_ref().map(ScopeView::to_text).unwrap_or_default(),
            ),
        ]
    }
}

impl Record for LeaseView {
    const COLUMNS: &'static [Field<Self>] = &[
        text("TOOL").cell(|row, _| row.tool.clone()),
        text("WORKER").cell(|row, _| row.worker().to_owned()),
        column("STATE").cell(|row, _| row.state.clone()),
        column("DEADLINE").cell(|row, now| row.deadline_text(now)),
        text("END").cell(|row, _| row.end_reason.clone()),
        column("RUN").cell(|row, _| row.run_id.clone()),
        column("ID").cell(|row, _| row.id.clone()),
        wide("SLOT").cell(|row, _| row.slot.to_string()),
        wide("FENCE").cell(|row, _| row.fence.to_string()),
        wide("ATTEMPT").cell(|row, _| row.attempt.to_string()),
        wide("GRANTED").cell(|row, now| row.granted_at.to_text(now)),
        wide("RENEWALS").cell(|row, _| row.renewals.to_string()),
        wide("CLEANUP").cell(|row, now| {
            row.cleanup
                .as_ref()
                .map(|cleanup| cleanup.to_text(now))
                .unwrap_or_default()
        }),
        wide("EPOCH").cell(|row, _| row.epoch.to_string()),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::output::check::{self, id};

    #[test]
    fn ended_lease_shows_its_slot_as_taken_until_cleanup() {
        let lease = |ended_at_ms| {
            LeaseView::from(LeaseInfo {
                end_reason: "revoked".to_owned(),
                ended_by: "op:anna".to_owned(),
                ended_at_ms,
                ..LeaseInfo::default()
            })
        };
        assert!(lease(0).end_text(9).contains("its slot is taken"));
        assert_eq!(lease(5).end_text(5), "revoked by op:anna; now");
    }

    #[test]
    fn lease_list_fits_an_80_column_terminal() {
        let lease = |last, state: &str| {
            LeaseView::from(LeaseInfo {
                id: id(last),
                run_id: id('R'),
                tool: "thumbnails-of-the-day".to_owned(),
                worker_id: id('X'),
                worker_name: "camera-at-the-north-entrance".to_owned(),
                state: state.to_owned(),
                granted_at_ms: 1,
                deadline_at_ms: 9_000_000,
                ended_at_ms: 2,
                end_reason: "the worker was quarantined".to_owned(),
                ..LeaseInfo::default()
            })
        };
        check::list(&[lease('N', "active"), lease('P', "ended")], 3_599_000);
    }
}
