//! Chooses the proxy for a request and opens `CONNECT` tunnels, with the rules of [`palyra_host::proxy`].
//!
//! Loopback is never proxied. If a variable is invalid, its requests fail instead of bypassing the proxy.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use http::StatusCode;
use palyra_host::proxy::Response;
pub(super) use palyra_host::proxy::{Proxies, Proxy};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Origin;

/// The timeout for a proxy to resolve a name and connect to it.
const TUNNEL: Duration = Duration::from_secs(10);

/// Turns a connection to `proxy` into a tunnel to `target`, which is `HOST:PORT`.
pub(super) async fn tunnel(proxy: &Proxy, socket: &mut TcpStream, target: &str) -> Result<()> {
    let exchange = async { anyhow::Ok(proxy.ask(socket, target).await?) };
    let Response { status, only_scheme } = timeout(TUNNEL, exchange)
        .await
        .unwrap_or_else(|_| Err(anyhow!("no answer within {} s", TUNNEL.as_secs())))
        .with_context(|| format!("{proxy} did not open a tunnel to {target}"))?;
    let status = StatusCode::from_u16(status)?;
    ensure!(status.is_success(), refusal(proxy, status, only_scheme, target));
    Ok(())
}

/// Builds the error for a request to `target` that `proxy` refused with `status`.
pub(super) fn refusal(
    proxy: &Proxy,
    status: StatusCode,
    only_scheme: Option<&'static str>,
    target: &str,
) -> anyhow::Error {
    let advice = proxy.advice(&Response {
        status: status.as_u16(),
        only_scheme,
    });
    anyhow!("{proxy} returned {status} for {target}; {advice}")
}

/// Returns the proxy to use for `origin`, if any. `address` is set if the caller has resolved the host name.
pub(super) fn choose(
    proxies: &Proxies,
    origin: &Origin,
    address: Option<SocketAddr>,
) -> Result<Option<Proxy>> {
    let host = &origin.host;
    let ip = address.map(|address| address.ip()).or_else(|| host.parse().ok());
    let invalid = |why| anyhow!("{why}; correct it and restart palyrad, or add {host} to NO_PROXY");
    proxies
        .choose(origin.is_https, host, ip, origin.port)
        .map_err(invalid)
}
