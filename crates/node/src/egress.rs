//! A node in the role of egress proxy: accepts workers' connections and passes them to `palyra_egress`.

mod proxy;
mod served;

use std::io;

use palyra_worker::egress::uplink::Uplink;

use crate::DataDir;
pub(crate) use proxy::start;
pub use proxy::{PORT, ProxyConfig};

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
