//! `palyra run`: manages runs. A run is one execution of a tool on a worker, with input and output files.
//!
//! Every output file is checked against the digest in its manifest.

pub(crate) mod connect;
pub(crate) mod files;
mod grants;
pub(crate) mod placement;
pub(crate) mod start;
pub(crate) mod terms;
pub(crate) mod view;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::Client;
use palyra_proto::dispatch::v1::{DispatchInfo, LogsRequest, LogsResponse};
use palyra_proto::run::v1::{CancelRunRequest, GetRunRequest, ListRunsRequest, RunInfo, RunLogsRequest};
use tokio::time::Instant;

use crate::nouns::job::{is_finished, show};
use crate::shared::bulk::{self, SELECTED, Selection};
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::{Out, Source, note};
use crate::shared::search::{ListFields, Listing, Search};
use crate::shared::values::one_of;
use crate::shared::wait::{ANSWER_GRACE, next_poll_ms};
use view::RunView;

/// The default timeout of a wait: slightly more than a run's default deadline.
const WAIT: Duration = Duration::from_secs(630);

/// The values of `--state`.
const STATES: &[&str] = &[
    "awaiting_input",
    "queued",
    "leased",
    "running",
    "fenced",
    "succeeded",
    "failed",
    "refused",
    "cancelling",
    "cancelled",
    "timed_out",
    "lost",
    "open",
];

/// The subcommands of `palyra run`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Run a tool on a worker: request a grant, upload the input files, wait, and download the output files
    #[command(
        after_help = "Example:\n  palyra run start --tool csv.sum --input orders.csv --output-dir results\n  \
             palyra run start --tool csv.sum --params '{\"column\":2}' --input data=data --effect idempotent \
             --follow\n  palyra run start --tool deploy --grant 01J9ZM --no-wait\n\n\
             --timeout sets the run's deadline. Default: 10m.\n\
             Exit codes: 0 succeeded, 1 failed, 3 the grant was denied, 6 refused, 7 cancelled or never given to a \
             worker, 13 timed out, lost or still running"
    )]
    Start(Box<start::Start>),
    /// List runs
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra run ls --state running --worker web-1\n  palyra run ls -w"
    )]
    Ls(List),
    /// Show a run with its parameters, files and result
    #[command(
        visible_aliases = ["get", "show"],
        after_help = "Example:\n  palyra run describe 01J9ZM -o json"
    )]
    Describe {
        /// The run's id, or a prefix of it
        id: String,
    },
    /// Wait until a run has finished
    #[command(after_help = "Example:\n  palyra run wait 01J9ZM --timeout 5m\n\n\
             Exit codes: 0 succeeded, 1 failed, 6 refused, 7 cancelled or never given to a worker, 13 timed out, \
             lost or still running")]
    Wait {
        /// The run's id, or a prefix of it
        id: String,
    },
    /// Show the output and progress reports of a run's tool
    #[command(after_help = "Example:\n  palyra run logs -f 01J9ZM\n\n\
             Only the replica that the worker is connected to has the live output. A finished run keeps the last 4 \
             KiB.")]
    Logs {
        /// The run's id, or a prefix of it
        id: String,
        /// Keep printing new output until the run has finished
        #[arg(short, long)]
        follow: bool,
    },
    /// Forward a local port to the port of a run's tool, until the run has finished
    #[command(
        alias = "port-forward",
        after_help = "Example:\n  palyra run connect 01J9ZM --listen 127.0.0.1:8000\n  \
             palyra run connect 01J9ZM --stdio\n\n\
             The tool must declare `port` in the worker's configuration, and the run must be your own.\n\
             --timeout limits the wait for the run to start and for its tool to listen. Default: 10m30s."
    )]
    Connect(connect::Connect),
    /// Cancel one run, or all runs that match the filter options. A running tool is killed
    #[command(after_help = "Example:\n  palyra run cancel 01J9ZM --reason \"wrong input\" --wait")]
    Cancel(Cancel),
    /// Download a run's output files to a directory, and verify their digests
    #[command(after_help = "Example:\n  palyra run fetch 01J9ZM --output-dir results")]
    Fetch {
        /// The run's id, or a prefix of it
        id: String,
        /// The directory to write the files to. It is created if missing
        #[arg(long, value_name = "FOLDER")]
        output_dir: PathBuf,
        /// Overwrite existing files
        #[arg(long)]
        overwrite: bool,
        #[command(flatten)]
        rate: crate::shared::progress::RateOption,
    },
}

/// The options of `palyra run cancel`.
#[derive(Debug, Args)]
pub(crate) struct Cancel {
    /// The run's id, or a prefix of it
    #[arg(required_unless_present_any = [SELECTED, "worker"], conflicts_with_all = [SELECTED, "worker"])]
    id: Option<String>,
    /// Select only the runs of this worker
    #[arg(long, value_name = "WORKER", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    worker: Option<String>,
    #[command(flatten)]
    selection: Selection,
    /// The reason, recorded in the journal and sent to the worker
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Wait until the run has stopped, for at most --timeout (default: 90s)
    #[arg(long, conflicts_with_all = [SELECTED, "worker", "dry_run"])]
    wait: bool,
    /// Do not ask for confirmation when cancelling several runs
    #[arg(long)]
    yes: bool,
}

/// The options of `palyra run ls`.
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Show only runs whose current or last lease is on this worker
    #[arg(long, value_name = "WORKER", default_value = "", hide_default_value = true)]
    worker: String,
    /// Show only runs in these states. '!STATE' excludes a state
    #[arg(long, alias = "status", value_name = "STATE", value_delimiter = ',', value_parser = one_of(STATES))]
    state: Vec<String>,
    #[command(flatten)]
    search: Search,
}

/// Runs a subcommand of `palyra run`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Start(ask) => {
            let done = start::run(global, client, *ask).await;
            session.close().await;
            return done;
        }
        Verb::Ls(list) => ls(client, out, &list).await?,
        Verb::Describe { id } => {
            let (info, source) = find(client, id).await?;
            let view = RunView::from(info);
            out.one(&view, source, &view.facts())?;
        }
        Verb::Wait { id } => wait(global, client, out, id).await?,
        Verb::Logs { id, follow } => {
            let ask = async |request| logs(client, request).await;
            show(global, ask, "run", &id, follow).await?;
        }
        Verb::Connect(ask) => connect::run(global, &session, ask).await?,
        Verb::Cancel(ask) => match ask.selection.single(ask.id.as_ref()) {
            Some(id) => cancel(global, client, id, ask.reason, ask.wait).await?,
            None => {
                let mut request = ask.selection.request(ask.id, &ask.reason)?;
                request.node = ask.worker.unwrap_or_default();
                bulk::CANCEL_RUNS.run(global, client, request, ask.yes).await?;
            }
        },
        Verb::Fetch {
            id,
            output_dir,
            overwrite,
            rate,
        } => {
            let (info, _) = find(client, id).await?;
            let fetched =
                files::download(client, &rate.transfers(client), &info, &output_dir, overwrite).await?;
            out.plain(&fetched, &fetched.to_text())?;
        }
    }
    session.close().await;
    Ok(())
}

async fn ls(client: &Client, out: Out, list: &List) -> Result {
    let fetch = async |client: &Client, asked: ListFields| {
        let request = ListRunsRequest {
            worker_id: list.worker.clone(),
            state: asked.state,
            query: asked.query,
            page: asked.page,
            read: None,
        };
        let answer = client.list_runs(request).await?;
        let items = answer.runs.into_iter().map(RunView::from).collect();
        Ok((items, answer.page, answer.read.into()))
    };
    list.search
        .run(client, out, &list.state, Listing::Newest, fetch)
        .await?;
    Ok(())
}

/// Fetches a run by its id or an id prefix.
async fn find(client: &Client, id: String) -> Result<(RunInfo, Source)> {
    let answer = client.get_run(GetRunRequest { id, read: None }).await?;
    Ok((answer.run.unwrap_or_default(), answer.read.into()))
}

async fn wait(global: &Global, client: &Client, out: Out, id: String) -> Result {
    let (info, source) = find(client, id).await?;
    let until = Instant::now() + global.timeout.unwrap_or(WAIT);
    let (info, source) = wait_for_end(client, info, source, until).await?;
    let view = RunView::from(info);
    out.one(&view, source, &view.facts())?;
    view.verdict()
}

/// Waits until a run has finished or `until` passes, and returns its latest state.
async fn wait_for_end(
    client: &Client,
    mut run: RunInfo,
    mut source: Source,
    until: Instant,
) -> Result<(RunInfo, Source)> {
    if run.state == "queued" && !run.waits_for.is_empty() {
        note(&format!(
            "the run waits for {}; to cancel it: palyra run cancel {}",
            run.waits_for, run.id
        ));
    }
    while !is_finished(&run.state) {
        let Some(wait_ms) = next_poll_ms(until) else { break };
        // An unresponsive cluster must not block the command beyond its timeout.
        let asked = client.wait_run(&run.id, &run.state, wait_ms);
        let Ok(answer) = tokio::time::timeout_at(until + ANSWER_GRACE, asked).await else {
            break;
        };
        let answer = answer?;
        source = answer.read.into();
        run = answer.run.unwrap_or(run);
    }
    Ok((run, source))
}

/// Fetches a run's output in the format of a job's, so that the code for job logs can print it.
async fn logs(client: &Client, request: LogsRequest) -> Result<LogsResponse> {
    let answer = client
        .run_logs(RunLogsRequest {
            id: request.id,
            attempt: request.attempt,
            line: request.line,
            wait_ms: request.wait_ms,
        })
        .await?;
    let run = answer.run.unwrap_or_default();
    Ok(LogsResponse {
        dispatch: Some(DispatchInfo {
            id: run.id,
            state: run.state,
            attempt: run.attempt,
            log_tail: run.log_tail,
            ..DispatchInfo::default()
        }),
        lines: answer.lines,
        progress: answer.progress,
        replica_id: answer.replica_id,
    })
}

/// The default timeout of `cancel --wait`. By then the lease has expired, even if the worker does not respond.
const CANCEL_WAIT: Duration = Duration::from_secs(90);

async fn cancel(global: &Global, client: &Client, id: String, reason: String, wait: bool) -> Result {
    let request = CancelRunRequest {
        request_id: global.request_id(),
        id,
        reason,
    };
    let answer = client.cancel_run(request).await?;
    let mut run = answer.run.unwrap_or_default();
    let mut source = Source::from(answer.write);
    if wait {
        let until = Instant::now() + global.timeout.unwrap_or(CANCEL_WAIT);
        (run, source) = wait_for_end(client, run, source, until).await?;
    }
    let view = RunView::from(run);
    global.out().one(&view, source, &view.facts())?;
    if wait { view.cancel_verdict() } else { Ok(()) }
}
