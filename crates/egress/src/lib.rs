//! The egress proxy: checks a tool's requests against its lease's allowlist, forwards or tunnels them, and injects
//! secrets. The caller owns the listener and implements [`Cluster`].
//!
//! Invariants: only checked addresses are dialled; a denial is reported to the cluster before the tool sees it; a
//! secret is fetched for each request, after the server's certificate is verified; upstream connections are never
//! shared between leases and never outlive their lease.

mod authority;
mod body;
mod denial;
mod escape;
mod headers;
mod lease;
mod network;
mod relay;
mod request;
mod secrets;
mod stream;
mod tunnel;
mod upstream;

use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use palyra_host::proxy::Proxies;
use palyra_types::allowlist::{Allowlist, Denial};
use rustls::pki_types::CertificateDer;
use zeroize::Zeroizing;

pub use lease::Lease;
use network::Network;
pub use network::{Dialer, Resolver, System};
pub use secrets::Secret;

/// How a proxy reaches servers.
#[derive(Clone)]
pub struct Options {
    /// The DNS resolver.
    pub resolver: Arc<dyn Resolver>,
    /// Connects to the addresses that were allowed.
    pub dialer: Arc<dyn Dialer>,
    /// Root CAs to trust in addition to the system's. Certificates that cannot be parsed are skipped.
    pub extra_roots: Vec<CertificateDer<'static>>,
    /// The HTTP proxies that connections go through. They are asked for tunnels to checked addresses, never to names.
    pub upstream: Proxies,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            resolver: Arc::new(System),
            dialer: Arc::new(System),
            extra_roots: Vec::new(),
            upstream: Proxies::default(),
        }
    }
}

/// A lease's current egress permissions.
#[derive(Clone, Default)]
pub struct Terms {
    /// Destinations and limits, in canonical form.
    pub allowlist: Allowlist,
    /// The lease's secrets without their values. Connections to their hosts are decrypted.
    pub secrets: Vec<Secret>,
    /// The seed of the lease's CA. It is required if the lease has secrets, and never changes.
    pub authority_seed: Option<Zeroizing<[u8; 32]>>,
    /// The cluster's own addresses, which are denied whatever the allowlist says.
    pub forbidden: Vec<SocketAddr>,
}

/// A refused request. Scheme and host are empty and the port is 0 when they could not be parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The URL scheme, in lower case.
    pub scheme: String,
    /// A canonical name, or an address without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The violated rule, and whether the refusal counts against the worker.
    pub denial: Denial,
}

/// The proxy's interface to the cluster, for one lease.
#[async_trait]
pub trait Cluster: Send + Sync {
    /// Returns the lease's cached permissions. Called on each request and tunnel poll; the `Arc` changes only with
    /// them.
    fn terms(&self) -> Arc<Terms>;

    /// Fetches a host's current secrets for one request. Revoked secrets are left out.
    ///
    /// # Errors
    /// A message that the tool receives with status 503.
    async fn secrets_for(&self, host: &str) -> Result<Vec<Secret>, String>;

    /// Records a refusal. The tool's response waits for this call, which is never cancelled and needs its own timeout.
    async fn refused(&self, refusal: Refusal);
}

/// The resolver and the TLS settings that all leases share.
#[derive(Clone)]
pub struct Proxy(Arc<Network>);

impl Proxy {
    /// Creates a proxy. This reads the system's root certificates from disk.
    #[must_use]
    pub fn new(options: Options) -> Proxy {
        Proxy(Arc::new(Network::new(options)))
    }

    /// Starts serving a lease. Its byte counts are kept as long as any clone of the result exists.
    #[must_use]
    pub fn lease(&self, id: &str, cluster: Arc<dyn Cluster>) -> Lease {
        Lease::new(id, Arc::clone(&self.0), cluster)
    }
}

impl Default for Proxy {
    fn default() -> Proxy {
        Proxy::new(Options::default())
    }
}
