//! `palyra job`: lists, follows and cancels jobs. A job is one call of a capability on a node.

mod interrupt;
mod logs;
mod view;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::Client;
use palyra_proto::dispatch::v1::{CancelRequest, DispatchInfo, GetRequest, ListRequest, WaitRequest};
use palyra_proto::node::v1::ListDevicesRequest;
use serde_json::Value;
use tokio::time::Instant;

use crate::shared::bulk::{self, SELECTED, Selection};
use crate::shared::failure::{Failure, Result};
use crate::shared::files::{Carry, OutArgs};
use crate::shared::global::Global;
use crate::shared::output::table::harmless_with_tabs;
use crate::shared::output::{Out, Source, pretty};
use crate::shared::search::{ListFields, Listing, Search};
use crate::shared::values::one_of;
use crate::shared::wait::{ANSWER_GRACE, next_poll_ms};

pub(crate) use interrupt::interrupted;
pub(crate) use logs::{LogEvent, follow, report_event, report_state, show};
pub(crate) use view::{JobView, embedded};

/// The default timeout of `cancel --wait`. The node has one minute to respond.
const CANCEL_WAIT: Duration = Duration::from_secs(90);

/// The help text that maps a job's final state to the exit code.
const ENDS: &str = "exit code: 0 succeeded, 1 failed, 6 rejected, 7 cancelled or never sent to the node, 13 timed \
     out, session lost or still running";

/// The values of `--state`.
const STATES: &[&str] = &[
    "queued",
    "dispatched",
    "awaiting_local_mediation",
    "cancelling",
    "succeeded",
    "failed",
    "timed_out",
    "rejected",
    "cancelled",
    "session_lost",
    "open",
];

/// The subcommands of `palyra job`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List jobs
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra job ls --state queued\n  \
                      palyra job ls --node 01J9ZKWM3V3BQ0YH5B7RF4X2CN -w"
    )]
    Ls(List),
    /// Show a job with its input and result
    #[command(
        visible_aliases = ["get", "show"],
        after_help = format!("Example:\n  palyra job describe 01J9ZM --wait\n  \
            palyra job describe 01J9ZM --out results\n\nWith --wait the {ENDS}")
    )]
    Describe {
        /// The job's id, or a prefix of it
        id: String,
        /// Wait until the job has finished, for at most --timeout (default: 30s)
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        files: OutArgs,
    },
    /// Wait until a job has finished
    #[command(
        after_help = format!("Example:\n  palyra job wait 01J9ZM --timeout 5m\n\nThe {ENDS}")
    )]
    Wait {
        /// The job's id, or a prefix of it
        id: String,
    },
    /// Show the output and progress reports of a job's program
    #[command(after_help = "Example:\n  palyra job logs -f 01J9ZM\n\n\
             Only the replica that the node is connected to has the live output. A finished job keeps the last 4 KiB.")]
    Logs {
        /// The job's id, or a prefix of it
        id: String,
        /// Keep printing new output until the job has finished
        #[arg(short, long)]
        follow: bool,
    },
    /// Cancel one unfinished job, or all jobs that match the filter options
    #[command(
        after_help = "Example:\n  palyra job cancel 01J9ZM --reason \"wrong node\" --wait\n  \
             palyra job cancel --state queued --selector zone=b --dry-run\n\n\
             A queued job is cancelled at once. A running job's program gets SIGTERM, then SIGKILL.\n\
             The job is `cancelling` until the node reports the outcome, for at most one minute."
    )]
    Cancel(Cancel),
}

/// The options of `palyra job cancel`.
#[derive(Debug, Args)]
pub(crate) struct Cancel {
    /// The job's id, or a prefix of it
    #[arg(required_unless_present_any = [SELECTED, "node"], conflicts_with_all = [SELECTED, "node"])]
    id: Option<String>,
    /// Select only the jobs of this node
    #[arg(long, value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    node: Option<String>,
    #[command(flatten)]
    selection: Selection,
    /// The reason, recorded in the journal and sent to the node
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Wait until the job has stopped, for at most --timeout (default: 90s)
    #[arg(long, conflicts_with_all = [SELECTED, "node", "dry_run"])]
    wait: bool,
    /// Do not ask for confirmation when cancelling several jobs
    #[arg(long)]
    yes: bool,
}

/// The options of `palyra job ls`.
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Show only the jobs of this node
    #[arg(
        long,
        visible_alias = "device",
        value_name = "NODE",
        default_value = "",
        hide_default_value = true
    )]
    node: String,
    /// Show only jobs in these states. '!STATE' excludes a state
    #[arg(long, alias = "status", value_name = "STATE", value_delimiter = ',', value_parser = one_of(STATES))]
    state: Vec<String>,
    #[command(flatten)]
    search: Search,
}

/// Runs a subcommand of `palyra job`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Ls(list) => ls(client, out, &list).await?,
        Verb::Describe { id, wait, files } => get(global, client, id, wait, &files.carry()).await?,
        Verb::Wait { id } => get(global, client, id, true, &Carry::default()).await?,
        Verb::Logs { id, follow } => {
            let ask = async |request| Ok(client.dispatch_logs(request).await?);
            show(global, ask, "job", &id, follow).await?;
        }
        Verb::Cancel(ask) => match ask.selection.single(ask.id.as_ref()) {
            Some(id) => cancel(global, client, id, ask.reason, ask.wait).await?,
            None => {
                let mut request = ask.selection.request(ask.id, &ask.reason)?;
                request.node = ask.node.unwrap_or_default();
                bulk::CANCEL_JOBS.run(global, client, request, ask.yes).await?;
            }
        },
    }
    session.close().await;
    Ok(())
}

async fn cancel(global: &Global, client: &Client, id: String, reason: String, wait: bool) -> Result {
    let request = CancelRequest {
        request_id: global.request_id(),
        id,
        reason,
    };
    let answer = client.cancel_dispatch(request).await?;
    let mut dispatch = answer.dispatch.unwrap_or_default();
    let mut source = Source::from(answer.write);
    if wait && !is_finished(&dispatch.state) {
        let until = Instant::now() + global.timeout.unwrap_or(CANCEL_WAIT);
        (dispatch, source) = wait_for_end(client, dispatch, source, until).await?;
    }
    let view = JobView::from(dispatch);
    global.out().one(&view, source, &view.facts())?;
    if wait {
        view.cancel_verdict()?;
    }
    Ok(())
}

/// Maps device ids to names. Fetches only the first page of devices, so other devices are shown by id.
async fn names(client: &Client) -> Result<BTreeMap<String, String>> {
    let answer = client.list_devices(ListDevicesRequest::default()).await?;
    Ok(answer
        .devices
        .into_iter()
        .map(|device| (device.id, device.name))
        .collect())
}

async fn ls(client: &Client, out: Out, list: &List) -> Result {
    let fetch = async |client: &Client, asked: ListFields| {
        let request = ListRequest {
            device_id: list.node.clone(),
            state: asked.state,
            query: asked.query,
            page: asked.page,
            read: None,
        };
        let mut answer = client.list_dispatches(request).await?;
        // Replicas of the first release send no device names, so look the names up.
        if !answer.dispatches.is_empty() && !answer.page.as_ref().is_some_and(|page| page.query_applied) {
            let names = names(client).await?;
            for job in &mut answer.dispatches {
                job.device_name = names.get(&job.device_id).cloned().unwrap_or_default();
            }
        }
        let items = answer.dispatches.into_iter().map(JobView::from).collect();
        Ok((items, answer.page, answer.read.into()))
    };
    list.search
        .run(client, out, &list.state, Listing::Newest, fetch)
        .await?;
    Ok(())
}

async fn get(global: &Global, client: &Client, id: String, wait: bool, carry: &Carry) -> Result {
    let answer = client.get_dispatch(GetRequest { id, read: None }).await?;
    let mut dispatch = answer.dispatch.unwrap_or_default();
    let mut source: Source = answer.read.into();
    if wait && !is_finished(&dispatch.state) {
        let until = Instant::now() + global.timeout.unwrap_or(Duration::from_secs(30));
        (dispatch, source) = wait_for_end(client, dispatch, source, until).await?;
    }
    let files = dispatch.files.clone();
    carry.check_outputs(files.is_some(), &dispatch.capability, &dispatch.device_name)?;
    let view = JobView::from(dispatch);
    if carry.out.is_some() && !wait && !is_finished(&view.state) {
        let next = format!("palyra job get {} --wait --out DIR", view.id);
        return Err(Failure::local(
            palyra_client::Class::Precondition,
            "the job has not finished",
            next,
        ));
    }
    global.out().one(&view, source, &view.facts())?;
    let fetched = carry
        .download_job(client, &view.id, files.as_ref(), view.result.as_ref())
        .await;
    if wait {
        view.verdict().and(fetched)
    } else {
        fetched
    }
}

/// Waits until a job has finished or `until` passes, and returns its latest state.
pub(crate) async fn wait_for_end(
    client: &Client,
    mut dispatch: DispatchInfo,
    mut source: Source,
    until: Instant,
) -> Result<(DispatchInfo, Source)> {
    report_state(&dispatch);
    while !is_finished(&dispatch.state) {
        let Some(wait_ms) = next_poll_ms(until) else { break };
        // An unresponsive cluster must not block the command beyond its timeout.
        let asked = client.wait_dispatch_with(WaitRequest {
            id: dispatch.id.clone(),
            wait_ms,
            known_state: dispatch.state.clone(),
            min_index: source.index,
            omit_payload: !dispatch.payload.is_empty(),
        });
        let Ok(answer) = tokio::time::timeout_at(until + ANSWER_GRACE, asked).await else {
            break;
        };
        let answer = answer?;
        let mut changed = answer.dispatch.unwrap_or_else(|| dispatch.clone());
        if changed.payload.is_empty() {
            changed.payload = dispatch.payload;
        }
        source = answer.read.into();
        if changed.state != dispatch.state {
            report_state(&changed);
        }
        dispatch = changed;
    }
    Ok((dispatch, source))
}

/// Formats a program's result: multi-line text as it is, and everything else as JSON.
pub(crate) fn answer(result: &Value) -> Result<String> {
    match result {
        Value::String(text) if text.contains('\n') => {
            // Keep tabs, so that columns stay aligned, and replace all other control characters.
            let text = text.trim_end_matches('\r').replace("\r\n", "\n");
            Ok(harmless_with_tabs(&text) + "\n")
        }
        _ => pretty(result),
    }
}

/// Whether `state` is a final state of a job or a run.
pub(crate) fn is_finished(state: &str) -> bool {
    !matches!(
        state,
        "queued"
            | "dispatched"
            | "awaiting_local_mediation"
            | "cancelling"
            // The unfinished states of a run.
            | "awaiting_input"
            | "leased"
            | "running"
            | "fenced"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiline_job_result_is_printed_as_plain_text() {
        let shown = |text: &str| answer(&serde_json::from_str(text).unwrap()).unwrap();
        assert_eq!(shown(r#""Size\tUsed\n20G\t7G""#), "Size\tUsed\n20G\t7G\n");
        assert_eq!(shown(r#""a\r\nb\rc\r""#), "a\nb\u{fffd}c\n");
        assert!(!shown(r#""\u001b[2J\n""#).contains('\u{1b}'));
        assert_eq!(shown(r#""up""#), "\"up\"\n");
        assert_eq!(shown("[1]"), "[\n  1\n]\n");
    }
}
