//! The egress proxy: it judges, forwards and tunnels the requests of a lease's tool, and injects secrets into them.
//!
//! What never lives here: listeners, and the cluster, which is behind [`Cluster`]. Invariants: only an address that
//! was judged is dialled; a refusal is reported before it is answered; a secret is fetched for each request, after its
//! server's certificate was verified; no connection to a server is shared between leases or outlives its lease.

mod answer;
mod authority;
mod body;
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
use palyra_state::allowlist::{Allowlist, Denial};
use rustls::pki_types::CertificateDer;
use zeroize::Zeroizing;

pub use lease::Lease;
use network::Network;
pub use network::{Dialer, Resolver, System};
pub use secrets::Secret;

/// How a proxy reaches servers.
#[derive(Clone)]
pub struct Options {
    /// Looks names up.
    pub resolver: Arc<dyn Resolver>,
    /// Connects to the addresses that were allowed.
    pub dialer: Arc<dyn Dialer>,
    /// Roots that are trusted beside the system's. One that cannot be parsed is skipped.
    pub extra_roots: Vec<CertificateDer<'static>>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            resolver: Arc::new(System),
            dialer: Arc::new(System),
            extra_roots: Vec::new(),
        }
    }
}

/// What a lease may do at present.
#[derive(Clone, Default)]
pub struct Terms {
    /// Destinations and limits, in canonical form.
    pub allowlist: Allowlist,
    /// The lease's secrets without their values. Connections to their hosts are decrypted.
    pub secrets: Vec<Secret>,
    /// The seed of the lease's authority. A lease with secrets needs one, and it never changes.
    pub authority_seed: Option<Zeroizing<[u8; 32]>>,
    /// The cluster's own listeners, which no allowlist opens.
    pub forbidden: Vec<SocketAddr>,
}

/// A refused request. Scheme and host are empty and the port is 0 when they could not be parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// In lower case.
    pub scheme: String,
    /// A canonical name, or an address without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The rule, and whether the refusal counts.
    pub denial: Denial,
}

/// The cluster as one lease sees it.
#[async_trait]
pub trait Cluster: Send + Sync {
    /// The cached terms. Each request and each wake-up of a tunnel calls this; unchanged terms keep their `Arc`.
    fn terms(&self) -> Arc<Terms>;

    /// The current secrets of a host, for one request that is about to be sent. A revoked secret is left out.
    ///
    /// # Errors
    /// A sentence that the tool gets with status 503.
    async fn secrets_for(&self, host: &str) -> Result<Vec<Secret>, String>;

    /// Records a refusal. The answer waits for this call, which is never cancelled and so needs its own deadline.
    async fn refused(&self, refusal: Refusal);
}

/// The resolver and the TLS settings that all leases share.
#[derive(Clone)]
pub struct Proxy(Arc<Network>);

impl Proxy {
    /// Reads the system's root certificates from disk.
    #[must_use]
    pub fn new(options: Options) -> Proxy {
        Proxy(Arc::new(Network::new(options)))
    }

    /// Begins a lease. Its byte counts last as long as any clone of the result.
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
