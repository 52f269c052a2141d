//! Resolves a name once, checks all its addresses against the allowlist, and connects to one of them.
//!
//! Invariant: a [`Dialer`] or an upstream proxy receives only addresses, so DNS rebinding cannot bypass the check.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::{FuturesUnordered, StreamExt as _};
use palyra_host::proxy::Proxies;
use palyra_types::allowlist::{Denial, Target};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::lease::Shared;
use crate::stream::{Side, Stream, Watched};
use crate::{Options, Terms, denial};

/// The timeout for each step: DNS lookup, connect and TLS handshake. It is long enough to try a second DNS server.
const STEP_MAX: Duration = Duration::from_secs(15);
/// The delay before also trying to connect to the next address (Happy Eyeballs, RFC 8305).
const STAGGER: Duration = Duration::from_millis(250);
/// The number of addresses tried per IP family. All addresses are checked, even those not tried.
const TRIED_MAX: usize = 4;

/// Resolves host names to IP addresses.
#[async_trait]
pub trait Resolver: Send + Sync {
    /// All addresses of a name, the preferred one first.
    async fn resolve(&self, name: &str) -> io::Result<Vec<IpAddr>>;
}

/// Opens TCP connections.
#[async_trait]
pub trait Dialer: Send + Sync {
    /// Connects to an address that the allowlist has permitted.
    async fn dial(&self, address: SocketAddr) -> io::Result<TcpStream>;
}

/// The resolver and the sockets of the operating system.
#[derive(Clone, Copy, Debug)]
pub struct System;

#[async_trait]
impl Resolver for System {
    async fn resolve(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        Ok(tokio::net::lookup_host((name, 0))
            .await?
            .map(|address| address.ip())
            .collect())
    }
}

#[async_trait]
impl Dialer for System {
    async fn dial(&self, address: SocketAddr) -> io::Result<TcpStream> {
        TcpStream::connect(address).await
    }
}

pub(crate) struct Network {
    resolver: Arc<dyn Resolver>,
    dialer: Arc<dyn Dialer>,
    upstream: Proxies,
    pub(crate) tls_http1: TlsConnector,
    pub(crate) tls_either: TlsConnector,
}

impl Network {
    pub(crate) fn new(options: Options) -> Network {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        roots.add_parsable_certificates(options.extra_roots);
        let mut http1 = ClientConfig::builder_with_provider(palyra_pki::tls::provider())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_root_certificates(roots)
            .with_no_client_auth();
        let mut either = http1.clone();
        http1.alpn_protocols = vec![b"http/1.1".to_vec()];
        either.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Network {
            resolver: options.resolver,
            dialer: options.dialer,
            upstream: options.upstream,
            tls_http1: Arc::new(http1).into(),
            tls_either: Arc::new(either).into(),
        }
    }

    async fn connect(&self, target: &Target, ip: IpAddr) -> io::Result<TcpStream> {
        let (is_tls, address) = (target.scheme == "https", SocketAddr::new(ip, target.port));
        let proxy = self
            .upstream
            .choose(is_tls, target.host.as_str(), Some(ip), target.port);
        match proxy.map_err(io::Error::other)? {
            Some(proxy) => proxy.tunnel(&address.to_string()).await,
            None => self.dialer.dial(address).await,
        }
    }

    /// Connects to the first address that responds. Attempts overlap and alternate between IPv4 and IPv6.
    async fn race(&self, addresses: &[IpAddr], target: &Target) -> io::Result<TcpStream> {
        let (preferred, others): (Vec<IpAddr>, Vec<IpAddr>) = addresses
            .iter()
            .partition(|address| address.is_ipv4() == addresses[0].is_ipv4());
        let order: Vec<&IpAddr> = (0..TRIED_MAX)
            .flat_map(|at| [preferred.get(at), others.get(at)])
            .flatten()
            .collect();
        let (mut waiting, mut attempts) = (order.into_iter(), FuturesUnordered::new());
        let mut failure = io::ErrorKind::AddrNotAvailable.into();
        loop {
            if let Some(address) = waiting.next() {
                attempts.push(self.connect(target, address.to_canonical()));
            }
            tokio::select! {
                attempt = attempts.next() => match attempt {
                    Some(Ok(socket)) => return socket.set_nodelay(true).map(|()| socket),
                    Some(Err(error)) => failure = error,
                    None => return Err(failure),
                },
                () = sleep(STAGGER), if waiting.len() > 0 => {}
            }
        }
    }
}

async fn lookup(lease: &Shared, target: &Target) -> Result<Vec<IpAddr>, Denial> {
    let host = &target.host;
    if let Some(address) = host.address() {
        return Ok(vec![address]);
    }
    let (resolver, name) = (Arc::clone(&lease.network.resolver), host.clone());
    let answers = in_time(async {
        let permit = Arc::clone(&lease.lookups)
            .acquire_owned()
            .await
            .map_err(io::Error::other)?;
        // A system lookup keeps its thread after the tool disconnects, so a separate task holds the permit until it
        // returns.
        let task = tokio::spawn(async move {
            let _permit = permit;
            resolver.resolve(name.as_str()).await
        });
        task.await?
    });
    answers.await.map_err(|error| {
        Denial::unresolved(format!(
            "{host} cannot be resolved: {}",
            error.to_string().escape_default()
        ))
    })
}

pub(crate) async fn in_time<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(STEP_MAX, step).await?
}

/// A target and the addresses from its single DNS lookup.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) target: Target,
    addresses: Vec<IpAddr>,
}

impl Route {
    /// Resolves a target whose name is allowed, and checks the resulting addresses.
    pub(crate) async fn resolve(
        lease: &Shared,
        terms: &Terms,
        target: &Target,
    ) -> Result<Arc<Route>, Denial> {
        let route = Route {
            target: target.clone(),
            addresses: lookup(lease, target).await?,
        };
        route.judge_addresses(terms)?;
        Ok(Arc::new(route))
    }

    pub(crate) fn judge(&self, terms: &Terms) -> Result<(), Denial> {
        terms.allowlist.judge_target(&self.target)?;
        self.judge_addresses(terms)
    }

    pub(crate) fn judge_addresses(&self, terms: &Terms) -> Result<(), Denial> {
        // Deliberate bug for the fault tests: allow a listed host name without checking its addresses.
        if palyra_fault::planted("verdict-on-name-alone") {
            return Ok(());
        }
        let Target { host, port, .. } = &self.target;
        terms.allowlist.judge_answers(host, &self.addresses)?;
        let answered = |own: IpAddr| {
            self.addresses
                .iter()
                .any(|address| address.to_canonical() == own.to_canonical())
        };
        if terms
            .forbidden
            .iter()
            .any(|own| own.port() == *port && answered(own.ip()))
        {
            let message = format!("{host}:{port} is a listener of the cluster");
            return Err(terms
                .allowlist
                .deny(host, denial::OWN_LISTENER, "address", message));
        }
        Ok(())
    }

    /// Connects. The stream counts against the lease's byte limits, and closes when it is idle.
    pub(crate) async fn dial(self: &Arc<Self>, lease: &Arc<Shared>, terms: &Terms) -> Result<Stream, Denial> {
        // Deliberate bug for the fault tests: resolve the name again, and connect to the unchecked result.
        let addresses = if palyra_fault::planted("second-lookup") {
            &lookup(lease, &self.target).await?
        } else {
            &self.addresses
        };
        let socket = in_time(lease.network.race(addresses, &self.target)).await;
        let socket = socket.map_err(|error| denial::upstream(&self.target, &error))?;
        let idle = Duration::from_millis(terms.allowlist.limits().idle_ms);
        let side = Side::Server {
            lease: Arc::clone(lease),
            route: Arc::clone(self),
        };
        Ok(Stream::new(Watched::new(socket, idle, side)))
    }
}
