//! A blob's bytes over plain HTTP, for `curl` and browsers: `GET` with one `Range`, and `PUT`.
//!
//! The permissions and limits are those of a transfer on a stream connection. A blob is always served as an attachment
//! of an opaque type, so that a browser never runs it under the console's origin.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Router};
use bytes::Bytes;
use futures::TryStreamExt as _;
use http::request::Parts;
use http::{StatusCode, header};
use palyra_control::{Error, Transfer, TransferRequest};
use palyra_proto::blob::v1::Holder;
use palyra_proto::stream::v1::{GetBlob, PutBlob};
use serde_json::{Value as Json, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::StreamReader;

use super::json::BadRequest;
use super::openapi::{file, responses};
use super::problem::Problem;
use super::{Api, text_of};
use crate::services::blobs::{Download, IDLE, Store, Upload, interrupted, unless_ended};

pub(super) const PATH: &str = "/v1/blobs/{digest}/content";
const MEDIA_TYPE: &str = "application/octet-stream";

pub(super) fn routes() -> Router<Arc<Api>> {
    Router::new().route(PATH, get(download).put(upload))
}

/// Returns the two operations for the OpenAPI document.
pub(super) fn operations() -> Json {
    let parameter = |name: &str, place: &str, text: &str| {
        let schema = json!({ "type": "string" });
        json!({ "name": name, "in": place, "required": place == "path", "description": text, "schema": schema })
    };
    let digest = parameter(
        "digest",
        "path",
        "The SHA-256 of the bytes, as 64 hexadecimal characters",
    );
    let mut served = responses(
        "200",
        json!({ "description": "The blob", "content": file(MEDIA_TYPE) }),
    );
    served["206"] = json!({ "description": "The requested range", "content": file(MEDIA_TYPE) });
    served["416"] = json!({ "description": "The range begins after the end of the blob" });
    let properties = json!({ "digest": { "type": "string" }, "size": { "type": "integer" } });
    let stored = json!({ "application/json": { "schema": { "type": "object", "properties": properties } } });
    json!({
        "get": {
            "operationId": "Blob_GetContent",
            "tags": ["Blob"],
            "description": "Downloads a blob's bytes.",
            "parameters": [
                digest,
                parameter("holder.kind", "query", "`upload` (default), `bundle`, `job`, `rollout` or `run`"),
                parameter("holder.id", "query", "The holder's id, or NAME@VERSION for a bundle"),
                parameter("Range", "header", "One range of bytes, such as `bytes=1024-`"),
            ],
            "responses": served,
        },
        "put": {
            "operationId": "Blob_PutContent",
            "tags": ["Blob"],
            "description": "Uploads a whole blob. The request needs `Content-Length`. The response comes when a \
                majority of the replicas has stored the bytes.",
            "parameters": [digest],
            "requestBody": { "required": true, "content": file(MEDIA_TYPE) },
            "responses": responses("200", json!({ "description": "Stored", "content": stored })),
        },
    })
}

impl Api {
    /// Authenticates the request, and authorises the transfer that `request` builds from the query's holder.
    async fn transfer(
        &self,
        parts: &Parts,
        request: impl FnOnce(Option<Holder>) -> Result<TransferRequest, Problem>,
    ) -> Result<Transfer, Problem> {
        let principal = self.principal(parts).await?;
        let mut holder = Holder::default();
        for (name, value) in form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes()) {
            match &*name {
                "holder.kind" => holder.kind = value.into_owned(),
                "holder.id" => holder.id = value.into_owned(),
                _ => {
                    let cause = "this path has only the parameters holder.kind and holder.id";
                    return Err(self.refuse(&BadRequest::new("", cause)));
                }
            }
        }
        let (request, source) = (request(Some(holder))?, principal.peer.source.to_string());
        let admitted = self.control.admit_transfer(principal.identity, &source, &request);
        admitted.await.map_err(|error| self.fail(&error))
    }
}

/// Returns the digest in the path. Invalid UTF-8 becomes an empty digest, which gets the API's usual error.
fn text_in(digest: Result<Path<String>, PathRejection>) -> String {
    digest.map(|Path(digest)| digest).unwrap_or_default()
}

async fn download(
    State(api): State<Arc<Api>>,
    Extension(store): Extension<Arc<Store>>,
    digest: Result<Path<String>, PathRejection>,
    parts: Parts,
) -> Result<Response, Problem> {
    let (digest, offset) = (text_in(digest), 0);
    let request = |holder| {
        Ok(TransferRequest::Get(GetBlob {
            digest,
            holder,
            offset,
        }))
    };
    let transfer = api.transfer(&parts, request).await?;
    let (size, name) = (transfer.size, hex::encode(transfer.digest));
    let tag = format!("\"{name}\"");
    let is_same = text_of(&parts.headers, "if-range").is_none_or(|known| known == tag);
    let asked = text_of(&parts.headers, "range").filter(|_| is_same);
    let asked = asked.and_then(|text| range_of(text, size));
    let partial = match &asked {
        Some(range) if range.is_empty() => {
            let wrong = BadRequest::new("Range", format!("the blob has only {size} bytes"));
            let problem = api.refuse(&wrong).with_status(StatusCode::RANGE_NOT_SATISFIABLE);
            return Ok(([(header::CONTENT_RANGE, format!("bytes */{size}"))], problem).into_response());
        }
        Some(range) => Some([(
            header::CONTENT_RANGE,
            format!("bytes {}-{}/{size}", range.start, range.end - 1),
        )]),
        None => None,
    };
    let range = asked.unwrap_or(0..size);
    let headers = [
        (header::CONTENT_TYPE, MEDIA_TYPE.to_owned()),
        (
            header::CONTENT_DISPOSITION,
            format!("attachment; filename=\"{name}\""),
        ),
        (header::CONTENT_LENGTH, (range.end - range.start).to_string()),
        (header::ACCEPT_RANGES, "bytes".to_owned()),
        (header::CACHE_CONTROL, "no-store".to_owned()),
        (header::ETAG, tag),
    ];
    let opened = unless_ended(&transfer, Download::open(&store, &transfer, range)).await;
    let download = opened.map_err(|error| api.fail(&error))?;
    // The body is polled only while the client reads. A task notices a revocation and an idle client in any case.
    let (sender, chunks) = mpsc::channel(1);
    tokio::spawn(async move {
        let sent = unless_ended(&transfer, pass_on(&store, download, &sender)).await;
        drop(transfer);
        if let Err(error) = sent {
            drop(
                sender
                    .send_timeout(Err(io::Error::other(error.to_string())), IDLE)
                    .await,
            );
        }
    });
    let status = if partial.is_some() {
        StatusCode::PARTIAL_CONTENT
    } else {
        StatusCode::OK
    };
    Ok((
        status,
        partial,
        headers,
        Body::from_stream(ReceiverStream::new(chunks)),
    )
        .into_response())
}

async fn pass_on(
    store: &Store,
    mut download: Download,
    to: &mpsc::Sender<io::Result<Bytes>>,
) -> Result<(), Error> {
    while let Some(bytes) = download.next().await? {
        let length = bytes.len();
        to.send_timeout(Ok(bytes), IDLE).await.map_err(interrupted)?;
        store.count_sent(length);
    }
    Ok(())
}

async fn upload(
    State(api): State<Arc<Api>>,
    Extension(store): Extension<Arc<Store>>,
    digest: Result<Path<String>, PathRejection>,
    request: Request,
) -> Result<Response, Problem> {
    let ((parts, body), digest) = (request.into_parts(), text_in(digest));
    let size = text_of(&parts.headers, "content-length").and_then(|text| text.parse().ok());
    let request = |holder| match size.filter(|_| !parts.headers.contains_key(header::CONTENT_RANGE)) {
        Some(size) => Ok(TransferRequest::Put(PutBlob { digest, holder, size })),
        None => {
            let cause = "an upload needs Content-Length and the whole file, as `curl -T FILE` sends them";
            Err(api.refuse(&BadRequest::new("", cause)))
        }
    };
    let transfer = api.transfer(&parts, request).await?;
    let storing = async {
        let mut upload = Upload::begin(&store, &transfer, false).await?;
        let mut body = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
        upload.receive(&mut body).await?;
        upload.commit(&transfer).await
    };
    let stored = unless_ended(&transfer, storing).await;
    stored.map_err(|error| api.fail(&error))?;
    Ok(axum::Json(json!({ "digest": hex::encode(transfer.digest), "size": transfer.size })).into_response())
}

/// Parses a `Range` header for a blob of `size` bytes. The result is empty if the range is not satisfiable, and `None`
/// if the header is to be ignored, as RFC 9110 allows for several ranges and for a malformed one.
fn range_of(text: &str, size: u64) -> Option<Range<u64>> {
    let (unit, range) = text.split_once('=')?;
    let (first, last) = range
        .split_once('-')
        .filter(|_| unit.eq_ignore_ascii_case("bytes"))?;
    let number = |text: &str| {
        let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        is_number.then(|| text.parse().unwrap_or(u64::MAX))
    };
    match (first.trim(), last.trim()) {
        ("", length) => Some(size.saturating_sub(number(length)?)..size),
        (first, "") => Some(number(first)?.min(size)..size),
        (first, last) => {
            let (first, last) = (number(first)?, number(last)?);
            (first <= last).then(|| first.min(size)..last.saturating_add(1).min(size))
        }
    }
}
