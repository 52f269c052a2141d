//! `palyra run start`: gets an approved grant, uploads the inputs, waits for the run and downloads its outputs.
//!
//! The cluster decides whether the run may start. All options are checked before approval is requested. An interrupted
//! command prints how to continue, and no output file is written before the run has ended.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use palyra_client::{Client, new_ulid};
use palyra_proto::approval::v1::CreateGrantRequest;
use palyra_proto::run::v1::{RunInfo, StartRequest};
use palyra_worker::config::Builtin;
use tokio::time::Instant;

use super::terms::Terms;
use super::view::RunView;
use super::{ANSWER_GRACE, WAIT, files, logs, wait_for_end};
use crate::nouns::job::{LogEvent, answer, follow, is_finished, report_event};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::time::{millis, parse_limit};
use crate::shared::output::{Out, Source, note};
use crate::shared::progress::RateOption;
use crate::shared::values::one_of;
use crate::shared::wait::{INTERRUPTED, interrupt};

/// The options of `palyra run start`.
#[derive(Debug, Args)]
pub(crate) struct Start {
    /// The tool's name in the worker policy
    #[arg(long)]
    tool: String,
    /// Use this grant. Default: ask for a grant for exactly this run, and wait for its approval
    #[arg(long, value_name = "ID")]
    grant: Option<String>,
    /// A note for the approver, shown with the cluster's own summary of the run
    #[arg(
        long,
        visible_alias = "note",
        default_value = "",
        hide_default_value = true,
        conflicts_with = "grant"
    )]
    summary: String,
    /// A session name that groups related runs, so that one approval can cover all of them
    #[arg(long, default_value = "", hide_default_value = true, conflicts_with = "grant")]
    session: String,
    /// The risk level shown to the approver. Default: medium
    #[arg(
        long,
        value_name = "RISK",
        default_value = "",
        hide_default_value = true,
        conflicts_with = "grant",
        value_parser = one_of(&["low", "medium", "high", "critical"])
    )]
    risk: String,
    #[command(flatten)]
    terms: Terms,
    /// Write the output files to this directory when the run has ended
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "no_wait")]
    output_dir: Option<PathBuf>,
    /// Replace existing output files
    #[arg(long, requires = "output_dir")]
    overwrite: bool,
    /// How long the worker's lease on the run lasts unless it is renewed. Default: 30s
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    ttl: Option<Duration>,
    /// Wait until the run has ended. This is the default
    #[arg(long, overrides_with = "no_wait")]
    wait: bool,
    /// Exit as soon as the run is accepted and its input files are uploaded
    #[arg(long)]
    no_wait: bool,
    /// Print the tool's log to standard error while it runs
    #[arg(long, conflicts_with = "no_wait")]
    follow: bool,
    #[command(flatten)]
    rate: RateOption,
}

/// Runs `palyra run start`.
pub(crate) async fn run(global: &Global, client: &Client, ask: Start) -> Result {
    let (mut request, inputs) = ask.terms.request(&ask.tool)?;
    // Only warn, because a worker may give this name to a tool of its own.
    if ask.tool == Builtin::Fetch.name() && !request.limits.is_some_and(|limits| limits.network) {
        note("warning: http.fetch cannot work without the network; add --limit network=true");
    }
    let deadline = Duration::from_millis(request.timeout_ms);
    if deadline.is_zero() {
        request.timeout_ms = global.timeout.map_or(0, millis);
    }
    request.ttl_ms = ask.ttl.map_or(0, millis);
    let output_dir = ask.output_dir.as_ref();
    if let Some(file) = output_dir.filter(|path| path.exists() && !path.is_dir()) {
        let message = format!("--output-dir {} is not a directory", file.display());
        return Err(Failure::usage(
            message,
            "name a directory; it is created if it is missing",
        ));
    }
    super::placement::check(client, &request).await?;
    files::upload_large(&ask.rate.transfers(client), &inputs).await?;
    let until = Instant::now() + global.timeout.unwrap_or(WAIT.max(deadline));
    let run_id = grant(client, &ask, &request, until).await?;
    (request.request_id, request.run_id) = (global.request_id(), run_id.clone());
    let answer = tokio::select! {
        answer = client.start_run(request) => {
            let again = |_: &str| format!("palyra run get {run_id}");
            answer.map_err(|error| Failure::from(error).with_recheck(again))?
        }
        () = interrupt() => {
            note(&format!("interrupted; the run may have been accepted: palyra run get {run_id}"));
            return Err(Failure::Silent(INTERRUPTED));
        }
    };
    let source = Source::from(answer.write);
    let accepted = answer.run.unwrap_or_default();
    let sent = files::upload(client, accepted, &inputs).await;
    let accepted = sent.inspect_err(|_| {
        note(&format!(
            "some input files were not uploaded: palyra run cancel {run_id}, and start it again"
        ));
    })?;
    if ask.no_wait {
        let view = RunView::from(accepted);
        let next = format!("palyra run wait {}", view.id);
        let facts = [
            ("run", view.id.clone()),
            ("state", view.state.clone()),
            ("next", next),
        ];
        return global.out().one(&view, source, &facts);
    }
    let (ended, last) = tokio::select! {
        ended = end_of(client, accepted, source, until, ask.follow) => ended,
        () = interrupt() => {
            note(&format!(
                "interrupted; the run continues\n  to cancel it: palyra run cancel {run_id}\n  \
                 to wait for it: palyra run wait {run_id}"
            ));
            return Err(Failure::Silent(INTERRUPTED));
        }
    }
    .inspect_err(|_| note(&format!("to keep waiting: palyra run wait {run_id}")))?;
    let source = Source {
        duplicate: source.duplicate,
        ..last
    };
    finish(global.out(), client, ended, source, &ask).await
}

/// Returns the id of the permitted run, from the grant given with `--grant` or from a newly requested one.
async fn grant(client: &Client, ask: &Start, run: &StartRequest, until: Instant) -> Result<String> {
    let grant = match &ask.grant {
        Some(id) => super::grants::get(client, id).await?,
        None => {
            let request = CreateGrantRequest {
                request_id: new_ulid(),
                grant_id: new_ulid(),
                run_id: new_ulid(),
                tool: ask.tool.clone(),
                session: ask.session.clone(),
                ttl_ms: 0,
                summary: ask.summary.clone(),
                risk: ask.risk.clone(),
                run: Some(run.clone()),
            };
            super::grants::create(client, request).await?
        }
    };
    let left = super::grants::left_open(&grant);
    tokio::select! {
        given = super::grants::wait_active(client, grant, until) => given,
        () = interrupt() => {
            note(&left);
            Err(Failure::Silent(INTERRUPTED))
        }
    }
}

/// Waits for the run to finish. With `follows`, prints its output meanwhile.
async fn end_of(
    client: &Client,
    run: RunInfo,
    source: Source,
    until: Instant,
    follows: bool,
) -> Result<(RunInfo, Source)> {
    if follows {
        let shown = |seen: LogEvent<'_>| {
            report_event(&seen);
            Ok(())
        };
        let ask = async |request| logs(client, request).await;
        follow(ask, &run.id, until, shown).await?;
    }
    // Wait slightly past the deadline, so that the cluster's timeout is reported too.
    wait_for_end(client, run, source, until + 2 * ANSWER_GRACE).await
}

/// Prints the run's result and downloads its output files.
async fn finish(out: Out, client: &Client, run: RunInfo, source: Source, ask: &Start) -> Result {
    let over = is_finished(&run.state);
    let written = match &ask.output_dir {
        Some(folder) if over => {
            let transfers = ask.rate.transfers(client);
            Some(files::download(client, &transfers, &run, folder, ask.overwrite).await?)
        }
        _ => None,
    };
    let view = RunView::from(run);
    if out.format.is_table() {
        note(&view.summary());
        if let Some(result) = &view.result {
            out.write(&answer(result)?)?;
        }
        for (label, value) in view.facts() {
            if matches!(label, "error" | "note") && !value.is_empty() {
                note(&format!("  {value}"));
            }
        }
        for line in view.hints(!ask.follow) {
            note(&format!("  {line}"));
        }
        if let Some(written) = &written {
            note(written.to_text().trim_end());
        }
        if !over {
            note(&format!(
                "  the run continues; to keep waiting: palyra run wait {}",
                view.id
            ));
        }
    } else {
        out.one(&view, source, &[("run", view.id.clone())])?;
    }
    view.verdict()
}
