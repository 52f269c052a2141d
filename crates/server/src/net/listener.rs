//! [`Listener`] accepts TCP connections, performs the TLS handshake, and yields each [`Connection`] with its [`Peer`].
//!
//! Handshakes have a timeout. Handshakes and connections are limited in total and per source, and when handshakes are
//! at the limit, slow ones from the busiest sources are aborted. A cancelled connection fails its pending or next read
//! or write immediately. Dropping a connection releases its permits. The [`Admit`] callback decides who may connect.

mod accept;
mod limiter;
pub(crate) mod proxy_protocol;
mod replay;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use palyra_control::Pipe;
use palyra_pki::tls::{ALPN_H2, ALPN_STREAM};
use palyra_pki::{PeerIdentity, Role};
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

use crate::base::config::Config;
use crate::net::door::{Door, Lane};
use crate::net::inbound_limit;
use crate::net::tls::ALPN_SUCCESSOR;

pub(crate) use accept::{Accepted, Acceptor, Arrival, Entrance, Port, set_options};
pub(crate) use limiter::{ConnectionLimiter, ConnectionPermit};
pub(crate) use replay::replay;

/// The number of accepted connections that can be queued for the server.
const BACKLOG: usize = 64;

/// The remote end of a connection. Handlers find it as `Arc<Peer>` in a request's extensions.
#[derive(Debug)]
pub(crate) struct Peer {
    /// The identity in the verified client certificate. `None` on listeners that do not ask for one.
    pub(crate) identity: Option<PeerIdentity>,
    /// The peer's socket address, or the address in its load balancer's PROXY header.
    pub(crate) source: SocketAddr,
    /// Whether the connection came through the public port or a tunnel, which never serve other replicas.
    pub(crate) is_public: bool,
    /// The connection's id, unique within this process.
    pub(crate) id: u64,
    /// The connection's id in the control plane's connection registry. Long-lived calls require it, because revocation
    /// uses the registry to close connections.
    pub(crate) guard: OnceLock<u64>,
    /// The `tls-server-end-point` channel binding of the server's certificate. Set only on the enrolment listener.
    pub(crate) end_point: Option<[u8; 32]>,
    /// Cancelling this token closes the connection immediately.
    pub(crate) cancel: CancellationToken,
    /// Permits for the large messages that the peer is currently sending.
    pub(crate) large: Arc<Semaphore>,
}

impl Peer {
    /// Returns a peer on the same connection, with the identity that a token has authenticated.
    pub(crate) fn with_identity(&self, identity: PeerIdentity) -> Peer {
        Peer {
            identity: Some(identity),
            source: self.source,
            is_public: self.is_public,
            id: self.id,
            guard: OnceLock::new(),
            end_point: None,
            cancel: self.cancel.child_token(),
            large: Arc::clone(&self.large),
        }
    }
}

/// Returns the TLS configuration for a new connection and, on the enrolment listener, its certificate's hash.
pub(crate) type Handshake = Arc<dyn Fn() -> (Arc<ServerConfig>, Option<[u8; 32]>) + Send + Sync>;

/// A future that resolves when the connection must be closed. It and its guard are dropped after the socket closes.
pub(crate) type Closed = BoxFuture<'static, SocketGuard>;

/// A value whose drop signals that a connection's socket has closed.
pub(crate) type SocketGuard = Box<dyn Send>;

/// Admits and registers a connection that has a valid certificate, or returns a reason to log.
pub(crate) type Admit = Arc<dyn Fn(&Arc<Peer>) -> Result<Closed, String> + Send + Sync>;

/// Serves a connection that negotiated the stream protocol. It must authorise the peer itself.
pub(crate) type Streams = Arc<dyn Fn(Connection) -> BoxFuture<'static, ()> + Send + Sync>;

/// The connection limits of a listener.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The maximum number of connections.
    pub(crate) connections: usize,
    /// The maximum number of connections from one source address.
    pub(crate) per_source: usize,
    /// The maximum number of concurrent handshakes.
    pub(crate) handshakes: usize,
    /// The handshake timeout.
    pub(crate) handshake: Duration,
}

/// A TLS listener that is bound but not yet accepting connections.
pub(crate) struct Listener {
    name: &'static str,
    acceptor: Acceptor,
    handshake: Handshake,
    admit: Admit,
    limits: Limits,
    door: Option<Arc<Door>>,
    streams: Option<Streams>,
    stop: Stop,
}

/// The shutdown signals of a listener.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stop {
    /// Graceful shutdown: stop accepting connections and let running calls finish.
    pub(crate) gently: CancellationToken,
    /// Immediate shutdown: fail every connection.
    pub(crate) now: CancellationToken,
}

/// The stream of connections returned by [`Listener::start`].
pub(crate) type Incoming = ReceiverStream<io::Result<Connection>>;

impl Listener {
    /// Creates a listener on a bound socket. `name` identifies it in logs.
    pub(crate) fn new(
        name: &'static str,
        port: impl Into<Port>,
        limits: Limits,
        handshake: Handshake,
        admit: Admit,
        stop: Stop,
    ) -> Listener {
        Listener {
            name,
            acceptor: Acceptor::new(name, port.into(), limits),
            handshake,
            admit,
            limits,
            door: None,
            streams: None,
            stop,
        }
    }

    /// Lets `door` decide who gets a handshake. Its control plane registers a certificate again if a backup restore
    /// lost the record, and gets the connections of byte streams, which are neither admitted nor yielded.
    pub(crate) fn behind(self, door: Arc<Door>) -> Listener {
        let serving = door.control.clone();
        Listener {
            door: Some(door),
            ..self
        }
        .with_streams(Arc::new(move |connection| {
            Box::pin(crate::net::streams::serve(serving.clone(), connection))
        }))
    }

    /// Passes the connections that negotiate the stream protocol to `streams`, instead of admitting and yielding them.
    pub(crate) fn with_streams(self, streams: Streams) -> Listener {
        Listener {
            streams: Some(streams),
            ..self
        }
    }

    /// Applies new limits after each configuration reload. Open connections are not affected.
    pub(crate) fn follow(&self, config: &Config, limits: fn(&Config) -> Limits) {
        self.acceptor.follow(config, limits);
    }

    /// Returns the stream of connections, and a future that accepts them until shutdown.
    pub(crate) fn start(self) -> (Incoming, impl Future<Output = ()> + Send) {
        let (deliver, incoming) = mpsc::channel(BACKLOG);
        let stop = self.stop.gently.clone();
        let accepting = async move {
            stop.run_until_cancelled_owned(self.accept_all(deliver)).await;
        };
        (ReceiverStream::new(incoming), accepting)
    }

    async fn accept_all(self, deliver: mpsc::Sender<io::Result<Connection>>) {
        let serve = move |accepted: Accepted| {
            let pending = Pending {
                name: self.name,
                tcp: accepted.arrival.pipe,
                source: accepted.arrival.source,
                is_public: accepted.is_public,
                permit: accepted.permit,
                slot: accepted.slot,
                limit: self.limits.handshake,
                tls: (self.handshake)(),
                admit: Arc::clone(&self.admit),
                door: self.door.clone(),
                cancel: self.stop.now.child_token(),
            };
            let (deliver, streams) = (deliver.clone(), self.streams.clone());
            async move {
                match (pending.finish().await, streams) {
                    (Some(connection), Some(streams)) if is_stream(&connection.tls) => {
                        // The server waits for every sender to be dropped before it stops.
                        drop(deliver);
                        streams(connection).await;
                    }
                    // The send fails only if the server has stopped, in which case the connection is dropped.
                    (Some(connection), _) => drop(deliver.send(Ok(connection)).await),
                    (None, _) => {}
                }
            }
        };
        self.acceptor.run(serve).await;
    }
}

/// A connection whose TLS handshake has not finished.
struct Pending {
    name: &'static str,
    tcp: Box<dyn Pipe>,
    source: SocketAddr,
    is_public: bool,
    permit: ConnectionPermit,
    slot: OwnedSemaphorePermit,
    limit: Duration,
    tls: (Arc<ServerConfig>, Option<[u8; 32]>),
    door: Option<Arc<Door>>,
    admit: Admit,
    cancel: CancellationToken,
}

impl Pending {
    async fn finish(self) -> Option<Connection> {
        let Pending {
            name,
            tcp,
            source,
            is_public,
            mut permit,
            slot,
            limit,
            tls: (config, end_point),
            door,
            admit,
            cancel,
        } = self;
        let shaking = run_handshake(tcp, config, door.as_deref(), &mut permit, slot);
        let shaken = tokio::time::timeout(limit, shaking).await;
        let (tls, lane) = shaken
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .inspect_err(|error| tracing::debug!(listener = name, %source, %error, "TLS handshake failed"))
            .ok()?;
        permit.finish_handshake();
        let shown = tls
            .get_ref()
            .1
            .peer_certificates()
            .and_then(|chain| chain.first());
        let identity = (shown.map(|leaf| PeerIdentity::from_der(leaf)).transpose())
            .inspect_err(|error| tracing::debug!(listener = name, %source, %error, "certificate refused"))
            .ok()?;
        if let (Some(door), Some(identity), Some(leaf)) = (door, &identity, shown) {
            if lane == Lane::Operator && identity.id.role() != Role::Operator {
                tracing::info!(listener = name, %source, who = %identity.id, "a node claimed to be an operator");
                return None;
            }
            Box::pin(door.control.readmit(identity, leaf)).await.ok()?;
        }
        let peer = Arc::new(Peer {
            identity,
            source,
            is_public,
            id: next_id(),
            guard: OnceLock::new(),
            end_point,
            cancel: cancel.clone(),
            large: Arc::new(Semaphore::new(inbound_limit::LARGE)),
        });
        let never = || Ok(Box::pin(std::future::pending()) as Closed);
        match if is_stream(&tls) { never() } else { admit(&peer) } {
            Ok(closed) => Some(Connection {
                tls: Box::new(tls),
                cancelled: Box::pin(cancel.cancelled_owned()),
                peer,
                closed,
                held: None,
                _permit: permit,
            }),
            Err(reason) => {
                let who = peer
                    .identity
                    .as_ref()
                    .map(|identity| identity.id.to_string())
                    .unwrap_or_default();
                tracing::info!(listener = name, %source, who, reason, "connection refused");
                None
            }
        }
    }
}

/// Performs the TLS handshake, and returns the lane that the client claimed. Behind a door, the acceptor's `slot`
/// covers only the wait for the ClientHello and for a slot of that lane.
async fn run_handshake(
    tcp: Box<dyn Pipe>,
    config: Arc<ServerConfig>,
    door: Option<&Door>,
    permit: &mut ConnectionPermit,
    slot: OwnedSemaphorePermit,
) -> io::Result<(TlsStream<Box<dyn Pipe>>, Lane)> {
    let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), tcp);
    let mut hello = unless_aborted(permit, hello).await?;
    let lane = Lane::of(&Vec::from_iter(hello.client_hello().alpn().into_iter().flatten()));
    let Some(door) = door else {
        return Ok((unless_aborted(permit, hello.into_stream(config)).await?, lane));
    };
    let entered = door.enter(lane, permit).await;
    permit.finish_handshake();
    drop(slot);
    let slot = match entered {
        Ok(slot) => slot,
        Err(deferral) => {
            if let Some(deferral) = deferral {
                hello.io.write_all(deferral.to_string().as_bytes()).await?;
                hello.io.flush().await?;
            }
            return Err(io::Error::other("the listener is busy or full"));
        }
    };
    let accepting = match lane {
        Lane::Operator | Lane::Stream => hello.into_stream(config),
        Lane::Agent | Lane::Unknown => door.in_turn(|| hello.into_stream(config)).await,
    };
    Ok((unless_aborted(&slot.permit, accepting).await?, lane))
}

async fn unless_aborted<T>(
    permit: &ConnectionPermit,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let outcome = permit.gives_way.run_until_cancelled(step).await;
    outcome.unwrap_or_else(|| Err(io::Error::other("aborted to make room for other sources")))
}

fn is_stream(tls: &TlsStream<Box<dyn Pipe>>) -> bool {
    matches!(
        tls.get_ref().1.alpn_protocol(),
        Some(ALPN_STREAM | ALPN_SUCCESSOR)
    )
}

fn next_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// An established and admitted TLS connection.
pub(crate) struct Connection {
    /// Boxed, because the HTTP/2 server's task has room for several copies of a connection.
    tls: Box<TlsStream<Box<dyn Pipe>>>,
    cancelled: Pin<Box<WaitForCancellationFutureOwned>>,
    peer: Arc<Peer>,
    closed: Closed,
    held: Option<SocketGuard>,
    _permit: ConnectionPermit,
}

impl Connection {
    /// Returns the TLS stream. The connection no longer counts against its listener's limits.
    pub(crate) fn into_pipe(self) -> Box<dyn Pipe> {
        self.tls
    }

    /// Reads the socket through a buffer of `size` bytes from now on. On its own, rustls reads 4 KiB at a time.
    pub(crate) fn read_ahead(&mut self, size: usize) {
        let socket = self.tls.get_mut().0;
        let unbuffered = std::mem::replace(socket, Box::new(tokio::io::empty()));
        *socket = Box::new(BufReader::with_capacity(size, unbuffered));
    }

    /// Fails if the connection is cancelled. Otherwise registers the task to be woken on cancellation.
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let aborted = || {
            Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "closed by the control plane",
            ))
        };
        if self.cancelled.as_mut().poll(cx).is_ready() {
            return aborted();
        }
        if let Poll::Ready(held) = self.closed.as_mut().poll(cx) {
            self.held = Some(held);
            // Cancel the token, so that later checks fail before they poll the finished future again.
            self.peer.cancel.cancel();
            return aborted();
        }
        Ok(())
    }
}

impl Connected for Connection {
    type ConnectInfo = Arc<Peer>;

    fn connect_info(&self) -> Arc<Peer> {
        Arc::clone(&self.peer)
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.tls).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        Pin::new(&mut self.tls).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        Pin::new(&mut self.tls).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.tls.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(cx)?;
        if self.tls.get_ref().1.alpn_protocol() == Some(ALPN_H2) {
            return Pin::new(&mut self.tls).poll_shutdown(cx);
        }
        // A byte stream, also one upgraded from HTTP/1.1, may still receive. Many proxies close both directions at the
        // first FIN, so only TLS announces the end. Dropping the connection sends the FIN.
        self.tls.get_mut().1.send_close_notify();
        Pin::new(&mut self.tls).poll_flush(cx)
    }
}

impl Connection {
    /// Returns the peer, if it is a restored cluster that only greets this replica.
    pub(crate) fn successor(&self) -> Option<&Peer> {
        (self.tls.get_ref().1.alpn_protocol() == Some(ALPN_SUCCESSOR)).then_some(&*self.peer)
    }
}

/// Allows one event per second, so that a flood of rejected connections does not flood the log.
#[derive(Debug, Default)]
pub(crate) struct Throttle(AtomicU64);

impl Throttle {
    /// Returns true for the first call in each second.
    pub(crate) fn now(&self) -> bool {
        let second = palyra_platform::boot_ms() / 1000 + 1;
        self.0.swap(second, Ordering::Relaxed) != second
    }
}

#[cfg(test)]
mod tests;
