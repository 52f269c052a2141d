//! Runs the gRPC server on a [`Listener`], with HTTP/2 limits, keep-alive pings and graceful shutdown.

use std::time::Duration;

use futures::StreamExt;
use palyra_pki::Role;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tower::util::{MapRequestLayer, MapResponseLayer};

use crate::base::status;
use crate::net::inbound_limit;
use crate::net::listener::{Incoming, Listener};

/// Largest HTTP/2 frame, in bytes.
const FRAME: u32 = 256 * 1024;
/// Largest list of headers of a request, in bytes.
pub(crate) const HEADERS: u32 = 16 * 1024;
/// The maximum number of HTTP/2 streams that a peer may reset before they are accepted. More close the connection.
const RESETS: usize = 64;

/// The HTTP/2 settings of one listener.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Http2 {
    /// The maximum number of concurrent streams per connection.
    pub(crate) streams: u32,
    /// The flow control window of a stream, in bytes.
    pub(crate) window: u32,
    /// The interval between keep-alive pings on an idle connection.
    pub(crate) keepalive: Duration,
    /// A connection is closed if a ping is not acknowledged within this time.
    pub(crate) keepalive_timeout: Duration,
    /// Whether to limit the number of concurrent large messages per connection.
    pub(crate) gated: bool,
}

/// Serves gRPC until `stop` is cancelled, then waits for connections to close. Converts tonic's own errors to Palyra
/// errors, with `served_by` as the responding replica.
pub(crate) async fn serve(
    listener: Listener,
    routes: Routes,
    http2: Http2,
    served_by: u64,
    stop: CancellationToken,
) -> Result<(), tonic::transport::Error> {
    let (incoming, accepting) = listener.start();
    let (nodes, others, sorting) = by_role(incoming);
    let serving = |incoming, pings: bool| {
        Server::builder()
            .max_concurrent_streams(http2.streams)
            .initial_stream_window_size(http2.window)
            .initial_connection_window_size(http2.window.saturating_mul(2))
            .http2_keepalive_interval(pings.then_some(http2.keepalive))
            .http2_keepalive_timeout(Some(http2.keepalive_timeout))
            .http2_max_header_list_size(HEADERS)
            .http2_max_pending_accept_reset_streams(Some(RESETS))
            .max_frame_size(FRAME)
            .layer(MapRequestLayer::new(move |request| match http2.gated {
                true => inbound_limit::hold(request, served_by),
                false => request,
            }))
            .layer(MapResponseLayer::new(move |response| {
                explained(response, served_by)
            }))
            .add_routes(routes.clone())
            .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned())
    };
    // Nodes get no pings: their heartbeats show that they are alive, a metered node would pay for each ping, and a
    // missed one would close a connection that must outlast a loss of signal.
    let (nodes, others) = (serving(nodes, false), serving(others, true));
    // Run all in one task, so that a panic in any reaches the task's supervisor.
    let (nodes, others, (), ()) = tokio::join!(nodes, others, sorting, accepting);
    nodes.and(others)
}

/// Splits connections into those of nodes and all others. The future passes them on.
fn by_role(mut incoming: Incoming) -> (Incoming, Incoming, impl Future<Output = ()> + Send) {
    let ((to_nodes, nodes), (to_others, others)) = (mpsc::channel(1), mpsc::channel(1));
    let sorting = async move {
        while let Some(connection) = incoming.next().await {
            let peer = connection.as_ref().ok().map(Connected::connect_info);
            let role = peer.and_then(|peer| Some(peer.identity.as_ref()?.id.role()));
            let server = if role == Some(Role::Node) {
                &to_nodes
            } else {
                &to_others
            };
            // The send fails only if the server has stopped, in which case the connection is dropped.
            drop(server.send(connection).await);
        }
    };
    (Incoming::new(nodes), Incoming::new(others), sorting)
}

pub(crate) fn explained(response: http::Response<Body>, served_by: u64) -> http::Response<Body> {
    let refused = Status::from_header_map(response.headers())
        .as_ref()
        .and_then(status::framing);
    match refused {
        Some(error) => status::status(&error, served_by).into_http(),
        None => response,
    }
}
