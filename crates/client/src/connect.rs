//! One TLS connection to one replica, as a gRPC channel.
//!
//! What never lives here: choosing among replicas, retries, deadlines of calls (see [`crate::pool`]).
//! Invariants: who the server is comes from its certificate's URI name and chain, never from DNS; a channel
//! is one connection and never reconnects behind its owner's back, so a failed call always means that this
//! connection ended.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use palyra_pki::tls::{self, ALPN_H2, Clock, SeenServer, SharedIdentity, SharedTrust};
use palyra_pki::{Address, AddressError, ChainError, SpiffeId, layout};
use rustls::ClientConfig;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use crate::bearer::Token;
pub use crate::dial::WrongPort;
use crate::dial::{self, Asked, Found, Overheard};

/// How long the server's first word is waited for. One that says nothing at first is spoken to all the same.
const FIRST_WORD: Duration = Duration::from_millis(500);

/// Begins the cause when a connection with a token refuses its server.
pub(crate) const API_CERTIFICATE: &str = "the listener's certificate";

/// How connections are made and watched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectOptions {
    /// For name lookup, TCP and TLS together.
    pub connect_timeout: Duration,
    /// How long one connection is waited for alone, before another replica is tried beside it: what a machine
    /// that hangs costs a command.
    pub beside: Duration,
    /// How often an HTTP/2 ping is sent.
    pub keepalive_interval: Duration,
    /// How long its answer may take before the connection counts as broken.
    pub keepalive_timeout: Duration,
}

impl Default for ConnectOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(2),
            beside: Duration::from_millis(200),
            keepalive_interval: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(3),
        }
    }
}

/// Why there is no connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectErrorKind {
    /// Nobody answers there, or not with TLS.
    Unreachable,
    /// Somebody answers who is not the replica that is trusted.
    WrongServer,
    /// The server refused this side's certificate.
    Refused,
}

/// A connection that was not made. Nothing was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectError {
    /// `host:port` that was tried.
    pub address: String,
    /// Which kind of failure.
    pub kind: ConnectErrorKind,
    /// The cause, for a human.
    pub cause: String,
    /// Why the server's certificate was refused, when that was it.
    pub chain: Option<ChainError>,
}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.address, self.cause)
    }
}

impl std::error::Error for ConnectError {}

/// The wall clock of this machine, for certificate checks.
#[must_use]
pub fn wall_clock() -> Clock {
    Clock::new(crate::ids::wall_ms)
}

/// TLS towards a replica of a known cluster, presenting `identity`. With `expected`, only that replica will
/// do.
///
/// # Errors
/// When the identity can't be used.
pub fn mutual(
    trust: Arc<SharedTrust>,
    identity: Arc<SharedIdentity>,
    expected: Option<SpiffeId>,
) -> Result<Arc<ClientConfig>, ChainError> {
    tls::client_verified(trust, expected, Some(identity), &wall_clock(), &[ALPN_H2])
}

/// TLS towards the enrol listener of a cluster whose bundle is known; nothing is presented.
///
/// # Errors
/// When the configuration can't be made.
pub fn enrol_trusted(trust: Arc<SharedTrust>) -> Result<Arc<ClientConfig>, ChainError> {
    tls::client_verified(trust, None, None, &wall_clock(), &[ALPN_H2])
}

/// As [`enrol_trusted`]; the server's certificate is then in `seen`. For recovery, which is bound to it.
///
/// # Errors
/// When the configuration can't be made.
pub fn enrol_trusted_recording(
    trust: Arc<SharedTrust>,
    seen: Arc<SeenServer>,
) -> Result<Arc<ClientConfig>, ChainError> {
    tls::client_verified_recording(trust, seen, &wall_clock(), &[ALPN_H2])
}

/// TLS towards the enrol listener of a cluster that is known by the pin of its root only.
///
/// # Errors
/// When the configuration can't be made.
pub fn enrol_pinned(
    pin: [u8; 32],
    cluster_id: &str,
    seen: Arc<SeenServer>,
) -> Result<Arc<ClientConfig>, ChainError> {
    tls::client_pinned(pin, cluster_id, seen, &wall_clock(), &[ALPN_H2])
}

/// TLS towards ANY server, whose certificate is recorded: for PIN pairing only, see
/// [`tls::client_unverified_for_pin_pairing`].
///
/// # Errors
/// When the configuration can't be made.
pub fn enrol_recording(seen: Arc<SeenServer>) -> Result<Arc<ClientConfig>, ChainError> {
    tls::client_unverified_for_pin_pairing(seen, &wall_clock(), &[ALPN_H2])
}

/// A connection that was not made, and whether another port is right.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Missed {
    /// Why there is no connection.
    pub error: ConnectError,
    /// Something answers that will never be what was looked for.
    pub wrong_port: Option<Box<WrongPort>>,
}

impl Missed {
    /// Whether another try at the same address may go well.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        self.error.kind == ConnectErrorKind::Unreachable && self.wrong_port.is_none()
    }
}

impl From<ConnectError> for Missed {
    fn from(error: ConnectError) -> Missed {
        let wrong_port = None;
        Missed { error, wrong_port }
    }
}

/// Connects to `address` (`host:port`). The channel is this one connection.
///
/// # Errors
/// When there is no connection; nothing was sent then.
pub async fn connect(
    address: &str,
    tls: &Arc<ClientConfig>,
    options: &ConnectOptions,
) -> Result<Channel, ConnectError> {
    reach(address, tls, options).await.map_err(|missed| missed.error)
}

/// As [`connect`], and tells what else listens there, if something does. Who has a certificate to present looks for
/// the listener of nodes and operators, who has none for the one where machines enrol.
///
/// # Errors
/// When there is no connection; nothing was sent then.
pub async fn reach(
    address: &str,
    tls: &Arc<ClientConfig>,
    options: &ConnectOptions,
) -> Result<Channel, Missed> {
    reach_listener(address, tls, options, false).await
}

/// Connects to a replica's HTTP listener; each request of the channel carries `token`.
pub(crate) async fn reach_api(
    address: &str,
    tls: &Arc<ClientConfig>,
    options: &ConnectOptions,
    token: &Token,
) -> Result<Channel, Missed> {
    let mut reached = reach_listener(address, tls, options, true).await;
    // An endpoint that works with a certificate keeps working when a token is set.
    if let Err(Missed {
        wrong_port: Some(wrong),
        ..
    }) = &reached
        && let Some(instead) = wrong.instead.clone()
    {
        reached = reach_listener(&instead, tls, options, true).await;
    }
    let attached = token.attach(reached?).await;
    attached.map_err(|error| unreachable(address, format!("no HTTP/2: {error}")).into())
}

async fn reach_listener(
    address: &str,
    tls: &Arc<ClientConfig>,
    options: &ConnectOptions,
    api: bool,
) -> Result<Channel, Missed> {
    let fail = |cause| unreachable(address, cause);
    let parsed: Address = address
        .parse()
        .map_err(|error: AddressError| fail(error.told()))?;
    let opened = tokio::time::timeout(options.connect_timeout, open(&parsed, tls, api)).await;
    let waited = options.connect_timeout.as_millis();
    let opened = opened.unwrap_or_else(|_| Err(fail(format!("no TLS connection within {waited} ms")).into()));
    let stream = opened?;
    let authority = layout::address(parsed.plain_host(), parsed.port(), 0);
    let mut endpoint = Endpoint::from_shared(format!("http://{authority}"))
        .map_err(|error| fail(format!("not an address: {error}")))?
        .http2_keep_alive_interval(options.keepalive_interval)
        .keep_alive_timeout(options.keepalive_timeout)
        .keep_alive_while_idle(true);
    // A proxy in front of the API may compare the scheme of a request with that of its connection.
    if api && let Ok(origin) = format!("https://{authority}").parse() {
        endpoint = endpoint.origin(origin);
    }
    let connected = over_stream(&endpoint, stream).await;
    connected.map_err(|error| fail(format!("no HTTP/2: {error}")).into())
}

/// A channel over this one stream, which never reconnects.
pub(crate) async fn over_stream(
    endpoint: &Endpoint,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<Channel, tonic::transport::Error> {
    let slot = Arc::new(Mutex::new(Some(TokioIo::new(stream))));
    let once = tower::service_fn(move |_| {
        let taken = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        let ended = || std::io::Error::new(std::io::ErrorKind::NotConnected, "the connection ended");
        std::future::ready(taken.ok_or_else(ended))
    });
    endpoint.connect_with_connector(once).await
}

fn unreachable(address: &str, cause: String) -> ConnectError {
    ConnectError {
        address: address.to_owned(),
        kind: ConnectErrorKind::Unreachable,
        cause,
        chain: None,
    }
}

async fn open(
    address: &Address,
    tls: &Arc<ClientConfig>,
    api: bool,
) -> Result<BufReader<TlsStream<Overheard>>, Missed> {
    let presents = tls.client_auth_cert_resolver.has_certs();
    let elsewhere = |found| {
        let wrong_port = if api {
            WrongPort::for_api(address, found)
        } else {
            WrongPort::new(address, found, presents)
        };
        let error = unreachable(&address.to_string(), wrong_port.cause.clone());
        let wrong_port = Some(Box::new(wrong_port));
        Missed { error, wrong_port }
    };
    let refused = |error: &std::io::Error| {
        if api && let Some(rustls::Error::InvalidCertificate(cause)) = tls_error(error) {
            return untrusted(address, cause).into();
        }
        let alert = tls_error(error).and_then(|error| Found::by_alert(error, presents));
        alert.map_or_else(|| handshake_error(address, error).into(), elsewhere)
    };
    let tcp = dial::tcp(address).await;
    let tcp = tcp.map_err(|error| unreachable(&address.to_string(), plain_io(&error)))?;
    let (tls, asked) = Asked::over(tls);
    let connecting = TlsConnector::from(tls).connect(dial::server_name(address), Overheard::new(tcp));
    let stream = connecting.into_fallible().await.map_err(|(error, stream)| {
        let words = Found::by_words(&stream);
        words.map_or_else(|| refused(&error), elsewhere)
    })?;
    if asked.in_vain() {
        return Err(elsewhere(Found::Enrolment));
    }
    let mut stream = BufReader::new(stream);
    // The HTTP listener waits for the client's first bytes to tell the protocol.
    if api && !asked.happened() {
        return Ok(stream);
    }
    // In TLS 1.3 the server looks at our certificate after we are done, and a refusal would come to whichever
    // call is under way then, stripped of its reason by HTTP/2. Our servers speak first: their settings, or
    // why they don't.
    match tokio::time::timeout(FIRST_WORD, stream.fill_buf()).await {
        Ok(Ok([])) => Err(unreachable(&address.to_string(), "the connection ended early".to_owned()).into()),
        Ok(Err(error)) => Err(refused(&error)),
        Ok(Ok(_)) | Err(_) => Ok(stream),
    }
}

fn untrusted(address: &Address, cause: &rustls::CertificateError) -> ConnectError {
    let cause = match cause {
        rustls::CertificateError::UnknownIssuer => {
            format!("{API_CERTIFICATE} is of no authority that is trusted here")
        }
        other => format!("{API_CERTIFICATE} is refused: {other}"),
    };
    ConnectError {
        kind: ConnectErrorKind::WrongServer,
        ..unreachable(&address.to_string(), cause)
    }
}

fn tls_error(error: &std::io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

fn handshake_error(address: &Address, error: &std::io::Error) -> ConnectError {
    let tls = tls_error(error);
    let chain = tls.and_then(tls::chain_error).cloned();
    let (kind, cause) = match (&chain, tls.and_then(tls::explain_alert)) {
        (Some(chain), _) => (ConnectErrorKind::WrongServer, chain.to_string()),
        (None, Some(words)) => (ConnectErrorKind::Refused, words.to_owned()),
        (None, None) => (
            ConnectErrorKind::Unreachable,
            format!("no TLS: {}", plain_io(error)),
        ),
    };
    ConnectError {
        address: address.to_string(),
        kind,
        cause,
        chain,
    }
}

/// What a failed read or write means, for a human.
pub(crate) fn plain_io(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        std::io::ErrorKind::ConnectionReset => "the connection was reset".to_owned(),
        std::io::ErrorKind::UnexpectedEof => "the connection ended early".to_owned(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_closed_port_is_unreachable_and_says_so() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let tls = enrol_recording(SeenServer::new()).unwrap();
        let error = connect(&address, &tls, &ConnectOptions::default())
            .await
            .unwrap_err();
        assert_eq!(error.kind, ConnectErrorKind::Unreachable);
        assert!(error.cause.contains("refused"), "{error}");
    }

    #[tokio::test]
    async fn a_server_that_says_nothing_is_given_up() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let tls = enrol_recording(SeenServer::new()).unwrap();
        let options = ConnectOptions {
            connect_timeout: Duration::from_millis(50),
            ..ConnectOptions::default()
        };
        let error = connect(&address, &tls, &options).await.unwrap_err();
        assert!(error.cause.contains("within 50 ms"), "{error}");
    }
}
