//! The HTTP client for the identity provider. It requires TLS, follows no redirects, and limits response size.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use axum::body::to_bytes;
use http::{Method, Request, header};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::base::config::https_url;
use crate::net::outbound::{Client, Trust, certificates, read_certificates};

/// The maximum response size, large enough for an ID token with thousands of groups.
const ANSWER_MAX: usize = 1 << 20;

pub(super) struct Https(Client);

impl Https {
    /// Creates a client that trusts the CAs in `ca_file`, or the system's CAs if no file is given.
    pub(super) fn new(ca_file: Option<&Path>) -> Result<Https> {
        let advice = "set ca_file in [oidc] to the provider's CA certificate, in PEM";
        let trust = match ca_file {
            Some(path) => Trust::none(advice)
                .and(read_certificates(path).with_context(|| format!("ca_file {}", path.display()))?),
            None => Trust::system(advice),
        };
        Client::new(trust).map(Https)
    }

    /// Creates a client for a pipeline's issuer. It trusts the CAs in `pem`, or the system's CAs if that is empty.
    pub(super) fn for_issuer(pem: &str) -> Result<Https> {
        let advice = "give the operator the issuer's CA certificate with --issuer-ca";
        let trust = match pem {
            "" => Trust::system(advice),
            pem => Trust::none(advice).and(certificates(pem).context("--issuer-ca")?),
        };
        Client::new(trust).map(Https)
    }

    /// Sends a `GET`, or a `POST` if there is a form, and parses the JSON response. The caller sets the timeout.
    pub(super) async fn json<T: DeserializeOwned>(
        &self,
        url: &str,
        authorization: Option<String>,
        form: Option<String>,
    ) -> Result<T> {
        let answer = async {
            anyhow::Ok(serde_json::from_slice(
                &self.send(url, authorization, form).await?,
            )?)
        };
        answer.await.with_context(|| url.to_owned())
    }

    async fn send(
        &self,
        url: &str,
        authorization: Option<String>,
        form: Option<String>,
    ) -> Result<bytes::Bytes> {
        let url = https_url(url).context("it is not an https URL")?;
        let mut request = Request::get(url).header(header::ACCEPT, "application/json");
        if let Some(value) = authorization {
            request = request.header(header::AUTHORIZATION, value);
        }
        if form.is_some() {
            request = request
                .method(Method::POST)
                .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        }
        let answer = self
            .0
            .send(request.body(form.unwrap_or_default().into())?)
            .await?;
        let status = answer.status();
        let body = to_bytes(answer.into_body(), ANSWER_MAX).await?;
        if !status.is_success() {
            let told: Value = serde_json::from_slice(&body).unwrap_or_default();
            let field = |name: &str| told[name].as_str().unwrap_or_default();
            let cause = format!("{:.64} {:.400}", field("error"), field("error_description"));
            bail!(
                "it returned {status} {}",
                cause.trim().replace(char::is_control, " ")
            );
        }
        Ok(body)
    }
}
