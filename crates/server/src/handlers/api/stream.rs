//! Byte streams for operators who have a token and no certificate: an HTTP/1.1 upgrade to the stream protocol.
//!
//! Only a bearer token is accepted, never a cookie, so a web page cannot open a stream with its visitor's session.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use http::{StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use super::json::BadRequest;
use super::{Api, auth, text_of};

/// The path of the upgrade request.
pub(super) const PATH: &str = "/v1/stream";
/// The value of the `Upgrade` header.
const PROTOCOL: &str = "palyra-stream/1";

pub(super) async fn upgrade(State(api): State<Arc<Api>>, request: Request) -> Response {
    let (mut parts, _) = request.into_parts();
    let is_asked = text_of(&parts.headers, "upgrade").is_some_and(|it| it.eq_ignore_ascii_case(PROTOCOL));
    let Some(upgraded) = parts.extensions.remove::<OnUpgrade>().filter(|_| is_asked) else {
        let cause = format!("this path needs HTTP/1.1 and the header `Upgrade: {PROTOCOL}`");
        return api.refuse(&BadRequest::new("", cause)).into_response();
    };
    let principal = match async { api.authenticate(&parts, auth::bearer(&parts)?).await }.await {
        Ok(principal) => principal,
        Err(error) => {
            let status = api.fail(&error).into_response().status();
            let kind = [(header::CONTENT_TYPE, "application/x-palyra-welcome")];
            return (status, kind, api.control.stream_refusal(&error)).into_response();
        }
    };
    let control = api.control.clone();
    tokio::spawn(async move {
        if let Ok(connection) = upgraded.await {
            let (source, pipe) = (principal.peer.source.to_string(), TokioIo::new(connection));
            control
                .serve_stream(principal.identity, source, Box::new(pipe))
                .await;
        }
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, PROTOCOL)];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}
