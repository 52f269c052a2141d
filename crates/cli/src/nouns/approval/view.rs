//! Formats approvals as table rows, labelled lines and JSON.

use palyra_client::wall_ms;
use palyra_proto::approval::v1::ApprovalInfo;
use serde::Serialize;

use crate::shared::output::Record;
use crate::shared::output::table::{Field, column, or_dash, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::rights::credential;

/// The state of an approval that awaits a decision.
pub(crate) const PENDING: &str = "pending";

/// An approval, in the form that the CLI prints.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct ApprovalView {
    pub(crate) id: String,
    pub(crate) subject: String,
    pub(crate) subject_id: String,
    pub(crate) state: String,
    pub(crate) title: String,
    risk: String,
    summary: String,
    note: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    terms: Vec<TermView>,
    digest: String,
    secrets: Vec<String>,
    options: Vec<OptionView>,
    tool: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    rollout: String,
    session: String,
    requested_by: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    requested_by_token: String,
    requested_at: Moment,
    expires_at: Moment,
    decided_by: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    decided_by_token: String,
    decided_at: Moment,
    reason: String,
    scope: String,
    valid_until: Moment,
    standing: bool,
    covered: u64,
}

/// One condition that an approved run must meet, such as its exact parameters.
#[derive(Debug, Clone, Serialize)]
struct TermView {
    name: String,
    value: String,
}

/// A decision that the approver can choose.
#[derive(Debug, Clone, Serialize)]
struct OptionView {
    id: String,
    label: String,
    decision: String,
    scope: String,
}

impl From<ApprovalInfo> for ApprovalView {
    fn from(info: ApprovalInfo) -> ApprovalView {
        let prompt = info.prompt.unwrap_or_default();
        let options = prompt.options.into_iter().map(|option| OptionView {
            id: option.id,
            label: option.label,
            decision: option.decision,
            scope: option.scope,
        });
        ApprovalView {
            id: info.id,
            subject: info.subject,
            subject_id: info.subject_id,
            state: info.state,
            title: prompt.title,
            risk: prompt.risk,
            summary: prompt.summary,
            note: prompt.note,
            terms: prompt
                .terms
                .into_iter()
                .map(|term| TermView {
                    name: term.name,
                    value: term.value,
                })
                .collect(),
            digest: info.digest,
            secrets: prompt.secrets,
            options: options.collect(),
            tool: info.tool,
            rollout: info.rollout,
            session: info.session,
            requested_by: info.requested_by,
            requested_at: Moment(info.requested_at_ms),
            expires_at: Moment(info.expires_at_ms),
            decided_by: info.decided_by,
            requested_by_token: info.requested_by_token,
            decided_by_token: info.decided_by_token,
            decided_at: Moment(info.decided_at_ms),
            reason: info.reason,
            scope: info.scope,
            valid_until: Moment(info.valid_until_ms),
            standing: info.standing,
            covered: info.covered,
        }
    }
}

impl ApprovalView {
    fn about(&self) -> (&'static str, String) {
        match self.subject.as_str() {
            "pairing" => ("pairing", self.subject_id.clone()),
            "rollout" => ("rollout", self.rollout.clone()),
            "connection" => ("covers", "every connection to these ports".to_owned()),
            "schedule" => (
                "covers",
                "every run of the schedule, until the schedule changes".to_owned(),
            ),
            _ => ("grant", self.subject_id.clone()),
        }
    }

    /// Whether the approval is still pending.
    pub(crate) fn waits(&self) -> bool {
        self.state == PENDING
    }

    /// The command that allows the request.
    pub(crate) fn command(&self) -> String {
        let digits = if self.subject == "pairing" {
            " --sas DIGITS"
        } else {
            ""
        };
        format!("palyra approval decide {} --allow{digits}", self.id)
    }

    /// The option's label, followed by the flags that choose it.
    fn choice(&self, option: &OptionView) -> String {
        let flags = match (option.decision.as_str(), option.scope.as_str()) {
            ("deny", _) => "--deny --reason \"...\"".to_owned(),
            (_, "once") => format!(
                "--allow{}",
                if self.subject == "pairing" {
                    " --sas DIGITS"
                } else {
                    ""
                }
            ),
            (_, scope) => format!("--allow --scope {scope} --ttl 1h"),
        };
        format!("{} ({flags})", option.label)
    }

    /// The lines that describe the request. Lists the full terms if there are any, since the summary may be truncated.
    fn request(&self) -> Vec<(&str, String)> {
        let mut facts = vec![
            ("approval", self.id.clone()),
            ("state", self.state.clone()),
            ("asked", self.title.clone()),
        ];
        if self.terms.is_empty() {
            facts.push(("summary", self.summary.clone()));
        } else {
            facts.extend(
                self.terms
                    .iter()
                    .map(|term| (term.name.as_str(), term.value.clone())),
            );
            if !self.note.is_empty() {
                facts.push(("note", format!("by the requester, not enforced: {}", self.note)));
            }
        }
        facts.extend([
            ("secrets", self.secrets.join("; ")),
            ("digest", self.digest.clone()),
        ]);
        facts
    }

    /// Describes the further runs that a session or timeboxed approval covers.
    pub(crate) fn further_runs(&self) -> &'static str {
        if self.subject == "connection" {
            "open connections are closed then"
        } else if self.digest.is_empty() {
            "further runs with any parameters and any network"
        } else {
            "further runs that differ only in parameters and input files"
        }
    }

    /// The labelled lines that describe this approval in table output.
    pub(crate) fn facts(&self) -> Vec<(&str, String)> {
        let now = wall_ms();
        let choices = self.options.iter().map(|option| self.choice(option));
        let decided = self
            .decided_at
            .by(&credential(&self.decided_by, &self.decided_by_token), now);
        let good = match (self.scope.as_str(), self.standing) {
            ("session" | "timeboxed", true) => {
                format!("{}, until {}", self.further_runs(), self.valid_until.to_text(now))
            }
            ("session" | "timeboxed", false) => "no longer valid".to_owned(),
            _ => String::new(),
        };
        let mut facts = self.request();
        facts.extend([
            ("risk", self.risk.clone()),
            ("by", credential(&self.requested_by, &self.requested_by_token)),
            ("tool", self.tool.clone()),
            ("session", self.session.clone()),
            self.about(),
            ("since", self.requested_at.to_text(now)),
            (
                "expires",
                if self.waits() {
                    self.expires_at.to_text(now)
                } else {
                    String::new()
                },
            ),
            ("decided", decided),
            ("reason", self.reason.clone()),
            ("scope", self.scope.clone()),
            ("also covers", good),
            (
                "grants covered",
                if self.covered > 0 {
                    self.covered.to_string()
                } else {
                    String::new()
                },
            ),
        ]);
        if self.waits() {
            facts.extend(choices.map(|choice| ("choose", choice)));
            facts.push(("next", self.command()));
        }
        facts
    }

    /// The lines printed after a decision.
    pub(crate) fn decided(&self) -> Vec<(&str, String)> {
        let (now, scope) = (wall_ms(), self.scope.as_str());
        let covers = match scope {
            "session" | "timeboxed" => format!(
                "{scope}, until {}: {}",
                self.valid_until.to_text(now),
                self.further_runs()
            ),
            scope => scope.to_owned(),
        };
        let next = match (self.subject.as_str(), self.state.as_str()) {
            ("grant", "allowed") => format!("palyra grant show {}", self.subject_id),
            ("rollout", "allowed") => format!("palyra rollout get {}", self.rollout),
            ("pairing", "allowed") => "palyra node ls".to_owned(),
            _ => String::new(),
        };
        [
            self.request(),
            vec![("scope", covers), self.about(), ("next", next)],
        ]
        .concat()
    }
}

impl Record for ApprovalView {
    const COLUMNS: &'static [Field<Self>] = &[
        text("ASKED").cell(|row, _| row.title.clone()),
        text("BY").cell(|row, _| credential(&row.requested_by, &row.requested_by_token)),
        column("RISK").cell(|row, _| row.risk.clone()),
        column("STATE").cell(|row, _| row.state.clone()),
        column("EXPIRES").cell(|row, now| or_dash(row.waits().then(|| row.expires_at.to_text(now)))),
        column("ID").cell(|row, _| row.id.clone()),
        wide("SINCE").cell(|row, now| row.requested_at.to_text(now)),
        wide("SUBJECT").cell(|row, _| row.subject.clone()),
        wide("SCOPE").cell(|row, _| row.scope.clone()),
        wide("DECIDED BY").cell(|row, _| credential(&row.decided_by, &row.decided_by_token)),
        wide("SUBJECT ID").cell(|row, _| row.subject_id.clone()),
        wide("REASON").cell(|row, _| row.reason.clone()),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::output::check::{self, id};
    use palyra_proto::approval::v1::Prompt;

    #[test]
    fn approval_list_fits_an_80_column_terminal() {
        let approval = |last, state: &str| {
            ApprovalView::from(ApprovalInfo {
                id: id(last),
                subject: "grant".to_owned(),
                subject_id: id('S'),
                state: state.to_owned(),
                prompt: Some(Prompt {
                    title: "run thumbnails-of-the-day once on any worker".to_owned(),
                    risk: "critical".to_owned(),
                    ..Prompt::default()
                }),
                requested_by: "operator/anna-from-the-north".to_owned(),
                requested_at_ms: 1,
                expires_at_ms: 9_000_000,
                ..ApprovalInfo::default()
            })
        };
        check::list(&[approval('N', PENDING), approval('P', "withdrawn")], 3_599_000);
    }
}
