//! Binds a replica's [`Sockets`], and derives the listeners' connection limits from the configuration.

use std::net::UdpSocket;

use tokio::net::TcpListener;

use crate::base::config::{Config, resolve};
use crate::base::exit::{Code, Failure};
use crate::base::open_files::{self, ENROL_SHARE};
use crate::net::listener::{Limits, Port};

/// The connections that may wait to be accepted. If the queue is full, an operator's SYN is dropped and resent only
/// after a second. Linux caps it at `net.core.somaxconn`.
const BACKLOG: i32 = 4_096;

/// The bound sockets of a replica.
pub(crate) struct Sockets {
    /// The socket for nodes and operators.
    pub(crate) node: Port,
    /// The socket for enrolment.
    pub(crate) enrol: Port,
    /// The socket for other replicas.
    pub(crate) peers: TcpListener,
    /// The socket for metrics and health checks.
    pub(crate) metrics: TcpListener,
    /// The QUIC socket for nodes, unless QUIC is off.
    pub(crate) quic: Option<UdpSocket>,
    /// The socket for the HTTP API, unless the API is off.
    pub(crate) http: Option<Port>,
    /// The public port, if it is on.
    pub(crate) public: Option<Port>,
}

impl Sockets {
    /// Binds all sockets. The error names the address that could not be bound.
    pub(crate) async fn bind(config: &Config) -> Result<Sockets, Failure> {
        let addresses = config.listen_addresses();
        let proxied = |socket| Port::from(socket).behind(config.proxies());
        Ok(Sockets {
            node: proxied(bind("node", &addresses.node).await?),
            enrol: proxied(bind("enrol", &addresses.enrol).await?),
            peers: bind("peers", &addresses.peers).await?,
            metrics: bind("metrics", &addresses.metrics).await?,
            quic: bind_udp("quic", &addresses.quic)?,
            http: match addresses.http.as_str() {
                "" => None,
                address => match bind("http", address).await {
                    Ok(socket) => Some(proxied(socket)),
                    // The HTTP port was not set explicitly, and an older installation may use it for something else.
                    // Start anyway.
                    Err(failure) if config.listen.http.is_none() => {
                        tracing::warn!("the HTTP API is disabled: {failure}");
                        None
                    }
                    Err(failure) => return Err(failure),
                },
            },
            public: match addresses.public.as_str() {
                "" => None,
                address => Some(proxied(bind("public", address).await?).requiring_header()),
            },
        })
    }
}

async fn bind(name: &str, address: &str) -> Result<TcpListener, Failure> {
    let bound = match resolve(address) {
        Ok(resolved) => TcpListener::bind(resolved).await,
        Err(error) => Err(error),
    };
    let socket = bound.map_err(|error| unbound(name, address, 't', &error))?;
    if let Err(error) = socket2::SockRef::from(&socket).listen(BACKLOG) {
        tracing::debug!(listener = name, %error, "cannot lengthen the queue of new connections");
    }
    Ok(socket)
}

fn bind_udp(name: &str, address: &str) -> Result<Option<UdpSocket>, Failure> {
    if address.is_empty() {
        return Ok(None);
    }
    let bound = resolve(address).and_then(UdpSocket::bind);
    bound
        .map(Some)
        .map_err(|error| unbound(name, address, 'u', &error))
}

/// Builds the error for a failed bind. `protocol` is the flag for `ss`: `t` for TCP or `u` for UDP.
fn unbound(name: &str, address: &str, protocol: char, error: &std::io::Error) -> Failure {
    let port = address.rsplit_once(':').map_or(address, |(_, port)| port);
    let mut code = Code::Address;
    let next = match error.kind() {
        std::io::ErrorKind::AddrInUse => {
            format!(
                "`ss -l{protocol}np 'sport = :{port}'` shows which process uses the port; stop it, or set listen.{name}"
            )
        }
        std::io::ErrorKind::AddrNotAvailable => {
            format!("wait until this machine has the address, or set listen.{name} to one of its addresses")
        }
        std::io::ErrorKind::PermissionDenied => {
            code = Code::AddressDenied;
            format!(
                "set listen.{name} to a port that this user may bind, or give palyrad the capability \
                 CAP_NET_BIND_SERVICE, as the unit palyrad@.service does"
            )
        }
        _ => format!("is the network up? see listen.{name} and listen.host in the configuration"),
    };
    let what = format!("cannot listen on {address} (listen.{name})");
    Failure::new(code, format!("{what}: {error}; {next}"))
}

pub(crate) fn limits(config: &Config) -> Limits {
    Limits {
        connections: open_files::connections(&config.limits),
        per_source: config.limits.connections_per_source.len(),
        handshakes: config.limits.handshakes.len(),
        handshake: config.timers.handshake.get(),
    }
}

pub(crate) fn enrol_limits(config: &Config) -> Limits {
    let all = limits(config);
    Limits {
        connections: (all.connections / ENROL_SHARE).max(64),
        per_source: (all.per_source / ENROL_SHARE).max(4),
        ..all
    }
}
