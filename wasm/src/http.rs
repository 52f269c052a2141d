//! [`Proxy`] sends a component's `wasi:http` requests to the lease's egress proxy.
//!
//! A request goes out as plain HTTP with an absolute URL, also for `https`. The proxy checks the host, opens the TLS
//! connection and injects secrets, so this program needs no TLS and never holds a secret.
//!
//! Invariant: the proxy's address is the only one that this program connects to.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::{Request, Response};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep, timeout};
use wasmtime_wasi_http::io::TokioIo;
use wasmtime_wasi_http::{Error, RequestOptions, Result, WasiBody, WasiHttpHooks};

const NO_EGRESS: &str = "the component sent an HTTP request, but the run has no egress proxy: \
                         set egress = true on the worker, and start the run with --limit network=true";

/// The transfer that continues after a response's headers have arrived.
type Transfer = Box<dyn Future<Output = Result<()>> + Send>;

pub(crate) struct Proxy {
    address: Option<String>,
    warned: bool,
}

impl Proxy {
    pub(crate) fn new(address: Option<String>) -> Self {
        Self {
            address,
            warned: false,
        }
    }
}

impl WasiHttpHooks for Proxy {
    fn send_request(
        &mut self,
        request: Request<WasiBody>,
        options: Option<RequestOptions>,
        _: Transfer,
    ) -> Box<dyn Future<Output = Result<(Response<WasiBody>, Transfer)>> + Send> {
        let Some(address) = self.address.clone() else {
            if !std::mem::replace(&mut self.warned, true) {
                crate::say(NO_EGRESS);
            }
            return Box::new(async { Err(Error::InternalError(Some(NO_EGRESS.to_owned()))) });
        };
        Box::new(send(address, request, options.unwrap_or_default()))
    }
}

async fn send(
    address: String,
    request: Request<WasiBody>,
    options: RequestOptions,
) -> Result<(Response<WasiBody>, Transfer)> {
    let stream = TcpStream::connect(address).await.map_err(Error::Connect)?;
    stream.set_nodelay(true).map_err(Error::Connect)?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // Dropping the handle closes the connection.
    let connection = wasmtime_wasi::runtime::spawn(connection);
    // The proxy connects to the server while the first byte is awaited, so that wait includes both timeouts.
    let wait = options.first_byte_timeout.unwrap_or(Duration::MAX);
    let wait = wait.saturating_add(options.connect_timeout.unwrap_or_default());
    let response = timeout(wait, sender.send_request(request)).await;
    let response = response.map_err(|_| Error::ConnectionReadTimeout)??;
    let body = |body| Timed {
        body,
        limit: options.between_bytes_timeout.unwrap_or(Duration::MAX),
        silence: None,
    };
    Ok((
        response.map(|incoming| body(incoming).boxed_unsync()),
        Box::new(async { Ok(connection.await?) }),
    ))
}

/// A response body that fails if the server is silent for longer than `limit`.
struct Timed {
    body: Incoming,
    limit: Duration,
    silence: Option<Pin<Box<Sleep>>>,
}

impl Body for Timed {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
            self.silence = None;
            return Poll::Ready(frame.map(|frame| Ok(frame?)));
        }
        let limit = self.limit;
        let silence = self.silence.get_or_insert_with(|| Box::pin(sleep(limit)));
        silence
            .as_mut()
            .poll(cx)
            .map(|()| Some(Err(Error::ConnectionReadTimeout)))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use http_body_util::Empty;
    use wasmtime_wasi::runtime::in_tokio;

    use super::*;

    fn get(proxy: Option<String>, options: RequestOptions) -> Result<(Response<WasiBody>, Transfer)> {
        let body = Empty::new().map_err(Error::from).boxed_unsync();
        let request = Request::get("https://api.test/a?b").body(body).unwrap();
        let sent = Proxy::new(proxy).send_request(request, Some(options), Box::new(async { Ok(()) }));
        in_tokio(Pin::from(sent))
    }

    #[test]
    fn proxy_gets_the_absolute_url_and_a_stalled_body_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let proxy = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let line = BufReader::new(&stream).lines().next().unwrap().unwrap();
            stream
                .write_all(b"HTTP/1.1 201 Created\r\ncontent-length: 1\r\n\r\n")
                .unwrap();
            (line, stream)
        });
        let options = RequestOptions {
            between_bytes_timeout: Some(Duration::from_millis(1)),
            ..RequestOptions::default()
        };
        let (response, _transfer) = get(Some(address), options).unwrap();
        let (line, _open) = proxy.join().unwrap();
        assert_eq!(line, "GET https://api.test/a?b HTTP/1.1");
        assert_eq!(response.status(), 201);
        let body = in_tokio(response.into_body().collect());
        assert!(matches!(body, Err(Error::ConnectionReadTimeout)));
    }

    #[test]
    fn request_without_a_proxy_fails_with_the_remedy() {
        let sent = get(None, RequestOptions::default());
        assert!(matches!(sent, Err(Error::InternalError(Some(why))) if why.contains("egress = true")));
    }
}
