//! The HTTP/1.1 client for services outside the cluster: model providers, S3, the identity provider and the OTLP
//! collector.
//!
//! A [`Client`] has its own [`Trust`] and its own pool of idle connections, and uses the proxy that the environment
//! names ([`proxy`]). It follows no redirects. Callers limit the time and the size of a response.
//!
//! Invariant: a request sent with [`Client::send_to`] reaches only the given addresses, whether its connection is new,
//! pooled or tunnelled through a proxy.

mod pool;
mod proxy;
#[cfg(test)]
mod tests;
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use axum::body::Body;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, Uri, header};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;

use pool::Pool;
use proxy::{Proxies, Proxy};
pub(crate) use tls::{Trust, certificates, read_certificates};

/// The connect timeout for one address, after which the next address is tried.
const CONNECT: Duration = Duration::from_secs(5);
/// A request is retried if its pooled connection fails within this time, because the server had probably closed it
/// already. After a later failure, the server may have processed the request, so it is not retried.
const STALE_WITHIN: Duration = Duration::from_secs(1);

/// Sends requests and keeps idle connections. Clones share the pool.
#[derive(Clone)]
pub(crate) struct Client {
    tls: TlsConnector,
    advice: &'static str,
    proxies: Arc<Proxies>,
    pool: Arc<Pool>,
}

/// The scheme, host and port of a URL.
#[derive(Clone, PartialEq)]
struct Origin {
    is_https: bool,
    /// The host in lower case. An IPv6 address has no brackets.
    host: String,
    port: u16,
}

impl Origin {
    fn of(url: &Uri) -> Result<Origin> {
        let is_https = match url.scheme_str() {
            Some("https") => true,
            Some("http") => false,
            _ => bail!("the URL must begin with https:// or http://"),
        };
        let host = url.host().context("the URL has no host")?;
        Ok(Origin {
            is_https,
            host: host.trim_matches(['[', ']']).to_ascii_lowercase(),
            port: url.port_u16().unwrap_or(if is_https { 443 } else { 80 }),
        })
    }
}

impl std::fmt::Display for Origin {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.host.contains(':') {
            write!(formatter, "[{}]:{}", self.host, self.port)
        } else {
            write!(formatter, "{}:{}", self.host, self.port)
        }
    }
}

/// The destination and proxy of a connection. A pooled connection is reused only for an equal route.
#[derive(Clone, PartialEq)]
struct Route {
    origin: Origin,
    /// The address that the caller chose. Without one, this machine or the proxy resolves the host name.
    address: Option<SocketAddr>,
    proxy: Option<Proxy>,
}

impl Route {
    /// Returns the proxy if the request is forwarded to it without a `CONNECT` tunnel, which many proxies refuse for
    /// port 80. Requests to a fixed address are never forwarded, because the proxy would choose the address.
    fn forwarding_proxy(&self) -> Option<&Proxy> {
        self.proxy
            .as_ref()
            .filter(|_| !self.origin.is_https && self.address.is_none())
    }
}

impl Client {
    /// Creates a client that uses the proxy set in this process's environment variables.
    pub(crate) fn new(trust: Trust) -> Result<Client> {
        let variable = |name: &str| Some(std::env::var_os(name)?.to_string_lossy().into_owned());
        Client::with_proxies(trust, Proxies::read(&variable))
    }

    fn with_proxies(trust: Trust, proxies: Proxies) -> Result<Client> {
        Ok(Client {
            advice: trust.advice,
            tls: trust.connector()?,
            proxies: Arc::new(proxies),
            pool: Arc::default(),
        })
    }

    /// Sends a request with an absolute URL. The connection returns to the pool once the response body has been read
    /// to its end, and closes if the body is dropped earlier.
    ///
    /// If a pooled connection turns out to be stale, the request is sent once more, on a new connection.
    pub(crate) async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>> {
        Box::pin(self.send_by(&[None], request)).await
    }

    /// Like [`Client::send`], but connects only to one of `addresses`. A proxy is asked for a tunnel to the address, so
    /// it cannot resolve the host name to another one.
    pub(crate) async fn send_to(
        &self,
        addresses: &[SocketAddr],
        request: Request<Bytes>,
    ) -> Result<Response<Body>> {
        let addresses: Vec<_> = addresses.iter().copied().map(Some).collect();
        Box::pin(self.send_by(&addresses, request)).await
    }

    /// Whether a request to this URL goes through a proxy.
    pub(crate) fn is_proxied(&self, uri: &http::Uri) -> Result<bool> {
        Ok(proxy::choose(&self.proxies, &Origin::of(uri)?, None)?.is_some())
    }

    async fn send_by(
        &self,
        addresses: &[Option<SocketAddr>],
        request: Request<Bytes>,
    ) -> Result<Response<Body>> {
        let origin = Origin::of(request.uri())?;
        let mut routes = Vec::new();
        for &address in addresses {
            routes.push(Route {
                proxy: proxy::choose(&self.proxies, &origin, address)?,
                origin: origin.clone(),
                address,
            });
        }
        if let Some((route, mut sender)) = self.pool.take(&routes) {
            let began = Instant::now();
            match sender.try_send_request(on_wire(&request, &route)?).await {
                Ok(response) => return self.finish(route, sender, response.map(Body::new)),
                Err(mut failure) => {
                    let is_unsent = failure.take_message().is_some();
                    let error = failure.into_error();
                    if !is_unsent && (error.is_parse() || began.elapsed() > STALE_WITHIN) {
                        return Err(error.into());
                    }
                }
            }
        }
        let mut failure = anyhow!("{} has no address", origin.host);
        for route in routes {
            match open(&route).await {
                Ok(socket) => {
                    let mut sender = self.handshake(&origin, socket).await?;
                    let response = sender.send_request(on_wire(&request, &route)?).await?;
                    return self.finish(route, sender, response.map(Body::new));
                }
                Err(error) => failure = error,
            }
        }
        Err(failure.context(format!("cannot connect to {origin}")))
    }

    async fn handshake(&self, origin: &Origin, socket: TcpStream) -> Result<SendRequest<Body>> {
        let stream = if origin.is_https {
            let name = ServerName::try_from(origin.host.clone())?;
            let stream = self.tls.connect(name, socket).await;
            Either::Left(Box::new(
                stream.map_err(|error| tls::explain(&error, origin, self.advice))?,
            ))
        } else {
            Either::Right(socket)
        };
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // The task ends when the sender and the response have both been dropped.
        tokio::spawn(connection);
        Ok(sender)
    }

    fn finish(
        &self,
        route: Route,
        sender: SendRequest<Body>,
        response: Response<Body>,
    ) -> Result<Response<Body>> {
        if let Some(proxy) = route.forwarding_proxy()
            && response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED
        {
            let target = route.origin.to_string();
            return Err(proxy::refusal(proxy, response.status(), None, &target));
        }
        self.pool.put_when_idle(route, sender);
        Ok(response)
    }
}

/// Builds the request to send on `route`, with its `Host`, `User-Agent` and proxy headers.
fn on_wire(request: &Request<Bytes>, route: &Route) -> Result<Request<Body>> {
    let url = request.uri();
    let mut sent = request.clone().map(Body::from);
    let host = url.authority().context("the URL has no host")?.as_str();
    let agent = HeaderValue::from_static(concat!("palyrad/", env!("CARGO_PKG_VERSION")));
    let headers = sent.headers_mut();
    headers.entry(header::HOST).or_insert(host.parse()?);
    headers.entry(header::USER_AGENT).or_insert(agent);
    if let Some(proxy) = route.forwarding_proxy() {
        if let Some(credentials) = &proxy.authorization {
            headers.insert(header::PROXY_AUTHORIZATION, credentials.parse()?);
        }
    } else {
        let query = url.query().map(|query| format!("?{query}"));
        *sent.uri_mut() = format!("{}{}", url.path(), query.unwrap_or_default()).parse()?;
    }
    Ok(sent)
}

/// Opens a TCP connection to the server, or to the proxy, with a tunnel if the route needs one.
async fn open(route: &Route) -> Result<TcpStream> {
    let Some(proxy) = &route.proxy else {
        return match route.address {
            Some(address) => connect(address).await,
            None => connect_by_name(&route.origin.host, route.origin.port).await,
        };
    };
    let socket = connect_by_name(&proxy.host, proxy.port).await;
    let mut socket = socket.with_context(|| format!("{proxy} cannot be reached"))?;
    if route.forwarding_proxy().is_none() {
        let target = route
            .address
            .map_or_else(|| route.origin.to_string(), |address| address.to_string());
        proxy::tunnel(proxy, &mut socket, &target).await?;
    }
    Ok(socket)
}

async fn connect_by_name(host: &str, port: u16) -> Result<TcpStream> {
    let found = lookup_host((host, port)).await;
    let mut failure = anyhow!("{host} has no address");
    for address in found.with_context(|| format!("{host} cannot be resolved"))? {
        match connect(address).await {
            Ok(socket) => return Ok(socket),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

async fn connect(address: SocketAddr) -> Result<TcpStream> {
    let socket = timeout(CONNECT, TcpStream::connect(address)).await;
    let socket = socket.map_err(|_| anyhow!("no answer within {} s", CONNECT.as_secs()))??;
    socket.set_nodelay(true)?;
    Ok(socket)
}
