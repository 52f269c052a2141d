//! `POST /mcp`: the Streamable HTTP transport of the Model Context Protocol, without sessions or event streams.
//!
//! It accepts a bearer token and no cookie. It publishes no OAuth metadata, because Palyra is no authorization server.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use palyra_control::Origin;
use tokio::time::Instant;

use super::json::BadRequest;
use super::problem::Problem;
use super::{Api, auth, browser};
use crate::handlers::mcp::{self, Exchange};

pub(super) const PATH: &str = "/mcp";

pub(super) async fn answer(State(api): State<Arc<Api>>, request: Request) -> Result<Response, Problem> {
    let ((parts, body), fail) = (request.into_parts(), |error| api.fail(&error));
    // The listener's own origin is not trusted either: after DNS rebinding, a foreign page has that origin.
    let is_trusted = |origin: &[u8]| {
        api.trusted_origins
            .iter()
            .any(|it| origin.eq_ignore_ascii_case(it.as_bytes()))
    };
    if !parts
        .headers
        .get_all(header::ORIGIN)
        .iter()
        .all(|origin| is_trusted(origin.as_bytes()))
    {
        return Err(Problem::foreign_origin(api.control.replica_id()));
    }
    let secret = auth::bearer(&parts).map_err(fail)?;
    let principal = api.authenticate(&parts, secret).await.map_err(fail)?;
    let mut capabilities = Vec::new();
    for (name, value) in form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes()) {
        if name != "capability" {
            return Err(api.refuse(&BadRequest::new(
                "",
                "the only query parameter is capability=NODE:CAPABILITY",
            )));
        }
        capabilities.push(value.into_owned());
    }
    let upload = api.control.enter_upload(&principal.identity).map_err(fail)?;
    let body = api.body(body, api.largest).await?;
    drop(upload);
    let exchange = Exchange {
        control: api.control.clone(),
        origin: Origin {
            peer: principal.identity,
            connection: 0,
        },
        request_id: mcp::fresh_id(),
        capabilities,
        console: browser::host(&parts).map(|host| format!("https://{host}{}/console", api.path_prefix)),
        until: Instant::now() + mcp::WAIT_MAX,
    };
    let reply = exchange
        .respond(&body, Some(&parts.headers))
        .await
        .map_err(fail)?;
    // The token may have been revoked while a tool waited.
    api.control.identify(secret).map_err(fail)?;
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    Ok(match reply {
        Some(reply) => (reply.status, headers, reply.text()).into_response(),
        None => StatusCode::ACCEPTED.into_response(),
    })
}
