//! From an address to a socket, and what can be told of a server that is not the one that was looked for.
//!
//! What never lives here: TLS and its checks. Invariants: all addresses of a name are tried, and none that hangs is
//! waited for alone; what a server says before it is known only makes a message better, and never a trust weaker.

use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use palyra_pki::Address;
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
use tokio::time::timeout;

/// How long one address of a name is waited for alone: what RFC 8305 recommends.
const ALONE: Duration = Duration::from_millis(250);
/// So much tells a protocol.
const BEGINNING: usize = 5;

/// All socket addresses of an address, in the order in which the system prefers them.
pub(crate) async fn lookup(address: &Address) -> io::Result<Vec<SocketAddr>> {
    let found: Vec<SocketAddr> = tokio::net::lookup_host((address.host(), address.port()))
        .await?
        .collect();
    if found.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    }
    Ok(found)
}

/// Dials one address after the other, each beside those that have not answered yet. The first success counts; without
/// any, the failures come in the order in which they happened.
pub(crate) async fn first<T, E, F>(
    places: Vec<SocketAddr>,
    dial: impl Fn(SocketAddr) -> F,
) -> Result<T, Vec<E>>
where
    T: Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    let mut places = places.into_iter();
    let mut under_way = JoinSet::new();
    let mut failures = Vec::new();
    loop {
        if let Some(place) = places.next() {
            under_way.spawn(dial(place));
        }
        let ended = if places.len() == 0 {
            under_way.join_next().await
        } else {
            match timeout(ALONE, under_way.join_next()).await {
                Ok(ended) => ended,
                Err(_) => continue,
            }
        };
        match ended {
            Some(Ok(Ok(made))) => return Ok(made),
            Some(Ok(Err(failure))) => failures.push(failure),
            Some(Err(_)) => {}
            None if places.len() == 0 => return Err(failures),
            None => {}
        }
    }
}

/// A TCP connection to whichever address of a host answers first.
pub(crate) async fn tcp(address: &Address) -> io::Result<TcpStream> {
    let made = first(lookup(address).await?, TcpStream::connect).await;
    let tcp = made.map_err(|failures| {
        let nobody = || io::Error::from(io::ErrorKind::ConnectionRefused);
        failures.into_iter().next().unwrap_or_else(nobody)
    })?;
    // Requests are small and answered one by one: waiting to fill a segment only adds latency.
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

/// What goes into SNI, which has no room for every name that can be looked up. Nothing is verified against it.
pub(crate) fn server_name(address: &Address) -> ServerName<'static> {
    let named = ServerName::try_from(address.plain_host().to_owned());
    named.unwrap_or_else(|_| ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into()))
}

/// A connection that remembers how the other side began: what is no TLS tells there what it is.
#[derive(Debug)]
pub(crate) struct Overheard {
    tcp: TcpStream,
    begun: Vec<u8>,
}

impl Overheard {
    pub(crate) fn new(tcp: TcpStream) -> Overheard {
        let begun = Vec::new();
        Overheard { tcp, begun }
    }
}

impl AsyncRead for Overheard {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.tcp).poll_read(cx, buf))?;
        let room = BEGINNING - self.begun.len();
        self.begun.extend(buf.filled()[before..].iter().take(room));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Overheard {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write_vectored(cx, bufs)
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

/// Presents what the client presents, and notes whether the server asked for it.
#[derive(Debug)]
pub(crate) struct Asked {
    identity: Arc<dyn ResolvesClientCert>,
    asked: AtomicBool,
}

impl Asked {
    /// The same configuration, for one connection.
    pub(crate) fn over(tls: &ClientConfig) -> (Arc<ClientConfig>, Arc<Asked>) {
        let asked = Arc::new(Asked {
            identity: Arc::clone(&tls.client_auth_cert_resolver),
            asked: AtomicBool::new(false),
        });
        let mut config = tls.clone();
        config.client_auth_cert_resolver = Arc::clone(&asked) as Arc<dyn ResolvesClientCert>;
        (Arc::new(config), asked)
    }

    /// Whether the server asked for a certificate.
    pub(crate) fn happened(&self) -> bool {
        self.asked.load(Ordering::Relaxed)
    }

    /// Whether there was a certificate to present, and the server did without.
    pub(crate) fn in_vain(&self) -> bool {
        self.identity.has_certs() && !self.happened()
    }
}

impl ResolvesClientCert for Asked {
    fn resolve(&self, hints: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.asked.store(true, Ordering::Relaxed);
        self.identity.resolve(hints, schemes)
    }

    fn has_certs(&self) -> bool {
        self.identity.has_certs()
    }
}

/// What a server turned out to be that is not the listener which was looked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Found {
    /// It wants no certificate, and is a replica: machines enrol there.
    Enrolment,
    /// It wants a certificate from who has none yet.
    Members,
    /// It lets nobody in but replicas.
    Replicas,
    /// It speaks HTTP without TLS.
    Http,
    /// It is an SSH server.
    Ssh,
}

impl Found {
    /// From the alert that ended a handshake.
    pub(crate) fn by_alert(error: &rustls::Error, presents: bool) -> Option<Found> {
        match error {
            rustls::Error::AlertReceived(AlertDescription::CertificateRequired) if !presents => {
                Some(Found::Members)
            }
            rustls::Error::AlertReceived(AlertDescription::AccessDenied) if presents => Some(Found::Replicas),
            _ => None,
        }
    }

    /// From how a server began that speaks no TLS.
    pub(crate) fn by_words(stream: &Overheard) -> Option<Found> {
        match stream.begun.as_slice() {
            [b'H', b'T', b'T', b'P', ..] => Some(Found::Http),
            [b'S', b'S', b'H', b'-', ..] => Some(Found::Ssh),
            _ => None,
        }
    }

    /// What listens at `port`, and how far that is behind the base port; no distance where no replica's listener was
    /// found.
    fn told(self, port: u16) -> (&'static str, Option<u16>) {
        let offset = usual_offset(port);
        match self {
            // Neither asks for a certificate.
            Found::Enrolment if offset == Some(HTTP_PORT) => {
                ("the HTTP API is served on this port", Some(HTTP_PORT))
            }
            Found::Enrolment => ("machines enrol on this port", Some(ENROL_PORT)),
            Found::Members if offset == Some(PEERS_PORT) => {
                ("replicas talk to each other on this port", Some(PEERS_PORT))
            }
            Found::Members => ("nodes and operators connect to this port", Some(NODE_PORT)),
            Found::Replicas => ("replicas talk to each other on this port", Some(PEERS_PORT)),
            Found::Http if offset == Some(METRICS_PORT) => {
                ("metrics are served on this port", Some(METRICS_PORT))
            }
            Found::Http => ("an HTTP server answers there, without TLS", None),
            Found::Ssh => ("an SSH server answers there", None),
        }
    }
}

/// Something answers there that will never be what was looked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WrongPort {
    /// What is wrong, and where to go instead.
    pub cause: String,
    /// Where the listener usually is that was looked for, `host:port`; nothing when no replica answers there.
    pub instead: Option<String>,
}

impl WrongPort {
    /// `presents`: whether this side has a certificate, and looks for the listener of nodes and operators.
    pub(crate) fn new(address: &Address, found: Found, presents: bool) -> WrongPort {
        let (wanted, who) = if presents {
            (NODE_PORT, "nodes and operators connect to")
        } else {
            (ENROL_PORT, "machines enrol at")
        };
        WrongPort::instead_of(address, found, wanted, who)
    }

    /// This side has a token, and looks for the HTTP listener.
    pub(crate) fn for_api(address: &Address, found: Found) -> WrongPort {
        WrongPort::instead_of(address, found, HTTP_PORT, "tokens are taken at")
    }

    fn instead_of(address: &Address, found: Found, wanted: u16, who: &str) -> WrongPort {
        let (what, offset) = found.told(address.port());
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
    async fn an_address_that_hangs_holds_up_none_behind_it() {
        let places: Vec<SocketAddr> = ["[::1]:1", "127.0.0.1:1", "127.0.0.1:2"]
            .map(|place| place.parse().unwrap())
            .to_vec();
        let made = first(places.clone(), |place: SocketAddr| async move {
            match (place.is_ipv6(), place.port()) {
                (true, _) => std::future::pending().await,
                (_, 1) => Err("refused"),
                _ => Ok(place),
            }
        });
        assert_eq!(made.await, Ok(places[2]));
        let none = first(
            places,
            |place: SocketAddr| async move { Err::<(), _>(place.port()) },
        );
        assert_eq!(none.await, Err(vec![1, 1, 2]));
    }

    #[test]
    fn every_host_has_a_name_for_tls() {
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
    fn a_wrong_port_names_the_right_one() {
        let told = |address: &str, found, presents| {
            WrongPort::new(&address.parse().unwrap(), found, presents).instead
        };
        for (address, found, presents, instead) in [
            ("r1:7442", Found::Enrolment, true, Some("r1:7441")),
            ("r1:7440", Found::Enrolment, true, Some("r1:7441")),
            ("r1:9002", Found::Enrolment, true, Some("r1:9001")),
            ("r1:7444", Found::Replicas, true, Some("r1:7441")),
            ("[::1]:7441", Found::Members, false, Some("[::1]:7442")),
            ("r1:7454", Found::Members, false, Some("r1:7452")),
            ("r1:7445", Found::Http, false, Some("r1:7442")),
            ("r1:8080", Found::Http, true, None),
            ("r1:22", Found::Ssh, true, None),
        ] {
            assert_eq!(told(address, found, presents).as_deref(), instead, "{address}");
        }
    }
}
