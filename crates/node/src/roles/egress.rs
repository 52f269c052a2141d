//! A node in the role of egress proxy: accepts workers' connections and passes them to `palyra_egress`.

#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
mod proxy;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
mod served;

use std::io;

use palyra_client::way::NamedProxy;
use palyra_host::proxy::Proxies;
use palyra_worker::egress::uplink::Uplink;

use crate::data_dir::{DataDir, NodeConfig};

pub use crate::config::run::ProxyConfig;
#[cfg(all(target_os = "linux", not(feature = "jobs-only")))]
pub(crate) use proxy::start;

/// The port on which a proxy listens for workers.
pub const PORT: u16 = 7446;

/// Refuses to start, because the proxy protects its secrets with calls that only Linux has.
#[cfg(any(not(target_os = "linux"), feature = "jobs-only"))]
pub(crate) fn start(_: &DataDir, _: &ProxyConfig) -> std::future::Ready<palyra_host::error::Result<()>> {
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

/// Returns the proxies that `egress_upstream_proxy` selects. Without that key, the proxy variables have no effect,
/// because they may be meant only for the connection to the cluster.
pub(crate) fn upstream(
    config: &NodeConfig,
    variables: &dyn Fn(&str) -> Option<String>,
) -> palyra_host::error::Result<Proxies> {
    let mut proxies = Proxies::read(variables);
    let setting = config.egress_upstream_proxy.as_deref().unwrap_or("none");
    if !setting.trim().eq_ignore_ascii_case("environment") {
        let named = NamedProxy::parse("`egress_upstream_proxy` in node.toml", setting)?;
        proxies.https = named.proxy().cloned().map(Ok);
        proxies.http = proxies.https.clone();
    }
    Ok(proxies)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn egress_uses_an_upstream_proxy_only_by_its_setting() {
        let chosen = |file: &str| {
            let variables = |name: &str| (name == "HTTPS_PROXY").then(|| "variable.test:1".to_owned());
            let proxies = upstream(&toml::from_str(file).unwrap(), &variables).ok()?;
            let proxy = proxies.choose(true, "a.test", None, 443).unwrap();
            Some(proxy.map_or("direct".to_owned(), |proxy| proxy.host))
        };
        for (file, expected) in [
            ("proxy = 'cluster.test:1'", Some("direct")),
            ("egress_upstream_proxy = 'none'", Some("direct")),
            ("egress_upstream_proxy = 'environment'", Some("variable.test")),
            (
                "egress_upstream_proxy = 'http://named.test:1'",
                Some("named.test"),
            ),
            ("egress_upstream_proxy = 'socks5://named.test:1'", None),
        ] {
            assert_eq!(chosen(file).as_deref(), expected, "{file}");
        }
    }
}
