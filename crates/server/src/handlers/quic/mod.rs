//! The QUIC listener, which serves the node calls of `nodeplane` over UDP.
//!
//! [`endpoint`] and [`driver`] move the datagrams, [`admission`] enforces connection limits, [`connection`] admits one
//! connection, and [`calls`] serves its calls.
//!
//! Certificates are checked as on the gRPC listener. A connection is in `control`'s
//! registry from before its first call until after it closes. An unvalidated address costs at most one bounded
//! handshake, and a slow peer does not delay others.

mod admission;
mod calls;
mod connection;
mod driver;
mod endpoint;
mod refusal;
#[cfg(test)]
mod tests;

use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use palyra_pki::Kek;
use palyra_pki::deferral::Cause;
use palyra_quic::close::Close;
use palyra_quic::{Fault, reset, settings};
use quinn::ServerConfig;
use quinn::crypto::rustls::QuicServerConfig;
use tokio_util::task::TaskTracker;
use zeroize::Zeroizing;

use crate::base::config::Config;
use crate::base::exit::{Code, Failure};
use crate::handlers::nodeplane::NodePlane;
use crate::net::door::Door;
use crate::net::listener::{Stop, Throttle};
use crate::net::tls::Tls;
use crate::telemetry::quic_meter::Meter;
use admission::{Admission, ConnectionLimiter};
use endpoint::{Endpoint, Incoming};

/// The maximum number of queued connection attempts.
const BACKLOG: usize = 1024;
/// The buffer size in bytes for one queued connection attempt (`EARLY`), and for all of them together (`EARLY_ALL`).
const EARLY: u64 = 16 * 1024;
const EARLY_ALL: u64 = 4 * 1024 * 1024;
/// Extra streams allowed beyond the call limit, so that excess calls can receive an error.
const SPARE: u32 = 8;
/// The streams that a new connection may open. Each allowed stream takes memory, so only a busy connection gets more.
const FIRST_STREAMS: u32 = 8;
/// How long shutdown waits for the final datagrams to be sent.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);

/// The limits and timeouts of the QUIC listener.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The maximum number of connections.
    pub(crate) connections: usize,
    /// The maximum number of connections per identity.
    pub(crate) per_identity: usize,
    /// The maximum number of connections from one source address.
    pub(crate) per_source: usize,
    /// The maximum number of concurrent calls per connection.
    pub(crate) streams: u32,
    /// The maximum number of concurrent handshakes.
    pub(crate) handshakes: usize,
    /// The number of concurrent handshakes above which clients must validate their address.
    pub(crate) retry_above: usize,
    /// The timeout for a handshake, and for the first frame of a call.
    pub(crate) handshake: Duration,
    /// The idle timeout of a connection.
    pub(crate) idle: Duration,
    /// The interval between keep-alive packets.
    pub(crate) keepalive: Duration,
    /// The maximum size of a session message or result.
    pub(crate) message: usize,
}

impl Limits {
    fn of(config: &Config) -> Limits {
        let (quic, timers) = (&config.quic, &config.timers);
        Limits {
            connections: quic.connections.len(),
            per_identity: quic.per_identity.len(),
            per_source: quic.per_source.len(),
            streams: u32::try_from(quic.streams.get()).unwrap_or(u32::MAX),
            handshakes: config.limits.handshakes.len(),
            retry_above: quic.retry_above.len(),
            handshake: timers.handshake.get(),
            idle: (timers.keepalive.get() + timers.keepalive_timeout.get()).max(settings::SESSION_IDLE),
            keepalive: timers.keepalive.get(),
            message: config.limits.message.get(),
        }
    }
}

/// The state shared by all QUIC connections.
struct Shared {
    door: Arc<Door>,
    plane: NodePlane,
    limiter: Arc<ConnectionLimiter>,
    limits: Limits,
    meter: Arc<Meter>,
    stop: Stop,
    refused: Throttle,
}

/// Creates the QUIC listener on a bound socket, and returns the future that serves it.
pub(crate) fn serve(
    config: &Config,
    tls: &Arc<Tls>,
    kek: &Kek,
    socket: UdpSocket,
    door: &Arc<Door>,
    meter: &Arc<Meter>,
    stop: &Stop,
) -> Result<impl Future<Output = anyhow::Result<()>> + use<>, Failure> {
    let limits = Limits::of(config);
    let endpoint = endpoint(&tls.quic, socket, &limits, &secret(config, kek)).map_err(|error| {
        Failure::new(
            Code::Internal,
            format!("cannot start the QUIC listener: {error:#}"),
        )
    })?;
    let shared = Arc::new(Shared {
        door: Arc::clone(door),
        plane: NodePlane::new(door.control.clone()),
        limiter: ConnectionLimiter::new(limits),
        limits,
        meter: Arc::clone(meter),
        stop: stop.clone(),
        refused: Throttle::default(),
    });
    let limiter = Arc::clone(&shared.limiter);
    config.on_reload(move |config| limiter.set_limits(Limits::of(config)));
    Ok(async move {
        run(endpoint, shared).await;
        Ok(())
    })
}

/// Derives the secret for stateless resets. It is specific to this replica and stable across restarts.
fn secret(config: &Config, kek: &Kek) -> Zeroizing<String> {
    Zeroizing::new(format!("{} {}", config.replica.id, *kek.to_text()))
}

fn endpoint(
    tls: &Arc<rustls::ServerConfig>,
    socket: UdpSocket,
    limits: &Limits,
    secret: &str,
) -> anyhow::Result<Arc<Endpoint>> {
    let crypto = QuicServerConfig::try_from(Arc::clone(tls))?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config
        .transport_config(settings::transport(FIRST_STREAMS, limits.idle, limits.keepalive))
        // Let a node keep its connection when its address changes, since nodes are identified by their keys.
        .migration(true)
        .max_incoming(BACKLOG)
        .incoming_buffer_size(EARLY)
        .incoming_buffer_size_total(EARLY_ALL);
    Ok(Endpoint::new(reset::endpoint(secret.as_bytes()), config, socket)?)
}

/// Accepts connections until shutdown, then waits for their calls to finish.
async fn run(endpoint: Arc<Endpoint>, shared: Arc<Shared>) {
    let tasks = TaskTracker::new();
    let stopping = async {
        shared.stop.gently.cancelled().await;
        endpoint.stop_accepting();
        tasks.close();
        shared.stop.now.run_until_cancelled(tasks.wait()).await;
        let closed = endpoint.close(Close::Draining.code(), b"the replica is shutting down");
        // Bound the wait, because dead peers never acknowledge the close.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, closed).await;
    };
    tokio::select! {
        biased;
        () = stopping => {}
        () = endpoint.receive(|incoming| handle_incoming(&shared, &tasks, incoming)) => {}
    }
}

fn handle_incoming(shared: &Arc<Shared>, tasks: &TaskTracker, incoming: Incoming) {
    let source = incoming.source;
    let mut admission = shared.limiter.admit(source.ip(), incoming.is_validated);
    if let Admission::Full(fault) = admission {
        if shared.refused.now() {
            tracing::warn!(listener = "quic", %source, %fault, "connection refused");
        }
        admission = if incoming.is_agent {
            Admission::Full(fault)
        } else {
            shared
                .limiter
                .turn_away(source.ip(), incoming.is_validated, fault)
        };
    }
    let busy = matches!(admission, Admission::Busy).then_some(Cause::Busy);
    // Other clients get a handshake if there is a slot, so that `node.health` tells them of the replica's state.
    if (incoming.is_agent || busy.is_some())
        && let Some(deferral) = shared.door.control.defer_node(busy)
    {
        Meter::count(&shared.meter.refused);
        return incoming.refuse(&deferral.to_string());
    }
    match admission {
        Admission::Enter(handshake) => {
            tasks.spawn(connection::serve(Arc::clone(shared), incoming, handshake));
        }
        Admission::Prove | Admission::Busy => {
            Meter::count(&shared.meter.retries);
            incoming.retry();
        }
        Admission::Full(fault) => {
            Meter::count(&shared.meter.refused);
            incoming.refuse(&words(&fault));
        }
    }
}

/// Formats a fault as a QUIC close reason: `E1065: cause; next step`.
fn words(fault: &Fault) -> String {
    format!("{}: {fault}; {}", fault.code(), fault.next())
}
