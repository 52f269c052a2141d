//! `palyra rollout results`: groups of equal results, or one row for each node. Tables, JSON lines and CSV are printed
//! page by page, so a large rollout needs little memory.

use clap::Args;
use palyra_client::Client;
use palyra_proto::common::v1::Page;
use palyra_proto::rollout::v1::{GroupRolloutResultsRequest, ListRolloutTargetsRequest, TargetInfo};

use super::fields::TableArgs;
use super::{groups, view};
use crate::shared::failure::Result;
use crate::shared::files::{OutArgs, listed};
use crate::shared::output::table::{Field, column, harmless_with_tabs, or_dash, text, wide, yes_no};
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Format, Out, Source, csv, note};
use crate::shared::pages::PAGE;
use crate::shared::values::one_of;

/// The most groups that the cluster returns.
const GROUPS: u32 = 200;

const COLUMNS: &[Field<TargetInfo>] = &[
    column("NODE").cell(|it, _| it.node.clone()),
    column("STATE").cell(|it, _| it.state.clone()),
    column("REASON").cell(|it, _| it.reason.clone()),
    column("WAVE").cell(|it, _| or_dash(Some(it.wave).filter(|wave| *wave > 0))),
    column("TRIES").cell(|it, _| it.tries.to_string()),
    wide("TOOK").cell(|it, _| {
        let took = it.ended_at_ms.checked_sub(it.started_at_ms);
        or_dash(took.filter(|_| it.started_at_ms > 0).map(span))
    }),
    wide("RETRIABLE").cell(|it, _| yes_no(it.retriable)),
    wide("DEVICE").cell(|it, _| it.device_id.clone()),
    text("RESULT").cell(|it, _| abridged(&detail(it)).replace('\t', " ")),
];

const CSV_HEADER: [&str; 12] = [
    "node",
    "device_id",
    "state",
    "reason",
    "wave",
    "tries",
    "started_at",
    "ended_at",
    "output",
    "truncated",
    "error_code",
    "error_message",
];

/// The options of `palyra rollout results`.
#[derive(Debug, Default, Args)]
pub(crate) struct Results {
    /// The rollout's name or id
    rollout: String,
    /// Show one row for each node instead of groups. Implied by --state, --node and -o wide, jsonl, csv or name
    #[arg(long, alias = "by-node")]
    per_node: bool,
    /// Show only the nodes in these states
    #[arg(
        long,
        visible_alias = "status",
        conflicts_with = "out",
        value_delimiter = ',',
        value_parser = one_of(&["pending", "running", "succeeded", "failed", "unknown", "skipped"])
    )]
    state: Vec<String>,
    /// Show only this node, with its whole output and its last log lines
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    #[command(flatten)]
    files: OutArgs,
    #[command(flatten)]
    table: TableArgs,
}

/// Prints the table of a rollout's results.
pub(super) async fn print_table(out: Out, client: &Client, id: &str, table: &TableArgs) -> Result {
    Results {
        rollout: id.to_owned(),
        table: table.clone(),
        ..Results::default()
    }
    .rows(out, client)
    .await
}

impl Results {
    pub(super) async fn run(&self, out: Out, client: &Client) -> Result {
        let carry = self.files.carry();
        if carry.is_empty() {
            return self.print(out, client).await;
        }
        let it = super::get(client, &self.rollout)
            .await?
            .rollout
            .unwrap_or_default();
        self.print(out, client).await?;
        carry.download_rollout(client, &it.id, self.node.as_deref()).await
    }

    async fn print(&self, out: Out, client: &Client) -> Result {
        let has_rows = matches!(
            out.format,
            Format::Wide | Format::Jsonl | Format::Csv | Format::Name
        );
        self.table.check(out)?;
        if has_rows || self.table.is_asked() || self.per_node || !self.state.is_empty() || self.node.is_some()
        {
            return self.rows(out, client).await;
        }
        let request = GroupRolloutResultsRequest {
            read: None,
            rollout: self.rollout.clone(),
            limit: GROUPS,
        };
        let answer = client.group_rollout_results(request).await?;
        groups::print(out, &answer, &self.rollout)?;
        if let Some(it) = answer.rollout.filter(|_| out.format.is_table()) {
            note(&view::summary(&it));
        }
        Ok(())
    }

    async fn rows(&self, out: Out, client: &Client) -> Result {
        // A newer rollout may take the name between two pages.
        let id = super::get(client, &self.rollout)
            .await?
            .rollout
            .unwrap_or_default()
            .id;
        let (mut after, mut widths, mut document) = (String::new(), Vec::new(), Vec::new());
        loop {
            let is_first = after.is_empty();
            let limit = PAGE as u32;
            let request = ListRolloutTargetsRequest {
                read: None,
                rollout: id.clone(),
                page: Some(Page { after, limit }),
                states: self.state.clone(),
                node: self.node.clone().unwrap_or_default(),
                omit_results: out.format == Format::Name,
            };
            let answer = client.list_rollout_targets(request).await?;
            let (targets, source) = (answer.targets, Source::from(answer.read));
            after = answer.page.unwrap_or_default().next;
            match out.format {
                _ if self.table.is_asked() => {
                    document.extend(targets);
                    if after.is_empty() {
                        self.table.print(out, &document)?;
                    }
                }
                Format::Table | Format::Wide => {
                    out.table_page(&targets, COLUMNS, &mut widths)?;
                    if self.node.is_some() {
                        out.write(&targets.iter().map(in_full).collect::<String>())?;
                    }
                }
                Format::Csv => {
                    let header = is_first.then(|| csv::line(&CSV_HEADER));
                    let lines = header.into_iter().chain(targets.iter().map(csv_line));
                    out.write(&lines.collect::<String>())?;
                }
                Format::Jsonl | Format::Name => out.messages(&targets, COLUMNS, source)?,
                Format::Json | Format::Yaml | Format::Toml | Format::Ansible => {
                    document.extend(targets);
                    if after.is_empty() {
                        out.messages(&document, COLUMNS, source)?;
                    }
                }
            }
            if after.is_empty() {
                return Ok(());
            }
        }
    }
}

pub(super) fn detail(target: &TargetInfo) -> String {
    groups::detail(&target.reason, &target.result.clone().unwrap_or_default())
}

/// The start of the first line, with an ellipsis if there is more.
pub(super) fn abridged(text: &str) -> String {
    if groups::is_inline(text) {
        return text.to_owned();
    }
    let first = text.lines().next().unwrap_or_default();
    first.chars().take(groups::INLINE).chain(['\u{2026}']).collect()
}

/// A target's whole result and log tail, for the lines below its row.
fn in_full(target: &TargetInfo) -> String {
    let result = target.result.clone().unwrap_or_default();
    let title = if result.truncated {
        format!("result (truncated from {} bytes)", result.size)
    } else {
        "result".to_owned()
    };
    let log = String::from_utf8_lossy(&result.log_tail).into_owned();
    let mut text = String::new();
    let files = target.files.clone().unwrap_or_default();
    let (outputs, missing) = (
        ("output files", listed(&files.outputs)),
        ("missing files", files.error),
    );
    for (title, body) in [(title.as_str(), detail(target)), ("log", log), outputs, missing] {
        if !body.is_empty() {
            text += &format!("{title}:\n{}", groups::quoted(&body, usize::MAX));
        }
    }
    harmless_with_tabs(&text)
}

/// The cells are in the order of [`CSV_HEADER`].
fn csv_line(target: &TargetInfo) -> String {
    let result = target.result.clone().unwrap_or_default();
    let time = |at| Moment(at).rfc3339().unwrap_or_default();
    let cells: [String; CSV_HEADER.len()] = [
        csv::verbatim(&target.node),
        target.device_id.clone(),
        target.state.clone(),
        target.reason.clone(),
        target.wave.to_string(),
        target.tries.to_string(),
        time(target.started_at_ms),
        time(target.ended_at_ms),
        csv::verbatim(&groups::output(&result)),
        result.truncated.to_string(),
        csv::verbatim(&result.error_code),
        csv::verbatim(&result.error_message),
    ];
    csv::line(&cells)
}
