//! Lets a client of the Chrome DevTools Protocol (CDP) reach a browser session through this replica.
//!
//! Only a bearer token authenticates, and a request from a web page is refused. The token never reaches the browser.
//! The client gets the WebSocket's bytes and a version document that this replica writes, but no other response of the
//! browser, because that would be served under the console's origin.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::request::Parts;
use http::{HeaderMap, HeaderName, StatusCode, header};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use palyra_control::{BrowserRefusal, Error};
use palyra_state::Id;
use tokio::io::{AsyncWriteExt as _, copy, split};

use super::auth::{self, Principal};
use super::problem::Problem;
use super::{Api, text_of};
use crate::handlers::devtools::DevTools;

/// How long a client has to take the end of its connection.
const GOODBYE: Duration = Duration::from_secs(1);
/// The number of characters of the browser's version that are passed on.
const VERSION_MAX: usize = 128;

pub(super) fn routes() -> Router<Arc<Api>> {
    Router::new()
        .route("/v1/browsers/{id}/cdp", get(connect))
        .route("/v1/browsers/{id}/cdp/json/version", get(version))
        .route("/v1/browsers/{id}/cdp/json/version/", get(version))
}

/// Authenticates a request, and resolves the running session that it names.
async fn admit(api: &Api, parts: &Parts, session: &str) -> Result<(Principal, Id), Error> {
    if parts.headers.contains_key(header::ORIGIN) {
        return Err(BrowserRefusal::FromWebPage.into());
    }
    let principal = api.authenticate(parts, auth::bearer(parts)?).await?;
    api.control
        .admit_operator(&principal.identity, palyra_state::rights::permissions::READ)?;
    Ok((principal, api.control.running_browser(session).await?))
}

/// Opens a stream as the caller. The control plane cuts it when the token, the lease or the permission ends.
async fn open(api: &Api, caller: &Principal, id: Id) -> Result<DevTools, Error> {
    DevTools::open(
        &api.control,
        &caller.identity,
        &caller.peer.source.to_string(),
        id,
    )
    .await
}

/// Responds as Chromium's `/json/version` does, with the URL under which the client has reached this replica.
async fn version(
    State(api): State<Arc<Api>>,
    Path(id): Path<String>,
    parts: Parts,
) -> Result<Response, Problem> {
    let fail = |error| api.fail(&error);
    let (caller, id) = admit(&api, &parts, &id).await.map_err(fail)?;
    let mut browser = open(&api, &caller, id).await.map_err(fail)?;
    let version = browser.version().await.map_err(fail)?;
    let authority = parts.uri.authority().map(http::uri::Authority::as_str);
    let host = authority.or(text_of(&parts.headers, "host")).unwrap_or_default();
    let short = |text: &str| String::from_iter(text.chars().take(VERSION_MAX));
    let document = serde_json::json!({
        "Browser": short(&version.browser),
        "Protocol-Version": short(&version.protocol),
        "webSocketDebuggerUrl": format!("wss://{host}{}/v1/browsers/{id}/cdp", api.path_prefix),
    });
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    Ok((headers, document.to_string()).into_response())
}

/// Passes a WebSocket handshake on to the browser, and then copies bytes in both directions.
async fn connect(
    State(api): State<Arc<Api>>,
    Path(id): Path<String>,
    mut parts: Parts,
) -> Result<Response, Problem> {
    let fail = |error| api.fail(&error);
    let (caller, id) = admit(&api, &parts, &id).await.map_err(fail)?;
    let is_handshake = text_of(&parts.headers, "upgrade")
        .is_some_and(|to| to.eq_ignore_ascii_case("websocket"))
        && text_of(&parts.headers, "sec-websocket-version") == Some("13")
        && parts.headers.contains_key(header::SEC_WEBSOCKET_KEY);
    let Some(client) = parts.extensions.remove::<OnUpgrade>().filter(|_| is_handshake) else {
        let next = "connect with a CDP client such as Playwright; a reverse proxy must pass WebSockets";
        let wrong = Error::invalid("request", "it is not a WebSocket handshake over HTTP/1.1", next);
        return Err(fail(wrong));
    };
    let handshake = only(
        &parts.headers,
        [header::SEC_WEBSOCKET_KEY, header::SEC_WEBSOCKET_EXTENSIONS],
    );
    let browser = open(&api, &caller, id).await.map_err(fail)?;
    let (accepted, browser) = browser.connect(handshake).await.map_err(fail)?;
    tokio::spawn(relay(client, browser));
    let accepted = only(
        &accepted,
        [header::SEC_WEBSOCKET_ACCEPT, header::SEC_WEBSOCKET_EXTENSIONS],
    );
    let upgrade = [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "websocket")];
    Ok((StatusCode::SWITCHING_PROTOCOLS, upgrade, accepted).into_response())
}

fn only(headers: &HeaderMap, names: [HeaderName; 2]) -> HeaderMap {
    let kept = headers.iter().filter(|(name, _)| names.contains(name));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Copies bytes until either side closes, since a WebSocket has no half-closed state. The client's connection keeps the
/// listener's permit, and is still cancelled when the replica stops.
async fn relay(client: OnUpgrade, browser: TokioIo<Upgraded>) {
    let Ok(client) = client.await else { return };
    let (mut from_client, mut to_client) = split(TokioIo::new(client));
    let (mut from_browser, mut to_browser) = split(browser);
    tokio::select! {
        _ = copy(&mut from_client, &mut to_browser) => {}
        _ = copy(&mut from_browser, &mut to_client) => {}
    }
    let goodbye = async { tokio::join!(to_client.shutdown(), to_browser.shutdown()) };
    let _ = tokio::time::timeout(GOODBYE, goodbye).await;
}
