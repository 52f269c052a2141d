//! Converts between HTTP and the `CallModel` RPC, for a replica's listener and for the loopback proxy.

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use http::request::Parts;
use http::{HeaderName, Response, StatusCode};
use palyra_proto::model::v1::{CallModelRequest, CallModelResponse};
use serde_json::Value;

use crate::{ApiError, EVENT_STREAM, JSON, Route, StreamEnd};

/// The paths that accept GET requests.
pub const GET: [&str; 2] = ["/v1/models", "/v1/models/{*name}"];
/// The paths that call a model.
pub const POST: [&str; 3] = ["/v1/chat/completions", "/v1/responses", "/v1/embeddings"];

/// The server-sent event comment that keeps an idle stream open.
pub const KEEP_ALIVE: &str = ": keep-alive\n\n";
/// Hop-by-hop headers, which apply to a single connection and are not forwarded.
const HOP_HEADERS: [&str; 9] = [
    "host",
    "connection",
    "keep-alive",
    "upgrade",
    "te",
    "trailer",
    "transfer-encoding",
    "expect",
    "accept-encoding",
];

/// Whether a header with this lower-case name may be sent to a provider. Credential headers may not: a provider's
/// credentials come from the vault, and a client's are meant for Palyra.
#[must_use]
pub fn is_forwardable(name: &str) -> bool {
    let is_credential = name.split(['-', '_']).any(|word| {
        [
            "authorization",
            "auth",
            "key",
            "apikey",
            "token",
            "secret",
            "cookie",
            "password",
        ]
        .contains(&word)
    });
    let is_reserved =
        HOP_HEADERS.contains(&name) || name.starts_with("content-") || name.starts_with("proxy-");
    name.parse::<HeaderName>().is_ok() && !is_credential && !is_reserved
}

/// The stream of chunks that make up a response.
pub type Pieces = BoxStream<'static, Result<CallModelResponse, ApiError>>;

/// Converts an HTTP request to a `CallModel` request.
#[must_use]
pub fn call_of(parts: &Parts, body: Bytes) -> CallModelRequest {
    let header = |name| {
        let value = parts
            .headers
            .get(name)
            .map(|value| String::from_utf8_lossy(value.as_bytes()));
        value.unwrap_or_default().trim().to_owned()
    };
    let all_values = |name: &HeaderName| {
        let values = parts
            .headers
            .get_all(name)
            .iter()
            .filter_map(|value| value.to_str().ok());
        (name.to_string(), values.collect::<Vec<_>>().join(","))
    };
    // Decode the path, because clients percent-encode any slash in a model's name.
    let path = parts.uri.path().trim_start_matches("/v1/").replace('+', "%2B");
    CallModelRequest {
        path: form_urlencoded::parse(path.as_bytes())
            .map(|(path, _)| path)
            .collect(),
        body,
        project: header("openai-project"),
        idempotency_key: header("idempotency-key"),
        headers: parts
            .headers
            .keys()
            .filter(|name| is_forwardable(name.as_str()))
            .map(all_values)
            .collect(),
        is_retry: header("x-stainless-retry-count")
            .parse()
            .is_ok_and(|count: u32| count > 0),
    }
}

/// Builds a complete JSON response.
#[must_use]
pub fn json(status: u16, body: &Value) -> CallModelResponse {
    CallModelResponse {
        status: status.into(),
        headers: [("content-type".to_owned(), JSON.to_owned())].into(),
        body: body.to_string().into(),
    }
}

/// Builds the HTTP response for `path`. An error after the first chunk ends the stream or aborts the body.
pub async fn respond(
    path: &str,
    called: Result<Pieces, ApiError>,
) -> Response<BoxStream<'static, Result<Bytes, String>>> {
    let (first, rest) = called
        .unwrap_or_else(|error| stream::iter([Err(error)]).boxed())
        .fuse()
        .into_future()
        .await;
    let first = first.unwrap_or_else(|| Err(ApiError::new(503, "no_answer", "the replica gave no answer")));
    let first = first.unwrap_or_else(CallModelResponse::from);
    let streams = first
        .headers
        .get("content-type")
        .is_some_and(|kind| kind == EVENT_STREAM);
    let mut end = StreamEnd::new(Route::of(path.trim_start_matches("/v1/")).filter(|_| streams));
    end.observe(&first.body);
    let rest = rest.map(move |piece| match piece {
        Ok(piece) => {
            end.observe(&piece.body);
            Ok(piece.body)
        }
        Err(error) if streams => Ok(end.fail(&error).into()),
        Err(error) => Err(error.message),
    });
    let mut response = Response::new(stream::iter([Ok(first.body)]).chain(rest).boxed());
    *response.status_mut() = StatusCode::from_u16(first.status as u16).unwrap_or(StatusCode::BAD_GATEWAY);
    let fixed = [("cache-control", "no-store"), ("x-accel-buffering", "no")];
    for (name, value) in first
        .headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .chain(fixed)
    {
        if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), value.parse()) {
            response.headers_mut().insert(name, value);
        }
    }
    response
}
