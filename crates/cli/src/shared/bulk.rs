//! Bulk actions on a selection: a preview, a confirmation if work would be stopped, and one combined result.
//!
//! The action applies only to previewed ids that still match, so it never affects a target that the user has not seen.

use std::collections::BTreeMap;

use clap::{ArgGroup, Args};
use palyra_client::{BulkAction, Class, Client};
use palyra_proto::access::v1::StoppedRecord;
use palyra_proto::bulk::v1::{BulkRequest, BulkResult};
use palyra_proto::common::v1::Page;
use serde::Serialize;

use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, harmless, text};
use crate::shared::output::{Format, Out, Record, Source, confirm, note};
use crate::shared::pages::{ALL, PAGE};
use crate::shared::search::Filters;
use crate::shared::{endings, stopped, teams};

/// The clap group of the filter options. A bulk command needs one of these options or an explicit target.
pub(crate) const SELECTED: &str = "selected";
/// The maximum number of targets listed in a confirmation prompt.
const NAMED: usize = 5;
const CHANGED: &str = "changed";

/// The options that select the targets of a bulk action. They work like the filters of `ls`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new(SELECTED).multiple(true).args(
    ["search", "labels", "team", "since", "until", "state", "all"]
))]
pub(crate) struct Selection {
    #[command(flatten)]
    filters: Filters,
    /// Select only targets in these states. Accepts the same states as `ls`
    #[arg(long, aliases = ["status", "lifecycle"], value_name = "STATE", value_delimiter = ',')]
    state: Vec<String>,
    /// Select all targets, without any filter
    #[arg(long, conflicts_with_all = ["search", "labels", "team", "since", "until", "state"])]
    all: bool,
    /// Show which targets would be affected, without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl Selection {
    /// Returns the explicit target if the single-target RPC can be used. A dry run always needs the bulk RPC.
    pub(crate) fn single(&self, named: Option<&String>) -> Option<String> {
        named.filter(|_| !self.dry_run).cloned()
    }

    /// Whether a filter or `--all` is given.
    pub(crate) fn is_given(&self) -> bool {
        self.all || self.filters.query(&self.state).ok().as_ref() != Some(&Default::default())
    }

    /// Builds the bulk request from these options and the targets given by name.
    pub(crate) fn request(
        &self,
        named: impl IntoIterator<Item = String>,
        reason: &str,
    ) -> Result<BulkRequest> {
        Ok(BulkRequest {
            ids: named.into_iter().collect(),
            query: Some(self.filters.query(&self.state)?),
            all: self.all,
            dry_run: self.dry_run,
            reason: reason.to_owned(),
            ..BulkRequest::default()
        })
    }
}

/// A bulk action, with the words for its messages, such as "node" and "cordoned".
#[derive(Debug, Clone, Copy)]
pub(crate) struct Action {
    call: BulkAction,
    noun: &'static str,
    done: &'static str,
}

const fn action(call: BulkAction, noun: &'static str, done: &'static str) -> Action {
    Action { call, noun, done }
}

pub(crate) const CORDON: Action = action(BulkAction::CordonNodes, "node", "cordoned");
pub(crate) const UNCORDON: Action = action(BulkAction::UncordonNodes, "node", "uncordoned");
pub(crate) const LABEL: Action = action(BulkAction::LabelNodes, "node", "labelled");
pub(crate) const RELABEL: Action = action(BulkAction::LabelNodes, "node", "updated");
pub(crate) const ROTATE: Action = action(BulkAction::RotateDevices, "device", "asked to rotate");
pub(crate) const ASSIGN: Action = action(BulkAction::AssignDevices, "device", "moved");
pub(crate) const UNASSIGN: Action = action(BulkAction::AssignDevices, "device", "unassigned");
pub(crate) const DRAIN: Action = action(BulkAction::DrainWorkers, "worker", "drained");
pub(crate) const RELEASE: Action = action(BulkAction::ReleaseWorkers, "worker", "released");
pub(crate) const QUARANTINE: Action = action(BulkAction::QuarantineWorkers, "worker", "quarantined");
pub(crate) const CANCEL_JOBS: Action = action(BulkAction::CancelJobs, "job", "cancelled");
pub(crate) const CANCEL_RUNS: Action = action(BulkAction::CancelRuns, "run", "cancelled");

impl Action {
    /// Previews the action, asks for confirmation unless `yes` is set, applies it and prints the result.
    pub(crate) async fn run(
        self,
        global: &Global,
        client: &Client,
        request: BulkRequest,
        yes: bool,
    ) -> Result {
        teams::require(
            client,
            request.query.as_ref().is_some_and(|it| !it.team.is_empty()),
        )
        .await?;
        let preview = ALL.all(async |page: Page| {
            let page_is_first = page.after.is_empty();
            let page = request.ids.is_empty().then_some(page);
            let answer = client
                .bulk(
                    self.call,
                    BulkRequest {
                        page,
                        dry_run: true,
                        ..request.clone()
                    },
                )
                .await?;
            answer
                .warnings
                .iter()
                .for_each(|text| note(&format!("warning: {text}")));
            if page_is_first {
                teams::note_new(&answer.new_teams);
            }
            Ok((answer.results, answer.page, answer.read.into()))
        });
        let (mut results, mut source) = preview.await?;
        if results.is_empty() {
            return Err(self.no_match(&request));
        }
        let mut due: Vec<&mut BulkResult> = results.iter_mut().filter(|one| one.outcome == CHANGED).collect();
        let ends_access = matches!(
            self.call,
            BulkAction::AssignDevices | BulkAction::QuarantineWorkers
        );
        if !request.dry_run && due.is_empty() && ends_access {
            endings::confirm_state(client).await?;
        }
        if !request.dry_run && !due.is_empty() {
            if !yes {
                confirm(&self.question(&due), "the same command; --dry-run lists them")?;
            }
            for (at, part) in due.chunks_mut(PAGE).enumerate() {
                let ids = part.iter().map(|one| one.id.clone()).collect();
                let request = BulkRequest {
                    ids,
                    request_id: global.request_id(),
                    ..request.clone()
                };
                let answer = client.bulk(self.call, request).await.inspect_err(|_| {
                    if at > 0 {
                        note(&format!(
                            "{} are done; repeat the command for the rest",
                            at * PAGE
                        ));
                    }
                })?;
                source = answer.read.into();
                // Both lists are sorted by id.
                for (seen, done) in part.iter_mut().zip(answer.results) {
                    (seen.outcome, seen.error) = (done.outcome, done.error);
                    (seen.leases_ended, seen.stopped) = (done.leases_ended, done.stopped);
                }
            }
        }
        self.print(global.out(), results, request.dry_run, source)
    }

    fn no_match(self, request: &BulkRequest) -> Failure {
        let next = match request
            .query
            .as_ref()
            .is_some_and(|query| !query.selector.is_empty())
        {
            true => "to see the labels in use: palyra node labels".to_owned(),
            false => format!("to list all: palyra {} ls -o wide", self.noun),
        };
        Failure::local(Class::NotFound, format!("no {} matches", self.noun), next)
    }

    fn counted(self, count: usize) -> String {
        format!("{count} {}{}", self.noun, if count == 1 { "" } else { "s" })
    }

    fn question(self, due: &[&mut BulkResult]) -> String {
        let names: Vec<String> = due
            .iter()
            .take(NAMED)
            .map(|one| format!("{} ({})", one.name, one.id))
            .collect();
        let more = if due.len() > NAMED { " and more" } else { "" };
        let leases = match due.iter().map(|one| one.leases_ended).sum() {
            0u32 => String::new(),
            count => format!("; leases that end: {count}"),
        };
        format!(
            "{} will be {}: {}{more}{leases}",
            self.counted(due.len()),
            self.done,
            names.join(", ")
        )
    }

    fn print(self, out: Out, results: Vec<BulkResult>, dry_run: bool, source: Source) -> Result {
        let done = format!("{}{}", if dry_run { "would be " } else { "" }, self.done);
        let next = results
            .iter()
            .find_map(|one| Some(one.error.as_ref()?.next.clone()));
        let stops = Vec::from_iter(results.iter().flat_map(|one| {
            let verb = if dry_run { "would be " } else { "" };
            let line = move |it: &StoppedRecord| {
                format!("{}: {verb}{}: {}", one.name, it.outcome, stopped::line(it))
            };
            one.stopped.iter().map(line)
        }));
        let items: Vec<ResultView> = results
            .into_iter()
            .map(|one| ResultView::new(one, &done))
            .collect();
        let count = |outcome| (outcome, items.iter().filter(|one| one.outcome == outcome).count());
        let outcomes = BTreeMap::from([CHANGED, "unchanged", "skipped", "refused"].map(count));
        let refused = outcomes["refused"];
        if out.format.is_table() {
            if matches!(self.call, BulkAction::LabelNodes | BulkAction::AssignDevices) {
                out.list(&Vec::from_iter(items.into_iter().map(LabelResult)), source)?;
            } else {
                out.list(&items, source)?;
            }
            for line in &stops {
                out.write(&format!("{}\n", harmless(line)))?;
            }
            let mut parts = vec![format!("{} {done}", self.counted(outcomes[CHANGED]))];
            let others = outcomes
                .iter()
                .filter(|(outcome, count)| **outcome != CHANGED && **count > 0);
            parts.extend(others.map(|(outcome, count)| format!("{count} {outcome}")));
            note(&parts.join(", "));
            if let Some(next) = next.filter(|next| !next.is_empty()) {
                note(&format!("next: {next}"));
            }
        } else if matches!(out.format, Format::Jsonl | Format::Name) {
            out.list(&items, source)?;
        } else {
            out.one(
                &Combined {
                    dry_run,
                    outcomes,
                    items,
                },
                source,
                &[],
            )?;
        }
        if refused > 0 {
            Err(Failure::Silent(PARTIAL))
        } else {
            Ok(())
        }
    }
}

#[derive(Serialize)]
struct Combined {
    dry_run: bool,
    outcomes: BTreeMap<&'static str, usize>,
    items: Vec<ResultView>,
}

#[derive(Serialize)]
struct ResultView {
    id: String,
    name: String,
    state: String,
    outcome: String,
    leases_ended: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stopped: Vec<serde_json::Value>,
    error_code: String,
    error_message: String,
    /// The outcome as the table shows it.
    #[serde(skip)]
    rendered: String,
}

impl ResultView {
    fn new(result: BulkResult, done: &str) -> ResultView {
        let error = result.error.unwrap_or_default();
        let rendered = match (result.outcome.as_str(), result.leases_ended) {
            (CHANGED, 0) => done.to_owned(),
            (CHANGED, leases) => format!("{done}; leases that end: {leases}"),
            ("refused", _) => format!("refused: {} {}", error.code, error.message),
            (other, _) => other.to_owned(),
        };
        ResultView {
            id: result.id,
            name: result.name,
            state: result.state,
            outcome: result.outcome,
            leases_ended: result.leases_ended,
            stopped: result.stopped.iter().map(stopped::json).collect(),
            error_code: error.code,
            error_message: error.message,
            rendered,
        }
    }
}

impl Record for ResultView {
    const COLUMNS: &'static [Field<Self>] = &[
        text("NAME").cell(|row, _| row.name.clone()),
        column("WAS").cell(|row, _| row.state.clone()),
        text("RESULT").cell(|row, _| row.rendered.clone()),
        column("ID").cell(|row, _| row.id.clone()),
    ];

    fn key(&self) -> String {
        self.id.clone()
    }
}

/// A result without the column for the previous state, which labels and teams do not change.
#[derive(Serialize)]
struct LabelResult(ResultView);

impl Record for LabelResult {
    const COLUMNS: &'static [Field<Self>] = &[
        text("NAME").cell(|row, _| row.0.name.clone()),
        text("RESULT").cell(|row, _| row.0.rendered.clone()),
        column("ID").cell(|row, _| row.0.id.clone()),
    ];

    fn key(&self) -> String {
        self.0.key()
    }
}
