//! [`DevTools`] talks to the DevTools server of a browser session, over one stream that it opens as the caller.
//!
//! The browser is untrusted. Every response has a size limit and a timeout, only a validated id from it becomes part of
//! a request, and its text never becomes part of an error.

use std::time::Duration;

use axum::body::Body;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Sink, SinkExt as _, Stream, StreamExt as _};
use http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use palyra_control::{BrowserRefusal, Control, Error, browser_port};
use palyra_pki::PeerIdentity;
use palyra_state::Id;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;
use tokio_websockets::{ClientBuilder, Limits, Message};

/// The timeout of each exchange with the browser.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum size of a response's headers, in bytes.
const HEADERS_MAX: usize = 64 * 1024;
/// The maximum size of a JSON response, in bytes. The list of pages includes their URLs.
const JSON_MAX: usize = 1 << 20;
/// The maximum size of a screenshot in base64, in bytes.
const SCREENSHOT_MAX: usize = 16 << 20;
/// The most pings during a screenshot. Each queues a pong, which stays in memory if the browser does not read.
const PINGS_MAX: usize = 100;
/// The first bytes of every PNG file: its signature and the start of its header chunk.
const PNG: &[u8] = b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR";
/// The only command of a screenshot. It neither activates nor resizes the page, so a script does not notice it.
const CAPTURE: &str = "Page.captureScreenshot";
/// While a navigation replaces a page's document, Chromium may refuse that command or never respond to it. The command
/// is sent again this long after a refusal, and after this long without a response.
const CAPTURE_BACKOFF: Duration = Duration::from_millis(200);
const CAPTURE_SILENCE: Duration = Duration::from_secs(2);
const NOT_CHROMIUM: &str = "sent a response that is not valid or too large";
const CLOSED: &str = "closed the connection";

/// An HTTP/1.1 connection to a session's DevTools server. Dropping it closes the stream.
pub(crate) struct DevTools {
    id: Id,
    requests: SendRequest<Body>,
    _connection: AbortOnDropHandle<hyper::Result<()>>,
}

/// The response to `/json/version`.
#[derive(Deserialize)]
pub(crate) struct Version {
    /// The product and its version.
    #[serde(rename = "Browser", default)]
    pub(crate) browser: String,
    /// The version of the protocol.
    #[serde(rename = "Protocol-Version", default)]
    pub(crate) protocol: String,
    #[serde(rename = "webSocketDebuggerUrl")]
    url: String,
}

#[derive(Deserialize)]
struct Target {
    id: String,
    r#type: String,
}

#[derive(Deserialize)]
struct Captured {
    id: Option<u64>,
    result: Option<Image>,
}

#[derive(Deserialize)]
struct Image {
    data: String,
}

impl DevTools {
    /// Opens a stream to a running session. Fails if the caller may not connect to it.
    pub(crate) async fn open(
        control: &Control,
        peer: &PeerIdentity,
        source: &str,
        id: Id,
    ) -> Result<DevTools, Error> {
        let stream = crate::net::streams::open(control, peer, source, browser_port(id)).await?;
        let handshake = Builder::new()
            .max_buf_size(HEADERS_MAX)
            .handshake(TokioIo::new(stream));
        let (requests, connection) = handshake
            .await
            .map_err(|error| Error::Internal(error.to_string()))?;
        Ok(DevTools {
            id,
            requests,
            _connection: AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades())),
        })
    }

    /// Returns the browser's version.
    pub(crate) async fn version(&mut self) -> Result<Version, Error> {
        limited(self.id, self.json("/json/version")).await
    }

    /// Opens the browser's WebSocket with a client's handshake headers. Returns the response's headers and the bytes.
    pub(crate) async fn connect(
        mut self,
        handshake: HeaderMap,
    ) -> Result<(HeaderMap, TokioIo<Upgraded>), Error> {
        let url = self.version().await?.url;
        let target = url.rsplit('/').next().unwrap_or_default();
        limited(self.id, self.upgrade("browser", target, handshake)).await
    }

    async fn send(&mut self, path: &str, headers: HeaderMap) -> Result<http::Response<Body>, &'static str> {
        let mut request = Request::get(path).body(Body::empty()).map_err(|_| NOT_CHROMIUM)?;
        *request.headers_mut() = headers;
        // Chromium refuses any other host name.
        request
            .headers_mut()
            .insert(header::HOST, HeaderValue::from_static("localhost"));
        let failed = |error: hyper::Error| match error.is_parse() {
            true => NOT_CHROMIUM,
            false => CLOSED,
        };
        self.requests.ready().await.map_err(failed)?;
        Ok(self
            .requests
            .send_request(request)
            .await
            .map_err(failed)?
            .map(Body::new))
    }

    async fn json<T: DeserializeOwned>(&mut self, path: &str) -> Result<T, &'static str> {
        let body = self.send(path, HeaderMap::new()).await?.into_body();
        let body = axum::body::to_bytes(body, JSON_MAX)
            .await
            .map_err(|_| NOT_CHROMIUM)?;
        serde_json::from_slice(&body).map_err(|_| NOT_CHROMIUM)
    }

    async fn upgrade(
        &mut self,
        kind: &str,
        target: &str,
        mut headers: HeaderMap,
    ) -> Result<(HeaderMap, TokioIo<Upgraded>), &'static str> {
        if target.len() > 64
            || !target
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        {
            return Err(NOT_CHROMIUM);
        }
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
        headers.insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
        let mut response = self.send(&format!("/devtools/{kind}/{target}"), headers).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err("refused the WebSocket");
        }
        let socket = hyper::upgrade::on(&mut response)
            .await
            .map_err(|_| NOT_CHROMIUM)?;
        Ok((response.into_parts().0.headers, TokioIo::new(socket)))
    }

    async fn capture(&mut self) -> Result<Bytes, &'static str> {
        // Chromium lists the most recently used page first.
        let targets: Vec<Target> = self.json("/json/list").await?;
        let page = targets.iter().find(|target| target.r#type == "page");
        let page = page.ok_or("has no open page")?;
        let mut key = [0; 16];
        palyra_platform::fill_random(&mut key);
        let key = HeaderValue::try_from(BASE64_STANDARD.encode(key)).map_err(|_| NOT_CHROMIUM)?;
        let handshake = HeaderMap::from_iter([(header::SEC_WEBSOCKET_KEY, key)]);
        let (_, socket) = self.upgrade("page", &page.id, handshake).await?;
        let image = take_image(socket).await?;
        let png = BASE64_STANDARD
            .decode(image.data)
            .ok()
            .filter(|png| png.starts_with(PNG));
        png.map(Bytes::from)
            .ok_or("sent a screenshot that is not a PNG image")
    }
}

/// Takes a screenshot over a page's WebSocket, whose handshake is complete.
async fn take_image(socket: impl AsyncRead + AsyncWrite + Unpin) -> Result<Image, &'static str> {
    let limits = Limits::default().max_payload_len(Some(SCREENSHOT_MAX));
    let (to, from) = ClientBuilder::new().limits(limits).take_over(socket).split();
    let refused = Notify::new();
    tokio::select! {
        biased;
        image = read_image(from, &refused) => image,
        () = request_images(to, &refused) => Err(CLOSED),
    }
}

/// Repeats the screenshot command until it is cancelled or a write fails.
async fn request_images(mut to: impl Sink<Message> + Unpin, refused: &Notify) {
    let mut id = 0;
    loop {
        id += 1;
        let command = serde_json::json!({ "id": id, "method": CAPTURE, "params": { "format": "png" } });
        if to.send(Message::text(command.to_string())).await.is_err() {
            return;
        }
        if tokio::time::timeout(CAPTURE_SILENCE, refused.notified())
            .await
            .is_ok()
        {
            tokio::time::sleep(CAPTURE_BACKOFF).await;
        }
    }
}

/// Returns the first image that the page sends, and reports each error response to `refused`.
async fn read_image(
    mut from: impl Stream<Item = Result<Message, tokio_websockets::Error>> + Unpin,
    refused: &Notify,
) -> Result<Image, &'static str> {
    let mut pings = 0;
    loop {
        let message = from.next().await.ok_or(CLOSED)?.map_err(|error| match error {
            tokio_websockets::Error::Io(_) => CLOSED,
            _ => NOT_CHROMIUM,
        })?;
        pings += usize::from(message.is_ping());
        let text = match message.as_text() {
            Some(text) => text,
            None if message.is_close() => return Err(CLOSED),
            None if message.is_binary() || pings > PINGS_MAX => return Err(NOT_CHROMIUM),
            None => continue,
        };
        let captured: Captured = serde_json::from_str(text).map_err(|_| NOT_CHROMIUM)?;
        match (captured.id, captured.result) {
            (Some(_), Some(image)) => return Ok(image),
            (Some(_), None) => refused.notify_one(),
            // A message without an id is an event.
            (None, _) => {}
        }
    }
}

/// Applies the timeout to an exchange, and turns the cause of its failure into an error.
async fn limited<T>(id: Id, exchange: impl Future<Output = Result<T, &'static str>>) -> Result<T, Error> {
    let outcome = tokio::time::timeout(TIMEOUT, exchange).await;
    let outcome = outcome.unwrap_or(Err("did not respond in time"));
    outcome.map_err(|cause| BrowserRefusal::BadResponse { id, cause }.into())
}

/// Takes a PNG screenshot of the most recently used page of a session.
pub(crate) fn screenshot(
    control: Control,
    peer: PeerIdentity,
    source: String,
    id: Id,
) -> BoxFuture<'static, Result<Bytes, Error>> {
    Box::pin(async move { limited(id, DevTools::open(&control, &peer, &source, id).await?.capture()).await })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn screenshot_is_read_from_fragments_and_within_limits() {
        let fragments = b"\x81\x02{}\x01\x08{\"id\":1,\x89\x00\x80\x16\"result\":{\"data\":\"x\"}}";
        let cases: [(&[u8], _); 6] = [
            (fragments, Ok("x")),
            (&fragments[..20], Err(CLOSED)),
            (b"\x88\x00", Err(CLOSED)),
            (b"\x82\x02{}", Err(NOT_CHROMIUM)),
            (b"\x81\x7f\0\0\0\0\x01\0\0\x01", Err(NOT_CHROMIUM)),
            (&b"\x89\x00".repeat(PINGS_MAX + 1), Err(NOT_CHROMIUM)),
        ];
        for (frames, expected) in cases {
            let image = take_image(tokio::io::join(frames, tokio::io::sink())).await;
            assert_eq!(image.map(|it| it.data), expected.map(str::to_owned), "{frames:?}");
        }
    }
}
