//! The operator's end of byte streams: a local port ([`Listen`], [`copy`]), or standard input and output ([`stdio`]).
//! [`Dialer`] opens the streams to the ports of nodes.
//!
//! Invariant: a stream that is cut resets its local connection, or fails the command, so that it never looks complete.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use palyra_client::stream::COPY_BUFFER;
use palyra_client::{ByteStream, Class, Client, wall_ms};
use palyra_proto::common::v1::Query;
use palyra_proto::journal::v1::ListRowsRequest;
use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::session::{Session, renewal};
use crate::shared::signals::until_hangup;

/// The error code for a certificate that a renewal has replaced.
pub(crate) const SUPERSEDED: &str = "E0312";
/// The error codes with which a valid credential is refused.
const DENIED: [&str; 4] = ["E0220", "E3000", "E3002", RIGHT_MISSING];
/// The error code for a right that the credential's list lacks.
const RIGHT_MISSING: &str = "E3200";
/// The exit codes for a credential that is refused, for a stream that is cut, and after SIGHUP.
const AUTH: u8 = 3;
const UNREACHABLE: u8 = 4;
const HANGUP: u8 = 129;
/// The delay before a failed step is retried.
pub(crate) const BACKOFF: Duration = Duration::from_millis(500);
/// The default time for opening a stream. It is enough for a node with a round trip of four seconds.
const OPENING: Duration = Duration::from_secs(45);
/// How often a running command checks whether its certificate is due for renewal.
const RENEWAL_CHECK: Duration = Duration::from_secs(60);
/// How long a command that is about to exit waits for both directions of its stream to close.
pub(crate) const CLOSING: Duration = Duration::from_secs(2);

/// The reasons of `stream.closed` rows, in words.
const REASONS: [(&str, &str); 11] = [
    ("expired", "a certificate or your token has expired"),
    (
        "half_closed",
        "the service was silent for a minute after the end of the input",
    ),
    ("cut", "an operator closed it"),
    ("revoked", "the device or your credential was revoked"),
    ("role", "your role no longer allows it"),
    ("policy", "the access policy no longer allows it"),
    ("approval", "no approval covers it any more"),
    (
        "node_lost",
        "the service or the agent ended it, or the machine lost its network",
    ),
    ("draining", "its replica is shutting down"),
    ("stale", "its replica has lost its quorum"),
    ("replica_lost", "its replica has failed"),
];

/// The options that choose a local address.
#[derive(Debug, Args)]
pub(crate) struct Listen {
    /// The local address: PORT, localhost:PORT or IP:PORT. Default: a free port on 127.0.0.1
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    listen: Option<SocketAddr>,
    /// Allow an address that is not loopback. Anyone who can reach it uses the port as you, without authentication
    #[arg(long, requires = "listen")]
    allow_remote: bool,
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
                format!("anyone who can reach {address} can use the port as you, without authentication");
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

/// A client for a command that may run for days. It renews its context's certificate, and follows a new login.
#[derive(Clone)]
pub(crate) struct Dialer(Arc<(Global, watch::Sender<Client>)>);

impl Dialer {
    pub(crate) fn new(global: &Global, session: &Session) -> Dialer {
        // The user may select another context while this command runs.
        let context = Some(session.name.clone()).filter(|name| !name.is_empty());
        let global = Global {
            context,
            ..global.clone()
        };
        tokio::spawn(keep_renewed(global.clone()));
        Dialer(Arc::new((global, watch::Sender::new(session.client.clone()))))
    }

    /// Makes a call. If the cluster refuses the credential, repeats the call with the one that the context has now.
    pub(crate) async fn call<T, F>(&self, call: impl Fn(Client) -> F) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, palyra_client::Error>>,
    {
        let (global, current) = &*self.0;
        let client = current.borrow().clone();
        match call(client).await {
            Err(error) if DENIED.contains(&&*error.code) => return Err(error.into()),
            Err(error) if error.code == SUPERSEDED || Failure::from(error.clone()).exit_code() == AUTH => {}
            done => return Ok(done?),
        }
        let client = global.open()?.client;
        current.send_replace(client.clone());
        Ok(call(client).await?)
    }

    /// If `done` says that the stream `id` to `node` was cut, adds the reason.
    pub(crate) async fn explain(&self, id: &str, node: &str, done: Result) -> Result {
        if done
            .as_ref()
            .err()
            .is_none_or(|failure| failure.exit_code() != UNREACHABLE)
        {
            return done;
        }
        let reason = match timeout(CLOSING, self.recorded_end(id)).await {
            Ok(Ok(reason)) => REASONS
                .iter()
                .find(|(code, _)| *code == reason)
                .map_or(reason, |(_, text)| (*text).to_owned()),
            Ok(Err(refused)) if refused.code() == RIGHT_MISSING => {
                "this token cannot read the reason".to_owned()
            }
            Ok(Err(refused)) if refused.exit_code() == AUTH => refused.words().to_owned(),
            _ => "its replica or the network has failed".to_owned(),
        };
        let next = format!("connect again, or see `palyra journal --subject {id}`");
        Err(Failure::local(
            Class::Unreachable,
            format!("the connection to {node} was cut: {reason}"),
            next,
        ))
    }

    async fn recorded_end(&self, id: &str) -> Result<String> {
        let request = &ListRowsRequest {
            action_prefix: "stream.closed".to_owned(),
            subject: vec![id.to_owned()],
            query: Some(Query {
                descending: true,
                since_ms: wall_ms() - 60_000,
                ..Query::default()
            }),
            ..ListRowsRequest::default()
        };
        loop {
            sleep(BACKOFF / 2).await;
            let mut rows = self
                .call(|client| async move { client.list_rows(request.clone()).await })
                .await?
                .rows;
            if let Some(reason) = rows.pop().and_then(|mut row| row.detail.remove("reason")) {
                return Ok(reason);
            }
        }
    }

    /// Opens a stream to a port of a node.
    pub(crate) async fn connect(&self, node: &str, port: &str) -> Result<ByteStream> {
        let limit = self.0.0.timeout.unwrap_or(OPENING);
        self.call(|client| async move { client.with_timeout(limit).connect_node(node, port).await })
            .await
    }
}

async fn keep_renewed(global: Global) {
    loop {
        sleep(RENEWAL_CHECK).await;
        // A credential that may have copies is never renewed, and its warning would interrupt a shell.
        if let Ok(mut session) = global.open()
            && session
                .stored()
                .is_ok_and(|stored| !stored.context.may_have_copies(&stored.home))
        {
            session.stop_trust_updates().await;
            renewal::renew_if_due(&session).await;
        }
    }
}

/// Waits for a local connection. Until [`copy`] has completed it, closing it resets it, even if this process is killed.
pub(crate) async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((local, _)) => {
                let _ = (
                    local.set_nodelay(true),
                    set_socket_linger(&local, Some(Duration::ZERO)),
                );
                return local;
            }
            // The process has probably run out of file descriptors, so wait for some connections to close.
            Err(_) => sleep(BACKOFF).await,
        }
    }
}

/// Lets a local connection from [`accept`] close in the ordinary way.
pub(crate) fn complete(local: &TcpStream) -> io::Result<()> {
    Ok(set_socket_linger(local, None)?)
}

/// Copies between a local connection and its stream, or reports why there is no stream.
pub(crate) async fn copy(mut local: TcpStream, opened: Result<ByteStream>) -> io::Result<()> {
    match opened {
        Ok(mut stream) => {
            stream.copy_with(&mut local).await?;
            complete(&local)?;
        }
        Err(failure) => note(&format!(
            "a connection failed: {}",
            failure.render(false).unwrap_or_default().trim_end()
        )),
    }
    Ok(())
}

/// Copies between the stream and standard input and output, until the node closes its direction.
pub(crate) async fn stdio(stream: ByteStream) -> Result {
    pipe(stream, tokio::io::stdin(), tokio::io::stdout()).await
}

/// Copies between the stream and `input` and `output`, until the node closes its direction.
pub(crate) async fn pipe(
    stream: ByteStream,
    input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> Result {
    let (from_node, mut to_node) = tokio::io::split(stream);
    let mut from_node = BufReader::with_capacity(COPY_BUFFER, from_node);
    let mut sending = pin!(futures::future::maybe_done(async {
        tokio::io::copy_buf(&mut BufReader::with_capacity(COPY_BUFFER, input), &mut to_node).await?;
        to_node.shutdown().await
    }));
    let receiving = async {
        let copied = tokio::io::copy_buf(&mut from_node, &mut output).await;
        output.flush().await.and(copied).map(drop).map_err(cut)
    };
    let done = tokio::select! {
        done = until_hangup(receiving) => done,
        never = async { (sending.as_mut().await, std::future::pending().await).1 } => never,
    };
    // ssh ends its ProxyCommand by closing the pipes and sending SIGHUP. The journal should show that as a normal end.
    // If the input does not end in time, the stream is cut, so that the service does not take it for complete.
    if matches!(done, Ok(()) | Err(Failure::Silent(0 | HANGUP))) {
        let mut rest = tokio::io::sink();
        let _ = timeout(
            if done.is_ok() { BACKOFF } else { CLOSING },
            futures::future::join(sending, tokio::io::copy_buf(&mut from_node, &mut rest)),
        )
        .await;
    }
    done
}

fn cut(error: io::Error) -> Failure {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return error.into();
    }
    let next = "check whether the run is still running: palyra run ls";
    Failure::local(
        Class::Unreachable,
        format!("the output is incomplete: {error}"),
        next,
    )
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
