//! Formats the versions, dry runs and explanations of the access policy.

use palyra_client::wall_ms;
use palyra_proto::policy::v1 as wire;
use serde::Serialize;

use crate::shared::output::table::{self, Field, column, name_or_id, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::output::{Out, Record, view};

view! {
    #[derive(Serialize)]
    pub(super) struct VersionView from info: wire::PolicyVersion {
        pub(super) version: u64,
        status: String,
        set_at: Moment = Moment(info.set_at_ms),
        set_by: String,
        reason: String,
        sha256: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        pub(super) text: String,
    }
}

impl Record for VersionView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("VERSION").cell(|row, _| row.key()),
        column("STATUS").cell(|row, _| row.status.clone()),
        column("SET").cell(|row, now| row.set_at.to_text(now)),
        column("BY").cell(|row, _| row.set_by.clone()),
        wide("SHA256").cell(|row, _| row.sha256.clone()),
        text("REASON").cell(|row, _| row.reason.clone()),
    ];

    fn key(&self) -> String {
        self.version.to_string()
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
            format!("less than a week: back to {}", replay.since.to_text(wall_ms()))
        };
        let skipped = match replay.skipped {
            0 => String::new(),
            count => format!("{count}, because their nodes no longer exist"),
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
    /// Draws the denied requests as a table. Uses no colour, because the table may go to standard error.
    pub(super) fn table(&self, out: Out) -> String {
        let columns = ["COUNT", "PRINCIPAL", "REQUEST", "NODE", "LAST", "REASON"].map(column);
        let cells = |denial: &DenialView| {
            let node = name_or_id(&denial.node_name, &denial.node_id);
            vec![
                denial.count.to_string(),
                denial.principal.clone(),
                format!("{} {}", denial.action, denial.name),
                node.to_owned(),
                denial.last_at.to_text(wall_ms()),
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

pub(super) fn explanation(response: &wire::ExplainPolicyResponse) -> Vec<(&'static str, String)> {
    let labels: Vec<_> = response
        .labels
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let mut facts = vec![
        (
            "decision",
            if response.allowed { "allowed" } else { "denied" }.to_owned(),
        ),
        ("reason", response.reason.clone()),
        ("principal", format!("{} ({})", response.principal, response.role)),
        ("node", format!("{} {}", response.node_name, response.node_id)),
        ("labels", labels.join(",")),
        (
            "set by operators",
            crate::shared::labels::pairs(&response.operator_labels, "", ","),
        ),
    ];
    if response.version > 0 {
        facts.push(("policy", format!("version {}", response.version)));
    }
    facts.extend(
        response
            .rules
            .iter()
            .map(|rule| ("rule", rule.text.replace('\t', "    "))),
    );
    facts
}
