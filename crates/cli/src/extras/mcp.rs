//! `palyra mcp`: serves the Model Context Protocol (MCP) over standard input and output.
//!
//! The replicas implement the protocol. This command passes each request to one of them, and fails over to the others
//! with the same request id. Standard output carries only MCP messages.

mod config;

use std::collections::BTreeMap;
use std::io::{BufRead as _, IsTerminal as _, Read as _, Write as _};

use clap::{Args, Subcommand};
use futures::StreamExt as _;
use futures::future::{AbortHandle, abortable};
use futures::stream::FuturesUnordered;
use palyra_client::{Class, Error};
use palyra_proto::mcp::v1::CallMcpRequest;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::note;

/// The longest line in bytes: the largest request that a replica can be configured to accept.
const LINE_MAX: u64 = 64 << 20;
/// The most requests in flight. Each has its own connection.
const OPEN_MAX: usize = 64;
/// How long a tool may wait for its work, at all replicas together. Many clients give up after 60 seconds.
const WAIT_MS: u32 = 45_000;

/// The options of `palyra mcp`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    verb: Option<Verb>,
    /// Also offer this capability of this node as a tool of its own. Can be repeated
    #[arg(long, global = true, value_name = "NODE:NAME", value_delimiter = ',', value_parser = parse_capability)]
    capability: Vec<String>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create a token that cannot approve, and print a configuration for an MCP client that uses it
    #[command(after_help = "Example:\n  palyra mcp config > .mcp.json\n  \
                            palyra mcp config --name reader --role viewer --client vscode --transport http")]
    Config(config::Options),
}

fn parse_capability(text: &str) -> std::result::Result<String, String> {
    match text
        .rsplit_once(':')
        .map(|(node, name)| (node.trim(), name.trim()))
    {
        Some((node, name)) if !node.is_empty() && !name.is_empty() => Ok(format!("{node}:{name}")),
        _ => Err("write NODE:NAME, such as web-1:system.health".to_owned()),
    }
}

/// Runs `palyra mcp`.
pub(crate) async fn run(global: &Global, options: Options) -> Result {
    match options.verb {
        Some(Verb::Config(config)) => config::print(global, config, &options.capability).await,
        None => serve(global, &options.capability).await,
    }
}

/// Reads standard input on a thread of its own. A line above [`LINE_MAX`] becomes `None`.
fn read_lines() -> mpsc::Receiver<Option<Vec<u8>>> {
    let (sender, lines) = mpsc::channel(OPEN_MAX);
    std::thread::spawn(move || {
        let (mut input, mut line) = (std::io::stdin().lock(), Vec::new());
        while let Ok(size @ 1..) = (&mut input).take(LINE_MAX).read_until(b'\n', &mut line) {
            let fits = (size as u64) < LINE_MAX || line.ends_with(b"\n");
            // Empty the buffer even if the line is too long.
            let read = std::mem::take(&mut line);
            let line = fits.then_some(read);
            if (!fits && input.skip_until(b'\n').is_err()) || sender.blocking_send(line).is_err() {
                break;
            }
        }
    });
    lines
}

fn send(message: &[u8]) -> std::io::Result<()> {
    let mut output = std::io::stdout().lock();
    output.write_all(&[message, b"\n"].concat())?;
    output.flush()
}

/// Answers a request that no replica answered. A tool call gets a tool error, so that the model can read it.
fn send_failure(request: &Value, error: &Error) -> std::io::Result<()> {
    let next = match error.unknown {
        true => "the call may have taken effect; repeat it if it had a key, and otherwise check with search",
        false => &error.next,
    };
    let mut reply = json!({"jsonrpc": "2.0", "id": request["id"]});
    if request["method"] == "tools/call" {
        let report = json!({"code": error.code, "error": error.message, "next": next});
        let content = json!([{"type": "text", "text": report.to_string()}]);
        reply["result"] = json!({"resultType": "complete", "isError": true, "content": content});
        reply["result"]["structuredContent"] = report;
    } else {
        reply["error"] =
            json!({"code": -32603, "message": format!("{}: {}; {}", error.code, error.message, error.next)});
    }
    send(reply.to_string().as_bytes())
}

/// Sends one request. It opens the context again, which picks up a renewed certificate, a new login and new replicas.
async fn forward(global: &Global, request: &Value, call: CallMcpRequest) -> std::io::Result<()> {
    let session = match global.open() {
        Ok(session) => session,
        Err(failure) => {
            return send_failure(
                request,
                &Error::local(Class::Precondition, failure.words(), "palyra whoami"),
            );
        }
    };
    match session.client.call_mcp(call).await {
        Ok(reply) if reply.is_empty() => {}
        Ok(reply) => send(&reply)?,
        Err(error) => send_failure(request, &error)?,
    }
    session.close().await;
    Ok(())
}

/// Serves requests until standard input ends and all of them are answered.
async fn serve(global: &Global, capabilities: &[String]) -> Result {
    drop(global.open()?);
    if std::io::stdin().is_terminal() {
        note("waiting for MCP messages on standard input; to set up an assistant, run `palyra mcp config`");
    }
    let (mut lines, mut calls) = (read_lines(), FuturesUnordered::new());
    // The open requests by their order of arrival, because a careless client may use an id twice.
    let (mut open, mut count) = (BTreeMap::<u64, (Value, AbortHandle)>::new(), 0);
    loop {
        let line = tokio::select! {
            Some(line) = lines.recv() => line,
            Some((number, sent)) = calls.next() => {
                open.remove(&number);
                if let Ok(Err(error)) = sent {
                    return Err(std::io::Error::into(error));
                }
                continue;
            }
            else => return Ok(()),
        };
        let Some(line) = line else {
            send_failure(
                &Value::Null,
                &Error::local(Class::Invalid, "a line exceeds 64 MiB", "send less"),
            )?;
            continue;
        };
        let text = line.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&line).trim_ascii();
        let request = palyra_host::json::parse(text).unwrap_or_default();
        if text.is_empty() || (request["method"].is_string() && request.get("id").is_none()) {
            if request["method"] == "notifications/cancelled" {
                let cancelled = open
                    .values()
                    .filter(|(id, _)| *id == request["params"]["requestId"]);
                cancelled.for_each(|(_, call)| call.abort());
            }
        } else if open.len() >= OPEN_MAX {
            let cause = format!("{OPEN_MAX} requests are open already");
            send_failure(
                &request,
                &Error::local(Class::Exhausted, cause, "wait for their answers"),
            )?;
        } else {
            let call = CallMcpRequest {
                request_id: String::new(),
                message: line.into(),
                capabilities: capabilities.to_vec(),
                wait_ms: if request["method"] == "tools/call" {
                    WAIT_MS
                } else {
                    0
                },
            };
            let id = request["id"].clone();
            let (call, abort) = abortable(Box::pin(async move { forward(global, &request, call).await }));
            count += 1;
            open.insert(count, (id, abort));
            calls.push(async move { (count, call.await) });
        }
    }
}
