//! Connections to a replica's HTTP listener that authenticate with an API token ([`Token`], [`ApiTrust`]).
//!
//! A token is sent only to a verified server and is never printed. A certificate issued by a cluster is accepted only
//! if it belongs to a replica. Any other certificate must be valid for the host name that was dialled.

use std::sync::{Arc, OnceLock};

use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use palyra_pki::tls::{ALPN_H2, provider};
use palyra_pki::{PeerIdentity, Role};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use crate::connect::over_stream;
use crate::error::{Class, Error};

/// The buffer size of the in-memory pipe to the relay that adds the token. It fits one large HTTP/2 frame.
const PIPE: usize = 256 * 1024;

/// An API token. `Debug` does not show it.
#[derive(Debug, Clone)]
pub struct Token(HeaderValue);

impl Token {
    /// Parses a token from a file or a secret store, ignoring surrounding white space and quotes.
    ///
    /// # Errors
    /// [`Class::Denied`] if the text is not a token. The error message does not include the text.
    pub fn parse(text: &str) -> Result<Token, Error> {
        let text = text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '"' | '\''));
        let text = text.strip_prefix("Bearer ").unwrap_or(text);
        let header = HeaderValue::from_str(&format!("Bearer {text}")).ok();
        let mut header = header
            .filter(|_| text.starts_with("palyra_") && !text.contains(' '))
            .ok_or_else(|| {
                let next = "export PALYRA_TOKEN=$(PALYRA_TOKEN= palyra token create NAME -o name)";
                Error::local(
                    Class::Denied,
                    "the token is not one word that begins with palyra_",
                    next,
                )
            })?;
        header.set_sensitive(true);
        Ok(Token(header))
    }

    /// Returns the value of the `Authorization` header.
    pub(crate) fn header(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// Wraps a channel so that every request carries this token.
    ///
    /// The pool returns a plain `Channel`, which cannot have an interceptor. The returned channel therefore leads to an
    /// in-process relay that adds the header, so that no call can omit it.
    pub(crate) async fn attach(&self, channel: Channel) -> Result<Channel, tonic::transport::Error> {
        let (near, far) = tokio::io::duplex(PIPE);
        let header = self.0.clone();
        let relay = service_fn(move |request: hyper::Request<Incoming>| {
            let mut request = request.map(Body::new);
            request.headers_mut().insert(AUTHORIZATION, header.clone());
            channel.clone().oneshot(request)
        });
        // The relay exits when `near` is dropped. If the real connection breaks, it resets each call's stream.
        tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(far), relay));
        over_stream(&Endpoint::from_static("http://relay"), near).await
    }
}

/// The CAs that the client trusts when it verifies the certificate of an HTTP listener.
#[derive(Debug)]
pub struct ApiTrust {
    given: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    /// The system's trust store, loaded only if none of the given CAs issued the server's certificate.
    system: Option<OnceLock<RootCertStore>>,
}

impl ApiTrust {
    /// Creates a trust store that has the system's CAs if `system` is set, and is empty otherwise.
    #[must_use]
    pub fn new(system: bool) -> ApiTrust {
        ApiTrust {
            given: Vec::new(),
            roots: RootCertStore::empty(),
            system: system.then(OnceLock::new),
        }
    }

    /// Trusts the certificates in `pem`, and returns them as PEM without any private key that `pem` contained.
    ///
    /// # Errors
    /// [`Class::Invalid`], naming `source`, if `pem` has no certificate or a malformed one.
    pub fn add(&mut self, pem: &str, source: &str) -> Result<String, Error> {
        let wrong = || {
            let message = format!("{source} contains no PEM certificate, or a malformed one");
            Error::local(Class::Invalid, message, "palyra ca export > palyra-ca.pem")
        };
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let found = found.ok().filter(|found| !found.is_empty()).ok_or_else(wrong)?;
        for certificate in &found {
            self.roots.add(certificate.clone()).map_err(|_| wrong())?;
            self.given.push(certificate.clone());
        }
        Ok(palyra_pki::layout::certificates_to_pem(&found))
    }

    pub(crate) fn into_tls(self) -> Result<Arc<ClientConfig>, Error> {
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::local(Class::Internal, format!("no TLS: {error}"), "palyra version"))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self))
            .with_no_client_auth();
        config.alpn_protocols = vec![ALPN_H2.to_vec()];
        Ok(Arc::new(config))
    }
}

/// Reads the CA certificates that this machine trusts. Blocks on the disk.
#[must_use]
pub fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// Whether `error` says that the server's certificate is a CA certificate, as created by `openssl req -x509`. The
/// verifier reports this error only after it has checked the validity period.
fn is_authority_as_server(error: &rustls::Error) -> bool {
    match error {
        rustls::Error::InvalidCertificate(CertificateError::Other(other)) => {
            other.to_string() == "CaUsedAsEndEntity"
        }
        _ => false,
    }
}

impl ServerCertVerifier for ApiTrust {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        let algorithms = provider().signature_verification_algorithms.all;
        let signed_by =
            |roots| verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, algorithms);
        let unknown = rustls::Error::from(CertificateError::UnknownIssuer);
        match (signed_by(&self.roots), &self.system) {
            // Verify a replica by its identity rather than its host name, so that a forwarded port works too.
            (Ok(()), _) => match PeerIdentity::from_der(leaf).map(|peer| peer.id.role()) {
                Ok(Role::Replica) => return Ok(ServerCertVerified::assertion()),
                Ok(_) => return Err(CertificateError::InvalidPurpose.into()),
                Err(_) => {}
            },
            (Err(error), _) if is_authority_as_server(&error) => {
                if !self.given.iter().any(|given| given == leaf) {
                    return Err(unknown);
                }
            }
            (Err(error), Some(system)) if error == unknown => signed_by(system.get_or_init(system_roots))?,
            (Err(error), _) => return Err(error),
        }
        verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(
            message,
            certificate,
            signed,
            &provider().signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(
            message,
            certificate,
            signed,
            &provider().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_parser_ignores_quotes_and_whitespace_around_the_token() {
        for saved in [
            "palyra_5ec",
            "\u{feff}palyra_5ec\r\n",
            "\"palyra_5ec\"",
            "Bearer palyra_5ec",
        ] {
            let token = Token::parse(saved).unwrap();
            assert_eq!(token.0, "Bearer palyra_5ec");
            assert!(!format!("{token:?}").contains("5ec"));
        }
        let error = Token::parse("token: palyra_5ec\nrole: viewer").unwrap_err();
        assert!(!format!("{error:?}").contains("5ec"));
    }
}
