//! A strict in-process mock of an S3 store with one bucket.
//!
//! Like a bucket with object lock, it requires a signed and correct `Content-MD5` on every PUT. Tests use [`State`] to
//! add requirements or inject failures.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use bytes::Bytes;
use http::request::Parts;
use http::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

/// The bucket's name. With the endpoint `0.0.1`, its virtual host name is 127.0.0.1, so tests need no DNS.
pub(crate) const BUCKET: &str = "127";

/// The mock store's contents and configured behaviour.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) objects: BTreeMap<String, Vec<u8>>,
    /// The method of each request.
    pub(crate) requests: Vec<Method>,
    /// Requests with these methods fail with this status.
    pub(crate) failing: Vec<(Method, u16)>,
    /// PUT requests fail once the store holds this many objects.
    pub(crate) capacity: Option<usize>,
    /// If set, each download has one byte changed.
    pub(crate) corrupts: bool,
    /// If set, downloads return an HTML page with status 200.
    pub(crate) shows_page: bool,
    pub(crate) virtual_host: bool,
    pub(crate) region: Option<&'static str>,
    pub(crate) session_token: Option<&'static str>,
    parts: Vec<u8>,
}

pub(crate) struct Mock {
    pub(crate) port: u16,
    state: Arc<Mutex<State>>,
}

impl Mock {
    pub(crate) async fn start(tls: Option<TlsAcceptor>) -> Mock {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, state) = (
            listener.local_addr().unwrap().port(),
            Arc::<Mutex<State>>::default(),
        );
        let shared = Arc::clone(&state);
        let service = hyper::service::service_fn(move |request: http::Request<hyper::body::Incoming>| {
            let state = Arc::clone(&shared);
            async move {
                let (head, body) = request.into_parts();
                let body = axum::body::to_bytes(axum::body::Body::new(body), usize::MAX).await?;
                Ok::<_, axum::Error>(state.lock().unwrap().answer(&head, &body))
            }
        });
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let stream = match &tls {
                    Some(tls) => tls.accept(socket).await.map(Either::Left),
                    None => Ok(Either::Right(socket)),
                };
                if let Ok(stream) = stream {
                    let server = hyper::server::conn::http1::Builder::new();
                    tokio::spawn(server.serve_connection(TokioIo::new(stream), service.clone()));
                }
            }
        });
        Mock { port, state }
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(crate) fn keys(&self) -> Vec<String> {
        self.state().objects.keys().cloned().collect()
    }
}

fn error(status: u16, code: &str, message: &str) -> Response {
    let xml = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
    (StatusCode::from_u16(status).unwrap(), xml).into_response()
}

impl State {
    fn answer(&mut self, head: &Parts, body: &Bytes) -> Response {
        self.requests.push(head.method.clone());
        if let Some(refusal) = self.refusal(head, body) {
            return refusal;
        }
        let key = head.uri.path().trim_start_matches(&format!("/{BUCKET}"));
        let (key, query) = (key.trim_start_matches('/'), head.uri.query().unwrap_or_default());
        match (head.method.as_str(), query) {
            ("POST", "uploads=") => return "<UploadId>u</UploadId>".into_response(),
            ("POST", _) => {
                self.objects
                    .insert(key.to_owned(), std::mem::take(&mut self.parts));
                return "<CompleteMultipartUploadResult/>".into_response();
            }
            ("PUT", "") => drop(self.objects.insert(key.to_owned(), body.to_vec())),
            ("PUT", _) => self.parts.extend(body),
            ("DELETE", _) => drop(self.objects.remove(key)),
            (_, "") => {
                let Some(mut object) = self.objects.get(key).cloned() else {
                    return error(404, "NoSuchKey", "");
                };
                if self.shows_page {
                    return "<html>Maintenance</html>".into_response();
                }
                let middle = object.len() / 2;
                object[middle] ^= u8::from(self.corrupts);
                return object.into_response();
            }
            _ => {
                let keys: Vec<_> = self
                    .objects
                    .iter()
                    .map(|(key, bytes)| {
                        format!(
                            "<Contents><Key>{key}</Key><Size>{}</Size></Contents>",
                            bytes.len()
                        )
                    })
                    .collect();
                return format!("<ListBucketResult>{}", keys.concat()).into_response();
            }
        }
        [("etag", "t")].into_response()
    }

    fn refusal(&self, head: &Parts, body: &Bytes) -> Option<Response> {
        let authorization = head.headers["authorization"].to_str().unwrap();
        let signed = |name| {
            let value = head.headers.get(name).filter(|_| authorization.contains(name));
            value.map(|value| value.to_str().unwrap())
        };
        if let Some(region) = self.region.filter(|region| !authorization.contains(region)) {
            return Some(
                (
                    [("x-amz-bucket-region", region)],
                    error(301, "PermanentRedirect", ""),
                )
                    .into_response(),
            );
        }
        if head.uri.path().starts_with(&format!("/{BUCKET}")) == self.virtual_host {
            return Some(error(
                403,
                "SecondLevelDomainForbidden",
                "Please use virtual hosted style",
            ));
        }
        if signed("x-amz-security-token") != self.session_token {
            return Some(error(403, "InvalidAccessKeyId", ""));
        }
        if let Some((_, status)) = self.failing.iter().find(|(method, _)| *method == head.method) {
            return Some(error(*status, "Failing", ""));
        }
        if head.method != Method::PUT {
            return None;
        }
        if signed("content-md5") != Some(&super::STANDARD.encode(<md5::Md5 as md5::Digest>::digest(body))) {
            return Some(error(400, "InvalidRequest", "Content-MD5 is required"));
        }
        let is_full = self
            .capacity
            .is_some_and(|capacity| self.objects.len() >= capacity);
        is_full.then(|| error(507, "StorageFull", ""))
    }
}
