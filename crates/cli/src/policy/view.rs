//! Versions, dry runs and explanations of the access policy, as they are printed.

use std::collections::BTreeMap;

use palyra_client::wall_ms;
use palyra_proto::policy::v1 as wire;
use serde::Serialize;

use crate::output::table::{self, Column, column, text, wide};
use crate::output::time::Moment;
use crate::output::{Out, Record};

#[derive(Serialize)]
pub(super) struct VersionView {
    pub(super) version: u64,
    status: String,
    set_at: Moment,
    set_by: String,
    reason: String,
    sha256: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) text: String,
}

impl From<wire::PolicyVersion> for VersionView {
    fn from(info: wire::PolicyVersion) -> VersionView {
        VersionView {
            version: info.version,
            status: info.status,
            set_at: Moment(info.set_at_ms),
            set_by: info.set_by,
            reason: info.reason,
            sha256: info.sha256,
            text: info.text,
        }
    }
}

impl Record for VersionView {
    const COLUMNS: &'static [Column] = &[
        column("VERSION"),
        column("STATUS"),
        column("SET"),
        column("BY"),
        wide("SHA256"),
        text("REASON"),
    ];

    fn key(&self) -> String {
        self.version.to_string()
    }

    fn cells(&self, now_ms: u64) -> Vec<String> {
        vec![
            self.key(),
            self.status.clone(),
            self.set_at.told(now_ms),
            self.set_by.clone(),
            self.sha256.clone(),
            self.reason.clone(),
        ]
    }
}

#[derive(Serialize)]
pub(super) struct SetView {
    version: u64,
    dry_run: bool,
    rules: u32,
    warnings: Vec<String>,
    pub(super) replay: Option<ReplayView>,
}

#[derive(Serialize)]
pub(super) struct ReplayView {
    allowed: u64,
    pub(super) denied: u64,
    skipped: u64,
    since: Moment,
    complete: bool,
    denials: Vec<DenialView>,
}

#[derive(Serialize)]
struct DenialView {
    principal: String,
    action: String,
    name: String,
    node_id: String,
    node_name: String,
    reason: String,
    count: u64,
    last_at: Moment,
}

impl From<wire::SetAccessPolicyResponse> for SetView {
    fn from(answer: wire::SetAccessPolicyResponse) -> SetView {
        let denial = |info: wire::PolicyDenial| DenialView {
            principal: info.principal,
            action: info.action,
            name: info.name,
            node_id: info.node_id,
            node_name: info.node_name,
            reason: info.reason,
            count: info.count,
            last_at: Moment(info.last_at_ms),
        };
        SetView {
            version: answer.version,
            dry_run: answer.write.is_none(),
            rules: answer.rules,
            warnings: answer.warnings,
            replay: answer.replay.map(|replay| ReplayView {
                allowed: replay.allowed,
                denied: replay.denied,
                skipped: replay.skipped,
                since: Moment(replay.since_ms),
                complete: replay.complete,
                denials: replay.denials.into_iter().map(denial).collect(),
            }),
        }
    }
}

impl SetView {
    pub(super) fn facts(&self) -> Vec<(&'static str, String)> {
        let rules = ("rules", self.rules.to_string());
        let Some(replay) = &self.replay else {
            return vec![("version", self.version.to_string()), rules];
        };
        let covered = if replay.complete {
            "the last 7 days".to_owned()
        } else {
            format!("less than the week: back to {}", replay.since.told(wall_ms()))
        };
        let skipped = match replay.skipped {
            0 => String::new(),
            count => format!("{count}, for which there is no node today"),
        };
        vec![
            ("dry run", "the policy is valid; nothing was changed".to_owned()),
            rules,
            ("journal", covered),
            ("allowed", replay.allowed.to_string()),
            ("denied", replay.denied.to_string()),
            ("skipped", skipped),
        ]
    }
}

impl ReplayView {
    /// The denials, without colour, because the table may go to standard error.
    pub(super) fn table(&self, out: Out) -> String {
        let columns = ["COUNT", "PRINCIPAL", "REQUEST", "NODE", "LAST", "REASON"].map(column);
        let cells = |denial: &DenialView| {
            let node = if denial.node_name.is_empty() {
                &denial.node_id
            } else {
                &denial.node_name
            };
            vec![
                denial.count.to_string(),
                denial.principal.clone(),
                format!("{} {}", denial.action, denial.name),
                node.clone(),
                denial.last_at.told(wall_ms()),
                denial.reason.clone(),
            ]
        };
        let rows: Vec<_> = self.denials.iter().map(cells).collect();
        let drawn = table::draw(
            &columns,
            &rows,
            table::Style {
                color: false,
                ..out.style
            },
            true,
        );
        match self
            .denied
            .saturating_sub(self.denials.iter().map(|denial| denial.count).sum())
        {
            0 => drawn,
            more => format!("{drawn}and {more} more\n"),
        }
    }
}

#[derive(Serialize)]
pub(super) struct Explained {
    allowed: bool,
    reason: String,
    rules: Vec<RuleView>,
    version: u64,
    principal: String,
    role: String,
    node_id: String,
    node_name: String,
    labels: BTreeMap<String, String>,
}

#[derive(Serialize)]
struct RuleView {
    name: String,
    text: String,
}

impl From<wire::ExplainPolicyResponse> for Explained {
    fn from(answer: wire::ExplainPolicyResponse) -> Explained {
        let rule = |wire::PolicyRule { name, text }| RuleView { name, text };
        Explained {
            allowed: answer.allowed,
            reason: answer.reason,
            rules: answer.rules.into_iter().map(rule).collect(),
            version: answer.version,
            principal: answer.principal,
            role: answer.role,
            node_id: answer.node_id,
            node_name: answer.node_name,
            labels: answer.labels,
        }
    }
}

impl Explained {
    pub(super) fn facts(&self) -> Vec<(&'static str, String)> {
        let labels: Vec<_> = self
            .labels
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        let mut facts = vec![
            (
                "decision",
                if self.allowed { "allowed" } else { "denied" }.to_owned(),
            ),
            ("reason", self.reason.clone()),
            ("principal", format!("{} ({})", self.principal, self.role)),
            ("node", format!("{} {}", self.node_name, self.node_id)),
            ("labels", labels.join(",")),
        ];
        if self.version > 0 {
            facts.push(("policy", format!("version {}", self.version)));
        }
        facts.extend(
            self.rules
                .iter()
                .map(|rule| ("rule", rule.text.replace('\t', "    "))),
        );
        facts
    }
}
