//! Connections that authenticate by an API token, to a replica's HTTP listener.
//!
//! Invariants: a token is sent only to a verified server, and never printed; a certificate of a cluster is accepted
//! only from a replica; any other certificate must be valid for the name that was dialled.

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

/// The pipe to the relay holds one large HTTP/2 frame.
const PIPE: usize = 256 * 1024;

/// An API token. `Debug` does not show it.
#[derive(Debug, Clone)]
pub struct Token(HeaderValue);

impl Token {
    /// Reads a token as it comes from a file or a secret store, with white space or quotes around it.
    ///
    /// # Errors
    /// [`Class::Denied`] when the text is no token; the message does not repeat it.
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

    /// The same connection with this token on each request.
    ///
    /// The pool hands out a plain `Channel`, which takes no interceptor. So the returned channel leads to a relay in
    /// this process, and no call, present or future, can forget the header.
    pub(crate) async fn attach(&self, channel: Channel) -> Result<Channel, tonic::transport::Error> {
        let (near, far) = tokio::io::duplex(PIPE);
        let header = self.0.clone();
        let relay = service_fn(move |request: hyper::Request<Incoming>| {
            let mut request = request.map(Body::new);
            request.headers_mut().insert(AUTHORIZATION, header.clone());
            channel.clone().oneshot(request)
        });
        // The relay ends when the near side is dropped. A broken connection resets each call's stream.
        tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(far), relay));
        over_stream(&Endpoint::from_static("http://relay"), near).await
    }
}

/// The authorities that vouch for an HTTP listener.
#[derive(Debug)]
pub struct ApiTrust {
    given: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    /// The system's store is read only when the given authorities do not know a server.
    system: Option<OnceLock<RootCertStore>>,
}

impl ApiTrust {
    /// Trusts the authorities of this machine when `system` is set, and otherwise nobody yet.
    #[must_use]
    pub fn new(system: bool) -> ApiTrust {
        ApiTrust {
            given: Vec::new(),
            roots: RootCertStore::empty(),
            system: system.then(OnceLock::new),
        }
    }

    /// Also trusts the certificates in `pem`, and returns them as PEM, without a key that stood beside them.
    ///
    /// # Errors
    /// [`Class::Invalid`], naming `source`, when there is no certificate or a damaged one.
    pub fn add(&mut self, pem: &str, source: &str) -> Result<String, Error> {
        let wrong = || {
            let message = format!("{source} holds no certificate in PEM, or a damaged one");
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

fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// `openssl req -x509` marks a self-signed certificate as an authority. The verifier refuses that in a server, after
/// it has found the validity period good.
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
            // A replica is known by its identity, as on the other listeners, so a forwarded port works too.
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
    fn a_token_is_read_as_it_was_saved_and_never_shown() {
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
