//! The public port and the WebSocket tunnel, which serve several listeners at one address.
//!
//! [`Router`] reads a connection's ClientHello and passes the unchanged bytes to the listener that its ALPN names. That
//! listener does the TLS handshake, and applies its own limits and revocation. The router has no entrance to the
//! listener for replicas, and the enrolment listener refuses a replica's join on a connection that came this way.

mod forward;
mod hello;
mod websocket;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use palyra_control::Control;

use crate::base::config::Config;
use crate::net::listener::{
    Accepted, Acceptor, Arrival, Entrance, Port, Stop, Throttle, proxy_protocol, replay,
};
use crate::net::sockets::{Sockets, limits};
use hello::Target;

pub(crate) use websocket::carried_by;

/// How connections reach a router, as the metric's label `via`.
const VIA: [&str; 2] = ["port", "websocket"];
/// Where a router passes connections, as the metric's label `target`.
const TARGETS: [&str; 5] = ["node", "enrol", "http", "other_replica", "none"];
const NODE: usize = 0;
const ENROL: usize = 1;
const HTTP: usize = 2;
const OTHER_REPLICA: usize = 3;
const NONE: usize = 4;

static COUNTS: [[AtomicU64; TARGETS.len()]; VIA.len()] =
    [const { [const { AtomicU64::new(0) }; TARGETS.len()] }; VIA.len()];

/// Returns the number of connections so far, with their labels `via` and `target`.
pub(crate) fn counts() -> impl Iterator<Item = (&'static str, &'static str, u64)> {
    VIA.into_iter().zip(&COUNTS).flat_map(|(via, counts)| {
        let each = TARGETS.into_iter().zip(counts);
        each.map(move |(target, count)| (via, target, count.load(Ordering::Relaxed)))
    })
}

/// Passes the connections of the public port, or the tunnels, to the listeners.
struct Router {
    name: &'static str,
    counts: &'static [AtomicU64; TARGETS.len()],
    node: Entrance,
    enrol: Entrance,
    /// `None` if the HTTP listener is off, and for tunnels, which must not nest.
    http: Option<Entrance>,
    control: Control,
    /// The time limit for the ClientHello.
    limit: Duration,
    stop: Stop,
    refused: Throttle,
}

/// Returns the entrance for tunnels, and the future that serves them and the public port, which it takes from
/// `sockets`.
pub(crate) fn serve(
    config: &Config,
    sockets: &mut Sockets,
    control: &Control,
    stop: &Stop,
) -> (Entrance, impl Future<Output = anyhow::Result<()>> + use<>) {
    let run = |name, port, counts, http| {
        let acceptor = Acceptor::new(name, port, limits(config));
        acceptor.follow(config, limits);
        let router = Arc::new(Router {
            name,
            counts,
            node: sockets.node.entrance(),
            enrol: sockets.enrol.entrance(),
            http,
            control: control.clone(),
            limit: limits(config).handshake,
            stop: stop.clone(),
            refused: Throttle::default(),
        });
        acceptor.run(move |accepted| Arc::clone(&router).route(accepted))
    };
    let (tunnels, http) = (Port::unbound(), sockets.http.as_ref().map(Port::entrance));
    let entrance = tunnels.entrance();
    let mut routers = vec![run("tunnel", tunnels, &COUNTS[1], None)];
    routers.extend(
        sockets
            .public
            .take()
            .map(|port| run("public", port, &COUNTS[0], http)),
    );
    let stop = stop.gently.clone();
    let routing = async move {
        stop.run_until_cancelled(futures::future::join_all(routers)).await;
        Ok(())
    };
    (entrance, routing)
}

impl Router {
    async fn route(self: Arc<Self>, accepted: Accepted) {
        let (Arrival { mut pipe, source }, mut permit) = (accepted.arrival, accepted.permit);
        let reading = permit.gives_way.run_until_cancelled(hello::read(&mut pipe));
        let Ok(Some(Some((target, bytes)))) = tokio::time::timeout(self.limit, reading).await else {
            tracing::debug!(listener = self.name, %source, "the client sent no complete ClientHello");
            return self.count(NONE);
        };
        permit.finish_handshake();
        drop(accepted.slot);
        let refuse = |cause: &str| {
            self.count(NONE);
            if self.refused.now() {
                tracing::warn!(listener = self.name, %source, cause, "connection refused");
            }
        };
        if proxy_protocol::is_header(&bytes) {
            return refuse("the source sent a PROXY header, but is not in listen.proxy_protocol_from");
        }
        let pipe = replay(bytes, pipe);
        let (label, entrance) = match target {
            Target::Replica(id) if id != self.control.replica_id() => {
                return match forward::connect(&self.control, id, self.limit).await {
                    Ok(replica) => {
                        self.count(OTHER_REPLICA);
                        let copying = forward::copy(pipe, replica);
                        self.stop.now.run_until_cancelled(copying).await;
                    }
                    Err(error) => refuse(&format!("cannot forward a stream to replica {id}: {error}")),
                };
            }
            Target::Node | Target::Replica(_) => (NODE, Some(&self.node)),
            Target::Enrol => (ENROL, Some(&self.enrol)),
            Target::Http => (HTTP, self.http.as_ref()),
        };
        match entrance.map(|entrance| entrance.pass(Arrival { pipe, source })) {
            Some(true) => self.count(label),
            Some(false) => refuse("too many connections are waiting for limits.handshakes"),
            None => refuse("the client offered no ALPN marker, and HTTP is not served here"),
        }
    }

    fn count(&self, target: usize) {
        self.counts[target].fetch_add(1, Ordering::Relaxed);
    }
}
