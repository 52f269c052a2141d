//! The WebSocket through which a client behind an HTTP proxy reaches the node and enrolment listeners.
//!
//! The request needs no token: the tunnel carries a TLS connection, which those listeners authenticate as any other.
//! After the upgrade the connection counts against their limits, and no longer against the HTTP listener's.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use axum::Extension;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto::upgrade::downcast;

use super::json::BadRequest;
use super::{Api, text_of};
use crate::net::listener::{Arrival, Connection, Entrance, Peer, replay};
use crate::net::public::carried_by;

/// The path of the upgrade request.
pub(super) const PATH: &str = palyra_quic::tunnel::PATH;
/// The WebSocket subprotocol.
const PROTOCOL: &str = palyra_quic::tunnel::PROTOCOL;
/// The constant from which RFC 6455 derives `Sec-WebSocket-Accept`.
const GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

pub(super) async fn upgrade(
    State(api): State<Arc<Api>>,
    Extension(tunnels): Extension<Entrance>,
    Extension(peer): Extension<Arc<Peer>>,
    request: Request,
) -> Response {
    let (mut parts, _) = request.into_parts();
    // Otherwise any web page could use its visitor's browser to reach enrolment in a private network.
    if parts.headers.contains_key(header::ORIGIN) {
        let wrong = BadRequest::new("", "a web page may not open a tunnel; send no Origin header");
        return api
            .refuse(&wrong)
            .with_status(StatusCode::FORBIDDEN)
            .into_response();
    }
    let Some((upgraded, accept)) = parts.extensions.remove::<OnUpgrade>().zip(accept(&parts.headers)) else {
        let cause = format!(
            "this path needs a WebSocket handshake over HTTP/1.1 with the subprotocol {PROTOCOL}; a proxy must pass \
             the headers Upgrade and Connection"
        );
        let version = [(header::SEC_WEBSOCKET_VERSION, "13")];
        return (version, api.refuse(&BadRequest::new("", cause))).into_response();
    };
    tokio::spawn(async move {
        if let Ok(Ok(taken)) = upgraded.await.map(downcast::<TokioIo<Connection>>) {
            let connection = replay(taken.read_buf.to_vec(), taken.io.into_inner().into_pipe());
            let (pipe, source) = (carried_by(connection), peer.source);
            tunnels.pass(Arrival { pipe, source });
        }
    });
    let headers = [
        (header::CONNECTION, "Upgrade"),
        (header::UPGRADE, "websocket"),
        (header::SEC_WEBSOCKET_ACCEPT, accept.as_str()),
        (header::SEC_WEBSOCKET_PROTOCOL, PROTOCOL),
    ];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// Returns the value of `Sec-WebSocket-Accept`, if the headers are a handshake for the tunnel's subprotocol.
fn accept(headers: &HeaderMap) -> Option<String> {
    let lists = |name: &str, wanted: &str| {
        let lines = headers.get_all(name).iter().filter_map(|line| line.to_str().ok());
        let mut items = lines.flat_map(|line| line.split(','));
        items.any(|item| item.trim().eq_ignore_ascii_case(wanted))
    };
    let is_asked = lists("upgrade", "websocket")
        && lists("sec-websocket-version", "13")
        && lists("sec-websocket-protocol", PROTOCOL);
    let key = text_of(headers, "sec-websocket-key").filter(|_| is_asked)?;
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, format!("{key}{GUID}").as_bytes());
    Some(STANDARD.encode(hash))
}
