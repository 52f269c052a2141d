//! The accept loop that all TCP listeners share.
//!
//! A [`Port`] gets connections from its socket, and from the public port or a tunnel through its [`Entrance`]. Both
//! kinds count against the same limits, by the client's address: the one in a PROXY header, if that is believed.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use palyra_control::Pipe;
use palyra_state::labels::Network;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::limiter::{ConnectionLimiter, ConnectionPermit};
use super::{Limits, Throttle, proxy_protocol};
use crate::base::config::Config;

/// How long an accept loop pauses when the process has no file descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The TCP keep-alive time, as a fallback for heartbeats and HTTP/2 pings. It is longer than
/// `timers.metered_heartbeat`, so a metered node pays for no probe.
const TCP_KEEPALIVE: Duration = Duration::from_secs(300);
/// After waiting this long for a handshake permit, the listener aborts slow handshakes from the busiest sources.
const FULL: Duration = Duration::from_millis(100);
/// The number of connections that can wait at an entrance, like the backlog of a socket.
const ENTRANCE: usize = 1_024;

/// A connection before its TLS handshake.
pub(crate) struct Arrival {
    /// The connection's bytes, from the first byte of TLS.
    pub(crate) pipe: Box<dyn Pipe>,
    /// The client's address.
    pub(crate) source: SocketAddr,
}

/// Passes connections to a listener.
#[derive(Clone)]
pub(crate) struct Entrance(mpsc::Sender<Arrival>);

impl Entrance {
    /// Queues the connection. Closes it and returns false if the queue is full or the listener has stopped: waiting
    /// would let one busy listener block the connections for all others.
    pub(crate) fn pass(&self, arrival: Arrival) -> bool {
        self.0.try_send(arrival).is_ok()
    }
}

/// The sources of one listener's connections.
pub(crate) struct Port {
    socket: Option<TcpListener>,
    entrance: Entrance,
    passed: mpsc::Receiver<Arrival>,
    /// The addresses whose PROXY header is believed.
    proxies: Vec<Network>,
    /// Whether those addresses must send the header.
    requires_header: bool,
}

impl From<TcpListener> for Port {
    fn from(socket: TcpListener) -> Port {
        Port {
            socket: Some(socket),
            ..Port::unbound()
        }
    }
}

impl Port {
    /// Creates a port that gets connections only through its entrance.
    pub(crate) fn unbound() -> Port {
        let (entrance, passed) = mpsc::channel(ENTRANCE);
        Port {
            socket: None,
            entrance: Entrance(entrance),
            passed,
            proxies: Vec::new(),
            requires_header: false,
        }
    }

    /// Believes the PROXY header of these addresses.
    pub(crate) fn behind(self, proxies: Vec<Network>) -> Port {
        Port { proxies, ..self }
    }

    /// Refuses the addresses of [`Port::behind`] if they send no header.
    pub(crate) fn requiring_header(self) -> Port {
        Port {
            requires_header: true,
            ..self
        }
    }

    /// Returns the entrance for connections that arrived elsewhere.
    pub(crate) fn entrance(&self) -> Entrance {
        self.entrance.clone()
    }

    async fn next(&mut self) -> io::Result<Next> {
        let accepting = async {
            match &self.socket {
                Some(socket) => socket.accept().await,
                None => std::future::pending().await,
            }
        };
        let (tcp, source) = tokio::select! {
            Some(arrival) = self.passed.recv() => return Ok(Next::Passed(arrival)),
            accepted = accepting => accepted?,
        };
        if let Err(error) = set_options(&tcp) {
            tracing::debug!(%source, %error, "cannot set socket options");
        }
        let (pipe, address) = (Box::new(tcp), source.ip().to_canonical());
        if self.proxies.iter().any(|network| network.contains(address)) {
            return Ok(Next::FromProxy(Arrival { pipe, source }));
        }
        Ok(Next::Direct(Arrival { pipe, source }))
    }
}

/// A new connection, by where it came from.
enum Next {
    Direct(Arrival),
    FromProxy(Arrival),
    Passed(Arrival),
}

/// A connection that is within its listener's limits.
pub(crate) struct Accepted {
    /// The connection and its client.
    pub(crate) arrival: Arrival,
    /// Whether the connection came through the public port or a tunnel.
    pub(crate) is_public: bool,
    /// Counts the connection, in total and for its source.
    pub(crate) permit: ConnectionPermit,
    /// One of the listener's concurrent handshakes.
    pub(crate) slot: OwnedSemaphorePermit,
}

/// Accepts the connections of a [`Port`] within [`Limits`].
pub(crate) struct Acceptor {
    name: &'static str,
    port: Port,
    limiter: Arc<ConnectionLimiter>,
}

/// The state that an accept loop shares with the tasks of its connections.
struct Gate<S> {
    name: &'static str,
    limiter: Arc<ConnectionLimiter>,
    requires_header: bool,
    refused: Throttle,
    serve: S,
}

impl Acceptor {
    /// Creates an acceptor. `name` identifies it in logs.
    pub(crate) fn new(name: &'static str, port: Port, limits: Limits) -> Acceptor {
        let limiter = ConnectionLimiter::new(limits);
        Acceptor { name, port, limiter }
    }

    /// Applies new limits after each configuration reload. Open connections are not affected.
    pub(crate) fn follow(&self, config: &Config, limits: fn(&Config) -> Limits) {
        let limiter = Arc::clone(&self.limiter);
        config.on_reload(move |config| limiter.set(limits(config)));
    }

    /// Runs `serve` in a task of its own for each connection, until this future is dropped.
    pub(crate) async fn run<S, F>(self, serve: S)
    where
        S: Fn(Accepted) -> F + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let Acceptor {
            name,
            mut port,
            limiter,
        } = self;
        let handshakes = Arc::new(Semaphore::new(limiter.limits().handshakes));
        let gate = Arc::new(Gate {
            name,
            limiter,
            requires_header: port.requires_header,
            refused: Throttle::default(),
            serve,
        });
        loop {
            let free = Arc::clone(&handshakes).acquire_owned();
            let slot = match tokio::time::timeout(FULL, free).await {
                Ok(Ok(slot)) => slot,
                Ok(Err(_)) => return,
                Err(_) => {
                    gate.limiter.make_room();
                    continue;
                }
            };
            match port.next().await {
                Ok(Next::Direct(arrival)) => gate.enter(arrival, false, slot),
                Ok(Next::Passed(arrival)) => gate.enter(arrival, true, slot),
                Ok(Next::FromProxy(arrival)) => {
                    tokio::spawn(Arc::clone(&gate).enter_after_header(arrival, slot));
                }
                Err(error) => {
                    if gate.refused.now() {
                        tracing::warn!(listener = name, %error, "cannot accept a connection");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

impl<S, F> Gate<S>
where
    S: Fn(Accepted) -> F,
    F: Future<Output = ()> + Send + 'static,
{
    fn enter(&self, arrival: Arrival, is_public: bool, slot: OwnedSemaphorePermit) {
        let source = arrival.source;
        match self.limiter.take(source.ip()) {
            Ok(permit) => {
                tokio::spawn((self.serve)(Accepted {
                    arrival,
                    is_public,
                    permit,
                    slot,
                }));
            }
            Err(full) if self.refused.now() => {
                tracing::warn!(listener = self.name, %source, full, "connection refused");
            }
            Err(_) => {}
        }
    }

    async fn enter_after_header(self: Arc<Self>, arrival: Arrival, slot: OwnedSemaphorePermit) {
        let source = arrival.source;
        let reading = proxy_protocol::read(arrival, self.requires_header);
        let cause = match tokio::time::timeout(self.limiter.limits().handshake, reading).await {
            Ok(Ok(Some(arrival))) => return self.enter(arrival, false, slot),
            Ok(Ok(None)) => return,
            Ok(Err(cause)) => cause,
            Err(_) => "the source sent no complete PROXY header within timers.handshake",
        };
        if self.refused.now() {
            tracing::warn!(listener = self.name, %source, cause, "connection refused");
        }
    }
}

pub(crate) fn set_options(tcp: &TcpStream) -> io::Result<()> {
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(TCP_KEEPALIVE)
        .with_interval(TCP_KEEPALIVE / 30);
    tcp.set_nodelay(true)?;
    socket2::SockRef::from(tcp).set_tcp_keepalive(&keepalive)
}
