//! The HTTP API, which offers the operator calls as JSON to scripts, browsers and other clients without gRPC.
//!
//! [`Api`] authenticates each request before parsing it, converts it to a protobuf message, and passes it to this
//! process's gRPC services. A call therefore has the same permissions, limits, errors and effects over both protocols.

mod answer;
mod auth;
mod blobs;
mod browser;
mod calls;
mod cdp;
mod certificate;
mod console;
mod guesses;
mod install;
mod json;
mod login;
mod mcp;
mod models;
mod oidc;
mod openapi;
mod pipeline;
mod problem;
mod released;
mod request;
mod rpc;
mod serve;
mod stream;
mod tunnel;
mod unread;

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, get, on, post};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use palyra_control::{Control, Error};
use prost_reflect::DescriptorPool;
use tonic::service::Routes;

use crate::handlers::grpc::Gateway;
use calls::Call;
use guesses::Guesses;
use json::{BadRequest, BytesFormats};
use problem::Problem;

pub(crate) use serve::{check, listen};

/// The state shared by all HTTP handlers.
struct Api {
    control: Control,
    routes: Routes,
    /// The calls by their gRPC path.
    calls: HashMap<String, Arc<Call>>,
    forms: BytesFormats,
    guesses: Guesses,
    issuers: oidc::Issuers,
    console: console::Console,
    /// The path prefix under which a reverse proxy exposes this listener. May be empty.
    path_prefix: String,
    /// Origins besides the listener's own whose pages may write with a session cookie.
    trusted_origins: Vec<String>,
    /// The maximum request body size in bytes.
    largest: usize,
}

/// Builds the API's router. `largest` is the maximum request size in bytes.
fn router(
    control: Control,
    largest: usize,
    trusted_origins: Vec<String>,
    path_prefix: &str,
    provider: Option<oidc::Provider>,
) -> anyhow::Result<Router> {
    let pool = DescriptorPool::decode(palyra_proto::SCHEMA)?;
    let calls = calls::all(&pool)?;
    let forms = BytesFormats::of(&pool);
    // The document is built at its first request, because that would take a third of the time of each start.
    let described = calls.clone();
    let document = Arc::new(LazyLock::new(move || {
        answer::Fixed::new(openapi::document(&described, &BytesFormats::of(&pool)).to_string())
    }));
    let (routes, _) = Gateway::new(control.clone()).node_routes(largest)?;
    let mut router = console::routes()
        .merge(models::routes())
        .merge(blobs::routes())
        .merge(cdp::routes())
        .merge(install::routes())
        .route(
            "/openapi.json",
            get(async move |asked: HeaderMap| document.answer(&asked)),
        )
        .route_service(login::POLL, login::service(control.clone()))
        .route(pipeline::PATH, post(pipeline::over_json))
        .route(pipeline::RPC, post(pipeline::over_grpc))
        .route(mcp::PATH, post(mcp::answer))
        .route(stream::PATH, get(stream::upgrade))
        .route(tunnel::PATH, get(tunnel::upgrade))
        .route(browser::SIGN_IN, post(browser::sign_in))
        .route(browser::SIGN_OUT, post(browser::sign_out));
    let mut by_rpc = HashMap::new();
    for call in calls.into_iter().map(Arc::new) {
        by_rpc.insert(call.rpc.to_string(), Arc::clone(&call));
        let (path, filter) = (call.path.clone(), MethodFilter::try_from(call.method.clone())?);
        let handler = move |State(api): State<Arc<Api>>, request: Request| async move {
            crate::telemetry::observe::continuing(request, |request| api.answer(&call, request)).await
        };
        router = router.route(&path, on(filter, handler));
    }
    let api = Api {
        control,
        routes: routes.prepare(),
        calls: by_rpc,
        forms,
        guesses: Guesses::default(),
        issuers: oidc::Issuers::default(),
        console: console::Console::new(path_prefix, provider),
        path_prefix: path_prefix.to_owned(),
        trusted_origins,
        largest,
    };
    let router = router
        .method_not_allowed_fallback(wrong_method)
        .fallback(grpc_or_missing)
        .layer(axum::middleware::map_response(never_sniffed))
        .with_state(Arc::new(api));
    // Serve paths with and without the prefix, because a reverse proxy may keep or strip it.
    Ok(match path_prefix {
        "" => router,
        prefix => Router::new()
            .nest_service(prefix, router.clone())
            .fallback_service(router),
    })
}

/// Disables MIME sniffing, so that a signed-in browser never treats users' files or text as a web page.
async fn never_sniffed(mut response: Response) -> Response {
    response.headers_mut().insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    response
}

async fn wrong_method(State(api): State<Arc<Api>>) -> Problem {
    let wrong = BadRequest::new("", "this path does not support this HTTP method");
    api.refuse(&wrong).with_status(StatusCode::METHOD_NOT_ALLOWED)
}

/// Handles a request that matches no route. Serves gRPC requests (from `palyra` with a token), and returns 404
/// otherwise.
async fn grpc_or_missing(State(api): State<Arc<Api>>, request: Request) -> Response {
    if text_of(request.headers(), "content-type").is_some_and(|kind| kind.starts_with("application/grpc")) {
        return api.pass_on(request).await;
    }
    let path: String = request.uri().path().chars().take(200).collect();
    let wrong = BadRequest::new("", format!("there is no path {path:?}"));
    api.refuse(&wrong)
        .with_status(StatusCode::NOT_FOUND)
        .into_response()
}

impl Api {
    fn refuse(&self, wrong: &BadRequest) -> Problem {
        Problem::wrong(wrong, self.control.replica_id())
    }

    fn fail(&self, error: &Error) -> Problem {
        Problem::new(error, self.control.replica_id())
    }

    async fn answer(self: &Arc<Self>, call: &Arc<Call>, request: Request) -> Result<Response, Problem> {
        let (mut parts, body) = request.into_parts();
        let principal = self.principal(&parts).await?;
        let upload = self
            .control
            .enter_upload(&principal.identity)
            .map_err(|error| self.fail(&error))?;
        let body = self.body(body, self.largest).await?;
        drop(upload);
        let message = self.message(call, &mut parts, body).await;
        let message = message.map_err(|wrong| self.refuse(&wrong))?;
        if call.streams {
            self.stream(call, principal, &message, &parts.headers).await
        } else {
            self.once(call, &principal, &message, &parts).await
        }
    }
}

/// Returns a header's value, unless it is empty or not ASCII.
fn text_of<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    Some(headers.get(name)?.to_str().ok()?.trim()).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests;
