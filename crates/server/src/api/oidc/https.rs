//! Requests to the identity provider: one connection each, always TLS, no redirects, and answers of a bounded size.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use axum::body::{Body, to_bytes};
use http::{Method, Request, header};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio_rustls::TlsConnector;

use crate::config::https_url;
use crate::outbound;

/// An ID token with thousands of groups fits.
const ANSWER_MAX: usize = 1 << 20;

pub(super) struct Https(TlsConnector);

impl Https {
    /// Trusts the authorities in the file, or those of the system.
    pub(super) fn new(ca_file: Option<&Path>) -> Result<Https> {
        outbound::tls(ca_file, "set ca_file to the provider's, in PEM").map(Https)
    }

    /// The JSON answer to a `GET`, or with a form to a `POST`. The caller limits the time.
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
        let url = https_url(url).context("it is no https URL")?;
        let authority = url.authority().context("it has no host")?;
        let mut request = Request::get(url.path_and_query().map_or("/", |path| path.as_str()))
            .header(header::ACCEPT, "application/json");
        if let Some(value) = authorization {
            request = request.header(header::AUTHORIZATION, value);
        }
        if form.is_some() {
            request = request
                .method(Method::POST)
                .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        }
        let request = request.body(Body::from(form.unwrap_or_default()))?;
        let (answer, _connection) = outbound::send(Some(&self.0), authority, request).await?;
        let status = answer.status();
        let body = to_bytes(answer.into_body(), ANSWER_MAX).await?;
        if !status.is_success() {
            let told: Value = serde_json::from_slice(&body).unwrap_or_default();
            bail!(
                "it answers {status} {:.64}",
                told["error"].as_str().unwrap_or_default()
            );
        }
        Ok(body)
    }
}
