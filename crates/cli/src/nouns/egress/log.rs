//! `palyra egress log`: lists the refusals in the journal, each with a command that would allow the request.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use palyra_client::Client;
use palyra_proto::common::v1::{Page, Query};
use palyra_proto::journal::v1::{ListRowsRequest, Row};
use palyra_types::allowlist::Target;
use serde::Serialize;

use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::output::{Record, Source, note};

/// The options of `palyra egress log`.
#[derive(Debug, Args)]
pub(crate) struct Log {
    /// Show only the refusals of this worker. Can be repeated
    #[arg(long)]
    worker: Vec<String>,
    /// The number of most recent refusals to show
    #[arg(long, visible_alias = "last", default_value = "50", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    limit: u32,
}

#[derive(Serialize)]
struct RefusalView {
    at: Moment,
    worker: String,
    worker_id: String,
    tool: String,
    run_id: String,
    host: String,
    port: u16,
    rule: String,
    code: String,
    cause: String,
    quarantined: bool,
    draft: Option<String>,
}

pub(super) async fn run(global: &Global, client: &Client, args: Log) -> Result {
    let (mut refusals, mut after) = (Vec::new(), String::new());
    let source: Source = loop {
        let request = ListRowsRequest {
            page: Some(Page {
                after,
                limit: args.limit - refusals.len() as u32,
            }),
            action_prefix: "egress.refused".to_owned(),
            subject: args.worker.clone(),
            query: Some(Query {
                descending: true,
                ..Query::default()
            }),
            ..ListRowsRequest::default()
        };
        let answer = client.list_rows(request).await?;
        refusals.extend(
            answer
                .rows
                .into_iter()
                .map(|row| RefusalView::new(row, &answer.names)),
        );
        after = answer.page.unwrap_or_default().next;
        if after.is_empty() || refusals.len() >= args.limit as usize {
            break answer.read.into();
        }
    };
    global.out().list(&refusals, source)?;
    let drafts: BTreeSet<_> = refusals
        .iter()
        .filter(|one| one.quarantined)
        .map(|one| one.draft.clone().unwrap_or_else(|| format!("# {}", one.cause)))
        .collect();
    if global.out().format.is_table() && !drafts.is_empty() {
        note("\nIf a request was legitimate, an admin can review and run its command:");
        drafts.into_iter().for_each(|draft| note(&format!("  {draft}")));
    }
    Ok(())
}

/// Suggests an `egress allow` command. The host comes from an untrusted tool, so it must parse as a valid target.
fn draft(scheme: &str, host: &str, port: u16, rule: &str) -> Option<String> {
    if !matches!(scheme, "http" | "https") || !matches!(rule, "schemes" | "hosts" | "ports") {
        return None;
    }
    let host = Target::new(scheme, host, Some(port)).ok()?.host;
    Some(match host.as_str() {
        host if host.contains(':') => format!("palyra egress allow '{scheme}://[{host}]:{port}'"),
        host => format!("palyra egress allow {scheme}://{host}:{port}"),
    })
}

impl RefusalView {
    fn new(row: Row, names: &BTreeMap<String, String>) -> RefusalView {
        let detail = |name: &str| row.detail.get(name).cloned().unwrap_or_default();
        let (host, port, rule) = (
            detail("host"),
            detail("port").parse().unwrap_or(0),
            detail("rule"),
        );
        RefusalView {
            draft: draft(&detail("scheme"), &host, port, &rule),
            at: Moment(row.at_ms),
            worker: names.get(&row.subject).unwrap_or(&row.subject).clone(),
            tool: detail("tool"),
            run_id: detail("run"),
            code: detail("code"),
            cause: detail("cause"),
            quarantined: detail("quarantined") == "true",
            worker_id: row.subject,
            host,
            port,
            rule,
        }
    }
}

impl Record for RefusalView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("WHEN").cell(|row, now| row.at.to_text(now)),
        column("WORKER").cell(|row, _| row.worker.clone()),
        column("TOOL").cell(|row, _| row.tool.clone()),
        column("RULE").cell(|row, _| row.rule.clone()),
        column("EFFECT").cell(|row, _| if row.quarantined { "quarantine" } else { "refused" }.to_owned()),
        wide("CODE").cell(|row, _| row.code.clone()),
        wide("RUN").cell(|row, _| row.run_id.clone()),
        text("TARGET").cell(|row, _| format!("{}:{}", row.host, row.port)),
    ];

    fn key(&self) -> String {
        self.run_id.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::draft;

    #[test]
    fn suggested_egress_allow_command_is_safe_to_paste_into_a_shell() {
        let url = |host, rule| Some(draft("https", host, 443, rule)?.rsplit(' ').next()?.to_owned());
        assert_eq!(
            url("API.example.com.", "hosts").as_deref(),
            Some("https://api.example.com:443")
        );
        assert_eq!(
            url("2606:4700::1", "ports").as_deref(),
            Some("'https://[2606:4700::1]:443'")
        );
        assert_eq!(url("a.example;$(id)", "hosts"), None);
        assert_eq!(url("api.example.com", "address"), None);
    }
}
