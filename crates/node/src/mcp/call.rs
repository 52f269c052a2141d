//! Runs a job as one `tools/call`, and converts the tool's result into the job's output.
//!
//! Invariants: a call is sent at most once; a job that ends without the server's answer says that the tool may have
//! run; the output names whatever was left out of it.

use std::sync::Arc;

use palyra_capability::text::is_json;
use palyra_capability::{Action, Capability, Outcome, Stop, stopped};
use palyra_host::json as exact;
use serde_json::{Map, Value, json};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, sleep_until};

use super::Servers;
use super::peer::{Fault, Peer};
use crate::base::task::{Task, not_begun};

const MAY_HAVE_RUN: &str = "the tool may have done some or all of its work";

/// A call that is ready to be sent.
pub(crate) struct Call {
    peer: Arc<Peer>,
    server: String,
    params: Value,
}

impl Servers {
    /// Checks the job's input, and waits while its server starts. Returns `None` if the capability is not a tool.
    ///
    /// Errors: the outcome of a job that cannot be sent.
    pub(crate) async fn prepare(
        &self,
        task: &Task,
        capability: &Capability,
        permits: &Arc<Semaphore>,
        stop: &mut watch::Receiver<Option<Stop>>,
    ) -> Result<Option<Call>, Outcome> {
        let Action::McpTool { server, tool } = &capability.action else {
            return Ok(None);
        };
        let arguments = arguments(&task.payload)?;
        let link = tokio::select! {
            biased;
            reason = stopped(stop) => return Err(not_begun(reason)),
            () = sleep_until(task.deadline) => {
                let message = format!("the deadline passed while the MCP server {server} was starting");
                return Err(Outcome::failed("deadline", message));
            }
            link = self.settled(permits) => link,
        };
        let down = |why| Outcome::failed("server_down", format!("the MCP server {server} is down: {why}"));
        let peer = link.map_err(down)?;
        Ok(Some(Call {
            peer,
            server: server.clone(),
            params: json!({ "name": tool, "arguments": arguments }),
        }))
    }
}

fn arguments(payload: &[u8]) -> Result<Value, Outcome> {
    match exact::parse(payload) {
        Ok(arguments @ Value::Object(_)) => Ok(arguments),
        Ok(Value::Null) => Ok(json!({})),
        _ if payload.is_empty() => Ok(json!({})),
        _ => Err(Outcome::rejected(
            "invalid_input",
            "the input of an MCP tool must be a JSON object with its arguments",
        )),
    }
}

impl Call {
    /// Sends the call, and waits for its result within the job's limits.
    pub(crate) async fn run(
        self,
        task: &Task,
        capability: &Capability,
        stop: &mut watch::Receiver<Option<Stop>>,
    ) -> Outcome {
        let Call { peer, server, params } = self;
        let (code, what) = tokio::select! {
            biased;
            answer = peer.request("tools/call", params, Some(Arc::clone(&task.output))) => {
                return outcome(answer, &server, capability.max_output);
            }
            reason = stopped(stop) => match reason {
                Stop::Cancelled => ("stopped", "the job was cancelled".to_owned()),
                Stop::Agent => {
                    return Outcome::failed("agent_stopped", format!("the node was stopped; {MAY_HAVE_RUN}"));
                }
            },
            () = sleep_until(task.deadline) => ("deadline", "the job's deadline passed".to_owned()),
            () = sleep(capability.timeout) => {
                ("timeout", format!("the call took longer than its timeout of {:?}", capability.timeout))
            }
        };
        // Dropping the request has sent the cancellation. The job keeps its slot during this test, so that the next job
        // is not sent to a server that hangs.
        let then = match peer.responds(capability.grace).await {
            true => "was asked to cancel the call",
            false => "did not respond to the cancellation and is restarted",
        };
        let message = format!("{what}; the MCP server {server} {then}; {MAY_HAVE_RUN}");
        match code {
            "stopped" => Outcome::cancelled(code, message),
            _ => Outcome::failed(code, message),
        }
    }
}

/// Converts the response to `tools/call`. `limit` is the largest output, in bytes.
pub(super) fn outcome(answer: Result<Value, Fault>, server: &str, limit: usize) -> Outcome {
    let failed = |code, why: &str| Outcome::failed(code, format!("the MCP server {server} {why}"));
    let mut result = match answer {
        Ok(result @ Value::Object(_)) => result,
        Ok(_) => return failed("output_not_json", "ran the tool, but its result is not an object"),
        Err(Fault::Refused(why)) => return failed("tool_failed", &format!("refused the call: {why}")),
        Err(Fault::TooLarge(why)) => return failed("output_too_large", &format!("ran the tool, but {why}")),
        Err(Fault::Unreadable(why)) => return failed("output_not_json", &format!("ran the tool, but {why}")),
        Err(Fault::Closed(why)) => {
            return failed(
                "server_lost",
                &format!("stopped during the call, so {MAY_HAVE_RUN}: {why}"),
            );
        }
    };
    if result["resultType"]
        .as_str()
        .is_some_and(|kind| kind != "complete")
    {
        return failed(
            "tool_failed",
            "needs further input for the call, which a job cannot give",
        );
    }
    let blocks = match result["content"].take() {
        Value::Array(blocks) => blocks,
        _ => Vec::new(),
    };
    let (texts, media): (Vec<Value>, Vec<Value>) =
        blocks.into_iter().partition(|block| block["type"] == "text");
    let texts: Vec<&str> = texts
        .iter()
        .filter_map(|block| exact::string(&block["text"]))
        .collect();
    let (text, structured) = (texts.join("\n"), result["structuredContent"].take());
    if result["isError"] == true {
        let message = match (text.trim(), &structured) {
            ("", Value::Null) => "the tool reported an error without a message".to_owned(),
            ("", structured) => exact::write(structured),
            (text, _) => text.to_owned(),
        };
        return Outcome::failed("tool_failed", message);
    }
    match output(&text, structured, media, limit) {
        Some(output) if is_json(output.as_bytes()) => Outcome::Succeeded(output.into_bytes()),
        Some(_) => failed(
            "output_not_json",
            "ran the tool, but its result is nested too deeply",
        ),
        None => {
            let why = format!("ran the tool, but its result has more than the {limit} bytes allowed");
            failed("output_too_large", &why)
        }
    }
}

/// Builds the output from the parts that fit into `limit`. The text has priority. The structured content comes last,
/// because servers usually repeat the other parts in it. `None` if the text does not fit, or no part does.
fn output(text: &str, structured: Value, media: Vec<Value>, limit: usize) -> Option<String> {
    /// Room for the keys and for `omitted`, when a part has to be left out.
    const RESERVE: usize = 128;
    let assemble = |structured: &Value, media: &[Value], omitted: &[String]| {
        let mut parts = Map::new();
        let mut add = |key: &str, value: Value, is_empty: bool| {
            parts.extend((!is_empty).then(|| (key.to_owned(), value)));
        };
        add("text", text.into(), text.is_empty());
        add("structured", structured.clone(), structured.is_null());
        add("content", media.into(), media.is_empty());
        add("omitted", omitted.into(), omitted.is_empty());
        Some(exact::write(&parts.into())).filter(|output| output.len() <= limit)
    };
    if let Some(whole) = assemble(&structured, &media, &[]) {
        return Some(whole);
    }
    let mut room = limit
        .checked_sub(Value::from(text).to_string().len())?
        .saturating_sub(RESERVE);
    let mut fits = |part: &Value| {
        let left = room.checked_sub(exact::write(part).len() + 1);
        room = left.unwrap_or(room);
        left.is_some()
    };
    let (count, mut omitted) = (media.len(), Vec::new());
    let media: Vec<Value> = media.into_iter().filter(&mut fits).collect();
    if media.len() < count {
        omitted.push(format!("{} of {count} items of content", count - media.len()));
    }
    let structured = if structured.is_null() || fits(&structured) {
        structured
    } else {
        omitted.push("structured".to_owned());
        Value::Null
    };
    if text.is_empty() && media.is_empty() && structured.is_null() {
        return None;
    }
    assemble(&structured, &media, &omitted)
}
