//! Requests to the identity provider: one connection each, always TLS, no redirects, and answers of a bounded size.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use axum::body::{Body, to_bytes};
use http::{Method, Request, header};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use crate::config::https_url;

/// An ID token with thousands of groups fits.
const ANSWER_MAX: usize = 1 << 20;

pub(super) struct Https(TlsConnector);

impl Https {
    /// Trusts the authorities in the file, or those of the system.
    pub(super) fn new(ca_file: Option<&Path>) -> Result<Https> {
        let mut roots = RootCertStore::empty();
        if let Some(path) = ca_file {
            let named = || format!("ca_file {}", path.display());
            let text = palyra_host::text::read(path).with_context(named)?;
            for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
                roots.add(certificate.with_context(named)?).with_context(named)?;
            }
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        ensure!(
            !roots.is_empty(),
            "no authority is trusted; set ca_file to the provider's, in PEM"
        );
        let config = ClientConfig::builder_with_provider(palyra_pki::tls::provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Https(Arc::new(config).into()))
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
            .header(header::HOST, authority.as_str())
            .header(header::ACCEPT, "application/json")
            .header(header::USER_AGENT, concat!("palyrad/", env!("CARGO_PKG_VERSION")));
        if let Some(value) = authorization {
            request = request.header(header::AUTHORIZATION, value);
        }
        if form.is_some() {
            request = request
                .method(Method::POST)
                .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        }
        let host = authority.host().trim_matches(['[', ']']);
        let socket = TcpStream::connect((host, authority.port_u16().unwrap_or(443))).await?;
        let stream = self
            .0
            .connect(ServerName::try_from(host.to_owned())?, socket)
            .await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let _driver = AbortOnDropHandle::new(tokio::spawn(connection));
        let answer = sender
            .send_request(request.body(form.unwrap_or_default())?)
            .await?;
        let status = answer.status();
        let body = to_bytes(Body::new(answer.into_body()), ANSWER_MAX).await?;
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
