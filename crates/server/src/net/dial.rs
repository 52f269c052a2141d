//! Connects to an enrolment listener and authenticates it by the root CA pin in a join token.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use palyra_pki::tls::{ALPN_H2, Clock, SeenServer, chain_error, client_pinned};
use palyra_pki::{Address, AddressError};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};

/// The timeout for the TCP connection and TLS handshake together.
const CONNECT: Duration = Duration::from_secs(5);

/// An established connection and its TLS channel binding.
pub(crate) struct Dialled {
    /// The connection; it does not reconnect.
    pub(crate) channel: Channel,
    /// The hash of the server's certificate, used as the `tls-server-end-point` channel binding.
    pub(crate) end_point: [u8; 32],
}

/// Connects to a server whose chain ends in the pinned root CA, trying each address that its name resolves to.
pub(crate) async fn pinned(endpoint: &str, pin: [u8; 32], cluster_id: &str) -> anyhow::Result<Dialled> {
    let address: Address = endpoint
        .parse()
        .map_err(|error: AddressError| anyhow::anyhow!(error.told()))?;
    let found = tokio::net::lookup_host((address.host(), address.port())).await?;
    any(found, pin, cluster_id).await
}

async fn any(
    places: impl Iterator<Item = SocketAddr>,
    pin: [u8; 32],
    cluster_id: &str,
) -> anyhow::Result<Dialled> {
    let mut failures: Vec<String> = Vec::new();
    for place in places {
        match one(place, pin, cluster_id).await {
            Ok(dialled) => return Ok(dialled),
            Err(error) => failures.push(error.to_string()),
        }
    }
    failures.dedup();
    if failures.is_empty() {
        failures.push("the name has no address".to_owned());
    }
    anyhow::bail!(failures.join("; "))
}

async fn one(address: SocketAddr, pin: [u8; 32], cluster_id: &str) -> anyhow::Result<Dialled> {
    let seen = SeenServer::new();
    let clock = Clock::new(palyra_platform::wall_ms);
    let config = client_pinned(pin, cluster_id, Arc::clone(&seen), &clock, &[ALPN_H2])?;
    let connect = async {
        let tcp = TcpStream::connect(address).await?;
        tcp.set_nodelay(true)?;
        TlsConnector::from(config)
            .connect(ServerName::IpAddress(address.ip().into()), tcp)
            .await
    };
    let tls = tokio::time::timeout(CONNECT, connect)
        .await
        .map_err(|_| anyhow::anyhow!("no connection within {} s", CONNECT.as_secs()))?
        .map_err(|error| explain(&error))?;
    let end_point = seen
        .end_point()
        .ok_or_else(|| anyhow::anyhow!("the server presented no certificate"))?;
    let mut once = Some(tls);
    let connector = tower::service_fn(move |_: Uri| {
        let tls = once
            .take()
            .ok_or_else(|| std::io::Error::from(std::io::ErrorKind::NotConnected));
        async move { tls.map(TokioIo::new) }
    });
    let channel = Endpoint::from_static("http://enrol.palyra")
        .connect_with_connector(connector)
        .await?;
    Ok(Dialled { channel, end_point })
}

/// Explains a failed connection, with the certificate error if that was the cause.
fn explain(error: &std::io::Error) -> anyhow::Error {
    let tls = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match tls.and_then(chain_error) {
        Some(refused) if refused.is_about_time() => {
            anyhow::anyhow!("{refused}; compare `date -u` on both machines and correct the wrong clock")
        }
        Some(refused) => anyhow::anyhow!("{refused}"),
        None => anyhow::anyhow!("{error}"),
    }
}
