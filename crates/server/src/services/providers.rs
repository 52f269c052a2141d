//! The HTTP client for model providers.
//!
//! A provider's name is resolved once, and the client connects only to addresses that the egress policy has allowed.

use std::net::SocketAddr;
use std::sync::LazyLock;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use http::{HeaderValue, Request, Uri, header};
use palyra_control::{ProviderClient, ProviderRequest, Upstream};
use palyra_state::allowlist::{Allowlist, Target};
use tokio::net::lookup_host;

use crate::net::outbound::{Client, Trust};

static CLIENT: LazyLock<Result<Client>> = LazyLock::new(|| {
    Client::new(Trust::system(
        "add the provider's CA certificate to the system's certificates or to SSL_CERT_FILE of palyrad",
    ))
});

pub(crate) fn client() -> ProviderClient {
    Box::new(|call| Box::pin(async { send(call).await.map_err(|error| format!("{error:#}")) }))
}

async fn judge(
    target: &Target,
    allowlist: Option<&Allowlist>,
    listeners: &[String],
    addresses: &[SocketAddr],
) -> Result<()> {
    let (host, port) = (&target.host, target.port);
    let answers: Vec<_> = addresses
        .iter()
        .map(|address| address.ip().to_canonical())
        .collect();
    match allowlist {
        Some(policy) => policy
            .judge_answers(host, &answers)
            .map_err(|denial| anyhow!("{}: {}", denial.code, denial.message))?,
        None => ensure!(
            answers.iter().all(std::net::IpAddr::is_loopback),
            "{host} is not on loopback"
        ),
    }
    for listener in listeners
        .iter()
        .filter(|listener| listener.ends_with(&format!(":{port}")))
    {
        let mut own = lookup_host(listener).await.into_iter().flatten();
        let is_own = allowlist.is_none() || own.any(|own| answers.contains(&own.ip().to_canonical()));
        ensure!(!is_own, "{host}:{port} is a listener of the cluster");
    }
    Ok(())
}

/// Resolves a host name. Fails unless `allowlist` allows all of its addresses, and none is one of the cluster's
/// `listeners`. Without an allowlist, only loopback is allowed.
pub(crate) async fn resolve(
    target: &Target,
    allowlist: Option<&Allowlist>,
    listeners: &[String],
) -> Result<Vec<SocketAddr>> {
    let host = &target.host;
    let found = lookup_host((host.as_str(), target.port)).await;
    let addresses: Vec<_> = found
        .with_context(|| format!("{host} cannot be resolved"))?
        .collect();
    judge(target, allowlist, listeners, &addresses).await?;
    Ok(addresses)
}

/// Sends a request for a receiver to `target`, under the rules of its route.
pub(crate) async fn send_on(
    client: &Client,
    route: &palyra_control::ReceiverRoute,
    target: &Target,
    request: Request<bytes::Bytes>,
) -> Result<http::Response<axum::body::Body>> {
    if route.proxy_resolves && client.is_proxied(request.uri())? {
        return client.send(request).await;
    }
    let addresses = resolve(target, route.allowlist.as_ref(), &route.listeners).await?;
    client.send_to(&addresses, request).await
}

async fn send(call: ProviderRequest) -> Result<Upstream> {
    let uri: Uri = call.url.parse()?;
    let addresses = resolve(&call.target, call.allowlist.as_ref(), &call.listeners).await?;
    let client = CLIENT.as_ref().map_err(|error| anyhow!("{error:#}"))?;
    let mut request = Request::post(uri).header(header::CONTENT_TYPE, palyra_openai::JSON);
    for (name, value) in &call.headers {
        let mut value = HeaderValue::from_bytes(value)?;
        value.set_sensitive(true);
        request = request.header(name, value);
    }
    let response = client
        .send_to(&addresses, request.body(call.body.into())?)
        .await?;
    let (parts, body) = response.into_parts();
    let content_type = parts
        .headers
        .get(header::CONTENT_TYPE)
        .and_then(|kind| kind.to_str().ok());
    let body = body
        .into_data_stream()
        .map_err(|error| format!("the response was interrupted: {error}"));
    Ok(Upstream {
        status: parts.status.as_u16(),
        retry_after: palyra_openai::retry_after(&parts.headers, std::time::SystemTime::now()),
        content_type: content_type.unwrap_or_default().to_owned(),
        body: body.boxed(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn egress_policy_checks_the_resolved_addresses_of_a_model_provider() {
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
            let target = Target::from_url("http://models.test").unwrap();
            let listeners = ["10.1.0.1:80".to_owned()];
            match judge(&target, allowlist, &listeners, &[address.parse().unwrap()]).await {
                Ok(()) => assert_eq!(refusal, ""),
                Err(error) => assert!(
                    !refusal.is_empty() && error.to_string().contains(refusal),
                    "{error}"
                ),
            }
        }
    }
}
