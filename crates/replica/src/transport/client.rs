//! [`GrpcTransport`] is the gRPC client. It keeps one connection per peer and lane, and redials if addresses change.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all, select_ok};
use futures::stream::{BoxStream, Stream, StreamExt};
use hyper_util::rt::TokioIo;
use palyra_platform as platform;
use palyra_proto::peer::v1::Body;
use palyra_proto::peer::v1::peer_client::PeerClient;
use rustls::pki_types::ServerName;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Status};

use super::{AddressBook, MESSAGE_MAX, REFUSAL};
use crate::MutexExt;
use crate::net::peer::{Bodies, Lane, Method, PeerError, PeerTransport, Refusal};

/// How long dialling and the TLS handshake may take. They need two round trips.
const CONNECT: Duration = Duration::from_secs(2);
/// The keepalive ping interval, and the timeout for each ping's response.
const KEEPALIVE: Duration = Duration::from_secs(2);
/// The kernel closes a connection on which the peer has acknowledged no byte for this long.
#[cfg(target_os = "linux")]
const NO_PROGRESS: Duration = Duration::from_secs(10);
/// Flow-control window of one stream: more than one full batch of entries.
const STREAM_WINDOW: u32 = 2 * 1024 * 1024;
/// Flow-control window of a connection.
const CONNECTION_WINDOW: u32 = 8 * 1024 * 1024;
/// A placeholder TLS server name. The verifier ignores it and compares SPIFFE ids.
const SERVER_NAME: &str = "replica.palyra.internal";
/// A placeholder HTTP/2 authority, which the server ignores.
const AUTHORITY: &str = "http://replica.palyra.internal";

/// Returns the TLS configuration for dialling a replica: it presents our certificate, accepts only `replica/<id>` and
/// offers `h2`. Called for each connection, so that new connections use a renewed certificate.
pub type TlsFor = Arc<dyn Fn(u64) -> Result<Arc<rustls::ClientConfig>, String> + Send + Sync>;

type Tls = tokio_rustls::client::TlsStream<Socket>;
#[allow(clippy::disallowed_types)]
// Only this module may open real sockets.
type Socket = tokio::net::TcpStream;

/// A replica's own addresses, followed by the fallback addresses.
type Candidates = [Vec<String>; 2];

/// Carries the peer protocol over gRPC and mutual TLS.
pub struct GrpcTransport {
    book: Arc<AddressBook>,
    tls: TlsFor,
    pool: Mutex<BTreeMap<(u64, Lane), (Candidates, Channel)>>,
}

impl GrpcTransport {
    /// Creates a transport that looks up peers in `book` and gets its TLS settings from `tls`.
    #[must_use]
    pub fn new(book: Arc<AddressBook>, tls: TlsFor) -> Arc<GrpcTransport> {
        Arc::new(GrpcTransport {
            book,
            tls,
            pool: Mutex::default(),
        })
    }

    fn client(&self, to: u64, lane: Lane) -> Result<PeerClient<Channel>, PeerError> {
        let places = self.book.places(to);
        if places.iter().all(Vec::is_empty) {
            return Err(PeerError::Unreachable(format!(
                "the address of replica {to} is not known"
            )));
        }
        let mut pool = self.pool.locked();
        let pooled = pool.get(&(to, lane)).filter(|(dialled, _)| *dialled == places);
        let channel = match pooled {
            Some((_, channel)) => channel.clone(),
            None => {
                let channel = self.dial(to, lane, &places);
                pool.insert((to, lane), (places, channel.clone()));
                channel
            }
        };
        Ok(PeerClient::new(channel)
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX))
    }

    /// Creates a lazy channel, which connects on first use and reconnects after a failure.
    fn dial(&self, to: u64, lane: Lane, places: &Candidates) -> Channel {
        let mut endpoint = Endpoint::from_static(AUTHORITY)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        if has_pings(lane) {
            endpoint = endpoint
                .http2_keep_alive_interval(KEEPALIVE)
                .keep_alive_timeout(KEEPALIVE)
                .keep_alive_while_idle(true);
        }
        let (tls, book, places) = (self.tls.clone(), self.book.clone(), places.clone());
        let connector = tower::service_fn(move |_: Uri| {
            let (tls, book, [said, named]) = (tls.clone(), book.clone(), places.clone());
            async move {
                let refused = match find(to, &said, &tls).await {
                    Ok((_, stream)) => return Ok(TokioIo::new(stream)),
                    Err(refused) => refused,
                };
                if named.is_empty() {
                    return Err(refused);
                }
                let (address, stream) = find(to, &named, &tls).await?;
                book.saw(to, address);
                Ok::<_, io::Error>(TokioIo::new(stream))
            }
        });
        endpoint.connect_with_connector_lazy(connector)
    }
}

/// Whether pings check a lane's connection. On a slow link, a ping would time out behind entries or a snapshot, so
/// those lanes rely on the kernel and on [`PeerTransport::report_stall`].
fn has_pings(lane: Lane) -> bool {
    !matches!(lane, Lane::Replication | Lane::Snapshot)
}

/// Makes the kernel close the connection if the peer's host stops acknowledging, whether or not data is under way.
fn require_progress(socket: &Socket) -> io::Result<()> {
    let socket = socket2::SockRef::from(socket);
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(NO_PROGRESS))?;
    let probes = socket2::TcpKeepalive::new()
        .with_time(KEEPALIVE)
        .with_interval(KEEPALIVE);
    socket.set_tcp_keepalive(&probes)
}

/// Dials all of a replica's addresses at once, and returns the first connection that presents its certificate.
async fn find(to: u64, places: &[String], tls: &TlsFor) -> io::Result<(String, Tls)> {
    let dials = places.iter().map(|address| {
        let dialled = platform::timeout(CONNECT, connect(to, address, tls));
        let silent = move || io::Error::new(io::ErrorKind::TimedOut, format!("{address} does not answer"));
        let found = async move { Ok((address.clone(), dialled.await.map_err(|_| silent())??)) };
        found.boxed()
    });
    let dials: Vec<_> = dials.collect();
    if dials.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            "its address is not known",
        ));
    }
    select_ok(dials).await.map(|(found, _)| found)
}

/// Resolves `address`, dials all results at once, and returns the first that presents the replica's certificate.
async fn connect(to: u64, address: &str, tls: &TlsFor) -> io::Result<Tls> {
    let config = tls(to).map_err(io::Error::other)?;
    let found = tokio::net::lookup_host(address).await?;
    let dials: Vec<_> = found
        .map(|place| connect_one(place, config.clone()).boxed())
        .collect();
    if dials.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    }
    select_ok(dials).await.map(|(stream, _)| stream)
}

#[allow(clippy::disallowed_types)]
async fn connect_one(place: SocketAddr, config: Arc<rustls::ClientConfig>) -> io::Result<Tls> {
    let socket = Socket::connect(place).await?;
    socket.set_nodelay(true)?;
    if let Err(error) = require_progress(&socket) {
        tracing::debug!(%error, "only timeouts will detect a dead connection");
    }
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    tokio_rustls::TlsConnector::from(config)
        .connect(name, socket)
        .await
}

/// Converts a gRPC status to a [`PeerError`], which says whether the request may have had an effect.
fn failure(to: u64, status: &Status) -> PeerError {
    let refusal = status
        .metadata()
        .get(REFUSAL)
        .and_then(|value| value.to_str().ok())
        .and_then(|text| text.parse().ok());
    if let Some(refusal) = refusal {
        return PeerError::Refused {
            refusal,
            message: status.message().to_owned(),
        };
    }
    let mut cause: Option<&(dyn Error + 'static)> = status.source();
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return PeerError::Unreachable(format!("replica {to}: {}", root_cause(error)));
        }
        cause = error.source();
    }
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented => PeerError::Refused {
            refusal: Refusal::Unsupported,
            message: status.message().to_owned(),
        },
        _ => PeerError::Lost(format!("replica {to}: {status}")),
    }
}

fn root_cause<'e>(error: &'e (dyn Error + 'static)) -> &'e (dyn Error + 'static) {
    let mut last = error;
    while let Some(next) = last.source() {
        last = next;
    }
    last
}

/// Wraps bodies in gRPC messages. It replaces `StreamExt::map`, which causes a lifetime error with tonic.
struct Outgoing(BoxStream<'static, Bytes>);

impl Stream for Outgoing {
    type Item = Body;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Body>> {
        self.0
            .poll_next_unpin(cx)
            .map(|body| body.map(|body| Body { body }))
    }
}

impl PeerTransport for GrpcTransport {
    fn call(
        &self,
        to: u64,
        _method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let client = self.client(to, Lane::Call);
        Box::pin(async move {
            let mut client = client?;
            match platform::timeout(timeout, client.invoke(Body { body })).await {
                Ok(Ok(answer)) => Ok(answer.into_inner().body),
                Ok(Err(status)) => Err(failure(to, &status)),
                Err(_) => Err(PeerError::Timeout(timeout)),
            }
        })
    }

    fn stream(
        &self,
        to: u64,
        lane: Lane,
        requests: BoxStream<'static, Bytes>,
    ) -> BoxFuture<'static, Result<Bodies, PeerError>> {
        let client = self.client(to, lane);
        let requests = Outgoing(requests);
        Box::pin(async move {
            let mut client = client?;
            let answers = match lane {
                Lane::Forward => client.forward(requests).await,
                _ => client.append(requests).await,
            };
            let answers = answers.map_err(|status| failure(to, &status))?.into_inner();
            let bodies = answers.map(move |answer| match answer {
                Ok(Body { body }) => Ok(body),
                Err(status) => Err(failure(to, &status)),
            });
            Ok(bodies.boxed())
        })
    }

    fn snapshot(
        &self,
        to: u64,
        frames: BoxStream<'static, Bytes>,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let client = self.client(to, Lane::Snapshot);
        let frames = Outgoing(frames);
        Box::pin(async move {
            let answer = client?.snapshot(frames).await;
            answer
                .map(|answer| answer.into_inner().body)
                .map_err(|status| failure(to, &status))
        })
    }

    fn report_stall(&self, to: u64, lane: Lane) {
        if !has_pings(lane) {
            self.pool.locked().remove(&(to, lane));
        }
    }

    fn address_book(&self) -> Option<Arc<AddressBook>> {
        Some(self.book.clone())
    }

    #[allow(clippy::disallowed_types)]
    fn is_gone(&self, id: u64) -> BoxFuture<'static, bool> {
        let [places, _] = self.book.places(id);
        Box::pin(async move {
            let dialled = join_all(places.into_iter().map(Socket::connect)).await;
            let refused = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
            !dialled.is_empty() && dialled.iter().all(|dialled| dialled.as_ref().is_err_and(refused))
        })
    }
}
