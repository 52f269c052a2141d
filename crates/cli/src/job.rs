//! `palyra job`: what was asked of nodes, and what came of it.

mod left;
mod logs;
mod view;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::{Client, MAX_WAIT_MS};
use palyra_proto::dispatch::v1::{CancelRequest, DispatchInfo, GetRequest, ListRequest, WaitRequest};
use palyra_proto::node::v1::ListDevicesRequest;
use serde_json::Value;
use tokio::time::Instant;

use crate::bulk::{self, SELECTED, Selection};
use crate::complete::one_of;
use crate::failure::Result;
use crate::output::table::harmless;
use crate::output::time::millis;
use crate::output::{Out, Source, pretty};
use crate::search::{Asked, Listing, Search};
use crate::session::Global;

pub(crate) use left::interrupted;
pub(crate) use logs::{Seen, follow, show, tell, told};
pub(crate) use view::{JobView, embedded};

/// How long `cancel --wait` waits when nothing is said: the node has a minute for its answer.
const CANCEL_WAIT: Duration = Duration::from_secs(90);
/// How much longer than its wait an answer may take.
const ANSWER_GRACE: Duration = Duration::from_secs(1);

/// How a job's end becomes an exit code.
const ENDS: &str = "exit code: 0 succeeded, 1 failed, 6 rejected, 7 cancelled or never handed to the node, 13 timed \
                    out, session lost or still running";

/// What a job can be.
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

/// What can be done about jobs.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Lists jobs
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra job ls --state queued\n  \
                      palyra job ls --node 01J9ZKWM3V3BQ0YH5B7RF4X2CN -w"
    )]
    Ls(List),
    /// Shows a job with its input and result
    #[command(
        visible_aliases = ["get", "show"],
        after_help = format!("Example:\n  palyra job describe 01J9ZM --wait\n\nWith --wait the {ENDS}")
    )]
    Describe {
        /// Job id, or the beginning of one
        id: String,
        /// Wait until it ended (--timeout, 30s without it)
        #[arg(long)]
        wait: bool,
    },
    /// Waits until a job has ended
    #[command(
        after_help = format!("Example:\n  palyra job wait 01J9ZM --timeout 5m\n\nThe {ENDS}")
    )]
    Wait {
        /// Job id, or the beginning of one
        id: String,
    },
    /// Shows what the program of a job has written, and how far it says that it is
    #[command(
        after_help = "Example:\n  palyra job logs -f 01J9ZM\n\nLines come from the replica that the node is connected \
                            to, and only it has them: after its end a job keeps the last 4 KiB."
    )]
    Logs {
        /// Job id, or the beginning of one
        id: String,
        /// Go on until the job has ended
        #[arg(short, long)]
        follow: bool,
    },
    /// Cancels a job that has not ended
    #[command(
        after_help = "Example:\n  palyra job cancel 01J9ZM --reason \"wrong node\" --wait\n  \
                      palyra job cancel --state queued --selector zone=b --dry-run\n\n\
                      One that waits ends at once. The program of one that runs gets SIGTERM, then SIGKILL;\n\
                      until the node has said what became of it, for a minute at most, the job is `cancelling`."
    )]
    Cancel(Cancel),
}

/// The jobs that are cancelled.
#[derive(Debug, Args)]
pub(crate) struct Cancel {
    /// Job id, or the beginning of one
    #[arg(required_unless_present_any = [SELECTED, "node"], conflicts_with_all = [SELECTED, "node"])]
    id: Option<String>,
    /// Only jobs of this node
    #[arg(long, value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    node: Option<String>,
    #[command(flatten)]
    selection: Selection,
    /// Why; kept in the journal and told to the node
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Wait until it has ended (--timeout, 90s without it)
    #[arg(long, conflicts_with_all = [SELECTED, "node", "dry_run"])]
    wait: bool,
    /// Do not ask before a selection is cancelled
    #[arg(long)]
    yes: bool,
}

/// What is listed.
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Only jobs of this node
    #[arg(
        long,
        visible_alias = "device",
        value_name = "NODE",
        default_value = "",
        hide_default_value = true
    )]
    node: String,
    /// Only jobs in one of these states; '!STATE' leaves one out
    #[arg(long, alias = "status", value_name = "STATE", value_delimiter = ',', value_parser = one_of(STATES))]
    state: Vec<String>,
    #[command(flatten)]
    search: Search,
}

/// Does what was asked about jobs.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Ls(list) => ls(client, out, &list).await?,
        Verb::Describe { id, wait } => get(global, client, out, id, wait).await?,
        Verb::Wait { id } => get(global, client, out, id, true).await?,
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
    if wait && !is_over(&dispatch.state) {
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

/// The names of devices by their ids. Of more than a page of them, people know ids anyway.
async fn names(client: &Client) -> Result<BTreeMap<String, String>> {
    let answer = client.list_devices(ListDevicesRequest::default()).await?;
    Ok(answer
        .devices
        .into_iter()
        .map(|device| (device.id, device.name))
        .collect())
}

async fn ls(client: &Client, out: Out, list: &List) -> Result {
    let fetch = async |client: &Client, asked: Asked| {
        let request = ListRequest {
            device_id: list.node.clone(),
            state: asked.state,
            query: asked.query,
            page: asked.page,
            read: None,
        };
        let mut answer = client.list_dispatches(request).await?;
        // A replica of the first release sends no names.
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

async fn get(global: &Global, client: &Client, out: Out, id: String, wait: bool) -> Result {
    let answer = client.get_dispatch(GetRequest { id, read: None }).await?;
    let mut dispatch = answer.dispatch.unwrap_or_default();
    let mut source: Source = answer.read.into();
    if wait && !is_over(&dispatch.state) {
        let until = Instant::now() + global.timeout.unwrap_or(Duration::from_secs(30));
        (dispatch, source) = wait_for_end(client, dispatch, source, until).await?;
    }
    let view = JobView::from(dispatch);
    out.one(&view, source, &view.facts())?;
    if wait { view.verdict() } else { Ok(()) }
}

/// Waits until a dispatch ended or the time is up; answers what it is then.
pub(crate) async fn wait_for_end(
    client: &Client,
    mut dispatch: DispatchInfo,
    mut source: Source,
    until: Instant,
) -> Result<(DispatchInfo, Source)> {
    told(&dispatch);
    while !is_over(&dispatch.state) {
        let left = millis(until.saturating_duration_since(Instant::now()));
        if left == 0 {
            break;
        }
        let wait_ms = u32::try_from(left.min(MAX_WAIT_MS.into())).unwrap_or(MAX_WAIT_MS);
        // A cluster that cannot answer must not hold us longer than we were asked to wait.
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
            told(&changed);
        }
        dispatch = changed;
    }
    Ok((dispatch, source))
}

/// What a program answered, for people: text of several lines as it was written, all else as JSON.
pub(crate) fn answer(result: &Value) -> Result<String> {
    match result {
        Value::String(text) if text.contains('\n') => {
            // Columns stay columns; all else that steers a terminal goes.
            let columns: Vec<String> = text.split('\t').map(harmless).collect();
            Ok(columns.join("\t") + "\n")
        }
        _ => pretty(result),
    }
}

/// Whether a dispatch, or a run, in this state changes no more.
pub(crate) fn is_over(state: &str) -> bool {
    !matches!(
        state,
        "queued"
            | "dispatched"
            | "awaiting_local_mediation"
            | "cancelling"
            // Of a run.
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
    fn an_answer_in_lines_is_shown_as_it_was_written() {
        let shown = |text: &str| answer(&serde_json::from_str(text).unwrap()).unwrap();
        assert_eq!(shown(r#""Size\tUsed\n20G\t7G""#), "Size\tUsed\n20G\t7G\n");
        assert!(!shown(r#""\u001b[2J\n""#).contains('\u{1b}'));
        assert_eq!(shown(r#""up""#), "\"up\"\n");
        assert_eq!(shown("[1]"), "[\n  1\n]\n");
    }
}
