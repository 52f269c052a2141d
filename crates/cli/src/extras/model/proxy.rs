//! `palyra model proxy`: serves the OpenAI API over plain HTTP on loopback, for clients that support only one URL and
//! no private CA.
//!
//! A web page cannot use the proxy, either across origins or through a host name that resolves to loopback.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::response::Response;
use axum::routing::{get, post};
use axum::serve::ListenerExt as _;
use clap::Args;
use futures::stream::{self, StreamExt as _};
use palyra_client::{Class, Client};
use palyra_openai::ApiError;
use palyra_openai::front::{self, Pieces};
use palyra_types::Digest;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::call::Call;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::session::Session;

/// The largest request size that a replica can be configured to accept.
const BODY_MAX: usize = 64 << 20;
/// How often the context is reopened, which renews its certificate and discovers new replicas.
const REOPEN: Duration = Duration::from_secs(60);

/// The options of `palyra model proxy`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The port to listen on at 127.0.0.1. Use 0 to pick a free port
    #[arg(long, default_value_t = 7439)]
    port: u16,
    /// The project for calls that do not specify one
    #[arg(long)]
    project: Option<String>,
    /// The API key that clients must send. Default: none, so every user of this machine can use the proxy
    #[arg(long, env = "PALYRA_PROXY_KEY", hide_env_values = true)]
    key: Option<String>,
}

struct Proxy {
    client: watch::Receiver<Client>,
    options: Options,
}

pub(super) async fn serve(global: &Global, session: Session, options: Options) -> Result {
    session.client.list_providers().await?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, options.port))
        .await
        .map_err(|error| {
            Failure::local(
                Class::Precondition,
                format!("cannot listen on port {}: {error}", options.port),
                "choose another --port",
            )
        })?;
    let url = format!("http://{}/v1", listener.local_addr()?);
    global.out().plain(
        &serde_json::json!({ "url": url }),
        &format!("export OPENAI_BASE_URL={url}\n"),
    )?;
    if options.key.is_none() {
        note(
            "the proxy accepts any API key from any user of this machine; to require a key, set PALYRA_PROXY_KEY",
        );
    }
    let (newest, client) = watch::channel(session.client.clone());
    let router = front::GET
        .iter()
        .fold(Router::new(), |router, path| router.route(path, get(answer)));
    let router = front::POST
        .iter()
        .fold(router, |router, path| router.route(path, post(answer)));
    let router = router
        .fallback(missing)
        .with_state(Arc::new(Proxy { client, options }));
    tokio::spawn(axum::serve(listener.tap_io(|socket| drop(socket.set_nodelay(true))), router).into_future());
    session.close().await;
    loop {
        tokio::time::sleep(REOPEN).await;
        match global.open() {
            Ok(session) => {
                newest.send_replace(session.client.clone());
                session.close().await;
            }
            Err(failure) => note(&format!(
                "cannot reload the context, so the previous one stays in use: {}",
                failure.words()
            )),
        }
    }
}

async fn missing() -> Response {
    let message = format!("the supported paths are /v1/models, {}", front::POST.join(", "));
    front::respond("", Err(ApiError::new(404, "unknown_url", message)))
        .await
        .map(Body::from_stream)
}

async fn answer(State(proxy): State<Arc<Proxy>>, request: Request) -> Response {
    let path = request.uri().path().to_owned();
    front::respond(&path, proxy.call(request).await)
        .await
        .map(Body::from_stream)
}

fn api_error(error: palyra_client::Error) -> ApiError {
    // The request must have been too large, because a replica reports other invalid requests in OpenAI's error format.
    if error.class == Class::Invalid {
        return ApiError::new(
            413,
            "request_too_large",
            format!(
                "{}; `limits.message` in palyrad.toml sets the size",
                error.message
            ),
        );
    }
    ApiError::of_class(error.class.as_str(), &error.code, &error.message, &error.next)
}

impl Proxy {
    fn admit(&self, headers: &HeaderMap) -> std::result::Result<(), ApiError> {
        let header = |name| {
            headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default()
        };
        let host = header("host")
            .split(':')
            .next()
            .unwrap_or_default()
            .to_lowercase();
        let shown = header("authorization").split_once(' ').unwrap_or_default().1;
        // Compare digests, so that the timing reveals nothing about the key.
        let digest = |key: &str| Digest::of(key.trim().as_bytes());
        match self.options.key.as_deref().filter(|key| !key.trim().is_empty()) {
            Some(key) if digest(key) != digest(shown) => Err(ApiError::new(
                401,
                "invalid_api_key",
                "send the value of PALYRA_PROXY_KEY as the API key",
            )),
            None if headers.contains_key("origin")
                || !["127.0.0.1", "localhost"].contains(&host.as_str()) =>
            {
                Err(ApiError::new(
                    403,
                    "forbidden_origin",
                    "web pages and other host names need PALYRA_PROXY_KEY to be set",
                ))
            }
            _ => Ok(()),
        }
    }

    async fn call(&self, request: Request) -> std::result::Result<Pieces, ApiError> {
        let (parts, body) = request.into_parts();
        self.admit(&parts.headers)?;
        let body = to_bytes(body, BODY_MAX)
            .await
            .map_err(|error| ApiError::new(413, "request_too_large", error.to_string()))?;
        let mut call = front::call_of(&parts, body);
        if call.project.is_empty() {
            call.project = self.options.project.clone().unwrap_or_default();
        }
        let client = self.client.borrow().clone();
        let pieces = Call::start(client, call).await.map_err(api_error)?;
        let pieces = stream::try_unfold(pieces, |mut pieces| async move {
            Ok(pieces
                .next()
                .await
                .map_err(api_error)?
                .map(|piece| (piece, pieces)))
        });
        Ok(pieces.boxed())
    }
}
