//! A node's QUIC connection to one replica ([`QuicConnection`]). The calls themselves are in [`crate::plane`].
//!
//! As with gRPC, the server's identity comes from its certificate's URI name and chain. A connection is established
//! only after the replica has responded to a call on it, which detects networks that pass only the first datagrams. A
//! call whose stream broke is reported as lost, never as rejected.

mod port;
mod socket;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use palyra_pki::deferral::Deferral;
use palyra_pki::tls::{self, ALPN_AGENT, ALPN_NODE, SharedIdentity, SharedTrust};
use palyra_pki::{Address, AddressError, ChainError, SpiffeId};
use palyra_proto::quic::v1 as wire;
use palyra_quic::close::Close;
use palyra_quic::frame::Item;
use palyra_quic::{AGENT_MARK, Broken, Reader, VERSION, Writer, method, settings};
use prost::Message;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, ConnectionError, ConnectionId, TransportErrorCode};
use rustls::AlertDescription;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::connect::{ConnectError, ConnectErrorKind, wall_clock};
use crate::error::{Failure, from_detail};
use crate::plane::Answer;
use crate::{dial, fill_random, link};
use port::Port;
pub use port::share_ports;

/// The largest message accepted from a replica. It fits a job assignment with a 512 KiB payload, with a margin.
const MESSAGE: usize = 2 << 20;
/// How long to wait for a connection to close cleanly.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);
/// In CONNECTION_CLOSE, the error code of a TLS alert is this value plus the alert's number.
const ALERTS: u64 = 0x100;

/// The timeouts and keepalive settings of QUIC connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuicOptions {
    /// The timeout for DNS lookup, the handshake and the first response together, on a fast link.
    pub connect_timeout: Duration,
    /// The interval between keepalive packets on an idle connection.
    pub keepalive: Duration,
    /// The connection counts as broken if the replica sends nothing for this long.
    pub idle: Duration,
}

impl Default for QuicOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(2),
            keepalive: Duration::from_secs(1),
            idle: Duration::from_secs(6),
        }
    }
}

/// Builds a mutual TLS configuration for QUIC that presents `identity`. With `expected`, it accepts only that replica.
///
/// # Errors
/// Fails if the identity is unusable.
pub fn mutual(
    trust: Arc<SharedTrust>,
    identity: Arc<SharedIdentity>,
    expected: Option<SpiffeId>,
) -> Result<Arc<rustls::ClientConfig>, ChainError> {
    tls::client_verified(trust, expected, Some(identity), &wall_clock(), &[ALPN_NODE])
}

/// A QUIC connection to one replica. Cheap to clone. It closes when its last clone and last stream are dropped.
#[derive(Clone)]
pub struct QuicConnection(Arc<Inner>);

struct Inner {
    connection: quinn::Connection,
    port: Arc<Port>,
    watch: AbortHandle,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.watch.abort();
        self.connection.close(Close::Done.code(), b"");
    }
}

impl fmt::Debug for QuicConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "QuicConnection({})", self.0.connection.remote_address())
    }
}

/// Connects to `address` (`host:port`, UDP) and makes a health call to confirm that the replica responds.
///
/// # Errors
/// Fails if the connection or the health call fails or times out.
pub async fn connect(
    address: &str,
    tls: &Arc<rustls::ClientConfig>,
    options: &QuicOptions,
) -> Result<QuicConnection, ConnectError> {
    let fail = |kind, cause| ConnectError {
        address: address.to_owned(),
        kind,
        cause,
        chain: None,
    };
    let made = link::connecting(options.connect_timeout, open(address, tls, options)).await;
    let made = made.unwrap_or_else(|waited| {
        let waited = waited.as_millis();
        Err((
            ConnectErrorKind::Unreachable,
            format!("no answer over UDP within {waited} ms"),
        ))
    });
    made.map_err(|(kind, cause)| fail(kind, cause))
}

type Why = (ConnectErrorKind, String);

/// Connects to whichever of the host's addresses accepts the connection first.
async fn open(
    address: &str,
    tls: &Arc<rustls::ClientConfig>,
    options: &QuicOptions,
) -> Result<QuicConnection, Why> {
    let unreachable = |cause: String| (ConnectErrorKind::Unreachable, cause);
    let address: Address = address
        .parse()
        .map_err(|error: AddressError| unreachable(error.told()))?;
    let found = dial::lookup(&address).await;
    let found = found.map_err(|error| unreachable(error.to_string()))?;
    let name: Arc<str> = dial::server_name(&address).to_str().into();
    let made = dial::first(found, |peer| {
        let (tls, options, name) = (Arc::clone(tls), *options, Arc::clone(&name));
        async move { open_one(peer, &name, tls, &options).await }
    });
    made.await.map_err(|failures| {
        // A certificate error is more informative than an address where nothing listens.
        let is_telling = |(kind, _): &Why| *kind != ConnectErrorKind::Unreachable;
        let telling = failures.iter().position(is_telling).unwrap_or(0);
        let told = failures.into_iter().nth(telling);
        told.unwrap_or_else(|| unreachable("no address responded".to_owned()))
    })
}

async fn open_one(
    peer: SocketAddr,
    name: &str,
    tls: Arc<rustls::ClientConfig>,
    options: &QuicOptions,
) -> Result<QuicConnection, Why> {
    let unreachable = |cause: String| (ConnectErrorKind::Unreachable, cause);
    let port = Port::towards(peer).map_err(|error| unreachable(format!("no UDP socket: {error}")))?;
    let mut refusals = port.socket.refusals();
    let is_agent = tls.alpn_protocols.iter().any(|name| name == ALPN_AGENT);
    let crypto = QuicClientConfig::try_from(tls).map_err(|error| unreachable(error.to_string()))?;
    let mut config = ClientConfig::new(Arc::new(crypto));
    if is_agent {
        config.initial_dst_cid_provider(Arc::new(marked_id));
    }
    // The replica never opens streams to the client, so allow none.
    config.transport_config(settings::transport(0, options.idle, options.keepalive));
    let connecting = port
        .endpoint
        .connect_with(config, peer, name)
        .map_err(|error| unreachable(error.to_string()))?;
    let connection = tokio::select! {
        connected = connecting => connected.map_err(|error| explain(&error))?,
        _ = refusals.changed() => return Err(unreachable("nothing listens on this UDP port".to_owned())),
    };
    link::measured(connection.rtt());
    let connection = QuicConnection::new(connection, port, refusals);
    // In TLS 1.3 the server checks the client certificate after the handshake, so only a response proves acceptance.
    match connection.health().await {
        Ok(_) | Err(Failure::Answered(_)) => Ok(connection),
        Err(Failure::Lost { cause, refused: true }) => Err((ConnectErrorKind::Refused, cause)),
        Err(Failure::Lost { cause, .. }) => Err(unreachable(cause)),
    }
}

fn marked_id() -> ConnectionId {
    let mut random = [0; 16];
    fill_random(&mut random);
    ConnectionId::new(&[&random[..], AGENT_MARK].concat())
}

impl QuicConnection {
    fn new(
        connection: quinn::Connection,
        port: Arc<Port>,
        mut refusals: watch::Receiver<()>,
    ) -> QuicConnection {
        let watched = connection.clone();
        let watch = tokio::spawn(async move {
            tokio::select! {
                _ = watched.closed() => {}
                _ = refusals.changed() => watched.close(Close::Done.code(), b"the port is closed"),
            }
        });
        QuicConnection(Arc::new(Inner {
            connection,
            port,
            watch: watch.abort_handle(),
        }))
    }

    /// Asks whether the replica is ready to serve nodes.
    ///
    /// # Errors
    /// Fails if the replica rejects the request or the connection breaks.
    pub async fn health(&self) -> Answer<wire::HealthResponse> {
        self.unary(method::HEALTH, &wire::HealthRequest {}).await
    }

    /// Closes the connection, and waits briefly so that the replica is notified.
    pub async fn close(&self) {
        self.0.connection.close(Close::Done.code(), b"");
        // Use a timeout, because a dead replica never acknowledges the close.
        let _ = timeout(CLOSE_TIMEOUT, self.0.port.endpoint.wait_idle()).await;
    }

    /// Migrates the connection to another local socket, as happens when a machine changes networks.
    ///
    /// # Errors
    /// Fails if the socket cannot be used.
    pub fn rebind(&self, socket: std::net::UdpSocket) -> std::io::Result<()> {
        self.0.port.endpoint.rebind(socket)
    }

    async fn begin(&self, method: &str) -> Answer<(Writer, Reader)> {
        let opened = self.0.connection.open_bi().await;
        let (send, receive) = opened.map_err(|error| lost(&error))?;
        let mut writer = Writer::new(send);
        let header = wire::Header {
            version: VERSION,
            method: method.to_owned(),
            deadline_ms: 0,
        };
        let begun = writer.header(header).await;
        begun.map_err(|broken| self.broken(broken))?;
        Ok((writer, Reader::new(receive, MESSAGE)))
    }

    /// Makes a unary call.
    pub(crate) async fn unary<A: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Answer<A> {
        let (mut writer, reader) = self.begin(method).await?;
        // Ignore a write error: the replica may have rejected the call early, and its response then says why.
        if let Ok(()) = writer.message(request).await {
            writer.finish();
        }
        let mut answers = QuicIncoming::new(self, reader, None);
        let answer = answers.message().await?;
        let answer = answer.ok_or_else(|| protocol_error("the replica ended the call without an answer"))?;
        match answers.message::<A>().await? {
            None => Ok(answer),
            Some(_) => Err(protocol_error("the replica answered twice")),
        }
    }

    /// Makes a server-streaming call.
    pub(crate) async fn many(&self, method: &str, request: &impl Message) -> Answer<QuicIncoming> {
        let (mut writer, reader) = self.begin(method).await?;
        if let Ok(()) = writer.message(request).await {
            writer.finish();
        }
        Ok(QuicIncoming::new(self, reader, None))
    }

    /// Makes a bidirectional streaming call that sends the messages from `messages`.
    pub(crate) async fn stream<M: Message + 'static>(
        &self,
        method: &str,
        mut messages: mpsc::Receiver<M>,
    ) -> Answer<QuicIncoming> {
        let (mut writer, reader) = self.begin(method).await?;
        let sending = tokio::spawn(async move {
            while let Some(message) = messages.recv().await {
                // Stop on a write error. The caller sees the error when it reads the responses.
                if writer.message(&message).await.is_err() {
                    return;
                }
            }
            writer.finish();
        });
        Ok(QuicIncoming::new(self, reader, Some(sending.abort_handle())))
    }

    fn broken(&self, broken: Broken) -> Failure {
        match broken {
            Broken::Fault(fault) => protocol_error(&fault.to_string()),
            Broken::Connection(error) => lost(&error),
            // A stream is usually reset because its connection closed, so prefer the connection's error.
            Broken::Stream => match self.0.connection.close_reason() {
                Some(error) => lost(&error),
                None => protocol_error("the replica aborted the call"),
            },
        }
    }
}

/// The stream of responses to a QUIC call.
#[derive(Debug)]
pub struct QuicIncoming {
    connection: QuicConnection,
    reader: Reader,
    sending: Option<AbortHandle>,
    is_over: bool,
}

impl Drop for QuicIncoming {
    fn drop(&mut self) {
        if let Some(sending) = self.sending.take() {
            sending.abort();
        }
    }
}

impl QuicIncoming {
    fn new(connection: &QuicConnection, reader: Reader, sending: Option<AbortHandle>) -> QuicIncoming {
        QuicIncoming {
            connection: connection.clone(),
            reader,
            sending,
            is_over: false,
        }
    }

    /// Returns the next message, or `None` after the last. Cancel safe.
    pub(crate) async fn message<A: Message + Default>(&mut self) -> Answer<Option<A>> {
        if self.is_over {
            return Ok(None);
        }
        let item = self.reader.next().await;
        match item.map_err(|broken| self.connection.broken(broken))? {
            Some(Item::Message(bytes)) => {
                let message =
                    A::decode(bytes).map_err(|_| protocol_error("the response cannot be decoded"))?;
                Ok(Some(message))
            }
            Some(Item::Status(status)) => {
                self.is_over = true;
                match status.error {
                    Some(detail) => Err(Failure::Answered(from_detail(detail))),
                    None => Ok(None),
                }
            }
            Some(Item::Header(_)) => Err(protocol_error("the response has an unexpected header")),
            None => Err(protocol_error("the stream ended without a status")),
        }
    }
}

fn protocol_error(cause: &str) -> Failure {
    Failure::Lost {
        cause: cause.to_owned(),
        refused: false,
    }
}

/// Converts a connection error into the failure of a call on that connection.
fn lost(error: &ConnectionError) -> Failure {
    let (kind, cause) = explain(error);
    Failure::Lost {
        cause,
        refused: kind == ConnectErrorKind::Refused,
    }
}

/// Returns the kind of a connection error and a human-readable cause.
fn explain(error: &ConnectionError) -> Why {
    use ConnectErrorKind::{Refused, Unreachable, WrongServer};
    match error {
        ConnectionError::ApplicationClosed(closed) => {
            let (close, reason) = (
                Close::of_code(closed.error_code),
                String::from_utf8_lossy(&closed.reason),
            );
            let kind = if matches!(close, Close::Revoked | Close::Expired) {
                Refused
            } else {
                Unreachable
            };
            (
                kind,
                format!("the replica closed the connection ({}): {reason}", close.as_str()),
            )
        }
        ConnectionError::ConnectionClosed(closed) => match alert(closed.error_code) {
            Some(AlertDescription::NoApplicationProtocol) => (
                Unreachable,
                "E1063: the replica speaks another version of the node protocol".to_owned(),
            ),
            Some(alert) => {
                let received = rustls::Error::AlertReceived(alert);
                match tls::explain_alert(&received) {
                    Some(words) => (Refused, words.to_owned()),
                    None => (Unreachable, format!("no TLS: {received}")),
                }
            }
            None if closed.error_code == TransportErrorCode::CONNECTION_REFUSED => {
                (Unreachable, refusal(&String::from_utf8_lossy(&closed.reason)))
            }
            None => (
                Unreachable,
                format!("the replica closed the connection: {closed}"),
            ),
        },
        // The client raised this TLS alert itself, because it rejected the server's certificate.
        ConnectionError::TransportError(own) if alert(own.code).is_some() => {
            (WrongServer, own.reason.clone())
        }
        ConnectionError::TimedOut => (Unreachable, "the replica went silent".to_owned()),
        ConnectionError::LocallyClosed => (
            Unreachable,
            "nothing listens on this UDP port any more".to_owned(),
        ),
        ConnectionError::Reset => (
            Unreachable,
            "the replica does not know the connection: it was restarted".to_owned(),
        ),
        other => (Unreachable, other.to_string()),
    }
}

/// Explains a refusal before the handshake. Anybody on the path could have written `reason`, so it is not repeated.
fn refusal(reason: &str) -> String {
    const FULL: &str = "the replica is not accepting more QUIC connections";
    match Deferral::find(reason) {
        Some(deferral) => deferral.to_string(),
        None if reason.starts_with("E1065") => format!("E1065: {FULL}"),
        None => FULL.to_owned(),
    }
}

fn alert(code: TransportErrorCode) -> Option<AlertDescription> {
    let code = u64::from(code).checked_sub(ALERTS)?;
    Some(AlertDescription::from(u8::try_from(code).ok()?))
}
