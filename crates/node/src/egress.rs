//! A node in the role of egress proxy: accepts workers' connections and passes them to `palyra_egress`.

#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
mod proxy;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
mod served;

use std::io;
use std::net::SocketAddr;

use palyra_worker::egress::uplink::Uplink;

use crate::DataDir;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
pub(crate) use proxy::start;

/// The port on which a proxy listens for workers.
pub const PORT: u16 = 7446;

/// How a node serves as an egress proxy.
#[derive(Debug, Clone)]
pub struct ProxyConfig {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// `host:port` that workers connect to.
    pub advertise: String,
    /// Root CAs for upstream servers, in addition to the system's, as PEM.
    pub roots: String,
}

/// Refuses to start, because the proxy protects its secrets with calls that only Linux has.
#[cfg(any(not(target_os = "linux"), feature = "jobs-only"))]
pub(crate) fn start(_: &DataDir, _: &ProxyConfig) -> std::future::Ready<crate::Result<()>> {
    std::future::ready(Err(palyra_worker::needs_linux("an egress proxy")))
}

/// Returns a client for the egress calls that reads its credential and the replicas' addresses from `data`.
pub(crate) fn uplink(data: &DataDir) -> Uplink {
    let dir = data.dir().to_owned();
    Uplink::new(move || {
        let found = DataDir::open(&dir).and_then(|data| Ok(data.credential()?.zip(data.record()?)));
        let found = found.map_err(io::Error::other)?;
        let (mut credential, record) = found.ok_or_else(|| io::Error::other("this machine is not paired"))?;
        let addresses = record.replicas.into_iter().map(|replica| replica.node_addr);
        credential.endpoints = addresses.collect();
        Ok(credential)
    })
}
