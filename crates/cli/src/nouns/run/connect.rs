//! `palyra run connect`: forwards local TCP connections, or standard input and output, to the port of a run's tool.

use std::time::Duration;

use clap::Args;
use palyra_client::{ByteStream, Class, Client, MAX_WAIT_MS};
use palyra_proto::run::v1::RunInfo;
use serde::Serialize;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::nouns::job::is_finished;
use crate::shared::failure::{Failure, Result};
use crate::shared::forward::{self, BACKOFF, Listen, SUPERSEDED};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::session::Session;
use crate::shared::wait::{ANSWER_GRACE, next_poll_ms};

/// The worker's error code for a tool that does not listen yet. The replica's error quotes it.
const NOT_LISTENING: &str = "N1102";
/// How long open connections may still deliver bytes after the run has ended.
const DRAIN: Duration = Duration::from_secs(2);

/// The options of `palyra run connect`.
#[derive(Debug, Args)]
pub(crate) struct Connect {
    /// The run's id, or a prefix of it
    id: String,
    #[command(flatten)]
    listen: Listen,
    /// Do not listen. Connect standard input and output to the tool, until the tool closes the connection
    #[arg(long, conflicts_with_all = ["listen", "allow_remote"])]
    stdio: bool,
}

/// The result, printed once the port can be used.
#[derive(Serialize)]
struct Listening<'a> {
    id: &'a str,
    tool: &'a str,
    address: String,
    port: u16,
}

/// Runs `palyra run connect`.
pub(super) async fn run(global: &Global, session: &Session, ask: Connect) -> Result {
    let client = &session.client;
    let until = Instant::now() + global.timeout.unwrap_or(super::WAIT);
    let (run, _) = super::find(client, ask.id).await?;
    if ask.stdio {
        return forward::stdio(ready(client, &run, until).await?).await;
    }
    let listener = ask.listen.bind().await?;
    // Test with one empty connection, so that an error appears here and not in the user's other program.
    let _ = ready(client, &run, until).await?.shutdown().await;
    let local = listener.local_addr()?;
    let listening = Listening {
        id: &run.id,
        tool: &run.tool,
        address: local.to_string(),
        port: local.port(),
    };
    let text = format!(
        "Forwarding {local} to run {} ({}). Press Ctrl-C to stop.\n",
        run.id, run.tool
    );
    global.out().plain(&listening, &text)?;
    // The user may select another context while this command runs.
    let mut same_context = global.clone();
    same_context.context = Some(session.name.clone());
    serve(&same_context, client.clone(), &run.id, listener).await
}

/// Opens a stream to a run. Waits, at most until `until`, for the run to start and for its tool to listen.
pub(crate) async fn ready(client: &Client, run: &RunInfo, until: Instant) -> Result<ByteStream> {
    let mut run = run.clone();
    if matches!(run.state.as_str(), "awaiting_input" | "queued" | "fenced") {
        note(format!("waiting for the run to start: {}", run.waits_for).trim_end_matches([':', ' ']));
    }
    while matches!(
        run.state.as_str(),
        "awaiting_input" | "queued" | "leased" | "fenced"
    ) {
        let late = || {
            let message = format!("run {} has not started in time: it is {}", run.id, run.state);
            let next = format!("see what it waits for: palyra run describe {}", run.id);
            Failure::local(Class::Precondition, message, next)
        };
        let wait_ms = next_poll_ms(until).ok_or_else(late)?;
        let answer = timeout_at(
            until + ANSWER_GRACE,
            client.wait_run(&run.id, &run.state, wait_ms),
        )
        .await;
        run = answer.map_err(|_| late())??.run.unwrap_or(run);
    }
    let mut is_first = true;
    loop {
        match client.connect_run(&run.id).await {
            // The worker has already waited a few seconds, so no backoff is needed.
            Err(error) if error.message.contains(NOT_LISTENING) && Instant::now() < until => {
                if std::mem::take(&mut is_first) {
                    note(&format!("waiting for the tool: {}", error.message));
                }
            }
            opened => return Ok(opened?),
        }
    }
}

/// Opens a stream to the run `id` for each connection to `listener`, until the run has finished.
///
/// Follows a renewal of the context's certificate. Fails if the caller may no longer read the run.
pub(crate) async fn serve(global: &Global, mut client: Client, id: &str, listener: TcpListener) -> Result {
    let mut connections = JoinSet::new();
    let mut ended = Box::pin(end_of(client.clone(), id));
    let state = loop {
        tokio::select! {
            state = &mut ended => match state {
                Err(error) if error.code == SUPERSEDED => {
                    client = renewed(global, id).await?;
                    ended = Box::pin(end_of(client.clone(), id));
                }
                state => break state?,
            },
            Some(_) = connections.join_next() => {}
            local = forward::accept(&listener) => {
                let (client, id) = (client.clone(), id.to_owned());
                connections.spawn(async move {
                    let opened = client.connect_run(&id).await.map_err(Failure::from);
                    forward::copy(local, opened).await
                });
            }
        }
    };
    drop(listener);
    let _ = timeout(DRAIN, async { while connections.join_next().await.is_some() {} }).await;
    note(&format!("run {id} has ended: {state}"));
    Ok(())
}

/// Returns a client with the certificate that another command has saved in the context.
///
/// Fails if that certificate is superseded too, because a copy of the credential was renewed elsewhere.
async fn renewed(global: &Global, id: &str) -> Result<Client> {
    let client = global.open()?.client;
    match client.wait_run(id, "running", 1).await {
        Err(error) if error.code == SUPERSEDED => return Err(error.into()),
        _ => note("your certificate was renewed: new connections use the new certificate"),
    }
    Ok(client)
}

/// Waits until the run has finished, also through an outage of the cluster. Returns its final state.
async fn end_of(client: Client, id: &str) -> std::result::Result<String, palyra_client::Error> {
    let mut state = "running".to_owned();
    while !is_finished(&state) {
        match client.wait_run(id, &state, MAX_WAIT_MS).await {
            Ok(answer) => state = answer.run.map_or(state, |run| run.state),
            Err(error)
                if error.retryable || matches!(error.class, Class::Unreachable | Class::Unavailable) =>
            {
                sleep(BACKOFF).await;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(state)
}
