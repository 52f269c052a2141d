//! `palyra doctor`: gathers facts about the cluster, and prints the problems that the [`checks`] module finds.
//!
//! It changes nothing. Only the cluster's status is required; a check whose facts are missing is reported as skipped.

mod checks;
#[cfg(test)]
mod tests;

use std::ops::Range;

use clap::{Args, ValueEnum};
use palyra_client::{Client, wall_ms};
use palyra_proto::access::v1::{ListTokensRequest, TokenInfo};
use palyra_proto::cluster::v1::{ReplicaStatus, StatusResponse};
use palyra_proto::debug::v1::{InspectReplicasRequest, ReplicaReport, Vitals};
use serde::Serialize;

use crate::shared::admins::{self, ActiveAdmin};
use crate::shared::failure::{Failure, PROBLEMS, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, harmless, text};
use crate::shared::output::{Record, Source};

pub(crate) use checks::examine;

/// The options of `palyra doctor`.
#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Exit with code 14 if there is a finding of this severity or higher
    #[arg(
        long,
        value_enum,
        ignore_case = true,
        default_value = "warning",
        value_name = "SEVERITY"
    )]
    fail_on: Severity,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
enum Severity {
    #[value(skip)]
    Ok,
    Skipped,
    Info,
    Warning,
    Critical,
}

/// One result of a check.
#[derive(Debug, Serialize)]
pub(crate) struct Finding {
    severity: Severity,
    check: &'static str,
    /// The affected replica, or empty if the finding concerns the whole cluster.
    replica: String,
    evidence: String,
    fix: String,
}

impl Finding {
    fn severity(&self) -> String {
        format!("{:?}", self.severity).to_lowercase()
    }
}

impl Record for Finding {
    const COLUMNS: &'static [Field<Self>] = &[
        column("SEVERITY").cell(|row, _| row.severity()),
        column("CHECK").cell(|row, _| row.key()),
        text("EVIDENCE").cell(|row, _| match row.replica.as_str() {
            "" => row.evidence.clone(),
            replica => format!("{replica}: {}", row.evidence),
        }),
    ];

    fn key(&self) -> String {
        self.check.to_owned()
    }
}

/// The data gathered from the cluster, which all checks read.
#[derive(Debug, Default)]
pub(crate) struct Facts {
    pub(crate) status: StatusResponse,
    pub(crate) reports: Vec<ReplicaReport>,
    /// This machine's clock readings before and after it requested the replicas' reports.
    asked_ms: Range<u64>,
    /// The warnings of `palyra ca status`, or `None` if they could not be fetched (which needs a quorum).
    ca_warnings: Option<Vec<String>>,
    /// The cluster's last remaining admin, if that admin's certificate expires soon.
    last_admin: Option<ActiveAdmin>,
    /// The tokens that the caller may see, or `None` if they could not be listed.
    tokens: Option<Vec<TokenInfo>>,
}

impl Facts {
    /// Queries the cluster. With `metrics`, each report includes the replica's `/metrics` page.
    pub(crate) async fn gather(client: &Client, metrics: bool) -> Result<Facts> {
        let status = client.status().await?;
        let request = InspectReplicasRequest {
            links: true,
            metrics,
            ..InspectReplicasRequest::default()
        };
        let before = wall_ms();
        let reports =
            crate::shared::reports::reports_or_cause(client.inspect_replicas(&request).await, &status)?;
        let mut facts = Facts {
            status,
            reports,
            asked_ms: before..wall_ms(),
            ..Facts::default()
        };
        if facts.has_quorum() {
            let tokens = client.list_tokens(ListTokensRequest::default());
            let (ca, last_admin, tokens) =
                tokio::join!(client.ca_status(1), admins::ending(client.clone()), tokens);
            facts.tokens = tokens.ok().map(|answer| answer.tokens);
            (facts.ca_warnings, facts.last_admin) = (ca.ok().map(|ca| ca.warnings), last_admin);
        }
        Ok(facts)
    }

    pub(crate) fn has_quorum(&self) -> bool {
        self.status.leader_id != 0 && self.voters_present() > self.status.voters as usize / 2
    }

    fn voters_present(&self) -> usize {
        let voters = self
            .reachable()
            .filter(|replica| replica.status == "voter" && replica.role != "diverged");
        voters
            .filter(|replica| replica.contact_age_ms <= replica.max_staleness_ms)
            .count()
    }

    fn reachable(&self) -> impl Iterator<Item = &ReplicaStatus> {
        self.status.replicas.iter().filter(|replica| replica.reachable)
    }

    /// The name and health figures of each replica that sent a report.
    fn vitals(&self) -> impl Iterator<Item = (&str, &Vitals)> {
        self.reports
            .iter()
            .filter_map(|report| Some((report.name.as_str(), report.vitals.as_ref()?)))
    }
}

pub(crate) async fn run(global: &Global, options: Doctor) -> Result {
    let (session, out) = (global.open()?, global.out());
    let facts = Facts::gather(&session.client, false).await?;
    let findings = examine(&facts);
    if out.format.is_table() {
        out.write(&render(&findings, out.style.color))?;
    } else {
        out.list(&findings, Source::from(facts.status.read))?;
    }
    session.close().await;
    if findings.iter().any(|finding| finding.severity >= options.fail_on) {
        return Err(Failure::Silent(PROBLEMS));
    }
    Ok(())
}

/// Formats the findings as plain lines, because a table would truncate them to the terminal's width.
pub(crate) fn render(findings: &[Finding], color: bool) -> String {
    let mut lines = String::new();
    for finding in findings {
        let cells = finding.cells(0);
        let tone = match finding.severity {
            Severity::Ok => Some(32),
            Severity::Skipped | Severity::Info => None,
            Severity::Warning => Some(33),
            Severity::Critical => Some(31),
        };
        lines += &match tone.filter(|_| color) {
            Some(tone) => format!("\x1b[{tone}m{:10}\x1b[0m", cells[0]),
            None => format!("{:10}", cells[0]),
        };
        lines += &harmless(&format!("{:14}{}\n", cells[1], cells[2]));
        if !finding.fix.is_empty() {
            lines += &harmless(&format!("{:24}fix: {}\n", "", finding.fix));
        }
    }
    lines
}
