//! Handles one request from the tool: finds its target, checks it, and forwards it.
//!
//! Invariants: every request is checked, also on a reused connection; redirects are never followed.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::header::{ACCEPT, CONTENT_TYPE, EXPECT, HOST};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode, Version};
use hyper::body::{Body as _, Incoming};
use hyper::ext::ReasonPhrase;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use palyra_types::allowlist::{Denial, Host, Target, split_authority};
use tokio::sync::Notify;

use crate::body::Body;
use crate::lease::{Permit, Shared};
use crate::network::Route;
use crate::secrets::{self, Injected};
use crate::stream::Stream;
use crate::tunnel::{self, Tunnel};
use crate::upstream::{Connection, Offer};
use crate::{Terms, denial, headers, relay};

/// How long to wait for `100 Continue`, which old servers never send. curl uses the same timeout.
const CONTINUE_MAX: Duration = Duration::from_secs(1);

/// The kind of connection that a request came on.
#[derive(Clone)]
pub(crate) enum Via {
    /// A direct connection to the proxy, where each request names its own target.
    Proxy,
    /// A CONNECT tunnel, where all requests go to the tunnel's target.
    Tunnel(Arc<Tunnel>),
    /// The connection is beyond the lease's limit.
    Excess(Denial),
}

pub(crate) async fn handle(lease: &Arc<Shared>, via: &Via, request: Request<Incoming>) -> Response<Body> {
    let (head, incoming) = request.into_parts();
    let as_json = headers::tokens(&head.headers, &ACCEPT).any(|kind| kind.contains("json"));
    let terms = &*lease.terms();
    let (target, tunnel) = match via {
        Via::Proxy => (target(terms, &head), None),
        Via::Tunnel(tunnel) => (Ok(tunnel.route.target.clone()), Some(&**tunnel)),
        Via::Excess(denial) => return denial::response(denial, None, as_json),
    };
    let permit = match lease.requests.take(terms.allowlist.limits().connections) {
        Ok(permit) => Arc::new(permit),
        Err(denial) => return denial::response(&denial, None, as_json),
    };
    let denial = match &target {
        Ok(target) => {
            let exchange = Exchange {
                lease,
                terms,
                target,
                tunnel,
                permit: &permit,
            };
            match lease
                .ended
                .run_until_cancelled(std::pin::pin!(exchange.run(head, incoming)))
                .await
            {
                Some(Ok(response)) => return response,
                Some(Err(denial)) => denial,
                None => denial::ended(),
            }
        }
        Err(denial) => denial.clone(),
    };
    if denial::is_reported(&denial) {
        let _ = lease.report(target.as_ref().ok(), &denial, Some(permit)).await;
    }
    denial::response(&denial, target.as_ref().ok(), as_json)
}

/// Takes the target from the request line, never from `Host` (RFC 9112, 3.2.2).
fn target(terms: &Terms, head: &Parts) -> Result<Target, Denial> {
    let form = || Denial::malformed("the request names no destination");
    let (host, port) = split_authority(head.uri.authority().ok_or_else(form)?.as_str())?;
    let scheme = match (head.method == Method::CONNECT, head.uri.scheme_str(), port) {
        (true, None, Some(port)) => tunnel::presumed_scheme(terms, port),
        (false, Some(scheme), _) => scheme,
        _ => return Err(form()),
    };
    Target::new(scheme, host, port)
}

/// Builds the denial for a request that names a host other than its target (in `Host` or in TLS). The denial counts
/// against the worker if a direct request to that other host would.
pub(crate) fn misdirected(terms: &Terms, target: &Target, place: &str, other: Option<&Host>) -> Denial {
    let named = other.map_or("absent or malformed", Host::as_str);
    let message = format!("{place} ({named}) does not match {target}");
    Denial {
        counts: other.is_some_and(|other| {
            terms
                .allowlist
                .judge_host(other)
                .is_err_and(|denial| denial.counts)
        }),
        ..Denial::new(denial::MISDIRECTED, "origin", message)
    }
}

/// The context of one request: its lease, permissions, target and tunnel.
pub(crate) struct Exchange<'a> {
    pub(crate) lease: &'a Arc<Shared>,
    pub(crate) terms: &'a Terms,
    pub(crate) target: &'a Target,
    pub(crate) tunnel: Option<&'a Tunnel>,
    permit: &'a Arc<Permit>,
}

impl Exchange<'_> {
    async fn run(&self, head: Parts, incoming: Incoming) -> Result<Response<Body>, Denial> {
        self.terms.allowlist.judge_target(self.target)?;
        self.check_names(&head)?;
        self.lease.affords(incoming.size_hint().lower())?;
        match (head.method == Method::CONNECT, self.tunnel) {
            (false, _) => self.forward(head, incoming).await,
            (true, None) => Box::pin(tunnel::open(self, head)).await,
            (true, Some(_)) => Err(Denial::malformed("CONNECT inside of a tunnel is refused")),
        }
    }

    fn check_names(&self, head: &Parts) -> Result<(), Denial> {
        let target = self.target;
        let in_line = self
            .tunnel
            .and(head.uri.authority())
            .map(|authority| authority.as_str());
        let in_headers = head
            .headers
            .get_all(HOST)
            .iter()
            .map(|host| host.to_str().unwrap_or_default());
        for authority in in_headers.chain(in_line) {
            let (host, port) = split_authority(authority)?;
            let host = Host::parse(host).map_err(Denial::malformed)?;
            if host == target.host && port.is_none_or(|port| port == target.port) {
                continue;
            }
            // Node.js puts the proxy's address in a CONNECT's Host header. That header is not forwarded, so allow it.
            let names_proxy = host
                .address()
                .map_or(host.as_str() == "localhost", |address| address.is_loopback());
            if !(names_proxy && head.method == Method::CONNECT) {
                return Err(misdirected(
                    self.terms,
                    target,
                    "the request's host or port",
                    Some(&host),
                ));
            }
        }
        Ok(())
    }

    /// Chooses the HTTP version to offer to the server. Without TLS, HTTP/2 is used only for tunnels and gRPC.
    fn offer(&self, head: &Parts) -> Offer {
        let grpc =
            || headers::tokens(&head.headers, &CONTENT_TYPE).any(|kind| kind.starts_with("application/grpc"));
        if head.version == Version::HTTP_2
            && (self.target.scheme == "https" || self.tunnel.is_some() || grpc())
        {
            Offer::Http2
        } else {
            Offer::Http1
        }
    }

    async fn forward(&self, mut head: Parts, incoming: Incoming) -> Result<Response<Body>, Denial> {
        let (lease, target, offer) = (self.lease, self.target, self.offer(&head));
        let due = secrets::are_due(self.terms, target, &head)?;
        let upgrade = head
            .extensions
            .remove::<OnUpgrade>()
            .filter(|_| headers::is_websocket(&head.headers));
        let connection = Connection::obtain(self, offer).await?;
        let (route, http2) = (Arc::clone(&connection.route), connection.is_http2());
        let injected = if due {
            Injected::fetch(lease, target).await?
        } else {
            Injected::default()
        };

        let has_body = !incoming.is_end_stream();
        headers::rewrite(&mut head, target, http2, has_body)
            .map_err(|error| Denial::malformed(error.to_string()))?;
        injected.insert(&mut head.headers)?;
        if upgrade.is_some() {
            headers::set_websocket(&mut head.headers);
        }
        let mut request = Request::from_parts(head, Body::empty());
        if has_body {
            let expects = !http2 && headers::has_token(request.headers(), &EXPECT, "100-continue");
            let gate = expects.then(|| continue_gate(&mut request));
            *request.body_mut() = Body::Request {
                incoming,
                gate,
                injected: injected.clone(),
            };
        }

        let (mut head, incoming) = connection.send(self, request).await?.into_parts();
        let upgraded = head
            .extensions
            .remove::<OnUpgrade>()
            .filter(|_| headers::is_websocket(&head.headers));
        // Always respond with HTTP/1.1, because forwarding an HTTP/1.0 response would close the tool's connection.
        head.version = Version::HTTP_11;
        headers::strip_hop_by_hop(&mut head.headers);
        denial::strip_marks(&mut head.headers);
        if !injected.is_empty() {
            injected.wash(&mut head.headers);
            head.extensions.remove::<ReasonPhrase>();
        }
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            let unasked = || denial::upstream(target, &io::Error::other("it switched protocols unasked"));
            self.join_websocket(route, upgrade.zip(upgraded).ok_or_else(unasked)?);
            headers::set_websocket(&mut head.headers);
            return Ok(Response::from_parts(head, Body::empty()));
        }
        let body = Body::Response {
            incoming,
            injected,
            lease: Arc::clone(lease),
            _permit: Arc::clone(self.permit),
        };
        Ok(Response::from_parts(head, body))
    }

    fn join_websocket(&self, route: Arc<Route>, (tool, server): (OnUpgrade, OnUpgrade)) {
        let (lease, permit) = (Arc::clone(self.lease), Arc::clone(self.permit));
        self.lease.spawn(async move {
            if let (Ok(tool), Ok(server)) = (tool.await, server.await) {
                relay::relay(
                    &lease,
                    &route,
                    Stream::new(TokioIo::new(tool)),
                    Stream::new(TokioIo::new(server)),
                )
                .await;
            }
            drop(permit);
        });
    }
}

/// Returns a future that completes when the server sends `100 Continue`, or after [`CONTINUE_MAX`].
fn continue_gate(request: &mut Request<Body>) -> BoxFuture<'static, ()> {
    let asked = Arc::new(Notify::new());
    let notify = Arc::clone(&asked);
    hyper::ext::on_informational(request, move |response| {
        if response.status() == StatusCode::CONTINUE {
            notify.notify_one();
        }
    });
    Box::pin(async move {
        let _ = tokio::time::timeout(CONTINUE_MAX, asked.notified()).await;
    })
}
