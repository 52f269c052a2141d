//! Resolves an address and opens a socket, and diagnoses a connection to the wrong port ([`WrongPort`]).
//!
//! All IP addresses of a name are tried, with staggered starts so that one that hangs does not block the others. Data
//! from an unauthenticated server is used only to improve error messages, never for trust decisions.

use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use palyra_pki::Address;
use palyra_pki::deferral::{self, Deferral};
use palyra_pki::layout::{
    BASE_PORT, ENROL_PORT, HTTP_PORT, METRICS_PORT, NODE_PORT, PEERS_PORT, usual_offset,
};
use rustls::client::ResolvesClientCert;
use rustls::pki_types::ServerName;
use rustls::sign::CertifiedKey;
use rustls::{AlertDescription, ClientConfig, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::link::{Flow, count_tcp};
use crate::way::Carrier;

/// How long to wait for one IP address before also trying the next, as RFC 8305 recommends.
const STAGGER: Duration = Duration::from_millis(250);
/// The number of initial bytes that identify the server's protocol.
const PREFIX_LEN: usize = deferral::TEXT_MAX;

/// Resolves an address to all its socket addresses, in the system's order of preference.
pub(crate) async fn lookup(address: &Address) -> io::Result<Vec<SocketAddr>> {
    let found: Vec<SocketAddr> = tokio::net::lookup_host((address.host(), address.port()))
        .await?
        .collect();
    if found.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    }
    Ok(found)
}

/// Dials the addresses in order with staggered starts, and returns the first success. If all fail, returns the errors
/// in the order in which they occurred.
pub(crate) async fn first<T, E, F>(
    addresses: Vec<SocketAddr>,
    dial: impl Fn(SocketAddr) -> F,
) -> Result<T, Vec<E>>
where
    T: Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    let mut addresses = addresses.into_iter();
    let mut connecting = JoinSet::new();
    let mut failures = Vec::new();
    loop {
        if let Some(place) = addresses.next() {
            connecting.spawn(dial(place));
        }
        let ended = if addresses.len() == 0 {
            connecting.join_next().await
        } else {
            match timeout(STAGGER, connecting.join_next()).await {
                Ok(ended) => ended,
                Err(_) => continue,
            }
        };
        match ended {
            Some(Ok(Ok(made))) => return Ok(made),
            Some(Ok(Err(failure))) => failures.push(failure),
            Some(Err(_)) => {}
            None if addresses.len() == 0 => return Err(failures),
            None => {}
        }
    }
}

/// Opens a TCP connection to whichever of the host's addresses responds first.
pub(crate) async fn tcp(address: &Address) -> io::Result<TcpStream> {
    let made = first(lookup(address).await?, |peer| async move {
        let since = Instant::now();
        let made = TcpStream::connect(peer).await;
        made.inspect(|_| crate::link::measured(since.elapsed()))
    });
    let made = made.await;
    let tcp = made.map_err(|failures| {
        let nobody = || io::Error::from(io::ErrorKind::ConnectionRefused);
        failures.into_iter().next().unwrap_or_else(nobody)
    })?;
    // Requests are small and sequential, so Nagle's algorithm would only add latency.
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

/// Returns the name for SNI, or a placeholder if TLS does not allow the host name. It is not used for verification.
pub(crate) fn server_name(address: &Address) -> ServerName<'static> {
    let named = ServerName::try_from(address.plain_host().to_owned());
    named.unwrap_or_else(|_| ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into()))
}

/// A stream that records the server's first bytes, to identify a server that does not speak TLS.
#[derive(Debug)]
pub(crate) struct RecordingStream {
    tcp: Box<dyn Carrier>,
    begun: Vec<u8>,
    since: Instant,
    /// The time until the server's first bytes arrived.
    pub(crate) round_trip: Duration,
}

impl RecordingStream {
    pub(crate) fn new(tcp: Box<dyn Carrier>) -> RecordingStream {
        RecordingStream {
            tcp,
            begun: Vec::new(),
            since: Instant::now(),
            round_trip: Duration::ZERO,
        }
    }

    pub(crate) fn tcp(&self) -> &TcpStream {
        self.tcp.tcp()
    }

    /// Returns the deferral that the server sent instead of a handshake, if it did.
    pub(crate) fn deferral(&self) -> Option<Deferral> {
        Deferral::find(str::from_utf8(&self.begun).ok()?)
    }

    fn count(&self, flow: Flow, bytes: usize) {
        if bytes > 0 {
            count_tcp(flow, bytes + self.tcp.framing());
        }
    }
}

impl AsyncRead for RecordingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.tcp).poll_read(cx, buf))?;
        if self.begun.is_empty() {
            self.round_trip = self.since.elapsed();
        }
        self.count(Flow::Received, buf.filled().len() - before);
        let room = PREFIX_LEN - self.begun.len();
        self.begun.extend(buf.filled()[before..].iter().take(room));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for RecordingStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.tcp).poll_write(cx, buf))?;
        self.count(Flow::Sent, written);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.tcp).poll_write_vectored(cx, bufs))?;
        self.count(Flow::Sent, written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}

/// A client certificate resolver that records whether the server requested a certificate.
#[derive(Debug)]
pub(crate) struct CertRequestProbe {
    identity: Arc<dyn ResolvesClientCert>,
    asked: AtomicBool,
}

impl CertRequestProbe {
    /// Clones `tls` for one connection, and wraps its certificate resolver.
    pub(crate) fn over(tls: &ClientConfig) -> (Arc<ClientConfig>, Arc<CertRequestProbe>) {
        let asked = Arc::new(CertRequestProbe {
            identity: Arc::clone(&tls.client_auth_cert_resolver),
            asked: AtomicBool::new(false),
        });
        let mut config = tls.clone();
        config.client_auth_cert_resolver = Arc::clone(&asked) as Arc<dyn ResolvesClientCert>;
        (Arc::new(config), asked)
    }

    /// Returns whether the server requested a client certificate.
    pub(crate) fn happened(&self) -> bool {
        self.asked.load(Ordering::Relaxed)
    }

    /// Returns whether the client had a certificate that the server never requested.
    pub(crate) fn certificate_unused(&self) -> bool {
        self.identity.has_certs() && !self.happened()
    }
}

impl ResolvesClientCert for CertRequestProbe {
    fn resolve(&self, hints: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.asked.store(true, Ordering::Relaxed);
        self.identity.resolve(hints, schemes)
    }

    fn has_certs(&self) -> bool {
        self.identity.has_certs()
    }
}

/// The kind of server that responded instead of the expected listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OtherListener {
    /// A replica's listener that requests no client certificate, such as the enrol listener.
    Enrolment,
    /// A listener that requires a client certificate, which this client does not have.
    Members,
    /// The peer listener, which accepts only replicas.
    Replicas,
    /// A plain HTTP server without TLS.
    Http,
    /// An SSH server.
    Ssh,
}

impl OtherListener {
    /// Identifies the listener from the TLS alert that aborted the handshake.
    pub(crate) fn by_alert(error: &rustls::Error, presents: bool) -> Option<OtherListener> {
        match error {
            rustls::Error::AlertReceived(AlertDescription::CertificateRequired) if !presents => {
                Some(OtherListener::Members)
            }
            rustls::Error::AlertReceived(AlertDescription::AccessDenied) if presents => {
                Some(OtherListener::Replicas)
            }
            _ => None,
        }
    }

    /// Identifies a server that does not speak TLS from its first bytes.
    pub(crate) fn by_first_bytes(stream: &RecordingStream) -> Option<OtherListener> {
        match stream.begun.as_slice() {
            [b'H', b'T', b'T', b'P', ..] => Some(OtherListener::Http),
            [b'S', b'S', b'H', b'-', ..] => Some(OtherListener::Ssh),
            _ => None,
        }
    }

    /// Returns a description of the listener at `port`, and its offset from the base port. The offset is `None` if the
    /// listener does not belong to a replica.
    fn describe(self, port: u16) -> (&'static str, Option<u16>) {
        let offset = usual_offset(port);
        match self {
            // Tell the HTTP and enrol listeners apart by their port, because neither requests a certificate.
            OtherListener::Enrolment if offset == Some(HTTP_PORT) => {
                ("the HTTP API is served on this port", Some(HTTP_PORT))
            }
            OtherListener::Enrolment => ("machines enrol on this port", Some(ENROL_PORT)),
            OtherListener::Members if offset == Some(PEERS_PORT) => {
                ("replicas talk to each other on this port", Some(PEERS_PORT))
            }
            OtherListener::Members => ("nodes and operators connect to this port", Some(NODE_PORT)),
            OtherListener::Replicas => ("replicas talk to each other on this port", Some(PEERS_PORT)),
            OtherListener::Http if offset == Some(METRICS_PORT) => {
                ("metrics are served on this port", Some(METRICS_PORT))
            }
            OtherListener::Http => ("an HTTP server answers there, without TLS", None),
            OtherListener::Ssh => ("an SSH server answers there", None),
        }
    }
}

/// The diagnosis for an address at which the wrong kind of listener responds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WrongPort {
    /// A human-readable description of what responded and which address to use instead.
    pub cause: String,
    /// The usual `host:port` of the expected listener, or `None` if the server is not a replica.
    pub instead: Option<String>,
}

impl WrongPort {
    /// Diagnoses a wrong port. `presents` is true if the client has a certificate and expects the mTLS listener.
    pub(crate) fn new(address: &Address, found: OtherListener, presents: bool) -> WrongPort {
        let (wanted, who) = if presents {
            (NODE_PORT, "nodes and operators connect to")
        } else {
            (ENROL_PORT, "machines enrol at")
        };
        WrongPort::instead_of(address, found, wanted, who)
    }

    /// Diagnoses a wrong port for a client that has a token and expects the HTTP listener.
    pub(crate) fn for_api(address: &Address, found: OtherListener) -> WrongPort {
        WrongPort::instead_of(address, found, HTTP_PORT, "tokens are accepted at")
    }

    fn instead_of(address: &Address, found: OtherListener, wanted: u16, who: &str) -> WrongPort {
        let (what, offset) = found.describe(address.port());
        let beside = |offset| address.port().checked_sub(offset)?.checked_add(wanted);
        let instead = offset.and_then(beside).map(|port| address.at(port).to_string());
        let cause = match &instead {
            Some(instead) => format!("{what}; {who} {instead}, if that replica has the usual ports"),
            None => format!(
                "{what}; {who} the base port + {wanted} of a replica, usually {}",
                BASE_PORT + wanted
            ),
        };
        WrongPort { cause, instead }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hanging_connection_to_one_ip_address_does_not_block_the_others() {
        let addresses: Vec<SocketAddr> = ["[::1]:1", "127.0.0.1:1", "127.0.0.1:2"]
            .map(|place| place.parse().unwrap())
            .to_vec();
        let made = first(addresses.clone(), |place: SocketAddr| async move {
            match (place.is_ipv6(), place.port()) {
                (true, _) => std::future::pending().await,
                (_, 1) => Err("refused"),
                _ => Ok(place),
            }
        });
        assert_eq!(made.await, Ok(addresses[2]));
        let none = first(addresses, |place: SocketAddr| async move {
            Err::<(), _>(place.port())
        });
        assert_eq!(none.await, Err(vec![1, 1, 2]));
    }

    #[test]
    fn tls_server_name_can_be_built_for_every_form_of_address() {
        for address in [
            "localhost:1",
            "127.0.0.1:1",
            "[::1]:1",
            "r1.example:7441",
            "127.1:1",
            "[fe80::1%eth0]:1",
        ] {
            server_name(&address.parse().unwrap());
        }
    }

    #[test]
    fn connecting_to_the_wrong_listener_suggests_the_correct_port() {
        let told = |address: &str, found, presents| {
            WrongPort::new(&address.parse().unwrap(), found, presents).instead
        };
        for (address, found, presents, instead) in [
            ("r1:7442", OtherListener::Enrolment, true, Some("r1:7441")),
            ("r1:7440", OtherListener::Enrolment, true, Some("r1:7441")),
            ("r1:9002", OtherListener::Enrolment, true, Some("r1:9001")),
            ("r1:7444", OtherListener::Replicas, true, Some("r1:7441")),
            ("[::1]:7441", OtherListener::Members, false, Some("[::1]:7442")),
            ("r1:7454", OtherListener::Members, false, Some("r1:7452")),
            ("r1:7445", OtherListener::Http, false, Some("r1:7442")),
            ("r1:8080", OtherListener::Http, true, None),
            ("r1:22", OtherListener::Ssh, true, None),
        ] {
            assert_eq!(told(address, found, presents).as_deref(), instead, "{address}");
        }
    }
}
