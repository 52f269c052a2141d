//! `palyra node invoke`: starts a job on one node and prints its result.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use palyra_client::Client;
use palyra_proto::dispatch::v1::{DispatchInfo, InvokeRequest};
use tokio::time::Instant;

use crate::nouns::job::{
    JobView, LogEvent, answer, follow, interrupted, is_finished, report_event, report_state, wait_for_end,
};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::time::millis;
use crate::shared::output::{Out, Source, note};
use crate::shared::values::one_of;
use crate::shared::wait::{INTERRUPTED, interrupt};

/// Extra time to wait after the job's deadline, so that the command can report the cluster's timeout.
const GRACE: Duration = Duration::from_secs(2);
/// The maximum input size that the CLI reads. The cluster enforces a smaller limit, with its own error.
const INPUT_MAX: u64 = 16 * 1024 * 1024;

/// The options of `palyra node invoke`.
#[derive(Debug, Args)]
pub(crate) struct Invoke {
    /// The node's name, id, or id prefix
    node: String,
    /// The capability to invoke, as listed by `palyra node describe`
    capability: String,
    /// The job's input: JSON, @FILE, or - for standard input. Default: {}
    #[arg(
        long,
        visible_aliases = ["params", "payload"],
        value_name = "JSON",
        conflicts_with = "input_file",
        allow_hyphen_values = true
    )]
    input: Option<String>,
    /// Read the job's input from this file. Use - for standard input
    #[arg(long, value_name = "FILE")]
    input_file: Option<PathBuf>,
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

fn input(invoke: &Invoke) -> Result<Vec<u8>> {
    // `@FILE` and `-` cannot be confused with inline JSON, which never starts with `@` and is never just `-`.
    let named = invoke.input.as_deref().and_then(|text| match text {
        "-" => Some(Path::new("-")),
        _ => text.strip_prefix('@').map(Path::new),
    });
    let (text, origin) = match (named.or(invoke.input_file.as_deref()), &invoke.input) {
        (Some(path), _) => read_input(path, INPUT_MAX)?,
        (None, Some(text)) => (
            text.trim_start_matches('\u{feff}').to_owned(),
            "--input".to_owned(),
        ),
        (None, None) => ("{}".to_owned(), String::new()),
    };
    match serde_json::from_str::<serde::de::IgnoredAny>(&text) {
        Ok(_) => Ok(text.into_bytes()),
        Err(error) => {
            let next = "inputs are JSON; quote them for the shell: --input '{\"key\":\"value\"}'";
            Err(Failure::usage(
                format!("{origin} is not valid JSON: {error}"),
                next,
            ))
        }
    }
}

/// Returns the text of a file, or of standard input for `-`, and its name for messages.
pub(crate) fn read_input(path: &Path, limit: u64) -> Result<(String, String)> {
    let origin = if path == Path::new("-") {
        Path::new("standard input")
    } else {
        path
    };
    let text = palyra_host::text::read_argument(path, limit)
        .map_err(|error| Failure::file("read", origin, &error))?;
    Ok((text, origin.display().to_string()))
}

/// Submits the job, waits for it unless `--no-wait` is given, and prints the result.
pub(crate) async fn run(global: &Global, client: &Client, invoke: Invoke) -> Result {
    let payload = input(&invoke)?;
    let wait = !invoke.no_wait;
    let request = InvokeRequest {
        request_id: global.request_id(),
        device_id: invoke.node.clone(),
        capability: invoke.capability,
        payload: payload.into(),
        timeout_ms: global.timeout.map_or(0, millis),
        // Submit without waiting, so that an unavailable cluster is reported quickly, not after the job's deadline.
        wait_ms: 0,
        priority: invoke.priority.clone(),
        max_attempts: invoke.retries.map_or(0, |retries| retries.saturating_add(1)),
        omit_payload: true,
    };
    let payload = request.payload.clone();
    let again = |id: &str| format!("the same command with --request-id {id}, or: palyra job ls");
    let request_id = request.request_id.clone();
    let answer = tokio::select! {
        answer = client.invoke(request) => answer.map_err(|error| Failure::from(error).with_recheck(again))?,
        () = interrupt() => {
            note(&format!("interrupted; the job may have been accepted: {}", again(&request_id)));
            return Err(Failure::Silent(INTERRUPTED));
        }
    };
    let mut source = Source::from(answer.write);
    let mut dispatch = answer.dispatch.unwrap_or_default();
    if dispatch.payload.is_empty() {
        dispatch.payload = payload;
    }
    if wait && !is_finished(&dispatch.state) {
        let duplicate = source.duplicate;
        let id = dispatch.id.clone();
        let allowed = dispatch.deadline_at_ms.saturating_sub(dispatch.submitted_at_ms);
        let until = Instant::now() + Duration::from_millis(allowed) + GRACE;
        let ended = tokio::select! {
            ended = end_of(client, dispatch, source, until, invoke.follow) => ended,
            () = interrupt() => {
                interrupted(client, &id).await;
                return Err(Failure::Silent(INTERRUPTED));
            }
        };
        // The job was accepted and continues, so print its id even if waiting fails.
        (dispatch, source) =
            ended.inspect_err(|_| note(&format!("to keep waiting: palyra job get {id} --wait")))?;
        source.duplicate = duplicate;
    }
    let view = JobView::from(dispatch);
    print(global.out(), &view, source, wait, &invoke.node)?;
    if wait { view.verdict() } else { Ok(()) }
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
        note("  for more time: --timeout 5m");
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

#[cfg(test)]
mod tests {
    use super::*;

    fn invoke(input: Option<&str>, file: Option<&Path>) -> Invoke {
        Invoke {
            node: String::new(),
            capability: String::new(),
            input: input.map(str::to_owned),
            input_file: file.map(Path::to_owned),
            wait: false,
            no_wait: false,
            follow: false,
            priority: String::new(),
            retries: None,
        }
    }

    #[test]
    fn job_input_is_validated_as_json_before_it_is_sent() {
        assert_eq!(input(&invoke(None, None)).unwrap(), b"{}");
        assert_eq!(input(&invoke(Some("[1]"), None)).unwrap(), b"[1]");
        for bad in ["", "{", "{} {}", "nope"] {
            assert_eq!(
                input(&invoke(Some(bad), None)).unwrap_err().exit_code(),
                2,
                "{bad:?}"
            );
        }
        let missing = input(&invoke(None, Some(Path::new("/does/not/exist")))).unwrap_err();
        assert_eq!(missing.exit_code(), 8);
    }

    #[test]
    fn job_input_can_be_read_from_a_file() {
        let file = std::env::temp_dir().join(format!("palyra-input-{}", palyra_client::new_ulid()));
        let named = format!("@{}", file.display());
        std::fs::write(&file, "\u{feff}{\"a\":1}").unwrap();
        assert_eq!(input(&invoke(Some(&named), None)).unwrap(), b"{\"a\":1}");
        assert_eq!(input(&invoke(None, Some(&file))).unwrap(), b"{\"a\":1}");
        std::fs::write(&file, b"\"\xff\"").unwrap();
        let failure = input(&invoke(Some(&named), None)).unwrap_err();
        assert_eq!(failure.exit_code(), 2, "what is no text is no JSON");
        std::fs::remove_file(&file).unwrap();
        assert_eq!(input(&invoke(Some(&named), None)).unwrap_err().exit_code(), 8);
        assert_eq!(input(&invoke(Some("-1"), None)).unwrap(), b"-1");
    }
}
