//! Upstream HTTP connections, and each lease's connection pool.
//!
//! Invariants: a connection serves one origin; a request is retried only if it was never sent, or if it is idempotent,
//! has no body, and failed on a reused connection.

use std::io;
use std::sync::{Arc, Mutex};

use http::header::UPGRADE;
use http::{Request, Response};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::TokioIo;
use palyra_types::allowlist::{Denial, Target};
use rustls::pki_types::ServerName;

use crate::body::Body;
use crate::denial;
use crate::lease::{HEAD_MAX, Shared, lock};
use crate::network::{Route, in_time};
use crate::request::Exchange;
use crate::stream::Stream;

/// The most headers in a response. Sites that set many cookies exceed hyper's default of 100.
const HEADERS_MAX: usize = 500;

/// The highest HTTP version that the proxy offers to the server.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Offer {
    Http1,
    Http2,
}

enum Sender {
    Http1(http1::SendRequest<Body>),
    Http2(http2::SendRequest<Body>),
}

pub(crate) struct Connection {
    pub(crate) route: Arc<Route>,
    offer: Offer,
    sender: Sender,
    reused: bool,
}

/// The connection pool, least recently used first. It includes busy connections, which are skipped until ready.
#[derive(Default)]
pub(crate) struct Pool(Mutex<Vec<Connection>>);

impl Pool {
    fn take(&self, target: &Target, offer: Offer) -> Option<Connection> {
        let mut kept = lock(&self.0);
        let at = kept
            .iter()
            .rposition(|one| one.is_ready() && one.offer == offer && one.route.target == *target)?;
        Some(kept.remove(at))
    }

    fn put(&self, connection: Connection, limit: u32) {
        let mut kept = lock(&self.0);
        kept.retain(|one| !one.is_closed());
        if kept.len() >= limit as usize {
            kept.remove(0);
        }
        kept.push(Connection {
            reused: true,
            ..connection
        });
    }
}

impl Connection {
    /// Returns a connection to the server: the one opened by CONNECT if unused, otherwise a pooled or a new one.
    pub(crate) async fn obtain(exchange: &Exchange<'_>, offer: Offer) -> Result<Connection, Denial> {
        let Exchange {
            lease,
            terms,
            target,
            tunnel,
            ..
        } = *exchange;
        let socket = tunnel.and_then(|tunnel| lock(&tunnel.socket).take());
        let kept = socket.is_none().then(|| lease.pool.take(target, offer)).flatten();
        let connection = match kept.filter(|kept| kept.route.judge_addresses(terms).is_ok()) {
            Some(kept) => kept,
            None => {
                let route = match tunnel {
                    Some(tunnel) => tunnel
                        .route
                        .judge_addresses(terms)
                        .map(|()| Arc::clone(&tunnel.route))?,
                    None => Route::resolve(lease, terms, target).await?,
                };
                Box::pin(Connection::open(exchange, route, socket, offer)).await?
            }
        };
        if let Sender::Http2(sender) = &connection.sender {
            let shared = Connection {
                route: Arc::clone(&connection.route),
                sender: Sender::Http2(sender.clone()),
                ..connection
            };
            lease.pool.put(shared, terms.allowlist.limits().connections);
        }
        Ok(connection)
    }

    async fn open(
        exchange: &Exchange<'_>,
        route: Arc<Route>,
        socket: Option<Stream>,
        offer: Offer,
    ) -> Result<Connection, Denial> {
        let socket = match socket {
            Some(socket) => socket,
            None => route.dial(exchange.lease, exchange.terms).await?,
        };
        let sender = in_time(Box::pin(handshake(
            exchange.lease,
            exchange.target,
            socket,
            offer,
        )))
        .await;
        Ok(Connection {
            route,
            offer,
            sender: sender.map_err(|error| failure(exchange, &error))?,
            reused: false,
        })
    }

    pub(crate) fn is_http2(&self) -> bool {
        matches!(self.sender, Sender::Http2(_))
    }

    fn is_ready(&self) -> bool {
        match &self.sender {
            Sender::Http1(sender) => sender.is_ready(),
            Sender::Http2(sender) => !sender.is_closed(),
        }
    }

    fn is_closed(&self) -> bool {
        match &self.sender {
            Sender::Http1(sender) => sender.is_closed(),
            Sender::Http2(sender) => sender.is_closed(),
        }
    }

    async fn try_send(
        &mut self,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, Box<TrySendError<Request<Body>>>> {
        Ok(match &mut self.sender {
            Sender::Http1(sender) => sender.try_send_request(request).await?,
            Sender::Http2(sender) => sender.try_send_request(request).await?,
        })
    }

    /// Sends a request, and returns the connection to the pool when the response headers arrive.
    pub(crate) async fn send(
        mut self,
        exchange: &Exchange<'_>,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, Denial> {
        let (head, body) = request.into_parts();
        let (http2, upgrades) = (self.is_http2(), head.headers.contains_key(UPGRADE));
        let copy = (self.reused && head.method.is_idempotent() && body.is_end_stream()).then(|| head.clone());
        let response = match self.try_send(Request::from_parts(head, body)).await {
            Ok(response) => response,
            Err(mut error) => {
                let denial = failure(exchange, error.error());
                let again = error
                    .take_message()
                    .or(copy.map(|head| Request::from_parts(head, Body::empty())));
                let Some(request) = again.filter(|_| denial.code == denial::UPSTREAM) else {
                    return Err(denial);
                };
                self = Box::pin(Connection::open(exchange, self.route, None, self.offer)).await?;
                // Do not retry over a different HTTP version, because the request was rewritten for the first one.
                if self.is_http2() != http2 {
                    return Err(denial);
                }
                self.try_send(request)
                    .await
                    .map_err(|error| failure(exchange, error.error()))?
            }
        };
        if !http2 && !upgrades {
            exchange
                .lease
                .pool
                .put(self, exchange.terms.allowlist.limits().connections);
        }
        Ok(response)
    }
}

/// Maps an upstream error to a denial. A byte limit or the lease's end takes precedence as the cause.
fn failure(exchange: &Exchange<'_>, error: &(dyn std::error::Error + 'static)) -> Denial {
    if exchange.lease.ended.is_cancelled() {
        return denial::ended();
    }
    exchange
        .lease
        .affords(0)
        .err()
        .unwrap_or_else(|| denial::upstream(exchange.target, error))
}

async fn handshake(
    lease: &Arc<Shared>,
    target: &Target,
    mut stream: Stream,
    offer: Offer,
) -> io::Result<Sender> {
    let mut http2 = offer == Offer::Http2;
    if target.scheme == "https" {
        let name = ServerName::try_from(target.host.as_str().to_owned()).map_err(io::Error::other)?;
        let connector = if http2 {
            &lease.network.tls_either
        } else {
            &lease.network.tls_http1
        };
        let tls = connector.connect(name, stream).await?;
        http2 = tls.get_ref().1.alpn_protocol() == Some(b"h2");
        stream = Stream::new(tls);
    }
    let stream = TokioIo::new(stream);
    if http2 {
        let mut builder = http2::Builder::new(LeaseExecutor(Arc::clone(lease)));
        let (sender, connection) = builder
            .max_header_list_size(HEAD_MAX)
            .handshake(stream)
            .await
            .map_err(io::Error::other)?;
        lease.spawn(connection);
        return Ok(Sender::Http2(sender));
    }
    let mut builder = http1::Builder::new();
    // Lenient parsing cannot smuggle a response, because the tool gets headers and framing that the proxy writes.
    builder
        .title_case_headers(true)
        .max_buf_size(HEAD_MAX as usize)
        .max_headers(HEADERS_MAX)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true);
    let (sender, connection) = builder.handshake(stream).await.map_err(io::Error::other)?;
    lease.spawn(connection.with_upgrades());
    Ok(Sender::Http1(sender))
}

/// Spawns hyper's HTTP/2 connection tasks so that they are cancelled when the lease ends.
#[derive(Clone)]
struct LeaseExecutor(Arc<Shared>);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for LeaseExecutor {
    fn execute(&self, task: F) {
        self.0.spawn(task);
    }
}
