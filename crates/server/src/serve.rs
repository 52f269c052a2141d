//! Runs the gRPC server on a [`Listener`], with HTTP/2 limits, keep-alive pings and graceful shutdown.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Server;
use tower::util::{MapRequestLayer, MapResponseLayer};

use crate::listener::Listener;
use crate::{inbound_limit, status};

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
    let serving = Server::builder()
        .max_concurrent_streams(http2.streams)
        .initial_stream_window_size(http2.window)
        .initial_connection_window_size(http2.window.saturating_mul(2))
        .http2_keepalive_interval(Some(http2.keepalive))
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
        .add_routes(routes)
        .serve_with_incoming_shutdown(incoming, stop.cancelled_owned());
    // Run both in one task, so that a panic in either reaches the task's supervisor.
    let (served, ()) = tokio::join!(serving, accepting);
    served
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
