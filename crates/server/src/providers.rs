//! The sockets to providers of models.
//!
//! Invariant: a name is resolved once, and only addresses that were judged are dialled.

use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use http::{HeaderValue, Request, Uri, header};
use palyra_control::{ProviderClient, ProviderRequest, Upstream};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::outbound;

/// The time for one address to accept, after which the next address or provider is tried.
const CONNECT: Duration = Duration::from_secs(5);

static TLS: LazyLock<Result<TlsConnector>> =
    LazyLock::new(|| outbound::tls(None, "install ca-certificates, or set SSL_CERT_FILE"));

pub(crate) fn client() -> ProviderClient {
    Box::new(|call| Box::pin(async { send(call).await.map_err(|error| format!("{error:#}")) }))
}

async fn judge(call: &ProviderRequest, addresses: &[SocketAddr]) -> Result<()> {
    let (host, port) = (&call.target.host, call.target.port);
    let answers: Vec<_> = addresses
        .iter()
        .map(|address| address.ip().to_canonical())
        .collect();
    match &call.allowlist {
        Some(policy) => policy
            .judge_answers(host, &answers)
            .map_err(|denial| anyhow!("{}: {}", denial.code, denial.message))?,
        None => ensure!(
            answers.iter().all(std::net::IpAddr::is_loopback),
            "{host} is not on loopback"
        ),
    }
    for listener in call
        .listeners
        .iter()
        .filter(|listener| listener.ends_with(&format!(":{port}")))
    {
        let mut own = lookup_host(listener).await.into_iter().flatten();
        let is_own = call.allowlist.is_none() || own.any(|own| answers.contains(&own.ip().to_canonical()));
        ensure!(!is_own, "{host}:{port} is a listener of the cluster");
    }
    Ok(())
}

async fn connect(call: &ProviderRequest) -> Result<TcpStream> {
    let host = &call.target.host;
    let found = lookup_host((host.as_str(), call.target.port)).await;
    let addresses: Vec<_> = found
        .with_context(|| format!("{host} cannot be resolved"))?
        .collect();
    judge(call, &addresses).await?;
    let mut failure = std::io::ErrorKind::AddrNotAvailable.into();
    for address in addresses {
        match timeout(CONNECT, TcpStream::connect(address))
            .await
            .unwrap_or_else(|late| Err(late.into()))
        {
            Ok(socket) => return Ok(socket.set_nodelay(true).map(|()| socket)?),
            Err(error) => failure = error,
        }
    }
    Err(failure).with_context(|| format!("cannot connect to {}", call.target))
}

async fn send(call: ProviderRequest) -> Result<Upstream> {
    let (uri, socket): (Uri, _) = (call.url.parse()?, connect(&call).await?);
    let tls = (call.target.scheme == "https")
        .then(|| TLS.as_ref())
        .transpose()
        .map_err(|error| anyhow!("{error:#}"))?;
    let mut request = Request::post(uri.path()).header(header::CONTENT_TYPE, palyra_openai::JSON);
    if let Some((name, value)) = &call.credential {
        let mut value = HeaderValue::from_bytes(value)?;
        value.set_sensitive(true);
        request = request.header(name, value);
    }
    let authority = uri.authority().context("the URL has no host")?;
    let (response, connection) =
        outbound::send_on(socket, tls, authority, request.body(call.body.into())?).await?;
    let (parts, body) = response.into_parts();
    let content_type = parts
        .headers
        .get(header::CONTENT_TYPE)
        .and_then(|kind| kind.to_str().ok());
    let body = body.into_data_stream().map_err(move |error| {
        let _open_until_dropped = &connection;
        format!("it broke off: {error}")
    });
    Ok(Upstream {
        status: parts.status.as_u16(),
        retry_after: parts
            .headers
            .get(header::RETRY_AFTER)
            .and_then(|seconds| seconds.to_str().ok()?.parse().ok()),
        content_type: content_type.unwrap_or_default().to_owned(),
        body: body.boxed(),
    })
}

#[cfg(test)]
mod tests {
    use palyra_state::allowlist::{Allowlist, Target};

    use super::*;

    #[tokio::test]
    async fn a_listed_name_is_judged_by_its_addresses() {
        let policy = Allowlist {
            allow_private: vec!["10.1.0.0/16".to_owned()],
            ..Allowlist::default()
        };
        for (allowlist, address, refusal) in [
            (Some(&policy), "10.1.0.2:80", ""),
            (Some(&policy), "10.1.0.1:80", "a listener of the cluster"),
            (Some(&policy), "10.2.0.1:80", "E1304"),
            (Some(&policy), "127.0.0.1:80", "E1305"),
            (None, "10.1.0.2:80", "not on loopback"),
        ] {
            let call = ProviderRequest {
                target: Target::from_url("http://models.test").unwrap(),
                url: String::new(),
                allowlist: allowlist.cloned(),
                listeners: vec!["10.1.0.1:80".to_owned()],
                credential: None,
                body: String::new(),
            };
            match judge(&call, &[address.parse().unwrap()]).await {
                Ok(()) => assert_eq!(refusal, ""),
                Err(error) => assert!(
                    !refusal.is_empty() && error.to_string().contains(refusal),
                    "{error}"
                ),
            }
        }
    }
}
