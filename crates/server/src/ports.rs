//! The three TLS listeners of a replica: who gets in where, and what is served there.
//!
//! Invariants: a connection of a node or operator is entered in `control`'s registry before anything is
//! served on it; one whose certificate the registry refuses stays entered, is told why on each call and closed soon; a
//! replica that was removed from the cluster is no peer, and hears so whatever it asks.

use std::collections::BTreeSet;
use std::future::Future;
use std::net::UdpSocket;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use palyra_control::{Control, Unwelcome};
use palyra_replica::transport::{AddressBook, GrpcTransport, PeerReplica, TlsFor, peer_server, removed};
use palyra_replica::{PeerTransport, Replica};
use palyra_state::cluster::{self, ReplicaStatus};
use tokio::net::TcpListener;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

use crate::config::{Config, resolve};
use crate::exit::{Code, Failure};
use crate::grpc::Gateway;
use crate::health::Disk;
use crate::listener::{Admit, Closed, Held, Limits, Listener, Peer, Stop};
use crate::serve::{self, Http2};
use crate::tls::Tls;
use crate::{gate, health};

/// Bytes that may be under way on one stream of a node or operator.
const WINDOW: u32 = 1 << 20;
/// Bytes that may be under way on one stream between replicas.
const PEER_WINDOW: u32 = 8 << 20;
/// Strangers have few streams.
const ENROL_STREAMS: u32 = 8;
/// Of the connections that there may be, in all and from one source, strangers get one in so many.
pub(crate) const ENROL_SHARE: usize = 16;
/// How long a stranger may stay connected.
const ENROL_STAY: Duration = Duration::from_secs(600);
/// How long a replica that was removed may stay connected: one that does not listen knocks less often.
const REMOVED_STAY: Duration = Duration::from_secs(600);

/// The sockets of a replica, bound.
pub(crate) struct Sockets {
    /// Nodes and operators.
    pub(crate) node: TcpListener,
    /// Enrolment.
    pub(crate) enrol: TcpListener,
    /// Other replicas.
    pub(crate) peers: TcpListener,
    /// Metrics and health.
    pub(crate) metrics: TcpListener,
    /// Nodes over QUIC, if they are served.
    pub(crate) quic: Option<UdpSocket>,
    /// The HTTP API, if it is served.
    pub(crate) http: Option<TcpListener>,
}

impl Sockets {
    /// Binds all of them, or says which can't be had.
    pub(crate) async fn bind(config: &Config) -> Result<Sockets, Failure> {
        let addresses = config.listen_addresses();
        Ok(Sockets {
            node: bind("node", &addresses.node).await?,
            enrol: bind("enrol", &addresses.enrol).await?,
            peers: bind("peers", &addresses.peers).await?,
            metrics: bind("metrics", &addresses.metrics).await?,
            quic: bind_udp("quic", &addresses.quic)?,
            http: match addresses.http.as_str() {
                "" => None,
                address => match bind("http", address).await {
                    Ok(socket) => Some(socket),
                    // Nobody has asked for it: a replica that was set up before it had the API must not stay down.
                    Err(failure) if config.listen.http.is_none() => {
                        tracing::warn!("there is no HTTP API: {failure}");
                        None
                    }
                    Err(failure) => return Err(failure),
                },
            },
        })
    }
}

async fn bind(name: &str, address: &str) -> Result<TcpListener, Failure> {
    let bound = match resolve(address) {
        Ok(resolved) => TcpListener::bind(resolved).await,
        Err(error) => Err(error),
    };
    bound.map_err(|error| unbound(name, address, 't', &error))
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

/// Why a port can't be had; `protocol` is what `ss` calls it, `t` or `u`.
fn unbound(name: &str, address: &str, protocol: char, error: &std::io::Error) -> Failure {
    let port = address.rsplit_once(':').map_or(address, |(_, port)| port);
    let mut code = Code::Address;
    let next = match error.kind() {
        std::io::ErrorKind::AddrInUse => {
            format!("`ss -l{protocol}np 'sport = :{port}'` shows who has it; stop that, or set listen.{name}")
        }
        std::io::ErrorKind::AddrNotAvailable => {
            format!("wait until this machine has the address, or set listen.{name} to one that it has")
        }
        std::io::ErrorKind::PermissionDenied => {
            code = Code::AddressDenied;
            format!("set listen.{name} to a port that this user may have")
        }
        _ => format!("is the network up? see listen.{name} and listen.host in the configuration"),
    };
    let what = format!("{address} (listen.{name}) can't be listened on");
    Failure::new(code, format!("{what}: {error}; {next}"))
}

pub(crate) fn limits(config: &Config) -> Limits {
    Limits {
        connections: config.limits.connections.len(),
        per_source: config.limits.connections_per_source.len(),
        handshakes: config.limits.handshakes.len(),
        handshake: config.timers.handshake.get(),
    }
}

fn enrol_limits(config: &Config) -> Limits {
    let all = limits(config);
    Limits {
        connections: (all.connections / ENROL_SHARE).max(64),
        per_source: (all.per_source / ENROL_SHARE).max(4),
        ..all
    }
}

fn http2(config: &Config, streams: u32, window: u32) -> Http2 {
    Http2 {
        streams,
        window,
        keepalive: config.timers.keepalive.get(),
        keepalive_timeout: config.timers.keepalive_timeout.get(),
        gated: false,
    }
}

fn streams(config: &Config) -> u32 {
    u32::try_from(config.limits.streams_per_connection.get()).unwrap_or(u32::MAX)
}

/// The listener for nodes and operators.
pub(crate) fn serve_node(
    config: &Config,
    tls: &Arc<Tls>,
    socket: TcpListener,
    control: &Control,
    disk: &Arc<Disk>,
    stop: &Stop,
) -> Result<impl Future<Output = anyhow::Result<()>> + use<>, Failure> {
    let gateway = Gateway::new(control.clone());
    let (routes, reporter) = gateway.node_routes(config.limits.message.get())?;
    let reporting = stop.gently.clone().run_until_cancelled_owned(health::report(
        reporter,
        control.clone(),
        Arc::clone(disk),
    ));
    let server = Arc::clone(&tls.node);
    let handshake = Arc::new(move || (Arc::clone(&server), None));
    let admit = admit_caller(control.clone());
    let listener = Listener::new("node", socket, limits(config), handshake, admit, stop.clone())
        .readmitting(control.clone());
    listener.follow(config, limits);
    let http2 = Http2 {
        gated: true,
        ..http2(config, streams(config), WINDOW)
    };
    let (id, stop) = (config.replica.id, stop.gently.clone());
    Ok(async move {
        let (served, _) = tokio::join!(serve::serve(listener, routes, http2, id, stop), reporting);
        Ok(served?)
    })
}

fn admit_caller(control: Control) -> Admit {
    Arc::new(move |peer: &Arc<Peer>| {
        let identity = peer.identity.as_ref().ok_or("no certificate")?;
        let guard = match control.accept(identity, &peer.source.to_string()) {
            Ok(guard) => {
                // Set once: a connection is admitted once. One that is refused carries nothing that lasts.
                let _ = peer.guard.set(guard.id());
                guard
            }
            Err(unwelcome) => {
                let Unwelcome { error, stays } = *unwelcome;
                let who = &identity.id;
                tracing::info!(%who, source = %peer.source, %error, "connection will be refused");
                // It may ask, and hear why; little is kept of what it sends.
                peer.large.forget_permits(gate::LARGE - 1);
                stays.ok_or_else(|| error.to_string())?
            }
        };
        let closed: Closed = Box::pin(async move {
            guard.closed().await;
            Box::new(guard) as Held
        });
        Ok(closed)
    })
}

/// Lets anybody in, for [`ENROL_STAY`].
///
/// Who says nothing would have its place for ever. A machine that waits for its approval comes again.
fn admit_stranger() -> Admit {
    Arc::new(|_: &Arc<Peer>| {
        Ok(Box::pin(async {
            tokio::time::sleep(ENROL_STAY).await;
            Box::new(()) as Held
        }) as Closed)
    })
}

/// The enrolment listener.
pub(crate) fn serve_enrol(
    config: &Config,
    tls: &Arc<Tls>,
    socket: TcpListener,
    control: &Control,
    stop: &Stop,
) -> impl Future<Output = anyhow::Result<()>> + use<> {
    let routes = Gateway::new(control.clone()).enrol_routes();
    let server = Arc::clone(tls);
    let handshake = Arc::new(move || {
        let enrol = server.enrol();
        (enrol.config, Some(enrol.end_point))
    });
    let limits = enrol_limits(config);
    let listener = Listener::new("enrol", socket, limits, handshake, admit_stranger(), stop.clone());
    listener.follow(config, enrol_limits);
    let http2 = http2(config, ENROL_STREAMS, u32::from(u16::MAX));
    let (id, stop) = (config.replica.id, stop.gently.clone());
    async move { Ok(serve::serve(listener, routes, http2, id, stop).await?) }
}

fn admit_replica(replica: Replica) -> Admit {
    // Named once each: an old release does not listen, and knocks for ever.
    let named = Mutex::new(BTreeSet::new());
    Arc::new(move |peer: &Arc<Peer>| {
        let identity = peer.identity.as_ref().ok_or("no certificate")?;
        let id: u64 = identity
            .id
            .id()
            .parse()
            .map_err(|_| "the certificate names no replica")?;
        // What this replica has not heard of yet may be new: Raft itself asks for cluster, sender and
        // addressee.
        match cluster::replica(&replica.view(), id).map(|record| record.status()) {
            Some(ReplicaStatus::Removed) if !replica.has_vote(id) => {
                if named.lock().unwrap_or_else(PoisonError::into_inner).insert(id) {
                    tracing::info!(replica = id, source = %peer.source, "a replica that was removed still runs");
                }
                Ok(Box::pin(async {
                    tokio::time::sleep(REMOVED_STAY).await;
                    Box::new(()) as Held
                }))
            }
            _ => {
                // Set once: a connection is admitted once. `name_replica` lets nobody speak without.
                let _ = peer.guard.set(peer.id);
                Ok(Box::pin(std::future::pending()))
            }
        }
    })
}

/// The listener for other replicas.
pub(crate) fn serve_peers(
    config: &Config,
    tls: &Arc<Tls>,
    socket: TcpListener,
    replica: &Replica,
    stop: &Stop,
) -> impl Future<Output = anyhow::Result<()>> + use<> {
    let service = InterceptedService::new(peer_server(replica.peer_service()), name_replica);
    let server = Arc::clone(&tls.peers);
    let handshake = Arc::new(move || (Arc::clone(&server), None));
    let admit = admit_replica(replica.clone());
    let listener = Listener::new("peers", socket, limits(config), handshake, admit, stop.clone());
    listener.follow(config, limits);
    let http2 = http2(config, streams(config), PEER_WINDOW);
    let (id, stop) = (config.replica.id, stop.gently.clone());
    async move { Ok(serve::serve(listener, Routes::new(service), http2, id, stop).await?) }
}

/// Says which replica a request comes from, by the certificate of its connection.
fn name_replica(mut request: Request<()>) -> Result<Request<()>, Status> {
    let peer = request.extensions().get::<Arc<Peer>>();
    let identity = peer.and_then(|peer| peer.identity.as_ref());
    let id = identity.and_then(|identity| identity.id.id().parse().ok());
    let id = id.ok_or_else(|| Status::unauthenticated("only replicas of the cluster speak on this port"))?;
    if peer.is_some_and(|peer| peer.guard.get().is_none()) {
        return Err(removed(id));
    }
    request.extensions_mut().insert(PeerReplica(id));
    Ok(request)
}

/// The connections to other replicas: each must show the certificate of exactly that replica.
pub(crate) fn transport(tls: &Arc<Tls>, book: &Arc<AddressBook>) -> Arc<dyn PeerTransport> {
    let tls = Arc::clone(tls);
    let tls_for: TlsFor = Arc::new(move |id| tls.client_of(id).map_err(|error| format!("{error:#}")));
    GrpcTransport::new(Arc::clone(book), tls_for)
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use tokio::sync::Semaphore;
    use tokio::time::Instant;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stranger_is_sent_away_after_ten_minutes() {
        let stranger = Arc::new(Peer {
            identity: None,
            source: "192.0.2.1:1".parse().unwrap(),
            id: 1,
            guard: OnceLock::new(),
            end_point: Some([7; 32]),
            cancel: CancellationToken::new(),
            large: Arc::new(Semaphore::new(1)),
        });
        let came = Instant::now();
        let closed = admit_stranger()(&stranger).unwrap();
        tokio::time::timeout(Duration::from_secs(3600), closed)
            .await
            .expect("it keeps its place");
        assert_eq!(came.elapsed().as_secs(), 600);
    }
}
