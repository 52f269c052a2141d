//! Verifies server certificates for the outbound [`Client`](super::Client), and explains failed TLS handshakes.
//!
//! Every accepted certificate, even a directly trusted one, is within its validity period and matches the host name.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, InvalidMessage, RootCertStore,
    SignatureScheme,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::TlsConnector;

use super::Origin;

/// The trusted certificates and optional client identity of one outbound client.
pub(crate) struct Trust {
    /// CA certificates, and server certificates that are trusted directly.
    certificates: Vec<CertificateDer<'static>>,
    identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    /// Tells the user how to trust another certificate, such as "set ca_file to its CA certificate".
    pub(super) advice: &'static str,
}

impl Trust {
    /// Trusts the system's certificates, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    pub(crate) fn system(advice: &'static str) -> Trust {
        Trust::none(advice).and(rustls_native_certs::load_native_certs().certs)
    }

    /// Trusts nothing until certificates are added.
    pub(crate) fn none(advice: &'static str) -> Trust {
        Trust {
            certificates: Vec::new(),
            identity: None,
            advice,
        }
    }

    /// Also trusts `certificates`: private CAs or self-signed server certificates.
    pub(crate) fn and(mut self, certificates: Vec<CertificateDer<'static>>) -> Trust {
        self.certificates.extend(certificates);
        self
    }

    /// Presents a client certificate to servers that ask for one.
    pub(crate) fn with_identity(
        mut self,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Trust {
        self.identity = Some((chain, key));
        self
    }

    pub(super) fn connector(self) -> Result<TlsConnector> {
        let provider = palyra_pki::tls::provider();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.certificates.iter().cloned());
        let verifier = Verifier {
            roots,
            certificates: self.certificates,
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let config = match self.identity {
            Some((chain, key)) => builder.with_client_auth_cert(chain, key)?,
            None => builder.with_no_client_auth(),
        };
        Ok(Arc::new(config).into())
    }
}

/// Parses one or more certificates in PEM.
pub(crate) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let found = found.ok().context("it is not valid PEM")?;
    ensure!(!found.is_empty(), "it contains no certificate in PEM");
    for certificate in &found {
        let parsed = x509_parser::parse_x509_certificate(certificate);
        ensure!(parsed.is_ok(), "it contains a damaged certificate");
    }
    Ok(found)
}

/// Reads PEM certificates from a file. Errors do not include the path.
pub(crate) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    certificates(&palyra_host::text::read(path)?)
}

/// Verifies certificate chains as usual, and also accepts a server certificate that is itself in the trusted list.
/// webpki would reject one made by `openssl req -x509`, because it is marked as a CA.
#[derive(Debug)]
struct Verifier {
    roots: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(presented)?;
        if self.certificates.iter().any(|trusted| trusted == presented) {
            let (_, fields) =
                x509_parser::parse_x509_certificate(presented).map_err(|_| CertificateError::BadEncoding)?;
            let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
            if now < fields.validity().not_before.timestamp() {
                return Err(CertificateError::NotValidYet.into());
            }
            if now > fields.validity().not_after.timestamp() {
                return Err(CertificateError::Expired.into());
            }
            // Fall back to the common name, as curl does, because `openssl req -x509` adds no alternative names.
            let mut common_names = fields.subject().iter_common_name().flat_map(|name| name.as_str());
            if matches!(fields.subject_alternative_name(), Ok(None))
                && common_names.any(|common| common.eq_ignore_ascii_case(&name.to_str()))
            {
                return Ok(ServerCertVerified::assertion());
            }
        } else {
            let algorithms = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)?;
        }
        verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Builds a readable error for a failed TLS handshake with `origin`.
pub(super) fn explain(error: &std::io::Error, origin: &Origin, advice: &str) -> anyhow::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            anyhow!("the certificate of {origin} has an unknown issuer; {advice}")
        }
        // Match on the error's text, because rustls has no variant for this webpki error.
        Some(Error::InvalidCertificate(CertificateError::Other(other)))
            if format!("{other:?}").contains("CaUsedAsEndEntity") =>
        {
            anyhow!("the certificate of {origin} is self-signed and not trusted; {advice}")
        }
        Some(Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        )) => anyhow!("the certificate of {origin} has expired; renew it, or check this machine's clock"),
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            anyhow!("{origin} does not speak TLS; if it serves plain HTTP, use http://{origin}")
        }
        Some(_) => anyhow!("the TLS handshake with {origin} failed: {error}"),
        None => anyhow!(
            "{origin} closed the connection during the TLS handshake ({error}); if it serves plain HTTP, use \
             http://{origin}"
        ),
    }
}
