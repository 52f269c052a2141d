//! `palyra run connect`: forwards local TCP connections, or standard input and output, to the port of a run's tool.
//!
//! [`Listen::bind`], [`ready`] and [`serve`] are the steps, which other commands can combine.
//!
//! Invariants: each local connection has its own stream and task; a stream that is cut resets its local connection, so
//! that it never looks complete.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use clap::Args;
use palyra_client::stream::COPY_BUFFER;
use palyra_client::{ByteStream, Class, Client, MAX_WAIT_MS};
use palyra_proto::run::v1::RunInfo;
use rustix::net::sockopt::set_socket_linger;
use serde::Serialize;
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::nouns::job::is_finished;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::session::Session;
use crate::shared::wait::{ANSWER_GRACE, next_poll_ms};

/// The worker's error code for a tool that does not listen yet. The replica's error quotes it.
const NOT_LISTENING: &str = "N1102";
/// The error code for a certificate that a renewal has replaced.
const SUPERSEDED: &str = "E0312";
/// The delay before a failed step is retried.
const BACKOFF: Duration = Duration::from_millis(500);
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

/// The options that choose a local address.
#[derive(Debug, Args)]
pub(crate) struct Listen {
    /// The local address: PORT, localhost:PORT or IP:PORT. Default: a free port on 127.0.0.1
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    listen: Option<SocketAddr>,
    /// Allow an address that is not loopback. Anyone who can reach it uses the run as you, without authentication
    #[arg(long, requires = "listen")]
    allow_remote: bool,
}

/// The result, printed once the port can be used.
#[derive(Serialize)]
struct Listening<'a> {
    id: &'a str,
    tool: &'a str,
    address: String,
    port: u16,
}

/// Parses the value of `--listen`.
fn address(text: &str) -> std::result::Result<SocketAddr, String> {
    let text = text.trim();
    let (host, port) = text.rsplit_once(':').unwrap_or(("", text));
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let ip = match bracketed {
        Some(host) => host.parse().ok().map(IpAddr::V6),
        None if host.is_empty() || host.eq_ignore_ascii_case("localhost") => Some(Ipv4Addr::LOCALHOST.into()),
        None => host.parse().ok().map(IpAddr::V4),
    };
    let parsed = ip.zip(port.parse::<u16>().ok()).map(SocketAddr::from);
    parsed.ok_or_else(|| "write a port up to 65535, as in 8000, 127.0.0.1:8000 or [::1]:8000".to_owned())
}

impl Listen {
    /// Opens the local port.
    pub(crate) async fn bind(&self) -> Result<TcpListener> {
        let address = self.listen.unwrap_or((Ipv4Addr::LOCALHOST, 0).into());
        if !address.ip().to_canonical().is_loopback() {
            let risk =
                format!("anyone who can reach {address} can use the run as you, without authentication");
            if !self.allow_remote {
                let next = format!("use --listen 127.0.0.1:{}, or add --allow-remote", address.port());
                return Err(Failure::usage(risk, next));
            }
            note(&format!("warning: {risk}"));
        }
        TcpListener::bind(address).await.map_err(|error| {
            let class = match error.kind() {
                io::ErrorKind::AddrInUse => Class::Conflict,
                _ => Class::Invalid,
            };
            let next = "choose another address, or omit --listen to get a free port";
            Failure::local(class, format!("cannot listen on {address}: {error}"), next)
        })
    }
}

/// Runs `palyra run connect`.
pub(super) async fn run(global: &Global, session: &Session, ask: Connect) -> Result {
    let client = &session.client;
    let until = Instant::now() + global.timeout.unwrap_or(super::WAIT);
    let (run, _) = super::find(client, ask.id).await?;
    if ask.stdio {
        return stdio(ready(client, &run, until).await?).await;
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
            accepted = listener.accept() => match accepted {
                Ok((local, _)) => drop(connections.spawn(forward(client.clone(), id.to_owned(), local))),
                // The process has probably run out of file descriptors, so wait for some connections to close.
                Err(_) => sleep(BACKOFF).await,
            },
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
        _ => note(
            "your certificate was renewed: open connections were cut, and new ones use the new certificate",
        ),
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

async fn forward(client: Client, id: String, mut local: TcpStream) -> io::Result<()> {
    local.set_nodelay(true)?;
    // With a linger time of zero, closing the socket resets the connection, even if this process is killed.
    set_socket_linger(&local, Some(Duration::ZERO))?;
    match client.connect_run(&id).await {
        Ok(mut stream) => {
            tokio::io::copy_bidirectional_with_sizes(&mut local, &mut stream, COPY_BUFFER, COPY_BUFFER)
                .await?;
            set_socket_linger(&local, None)?;
        }
        Err(error) => note(&format!("a connection failed: {}: {}", error.code, error.message)),
    }
    Ok(())
}

/// Copies between the stream and standard input and output, until the tool closes its direction.
async fn stdio(stream: ByteStream) -> Result {
    let (from_tool, mut to_tool) = tokio::io::split(stream);
    tokio::spawn(async move {
        let mut input = BufReader::with_capacity(COPY_BUFFER, tokio::io::stdin());
        tokio::io::copy_buf(&mut input, &mut to_tool).await?;
        to_tool.shutdown().await
    });
    let mut from_tool = BufReader::with_capacity(COPY_BUFFER, from_tool);
    let mut output = tokio::io::stdout();
    let copied = tokio::io::copy_buf(&mut from_tool, &mut output).await;
    match output.flush().await.and(copied) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(error.into()),
        Err(error) => {
            let next = "check whether the run is still running: palyra run ls";
            Err(Failure::local(
                Class::Unreachable,
                format!("the output is incomplete: {error}"),
                next,
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_address_accepts_the_usual_spellings_and_defaults_to_loopback() {
        for text in ["8000", ":8000", " 8000\r\n", "LocalHost:8000", "127.0.0.1:8000"] {
            assert_eq!(address(text).unwrap().to_string(), "127.0.0.1:8000", "{text:?}");
        }
        for text in [
            "",
            "localhost",
            "127.0.0.1",
            "65536",
            "-1",
            "::1",
            "[::1]",
            "web:80",
            "8000:8000",
        ] {
            assert!(address(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn every_printed_socket_address_is_read_back() {
        let mut seed = 1_u128;
        for _ in 0..500 {
            seed = seed
                .wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645)
                .wrapping_add(1);
            let bytes @ [a, b, c, d, e, f, ..] = seed.to_be_bytes();
            for ip in [IpAddr::from([a, b, c, d]), IpAddr::from(bytes)] {
                let expected = SocketAddr::new(ip, u16::from_be_bytes([e, f]));
                assert_eq!(address(&expected.to_string()), Ok(expected));
            }
        }
    }
}
