//! `palyra node invoke`: starts a job on one node and prints its result. With `-l` or `--all`, it starts a rollout.

use std::time::Duration;

use clap::{ArgGroup, Args};
use palyra_client::Client;
use palyra_proto::dispatch::v1::{DispatchInfo, InvokeRequest};
use palyra_proto::rollout::v1::RolloutSpec;
use palyra_types::labels::Selector;
use tokio::time::Instant;

use crate::nouns::job::{
    JobView, LogEvent, answer, follow, interrupted, is_finished, report_event, report_state, wait_for_end,
};
use crate::nouns::rollout::start::{selector, short_form};
use crate::shared::failure::{Failure, Result};
use crate::shared::files::{Carry, FileArgs, mode_in};
use crate::shared::global::Global;
use crate::shared::input::InputArgs;
use crate::shared::output::time::{millis, parse_limit};
use crate::shared::output::{Out, Source, note, table};
use crate::shared::progress::size;
use crate::shared::values::one_of;
use crate::shared::wait::{INTERRUPTED, interrupt};

/// Extra time to wait after the job's deadline, so that the command can report the cluster's timeout.
const GRACE: Duration = Duration::from_secs(2);

/// The options of `palyra node invoke`.
#[derive(Debug, Default, Args)]
#[command(
    group = ArgGroup::new("many")
        .args(["labels", "all"])
        .conflicts_with_all(["capability", "follow", "priority", "retries"]),
    override_usage = "palyra node invoke <NODE> <CAPABILITY>\n       \
        palyra node invoke -l <SELECTOR> <CAPABILITY>\n       \
        palyra node invoke --all <CAPABILITY>"
)]
pub(crate) struct Invoke {
    /// The node's name, id, or id prefix. Omit it with -l or --all
    node: String,
    /// The capability to invoke, as listed by `palyra node describe`
    #[arg(required_unless_present = "many")]
    capability: Option<String>,
    /// Run on all nodes with these labels or facts, as a rollout. Examples: role=web,site!=brno; fact.os=debian
    #[arg(short, long = "label", visible_alias = "selector", value_name = "SELECTOR")]
    #[arg(value_parser = Selector::parse_any_name)]
    labels: Vec<Selector>,
    /// Run on all nodes, as a rollout
    #[arg(long)]
    all: bool,
    /// With -l or --all: run nothing and exit with 2 if there is a warning, such as an exclusion without effect
    #[arg(long, requires = "many")]
    pub(super) strict: bool,
    /// How long to wait for an offline node, up to 30d. --timeout then counts from the job's delivery. Default: 10m
    /// with -l or --all; otherwise --timeout includes the wait
    #[arg(long, visible_alias = "deliver-within", value_name = "DURATION", value_parser = parse_limit)]
    pub(super) until: Option<Duration>,
    #[command(flatten)]
    input: InputArgs,
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    table: crate::nouns::rollout::fields::TableArgs,
    /// Wait for the job's result. This is the default
    #[arg(long, overrides_with = "no_wait")]
    wait: bool,
    /// Exit as soon as the job is accepted, without waiting for its result
    #[arg(long)]
    no_wait: bool,
    /// Stream the program's output to standard error while it runs
    #[arg(long, conflicts_with = "no_wait")]
    follow: bool,
    /// The job's priority. It overtakes lower-priority jobs queued up to five minutes earlier. Default: normal
    #[arg(
        long,
        value_name = "CLASS",
        default_value = "",
        hide_default_value = true,
        value_parser = one_of(&["low", "normal", "high"])
    )]
    priority: String,
    /// The maximum number of retries. This cannot exceed the capability's own limit
    #[arg(long, value_name = "COUNT")]
    retries: Option<u32>,
}

impl Invoke {
    /// A job without input and options, for one node or else for a selection.
    pub(super) fn of(capability: &str, node: Option<String>, labels: Vec<Selector>, all: bool) -> Invoke {
        Invoke {
            capability: node.is_some().then(|| capability.to_owned()),
            node: node.unwrap_or_else(|| capability.to_owned()),
            labels,
            all,
            ..Invoke::default()
        }
    }
}

/// Submits the job, waits for it unless `--no-wait` is given, and prints the result.
pub(crate) async fn run(global: &Global, client: &Client, invoke: Invoke) -> Result {
    let (payload, carry) = (invoke.input.read()?, invoke.files.open().await?);
    carry_out(global, client, invoke, payload, &carry).await
}

/// Like [`run`], with the given input and files.
pub(super) async fn carry_out(
    global: &Global,
    client: &Client,
    invoke: Invoke,
    payload: Vec<u8>,
    carry: &Carry,
) -> Result {
    let wait = !invoke.no_wait;
    if invoke.table.is_asked() && (!wait || invoke.capability.is_some()) {
        return Err(Failure::usage(
            "--table, --sort and --columns show the results of many nodes",
            "add -l or --all, without --no-wait",
        ));
    }
    let Some(capability) = invoke.capability.clone() else {
        let spec = RolloutSpec {
            // With a selection, the only positional argument is the capability.
            capability: invoke.node,
            input: payload.into(),
            selector: selector(&invoke.labels),
            all: invoke.all,
            until_ms: invoke.until.map_or(0, millis),
            ..RolloutSpec::default()
        };
        return short_form(global, client, spec, (wait, invoke.strict), carry, &invoke.table).await;
    };
    if invoke.until.is_some() {
        crate::nouns::approval::require_binding(client, "--until").await?;
    }
    carry.check(client, &invoke.node, &capability).await?;
    let request = InvokeRequest {
        files: carry.upload_for(client, &invoke.node, &capability).await?,
        request_id: global.request_id(),
        device_id: invoke.node.clone(),
        capability,
        payload: payload.into(),
        timeout_ms: global.timeout.map_or(0, millis),
        // Submit without waiting, so that an unavailable cluster is reported quickly, not after the job's deadline.
        wait_ms: 0,
        priority: invoke.priority.clone(),
        max_attempts: invoke.retries.map_or(0, |retries| retries.saturating_add(1)),
        omit_payload: true,
        deliver_within_ms: invoke.until.map_or(0, millis),
    };
    submit(global, client, &invoke, request, carry).await
}

async fn submit(
    global: &Global,
    client: &Client,
    invoke: &Invoke,
    request: InvokeRequest,
    carry: &Carry,
) -> Result {
    let (payload, wait) = (request.payload.clone(), !invoke.no_wait);
    let again = |id: &str| format!("the same command with --request-id {id}, or: palyra job ls");
    let request_id = request.request_id.clone();
    let answer = tokio::select! {
        answer = client.invoke(request) => answer.map_err(|error| Failure::from(error).with_recheck(again))?,
        () = interrupt() => {
            note(&format!("interrupted; the job may have been accepted: {}", again(&request_id)));
            return Err(Failure::Silent(INTERRUPTED));
        }
    };
    answer
        .warnings
        .iter()
        .for_each(|text| note(&format!("warning: {text}")));
    let mut source = Source::from(answer.write);
    let mut dispatch = answer.dispatch.unwrap_or_default();
    if dispatch.payload.is_empty() {
        dispatch.payload = payload;
    }
    if wait && !is_finished(&dispatch.state) {
        let duplicate = source.duplicate;
        let id = dispatch.id.clone();
        let allowed =
            dispatch.deadline_at_ms.saturating_sub(dispatch.submitted_at_ms) + dispatch.run_timeout_ms;
        let until = Instant::now() + Duration::from_millis(allowed) + GRACE;
        let ended = tokio::select! {
            ended = end_of(client, dispatch, source, until, invoke.follow) => ended,
            () = interrupt() => {
                interrupted(client, &id).await;
                carry.note_resumption(&format!("palyra job get {id} --wait"));
                return Err(Failure::Silent(INTERRUPTED));
            }
        };
        // The job was accepted and continues, so print its id even if waiting fails.
        (dispatch, source) =
            ended.inspect_err(|_| note(&format!("to keep waiting: palyra job get {id} --wait")))?;
        source.duplicate = duplicate;
    }
    let files = dispatch.files.clone();
    let view = JobView::from(dispatch);
    if carry.copied.is_some() && view.state == "succeeded" && global.out().format.is_table() {
        note_copy(&view, &invoke.node, carry);
    } else {
        print(global.out(), &view, source, wait, &invoke.node)?;
    }
    if carry.is_private && view.state == "succeeded" && view.result.as_ref().and_then(mode_in).is_none() {
        note(
            "warning: a new file may be readable by all users of the node; to prevent that, upgrade its agent",
        );
    }
    if let Some(files) = files
        .as_ref()
        .filter(|_| carry.out.is_none() && global.out().format.is_table())
    {
        note_outputs(&view.id, files);
    }
    let fetched = carry
        .download_job(client, &view.id, files.as_ref(), view.result.as_ref())
        .await;
    // The job's own failure explains a missing file better.
    if wait { view.verdict().and(fetched) } else { Ok(()) }
}

/// Says where `palyra node cp` has put its file on the node. A download reports its own path.
fn note_copy(view: &JobView, node: &str, carry: &Carry) {
    if let [(_, source)] = &carry.inputs[..] {
        let path = view.result.as_ref().and_then(|it| it["path"].as_str());
        let path = table::harmless(path.unwrap_or_default());
        note(&format!("saved {node}:{path} ({})", size(source.size())));
    }
}

fn note_outputs(id: &str, files: &palyra_proto::files::v1::JobFiles) {
    if !files.error.is_empty() {
        note(&format!("  an output file is missing: {}", files.error));
    }
    if !files.outputs.is_empty() {
        note(&format!(
            "  to download the output files: palyra job get {id} --out DIR"
        ));
    }
}

/// Waits for the job to finish. With `follows`, prints its output meanwhile.
async fn end_of(
    client: &Client,
    mut dispatch: DispatchInfo,
    source: Source,
    until: Instant,
    follows: bool,
) -> Result<(DispatchInfo, Source)> {
    if follows {
        report_state(&dispatch);
        dispatch.waits_for.clear();
        let shown = |seen: LogEvent<'_>| {
            report_event(&seen);
            Ok(())
        };
        let ask = async |request| Ok(client.dispatch_logs(request).await?);
        follow(ask, &dispatch.id, until, shown).await?;
    }
    wait_for_end(client, dispatch, source, until).await
}

fn print(out: Out, view: &JobView, source: Source, wait: bool, node: &str) -> Result {
    if !out.format.is_table() {
        return out.one(view, source, &[]);
    }
    if !wait {
        let next = format!("palyra job get {} --wait", view.id);
        return out.one(
            view,
            source,
            &[
                ("job", view.id.clone()),
                ("state", view.state.clone()),
                ("next", next),
            ],
        );
    }
    note(&view.summary(node));
    if let Some(result) = &view.result {
        out.write(&answer(result)?)?;
    }
    let mut out_of_time = view.state == "timed_out";
    for (label, value) in view.facts() {
        if label == "error" && !value.is_empty() {
            note(&format!("  {value}"));
            out_of_time |= value.starts_with("deadline ");
        }
    }
    if out_of_time {
        note(&format!("  {}", view.more_time()));
    }
    if !is_finished(&view.state) {
        note(&format!(
            "  the job continues; to keep waiting: palyra job get {} --wait",
            view.id
        ));
    } else if !view.caveat().is_empty() {
        note(&format!("  {}", view.caveat()));
    }
    Ok(())
}
