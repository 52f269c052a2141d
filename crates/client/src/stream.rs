//! Byte streams between an operator and a node: [`Client::connect_to`] opens one, and [`accept`] is the node's end.
//!
//! Each end has its own TLS connection to one replica, which copies the bytes (`proto/stream.proto`). A client with a
//! token upgrades an HTTP request instead. A stream that is cut fails the next read, so it never looks complete.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use palyra_pki::Address;
use palyra_pki::tls::{ALPN_H2, ALPN_OPERATOR, ALPN_REPLICA, ALPN_STREAM};
use palyra_proto::stream::v1::{Accept, Dial, Hello, NodePort, RunPort, Target, Welcome, hello, target};
use prost::Message as _;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::{Instant, sleep, timeout_at};

use crate::bearer::Token;
use crate::client::Client;
use crate::connect::{self, ConnectOptions, Missed, Tls};
use crate::error::{Class, E_UNEXPLAINED, E_UNSUPPORTED, Error};
use crate::ids::below;
use crate::pool::Repeat;
use crate::retry_outcome::RetryOutcome;

/// A buffer size for copying to or from a [`ByteStream`], in bytes. Smaller buffers cost throughput.
pub const COPY_BUFFER: usize = 64 * 1024;

/// The maximum size of a `Welcome`, or of the HTTP response head before it, in bytes.
const WELCOME_MAX: usize = 16 * 1024;
/// How long an operator waits for `Welcome`. The replica itself waits 5 s for the node.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);
/// Likewise for a node's port. The replica waits up to 37 s for a node on a slow link.
const PORT_TIMEOUT: Duration = Duration::from_secs(42);
/// The mean delay between two rounds over all replicas, in milliseconds.
const PAUSE_MS: u64 = 200;
/// How often a node tries each of its endpoints. A load balancer may lead to another replica each time.
const ROUNDS: usize = 6;
/// How long a node tries to reach the replica. The ticket has expired by then.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long one direction of a copy continues after a write in the other has failed.
const LAST_BYTES: Duration = Duration::from_secs(1);
/// The idle time before a TCP keep-alive probe, and between probes, in seconds.
const KEEPALIVE_SECONDS: u32 = 10;

/// One end of an open stream. Flush after writing; `shutdown` closes only the sending direction.
///
/// A read returns 0 bytes only if the other end closed its direction. If the stream is cut, reads fail.
#[derive(Debug)]
pub struct ByteStream {
    tls: Box<Tls>,
    welcome: Welcome,
}

impl ByteStream {
    /// Returns the stream's id, which is the subject of its journal rows.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.welcome.stream_id
    }

    /// Copies between this stream and a socket until both directions have closed. If one end replies and then resets
    /// its connection, as a web server does to refuse an upload, the reply is still delivered.
    ///
    /// # Errors
    /// The stream was cut, or the socket failed.
    pub async fn copy_with(&mut self, socket: &mut tokio::net::TcpStream) -> io::Result<()> {
        let ((mut from_socket, mut to_socket), (mut from_stream, mut to_stream)) =
            (socket.split(), tokio::io::split(self));
        let has_failed = AtomicBool::new(false);
        let sending = copy(&mut from_socket, &mut to_stream, &has_failed);
        tokio::try_join!(sending, copy(&mut from_stream, &mut to_socket, &has_failed)).map(drop)
    }

    pub(crate) fn into_parts(self) -> (Box<Tls>, Welcome) {
        (self.tls, self.welcome)
    }
}

async fn copy(
    from: &mut (dyn AsyncRead + Send + Unpin),
    to: &mut (dyn AsyncWrite + Send + Unpin),
    has_failed: &AtomicBool,
) -> io::Result<()> {
    let mut buffer = vec![0; COPY_BUFFER];
    loop {
        let written = match from.read(&mut buffer).await? {
            // A socket reports its reset once. If a write got that error, the read sees what looks like a normal end.
            0 if has_failed.load(Relaxed) => return Err(io::ErrorKind::ConnectionReset.into()),
            // If the receiver has reset its connection, the other direction reports that after its last bytes.
            0 => return to.shutdown().await.or(Ok(())),
            length => to.write_all(&buffer[..length]).await.and(to.flush().await),
        };
        if written.is_err() {
            has_failed.store(true, Relaxed);
            sleep(LAST_BYTES).await;
            return written;
        }
    }
}

impl AsyncRead for ByteStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.tls).poll_read(cx, buf);
        // TLS returns one record at a time, and the caller pays a system call for each piece that it passes on. After
        // an error here, the next read fails too.
        let mut filled = 0;
        while matches!(read, Poll::Ready(Ok(()))) && buf.remaining() > 0 && buf.filled().len() > filled {
            filled = buf.filled().len();
            let _ = Pin::new(&mut self.tls).poll_read(cx, buf);
        }
        read.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "the stream was cut"),
            _ => error,
        })
    }
}

impl AsyncWrite for ByteStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tls).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Many proxies close both directions at the first FIN, so only TLS announces the end.
        self.tls.get_mut().1.send_close_notify();
        Pin::new(&mut self.tls).poll_flush(cx)
    }
}

impl Client {
    /// Opens a stream to the port of a running run, given its id or a unique prefix. Only the run's owner may.
    ///
    /// # Errors
    /// See [`Client::connect_to`].
    pub async fn connect_run(&self, run_id: &str) -> Result<ByteStream, Error> {
        let kind = Some(target::Kind::Run(RunPort {
            run_id: run_id.to_owned(),
            ..RunPort::default()
        }));
        self.connect_to(Target { kind }).await
    }

    /// Opens a stream to a port that a node lists, given the node's name or id and the port's name.
    ///
    /// # Errors
    /// See [`Client::connect_to`].
    pub async fn connect_node(&self, node: &str, port: &str) -> Result<ByteStream, Error> {
        let kind = Some(target::Kind::Node(NodePort {
            node: node.to_owned(),
            name: port.to_owned(),
        }));
        self.connect_to(Target { kind }).await
    }

    /// Opens a stream to `target`. Tries the next replica if one is down or full, or if the node cannot reach it.
    ///
    /// # Errors
    /// Returns the refusal of a replica or of the node, or the last failure once the client's timeout has expired.
    pub async fn connect_to(&self, target: Target) -> Result<ByteStream, Error> {
        let (pool, since) = (self.pool(), Instant::now());
        let deadline = since + self.timeout();
        let patience = if let Some(target::Kind::Node(_) | target::Kind::Log(_)) = target.kind {
            PORT_TIMEOUT
        } else {
            WELCOME_TIMEOUT
        };
        let caller = pool.stream_caller(hello::Body::Open(target));
        let mut outcome = RetryOutcome::default();
        loop {
            // A full replica, or one that the node cannot reach, would give the same response in the next round.
            let mut may_change = false;
            for (index, address) in pool.ordered_addresses() {
                let until = deadline.min(Instant::now() + crate::link::stretch(patience));
                match caller.call(&address, until).await {
                    Ok(stream) => {
                        pool.prefer(index);
                        return Ok(stream);
                    }
                    Err(Failed::Answered(error)) if !error.retryable => return Err(outcome.finish(error)),
                    Err(failed) => may_change |= failed.record(&address, &mut outcome),
                }
                if Instant::now() >= deadline {
                    return Err(outcome.give_up(Repeat::Read));
                }
            }
            let pause = Duration::from_millis(PAUSE_MS / 2 + below(PAUSE_MS));
            let is_final = if outcome.reached {
                !may_change
            } else {
                outcome.is_permanent() || since.elapsed() >= pool.patience()
            };
            if is_final || Instant::now() + pause >= deadline {
                return Err(outcome.give_up(Repeat::Read));
            }
            sleep(pause).await;
        }
    }
}

/// Responds to a `Dial` as a node that has opened the target, and returns the node's end of the stream.
///
/// `tls` is the node's configuration for gRPC. If the advertised address fails, `endpoints` (`host:port`) are tried.
///
/// # Errors
/// Fails if the replica that issued the ticket cannot be reached in time, or refuses the node.
pub async fn accept(tls: &Arc<ClientConfig>, dial: &Dial, endpoints: &[String]) -> Result<ByteStream, Error> {
    respond(tls, dial, endpoints, "", "").await
}

/// Responds to a `Dial` as a node that cannot open the target. The operator sees `code` and `message`.
///
/// # Errors
/// See [`accept`].
pub async fn refuse(
    tls: &Arc<ClientConfig>,
    dial: &Dial,
    endpoints: &[String],
    code: &str,
    message: &str,
) -> Result<(), Error> {
    let message: String = message.chars().take(512).collect();
    respond(tls, dial, endpoints, code, &message).await.map(drop)
}

async fn respond(
    tls: &Arc<ClientConfig>,
    dial: &Dial,
    endpoints: &[String],
    code: &str,
    message: &str,
) -> Result<ByteStream, Error> {
    let body = hello::Body::Accept(Accept {
        ticket: dial.ticket.clone(),
        code: code.to_owned(),
        message: message.to_owned(),
    });
    let mut caller = Caller::new(tls, None, ConnectOptions::default(), body);
    // A load balancer may pick another replica, whose public port then forwards the connection.
    let wanted = format!("{ALPN_REPLICA}{}", dial.replica_id);
    caller.tls.alpn_protocols.push(wanted.into_bytes());
    let deadline = Instant::now() + crate::link::stretch(ACCEPT_TIMEOUT);
    let mut outcome = RetryOutcome::default();
    let mut unreachable = Vec::new();
    let others = endpoints.iter().cycle().take(endpoints.len() * ROUNDS);
    for address in std::iter::once(&dial.address).chain(others) {
        if unreachable.contains(&address) || Instant::now() >= deadline {
            continue;
        }
        match caller.call(address, deadline).await {
            Ok(stream) => return Ok(stream),
            Err(Failed::Answered(error)) if !error.retryable => return Err(outcome.finish(error)),
            Err(failed) => {
                if matches!(failed, Failed::NotSent(_)) {
                    unreachable.push(address);
                }
                failed.record(address, &mut outcome);
            }
        }
    }
    Err(outcome.give_up(Repeat::Read))
}

/// How one attempt at one replica failed.
pub(crate) enum Failed {
    NotSent(Missed),
    Answered(Error),
    Lost(String),
}

impl Failed {
    /// Adds the failure to `outcome`. Returns whether the same replica may succeed in a moment.
    fn record(self, address: &str, outcome: &mut RetryOutcome) -> bool {
        let passes = match &self {
            Failed::NotSent(_) => false,
            Failed::Answered(error) => matches!(error.class, Class::Unavailable | Class::Stale),
            Failed::Lost(_) => true,
        };
        match self {
            Failed::NotSent(missed) => outcome.not_sent(missed),
            Failed::Answered(error) => outcome.answered(address, error),
            Failed::Lost(cause) => outcome.lost(address, cause, false),
        }
        passes
    }
}

/// The credential and the first message with which one end of a stream connects to a replica.
pub(crate) struct Caller {
    tls: ClientConfig,
    token: Option<Token>,
    options: ConnectOptions,
    /// The `Hello`, with its length prefix.
    hello: Vec<u8>,
}

impl Caller {
    pub(crate) fn new(
        tls: &ClientConfig,
        token: Option<Token>,
        options: ConnectOptions,
        body: hello::Body,
    ) -> Caller {
        let mut tls = tls.clone();
        let mark = tls.alpn_protocols.iter().find(|it| *it == ALPN_OPERATOR).cloned();
        tls.alpn_protocols = match token {
            // Offer HTTP/2 too, so that an older replica or a wrong port completes the handshake and can be named.
            None => [ALPN_STREAM.to_vec(), ALPN_H2.to_vec()]
                .into_iter()
                .chain(mark)
                .collect(),
            Some(_) => vec![b"http/1.1".to_vec(), ALPN_STREAM.to_vec()],
        };
        let message = Hello { body: Some(body) }.encode_to_vec();
        let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
        Caller {
            tls,
            token,
            options,
            hello: [&length.to_be_bytes()[..], &message].concat(),
        }
    }

    pub(crate) async fn call(&self, address: &str, until: Instant) -> Result<ByteStream, Failed> {
        let called = timeout_at(until, async {
            let mut called = self.call_listener(address).await;
            // Fall back to the HTTP port, as other calls with a token do.
            if let Err(Failed::NotSent(missed)) = &called
                && self.token.is_some()
                && let Some(instead) = missed.wrong_port.as_ref().and_then(|wrong| wrong.instead.clone())
            {
                called = self.call_listener(&instead).await;
            }
            called
        });
        let late = |_| Err(Failed::Lost("no answer in time".to_owned()));
        Box::pin(called).await.unwrap_or_else(late)
    }

    async fn call_listener(&self, address: &str) -> Result<ByteStream, Failed> {
        let missed = |cause| Failed::NotSent(connect::unreachable(address, cause).into());
        let parsed = address.parse::<Address>().map_err(|error| missed(error.told()))?;
        let (api, limit) = (self.token.is_some(), self.options.connect_timeout);
        let connected = connect::handshake(&parsed, &self.tls, api, COPY_BUFFER, limit).await;
        let mut tls = Box::new(connected.map_err(Failed::NotSent)?.0);
        keep_alive(&tls);
        let welcome = match self.greet(&mut tls, &parsed).await {
            Ok(welcome) => welcome,
            // In TLS 1.3, a rejection of the client's certificate arrives after the handshake.
            Err(error) if connect::tls_error(&error).is_some() => {
                return Err(Failed::NotSent(connect::refusal(&parsed, &self.tls, api, &error)));
            }
            Err(error) => return Err(Failed::Lost(connect::plain_io(&error))),
        };
        match refusal_in(&welcome) {
            None => Ok(ByteStream { tls, welcome }),
            Some(error) => Err(Failed::Answered(error)),
        }
    }

    async fn greet(&self, tls: &mut Tls, address: &Address) -> io::Result<Welcome> {
        let refusal = match &self.token {
            Some(token) => upgrade(tls, address, token).await?,
            None => (tls.get_ref().1.alpn_protocol() != Some(ALPN_STREAM)).then(|| unsupported(address)),
        };
        if let Some(refusal) = refusal {
            return Ok(refusal);
        }
        tls.write_all(&self.hello).await?;
        tls.flush().await?;
        read_welcome(tls).await
    }
}

/// Lets the kernel detect a replica that has vanished, because an idle stream carries no heartbeats.
fn keep_alive(tls: &Tls) {
    let tcp = tls.get_ref().0.get_ref().tcp();
    // The stream works without these options.
    let pause = std::time::Duration::from_secs(KEEPALIVE_SECONDS.into());
    let probes = socket2::TcpKeepalive::new().with_time(pause).with_interval(pause);
    let _ = socket2::SockRef::from(tcp).set_tcp_keepalive(&probes);
}

/// Switches a connection to the HTTP listener to the stream protocol. Returns the refusal, if there is one.
async fn upgrade(tls: &mut Tls, address: &Address, token: &Token) -> io::Result<Option<Welcome>> {
    let head = format!(
        "GET /v1/stream HTTP/1.1\r\nhost: {address}\r\nconnection: upgrade\r\nupgrade: palyra-stream/1\r\n\
         authorization: "
    );
    tls.write_all(&[head.as_bytes(), token.header(), b"\r\n\r\n"].concat())
        .await?;
    tls.flush().await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == WELCOME_MAX {
            return Err(io::Error::other("the response's headers are too long"));
        }
        head.push(tls.read_u8().await?);
    }
    let head = String::from_utf8_lossy(&head).to_ascii_lowercase();
    Ok(
        match head.split(' ').nth(1).and_then(|code| code.parse::<u16>().ok()) {
            Some(101) => None,
            _ if head.contains("\r\ncontent-type: application/x-palyra-welcome") => {
                let refusal = read_welcome(tls).await?;
                if refusal.code.is_empty() {
                    return Err(io::Error::other("the refusal has no error code"));
                }
                Some(refusal)
            }
            Some(404) => Some(unsupported(address)),
            Some(status @ 500..) => return Err(io::Error::other(format!("HTTP status {status}"))),
            status => Some(Welcome {
                code: E_UNEXPLAINED.to_owned(),
                class: Class::Unsupported.as_str().to_owned(),
                message: format!(
                    "{address} responded to the HTTP upgrade with status {}",
                    status.unwrap_or_default()
                ),
                next: "let any proxy in front of the replica pass the `Upgrade` header on".to_owned(),
                retry: true,
                ..Welcome::default()
            }),
        },
    )
}

fn unsupported(address: &Address) -> Welcome {
    Welcome {
        code: E_UNSUPPORTED.to_owned(),
        class: Class::Unsupported.as_str().to_owned(),
        message: format!("the replica at {address} does not support streams"),
        next: "upgrade every replica; `palyra cluster status` shows their versions".to_owned(),
        retry: true,
        ..Welcome::default()
    }
}

/// Returns the error of a `Welcome`, if it has one.
pub(crate) fn refusal_in(welcome: &Welcome) -> Option<Error> {
    (!welcome.code.is_empty()).then(|| Error {
        retryable: welcome.retry,
        next: welcome.next.clone(),
        ..Error::new(Class::parse(&welcome.class), &welcome.code, &welcome.message)
    })
}

pub(crate) async fn read_welcome(tls: &mut (impl AsyncRead + Unpin)) -> io::Result<Welcome> {
    let length = tls.read_u32().await? as usize;
    if length > WELCOME_MAX {
        return Err(io::Error::other("the response is too long"));
    }
    let mut message = vec![0; length];
    tls.read_exact(&mut message).await?;
    Welcome::decode(message.as_slice()).map_err(io::Error::other)
}
