//! Opens one TLS connection to one replica as a gRPC channel. Failover and retries are in [`crate::pool`].
//!
//! The server's identity comes from its certificate's URI name and chain, never from DNS. A channel is exactly one
//! connection and never reconnects, so a transport error always means that this connection has closed.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use palyra_pki::deferral::Deferral;
use palyra_pki::tls::{
    self, ALPN_ENROL, ALPN_GRPC, ALPN_H2, ALPN_OPERATOR, Clock, SeenServer, SharedIdentity, SharedTrust,
};
use palyra_pki::{Address, AddressError, ChainError, PeerIdentity, Role, SpiffeId, layout};
use rustls::ClientConfig;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use crate::bearer::Token;
pub use crate::dial::WrongPort;
use crate::dial::{self, CertRequestProbe, OtherListener, RecordingStream};
use crate::way::{self, Carrier, Dial};

/// How long to wait for the server's first bytes after the handshake. The client proceeds if none arrive.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_millis(500);

/// The prefix of the error message when a client that uses a token rejects the server's certificate.
pub(crate) const API_CERTIFICATE: &str = "the listener's certificate";

/// The timeouts and keepalive settings of gRPC connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectOptions {
    /// The timeout for DNS lookup, TCP and TLS together, on a fast link. Through a proxy, each step may take this long.
    pub connect_timeout: Duration,
    /// How long to wait for one replica before also connecting to the next. This bounds the delay that an unresponsive
    /// machine adds to a command.
    pub beside: Duration,
    /// The interval between HTTP/2 pings.
    pub keepalive_interval: Duration,
    /// How long to wait for the response to a ping before treating the connection as broken.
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

/// The reason why a connection failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectErrorKind {
    /// Nothing responds at the address, or the server does not speak TLS.
    Unreachable,
    /// The server is not the trusted replica.
    WrongServer,
    /// The server rejected the client's certificate.
    Refused,
}

/// A failure to connect. No request was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectError {
    /// The `host:port` that was tried.
    pub address: String,
    /// The kind of failure.
    pub kind: ConnectErrorKind,
    /// A human-readable cause.
    pub cause: String,
    /// Why the server's certificate was rejected, if that was the cause.
    pub chain: Option<ChainError>,
}

impl ConnectError {
    /// Returns the replica's request to connect later, if that was the cause.
    #[must_use]
    pub fn deferral(&self) -> Option<Deferral> {
        Deferral::find(&self.cause)
    }
}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.address, self.cause)
    }
}

impl std::error::Error for ConnectError {}

/// Returns this machine's wall clock, for certificate checks.
#[must_use]
pub fn wall_clock() -> Clock {
    Clock::new(crate::ids::wall_ms)
}

/// Builds a mutual TLS configuration that presents `identity` to a replica of a known cluster. With `expected`, it
/// accepts only that replica.
///
/// # Errors
/// Fails if the identity is unusable.
pub fn mutual(
    trust: Arc<SharedTrust>,
    identity: Arc<SharedIdentity>,
    expected: Option<SpiffeId>,
) -> Result<Arc<ClientConfig>, ChainError> {
    let mut alpn = vec![ALPN_GRPC, ALPN_H2];
    if PeerIdentity::from_der(&identity.certificate()).is_ok_and(|own| own.id.role() == Role::Operator) {
        alpn.push(ALPN_OPERATOR);
    }
    tls::client_verified(trust, expected, Some(identity), &wall_clock(), &alpn)
}

/// Builds a TLS configuration without a client certificate, for the enrol listener of an already trusted cluster.
///
/// # Errors
/// Fails if the configuration cannot be built.
pub fn enrol_trusted(trust: Arc<SharedTrust>) -> Result<Arc<ClientConfig>, ChainError> {
    tls::client_verified(trust, None, None, &wall_clock(), &[ALPN_ENROL, ALPN_H2])
}

/// Like [`enrol_trusted`], but records the server's certificate in `seen`, so that a recovery proof can be tied to it.
///
/// # Errors
/// Fails if the configuration cannot be built.
pub fn enrol_trusted_recording(
    trust: Arc<SharedTrust>,
    seen: Arc<SeenServer>,
) -> Result<Arc<ClientConfig>, ChainError> {
    tls::client_verified_recording(trust, seen, &wall_clock(), &[ALPN_ENROL, ALPN_H2])
}

/// Builds a TLS configuration for the enrol listener of a cluster that is known only by the hash of its root CA.
///
/// # Errors
/// Fails if the configuration cannot be built.
pub fn enrol_pinned(
    pin: [u8; 32],
    cluster_id: &str,
    seen: Arc<SeenServer>,
) -> Result<Arc<ClientConfig>, ChainError> {
    tls::client_pinned(pin, cluster_id, seen, &wall_clock(), &[ALPN_ENROL, ALPN_H2])
}

/// Builds a TLS configuration that accepts ANY server and records its certificate. Use it only to pair with a PIN or
/// an enrolment key: see [`tls::client_unverified_for_pin_pairing`].
///
/// # Errors
/// Fails if the configuration cannot be built.
pub fn enrol_recording(seen: Arc<SeenServer>) -> Result<Arc<ClientConfig>, ChainError> {
    tls::client_unverified_for_pin_pairing(seen, &wall_clock(), &[ALPN_ENROL, ALPN_H2])
}

/// A failure to connect, with a hint if the address has the wrong port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Missed {
    /// Why the connection failed.
    pub error: ConnectError,
    /// Set if a different kind of listener responded at the address.
    pub wrong_port: Option<Box<WrongPort>>,
}

impl Missed {
    /// Returns whether the failure may be transient, so that a retry at the same address can succeed.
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

/// Connects to `address` (`host:port`). The channel uses this one connection and never reconnects.
///
/// # Errors
/// Fails if no connection can be made. No request was sent in that case.
pub async fn connect(
    address: &str,
    tls: &Arc<ClientConfig>,
    options: &ConnectOptions,
) -> Result<Channel, ConnectError> {
    reach(address, tls, options).await.map_err(|missed| missed.error)
}

/// Like [`connect`], but also detects a wrong port. A client with a certificate expects the listener for nodes and
/// operators; a client without one expects the enrol listener.
///
/// # Errors
/// Fails if no connection can be made. No request was sent in that case.
pub async fn reach(
    address: &str,
    tls: &Arc<ClientConfig>,
    options: &ConnectOptions,
) -> Result<Channel, Missed> {
    reach_listener(address, tls, options, false).await
}

/// Connects to a replica's HTTP listener. Every request on the channel carries `token`.
pub(crate) async fn reach_api(
    address: &str,
    tls: &Arc<ClientConfig>,
    options: &ConnectOptions,
    token: &Token,
) -> Result<Channel, Missed> {
    let mut reached = reach_listener(address, tls, options, true).await;
    // Fall back to the HTTP port, so that an endpoint configured for certificates also works with a token.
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
    let stream = open(&parsed, tls, api, options.connect_timeout).await?;
    let authority = layout::address(parsed.plain_host(), parsed.port(), 0);
    let mut endpoint = Endpoint::from_shared(format!("http://{authority}"))
        .map_err(|error| fail(format!("not an address: {error}")))?
        .http2_keep_alive_interval(options.keepalive_interval)
        .keep_alive_timeout(crate::link::stretch(options.keepalive_timeout))
        .keep_alive_while_idle(true);
    // Use the `https` scheme in requests, because a proxy may check that it matches the connection.
    if api && let Ok(origin) = format!("https://{authority}").parse() {
        endpoint = endpoint.origin(origin);
    }
    let connected = over_stream(&endpoint, stream).await;
    connected.map_err(|error| fail(format!("no HTTP/2: {error}")).into())
}

/// Creates a channel over `stream` that never reconnects.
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

pub(crate) fn unreachable(address: &str, cause: String) -> ConnectError {
    ConnectError {
        address: address.to_owned(),
        kind: ConnectErrorKind::Unreachable,
        cause,
        chain: None,
    }
}

/// A TLS connection to a replica.
pub(crate) type Tls = TlsStream<BufReader<RecordingStream>>;

/// Makes a TLS connection over the first way that works, and also returns whether the server requested a certificate.
/// `api` is set if the HTTP listener is expected. The socket is read through a buffer of `read_ahead` bytes, which may
/// be 0. `limit` is the connect timeout.
pub(crate) async fn handshake(
    address: &Address,
    tls: &ClientConfig,
    api: bool,
    read_ahead: usize,
    limit: Duration,
) -> Result<(Tls, bool), Missed> {
    let dial = Dial {
        tls,
        api,
        read_ahead,
        limit,
    };
    Box::pin(way::connect(address, dial)).await
}

/// Returns the time that the server took to answer the first message of the handshake.
pub(crate) fn round_trip(tls: &Tls) -> Duration {
    tls.get_ref().0.get_ref().round_trip
}

/// Performs the TLS handshake over one carrier.
pub(crate) async fn secure(
    address: &Address,
    carrier: Box<dyn Carrier>,
    dial: Dial<'_>,
) -> Result<(Tls, bool), Missed> {
    let Dial { tls, api, .. } = dial;
    let tcp = BufReader::with_capacity(dial.read_ahead.max(1), RecordingStream::new(carrier));
    let (probing, asked) = CertRequestProbe::over(tls);
    let connecting = TlsConnector::from(probing).connect(dial::server_name(address), tcp);
    let stream = connecting.into_fallible().await.map_err(|(error, stream)| {
        if let Some(deferral) = stream.get_ref().deferral() {
            return unreachable(&address.to_string(), deferral.to_string()).into();
        }
        match OtherListener::by_first_bytes(stream.get_ref()) {
            Some(found) => elsewhere(address, tls, api, found),
            None => refusal(address, tls, api, &error),
        }
    })?;
    if asked.certificate_unused() {
        return Err(elsewhere(address, tls, api, OtherListener::Enrolment));
    }
    Ok((stream, asked.happened()))
}

fn elsewhere(address: &Address, tls: &ClientConfig, api: bool, found: OtherListener) -> Missed {
    let wrong_port = if api {
        WrongPort::for_api(address, found)
    } else {
        WrongPort::new(address, found, tls.client_auth_cert_resolver.has_certs())
    };
    let error = unreachable(&address.to_string(), wrong_port.cause.clone());
    let wrong_port = Some(Box::new(wrong_port));
    Missed { error, wrong_port }
}

/// Explains an error of the handshake, or of the first read after it.
pub(crate) fn refusal(address: &Address, tls: &ClientConfig, api: bool, error: &std::io::Error) -> Missed {
    if api && let Some(rustls::Error::InvalidCertificate(cause)) = tls_error(error) {
        return untrusted(address, cause).into();
    }
    let presents = tls.client_auth_cert_resolver.has_certs();
    match tls_error(error).and_then(|error| OtherListener::by_alert(error, presents)) {
        Some(found) => elsewhere(address, tls, api, found),
        None => handshake_error(address, error).into(),
    }
}

async fn open(
    address: &Address,
    tls: &Arc<ClientConfig>,
    api: bool,
    limit: Duration,
) -> Result<BufReader<Tls>, Missed> {
    let (stream, asked) = handshake(address, tls, api, 0, limit).await?;
    let patience = FIRST_BYTES_TIMEOUT + round_trip(&stream) * 2;
    let mut stream = BufReader::new(stream);
    // The HTTP listener sends nothing until the client's first bytes have identified the protocol.
    if api && !asked {
        return Ok(stream);
    }
    // In TLS 1.3 the server checks the client certificate only after the client's handshake is done. A rejection would
    // then fail a later call without a clear reason. So wait for the replica's first bytes, which are either its HTTP/2
    // settings or a TLS alert.
    match tokio::time::timeout(patience, stream.fill_buf()).await {
        Ok(Ok([])) => Err(unreachable(&address.to_string(), "the connection ended early".to_owned()).into()),
        Ok(Err(error)) => Err(refusal(address, tls, api, &error)),
        Ok(Ok(_)) | Err(_) => Ok(stream),
    }
}

fn untrusted(address: &Address, cause: &rustls::CertificateError) -> ConnectError {
    let cause = match cause {
        rustls::CertificateError::UnknownIssuer => {
            format!("{API_CERTIFICATE} is not signed by a trusted CA")
        }
        other => format!("{API_CERTIFICATE} is refused: {other}"),
    };
    ConnectError {
        kind: ConnectErrorKind::WrongServer,
        ..unreachable(&address.to_string(), cause)
    }
}

pub(crate) fn tls_error(error: &std::io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

fn handshake_error(address: &Address, error: &std::io::Error) -> ConnectError {
    let tls = tls_error(error);
    let chain = tls.and_then(tls::chain_error).cloned();
    let (kind, cause) = match (&chain, tls.and_then(tls::explain_alert)) {
        (Some(ChainError::Other(cause)), _) if cause == tls::NOT_A_REPLICA => {
            (ConnectErrorKind::Unreachable, cause.clone())
        }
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

/// Returns a human-readable description of an I/O error.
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
    async fn connecting_to_a_closed_port_reports_connection_refused() {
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
    async fn connecting_to_silent_server_times_out() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let tls = enrol_recording(SeenServer::new()).unwrap();
        let options = ConnectOptions {
            connect_timeout: Duration::from_millis(50),
            ..ConnectOptions::default()
        };
        let error = connect(&address, &tls, &options).await.unwrap_err();
        assert!(error.cause.contains("no TLS connection within"), "{error}");
    }
}
