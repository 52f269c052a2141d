//! HTTP requests to services outside of the cluster: one connection each, no redirects. Callers limit time and size.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use axum::body::Body;
use http::uri::Authority;
use http::{HeaderValue, Request, Response, header};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;
use tokio_util::task::AbortOnDropHandle;

/// The connection of a response; its body can be read until this is dropped.
pub(crate) type Connection = AbortOnDropHandle<hyper::Result<()>>;

/// Trusts the authorities in the file, or those of the system. `advice` is told when there are none.
pub(crate) fn tls(ca_file: Option<&Path>, advice: &str) -> Result<TlsConnector> {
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
    ensure!(!roots.is_empty(), "no authority is trusted; {advice}");
    let config = ClientConfig::builder_with_provider(palyra_pki::tls::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}

/// Sends a request whose URI is a path; in plain text without `tls`.
pub(crate) async fn send(
    tls: Option<&TlsConnector>,
    authority: &Authority,
    request: Request<Body>,
) -> Result<(Response<Body>, Connection)> {
    let host = authority.host().trim_matches(['[', ']']);
    let port = authority
        .port_u16()
        .unwrap_or(if tls.is_some() { 443 } else { 80 });
    let socket = TcpStream::connect((host, port)).await?;
    send_on(socket, tls, authority, request).await
}

/// [`send`], on a socket to an address that the caller has chosen.
pub(crate) async fn send_on(
    socket: TcpStream,
    tls: Option<&TlsConnector>,
    authority: &Authority,
    mut request: Request<Body>,
) -> Result<(Response<Body>, Connection)> {
    let agent = HeaderValue::from_static(concat!("palyrad/", env!("CARGO_PKG_VERSION")));
    request.headers_mut().insert(header::USER_AGENT, agent);
    request
        .headers_mut()
        .insert(header::HOST, authority.as_str().parse()?);
    let host = authority.host().trim_matches(['[', ']']);
    let stream = match tls {
        Some(tls) => Either::Left(Box::new(
            tls.connect(ServerName::try_from(host.to_owned())?, socket)
                .await?,
        )),
        None => Either::Right(socket),
    };
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let connection = AbortOnDropHandle::new(tokio::spawn(connection));
    Ok((sender.send_request(request).await?.map(Body::new), connection))
}
