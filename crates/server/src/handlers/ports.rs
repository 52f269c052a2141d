//! Sets up a replica's three gRPC listeners: nodes and operators, enrolment, and peers.
//!
//! A node or operator connection is registered with `control` before any call is served. If its certificate is
//! rejected, each call returns the reason and the connection is closed soon. A removed replica gets a "removed" error
//! for every request.

use std::collections::BTreeSet;
use std::future::Future;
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

use crate::base::config::Config;
use crate::base::exit::Failure;
use crate::handlers::grpc::Gateway;
use crate::net::door::Door;
use crate::net::inbound_limit;
use crate::net::listener::{Admit, Closed, Listener, Peer, Port, SocketGuard, Stop};
use crate::net::serve::{self, Http2};
use crate::net::sockets::{enrol_limits, limits};
use crate::net::tls::Tls;
use crate::services::blobs::Store;
use crate::telemetry::health::{self, Disk};

/// The HTTP/2 stream window for nodes and operators, in bytes.
const WINDOW: u32 = 1 << 20;
/// The HTTP/2 stream window between replicas, in bytes.
const PEER_WINDOW: u32 = 8 << 20;
/// The maximum number of streams on an enrolment connection, which is unauthenticated.
const ENROL_STREAMS: u32 = 8;
/// The maximum lifetime of an enrolment connection.
const ENROL_STAY: Duration = Duration::from_secs(600);
/// How long a removed replica may stay connected. Keeping the connection open limits how often it reconnects.
const REMOVED_STAY: Duration = Duration::from_secs(600);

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

/// Creates the listener for nodes and operators, and returns the future that serves it.
pub(crate) fn serve_node(
    config: &Config,
    tls: &Arc<Tls>,
    socket: Port,
    door: &Arc<Door>,
    disk: &Arc<Disk>,
    stop: &Stop,
) -> Result<impl Future<Output = anyhow::Result<()>> + use<>, Failure> {
    let control = &door.control;
    let gateway = Gateway::new(control.clone());
    let (routes, reporter) = gateway.node_routes(config.limits.message.get())?;
    let reporting = stop.gently.clone().run_until_cancelled_owned(health::report(
        reporter,
        control.clone(),
        Arc::clone(disk),
        Arc::clone(tls),
    ));
    let server = Arc::clone(&tls.node);
    let handshake = Arc::new(move || (Arc::clone(&server), None));
    let admit = admit_caller(control.clone());
    let listener = Listener::new(
        "node",
        socket,
        Door::outer_limits(config),
        handshake,
        admit,
        stop.clone(),
    )
    .behind(Arc::clone(door));
    listener.follow(config, Door::outer_limits);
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
                // Set the guard only for admitted connections, so that rejected ones cannot start long-lived calls.
                let _ = peer.guard.set(guard.id());
                guard
            }
            Err(unwelcome) => {
                let Unwelcome { error, stays } = *unwelcome;
                let who = &identity.id;
                tracing::info!(%who, source = %peer.source, %error, "connection will be refused");
                // Keep the connection so that its calls can return the reason, but allow only one large message.
                peer.large.forget_permits(inbound_limit::LARGE - 1);
                stays.ok_or_else(|| error.to_string())?
            }
        };
        let closed: Closed = Box::pin(async move {
            guard.closed().await;
            Box::new(guard) as SocketGuard
        });
        Ok(closed)
    })
}

/// Admits any client and closes its connection after [`ENROL_STAY`].
///
/// Otherwise an idle client could hold a connection permit forever. A machine that is waiting for approval reconnects.
fn admit_anonymous() -> Admit {
    Arc::new(|_: &Arc<Peer>| {
        Ok(Box::pin(async {
            tokio::time::sleep(ENROL_STAY).await;
            Box::new(()) as SocketGuard
        }) as Closed)
    })
}

/// Creates the enrolment listener, and returns the future that serves it.
pub(crate) fn serve_enrol(
    config: &Config,
    tls: &Arc<Tls>,
    socket: Port,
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
    let listener = Listener::new(
        "enrol",
        socket,
        limits,
        handshake,
        admit_anonymous(),
        stop.clone(),
    );
    listener.follow(config, enrol_limits);
    let http2 = http2(config, ENROL_STREAMS, u32::from(u16::MAX));
    let (id, stop) = (config.replica.id, stop.gently.clone());
    async move { Ok(serve::serve(listener, routes, http2, id, stop).await?) }
}

fn admit_replica(replica: Replica) -> Admit {
    // Log each removed replica once: older releases ignore the removal and reconnect forever.
    let named = Mutex::new(BTreeSet::new());
    Arc::new(move |peer: &Arc<Peer>| {
        let identity = peer.identity.as_ref().ok_or("no certificate")?;
        let id: u64 = identity
            .id
            .id()
            .parse()
            .map_err(|_| "the certificate has no replica id")?;
        // Admit unknown replicas, which may be new members. Raft checks the cluster, sender and recipient itself.
        match cluster::replica(&replica.view(), id).map(|record| record.status()) {
            Some(ReplicaStatus::Removed) if !replica.has_vote(id) => {
                if named.lock().unwrap_or_else(PoisonError::into_inner).insert(id) {
                    tracing::info!(replica = id, source = %peer.source, "a removed replica is still running");
                }
                Ok(Box::pin(async {
                    tokio::time::sleep(REMOVED_STAY).await;
                    Box::new(()) as SocketGuard
                }))
            }
            _ => {
                // Mark the connection as admitted. The `name_replica` interceptor rejects requests without this mark.
                let _ = peer.guard.set(peer.id);
                Ok(Box::pin(std::future::pending()))
            }
        }
    })
}

/// Creates the listener for other replicas, and returns the future that serves it.
pub(crate) fn serve_peers(
    config: &Config,
    tls: &Arc<Tls>,
    socket: TcpListener,
    replica: &Replica,
    control: &Control,
    blobs: &Arc<Store>,
    stop: &Stop,
) -> impl Future<Output = anyhow::Result<()>> + use<> {
    let service = InterceptedService::new(peer_server(replica.peer_service()), name_replica);
    let server = Arc::clone(&tls.peers);
    let handshake = Arc::new(move || (Arc::clone(&server), None));
    let admit = admit_replica(replica.clone());
    let blobs = Arc::clone(blobs);
    let replica = replica.clone();
    let control = control.clone();
    let listener = Listener::new("peers", socket, limits(config), handshake, admit, stop.clone())
        .with_streams(Arc::new(move |connection| {
            if let Some(peer) = connection.successor() {
                crate::services::predecessor::greeted_by(peer, &replica, &control);
                return Box::pin(async {});
            }
            Box::pin(Arc::clone(&blobs).serve_peer(connection))
        }));
    listener.follow(config, limits);
    let http2 = http2(config, streams(config), PEER_WINDOW);
    let (id, stop) = (config.replica.id, stop.gently.clone());
    async move { Ok(serve::serve(listener, Routes::new(service), http2, id, stop).await?) }
}

/// Tags a request with the replica id from its connection's certificate. Rejects removed replicas.
fn name_replica(mut request: Request<()>) -> Result<Request<()>, Status> {
    let peer = request.extensions().get::<Arc<Peer>>();
    let identity = peer.and_then(|peer| peer.identity.as_ref());
    let id = identity.and_then(|identity| identity.id.id().parse().ok());
    let id = id.ok_or_else(|| Status::unauthenticated("only replicas of this cluster may use this port"))?;
    if peer.is_some_and(|peer| peer.guard.get().is_none()) {
        return Err(removed(id));
    }
    request.extensions_mut().insert(PeerReplica(id));
    Ok(request)
}

/// Creates the client transport to other replicas. Each peer must present the expected replica's certificate.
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
    async fn enrolment_connection_is_closed_after_ten_minutes() {
        let stranger = Arc::new(Peer {
            identity: None,
            source: "192.0.2.1:1".parse().unwrap(),
            is_public: false,
            id: 1,
            guard: OnceLock::new(),
            end_point: Some([7; 32]),
            cancel: CancellationToken::new(),
            large: Arc::new(Semaphore::new(1)),
        });
        let came = Instant::now();
        let closed = admit_anonymous()(&stranger).unwrap();
        tokio::time::timeout(Duration::from_secs(3600), closed)
            .await
            .expect("it keeps its place");
        assert_eq!(came.elapsed().as_secs(), 600);
    }
}
