//! Formats grants as table rows, labelled lines and JSON.

use palyra_client::wall_ms;
use palyra_proto::approval::v1::GrantInfo;
use serde::Serialize;

use crate::shared::output::table::{Field, column, text, wide, yes_no};
use crate::shared::output::time::Moment;
use crate::shared::output::{Record, view};

view! {
    /// A grant, in the form that the CLI prints.
    #[derive(Debug, Clone, Serialize)]
    pub(crate) struct GrantView from info: GrantInfo {
        pub(crate) id: String,
        pub(crate) run_id: String,
        tool: String,
        session: String,
        pub(crate) state: String,
        requested_by: String,
        approval_id: String,
        covered: bool,
        digest: String,
        created_at: Moment = Moment(info.created_at_ms),
        expires_at: Moment = Moment(info.expires_at_ms),
        used_at: Moment = Moment(info.used_at_ms),
        ended_at: Moment = Moment(info.ended_at_ms),
        ended_by: String,
        reason: String,
    }
}

impl GrantView {
    /// The suggested next command for the grant's state.
    fn next(&self) -> String {
        match self.state.as_str() {
            "pending" => format!("palyra approval decide {} --allow", self.approval_id),
            "active" if !self.digest.is_empty() => {
                format!(
                    "palyra run start --grant {} --tool {}, with the options that it binds",
                    self.id, self.tool
                )
            }
            "active" => format!("palyra run start --grant {} --tool {}", self.id, self.tool),
            "used" => format!("palyra run get {}", self.run_id),
            _ => String::new(),
        }
    }

    fn binds(&self) -> String {
        match self.digest.as_str() {
            "" => "nothing: any parameters, any network".to_owned(),
            digest => format!("the run with digest {digest}"),
        }
    }

    /// The lines printed after `grant create`.
    pub(crate) fn asked(&self) -> Vec<(&'static str, String)> {
        let approval = if self.covered {
            format!("{}, an earlier approval that covers this grant", self.approval_id)
        } else {
            self.approval_id.clone()
        };
        vec![
            ("grant", self.id.clone()),
            ("state", self.state.clone()),
            ("run", self.run_id.clone()),
            ("tool", self.tool.clone()),
            ("binds", self.binds()),
            ("approval", approval),
            ("expires", self.expires_at.to_text(wall_ms())),
            ("next", self.next()),
        ]
    }

    /// The labelled lines that describe this grant in table output.
    pub(crate) fn facts(&self) -> Vec<(&'static str, String)> {
        let now = wall_ms();
        let when = |moment: Moment| {
            if moment.0 == 0 {
                String::new()
            } else {
                moment.to_text(now)
            }
        };
        let ended = self.ended_at.by(&self.ended_by, now);
        vec![
            ("grant", self.id.clone()),
            ("state", self.state.clone()),
            ("run", self.run_id.clone()),
            ("tool", self.tool.clone()),
            ("binds", self.binds()),
            ("session", self.session.clone()),
            ("for", self.requested_by.clone()),
            ("approval", self.approval_id.clone()),
            (
                "covered",
                if self.covered {
                    "by an earlier approval"
                } else {
                    ""
                }
                .to_owned(),
            ),
            ("asked", self.created_at.to_text(now)),
            ("expires", self.expires_at.to_text(now)),
            ("used", when(self.used_at)),
            ("ended", ended),
            ("reason", self.reason.clone()),
            ("next", self.next()),
        ]
    }
}

impl Record for GrantView {
    const COLUMNS: &'static [Field<Self>] = &[
        text("TOOL").cell(|row, _| row.tool.clone()),
        text("FOR").cell(|row, _| row.requested_by.clone()),
        column("STATE").cell(|row, _| row.state.clone()),
        column("ASKED").cell(|row, now| row.created_at.to_text(now)),
        column("EXPIRES").cell(|row, now| {
            if matches!(row.state.as_str(), "pending" | "active") {
                row.expires_at.to_text(now)
            } else {
                "-".to_owned()
            }
        }),
        column("RUN").cell(|row, _| row.run_id.clone()),
        column("ID").cell(|row, _| row.id.clone()),
        wide("SESSION").cell(|row, _| row.session.clone()),
        wide("APPROVAL").cell(|row, _| row.approval_id.clone()),
        wide("COVERED").cell(|row, _| yes_no(row.covered)),
        wide("ENDED BY").cell(|row, _| row.ended_by.clone()),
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

    #[test]
    fn grant_list_fits_an_80_column_terminal() {
        let grant = |last, state: &str| {
            GrantView::from(GrantInfo {
                id: id(last),
                run_id: id('R'),
                approval_id: id('A'),
                tool: "thumbnails-of-the-day".to_owned(),
                requested_by: "operator/anna-from-the-north".to_owned(),
                state: state.to_owned(),
                created_at_ms: 1,
                expires_at_ms: 9_000_000,
                ..GrantInfo::default()
            })
        };
        check::list(&[grant('N', "pending"), grant('P', "expired")], 3_599_000);
    }
}
