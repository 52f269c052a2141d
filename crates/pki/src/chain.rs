//! Verifies certificate chains against the cluster's [`TrustBundle`].
//!
//! The caller supplies the time and checks revocation, by fingerprint, in the replicated registry.
//!
//! Invariant: an identity is returned only if its chain leads to a root in the bundle, is valid at the given time, has
//! the right usage, belongs to the bundle's trust domain, and has a role that the caller allows.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, RootCertStore};
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::codec::{Fields, sha256};
use crate::identity::{IdentityError, MAX_CERTIFICATE, parse_certificate};
use crate::moment::{apart, date};
use crate::{PeerIdentity, Role, TrustDomain};

/// Maximum length of a presented chain. A root rotation needs five: the leaf, the intermediate CA signed by each root,
/// and both roots.
pub const MAX_CHAIN: usize = 6;
/// Maximum number of roots in a bundle. A rotation needs two: the current root and its successor.
pub const MAX_ROOTS: usize = 8;

/// The reason why a certificate chain was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChainError {
    /// No certificate, or more than [`MAX_CHAIN`].
    #[error("the peer presented {0} certificates; 1 to {MAX_CHAIN} are allowed")]
    Length(usize),
    /// The leaf certificate has no valid identity.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// No root in the bundle signed the chain, so the certificate belongs to another cluster.
    #[error("the certificate was not issued by cluster {cluster_id}")]
    UnknownIssuer {
        /// The id of the verifier's own cluster.
        cluster_id: String,
    },
    /// A certificate in the chain has expired.
    #[error(
        "the certificate expired on {}, {} before the time that this machine's clock shows, {}",
        date(*.not_after_ms), apart(*.not_after_ms, *.now_ms), date(*.now_ms)
    )]
    Expired {
        /// The expiry time of the leaf, or of the issuer that expired first.
        not_after_ms: u64,
        /// The current time according to the caller, in Unix milliseconds.
        now_ms: u64,
    },
    /// A certificate in the chain is not valid yet, which means that a clock is wrong.
    #[error(
        "the certificate becomes valid on {}, {} after the time that this machine's clock shows, {}",
        date(*.not_before_ms), apart(*.not_before_ms, *.now_ms), date(*.now_ms)
    )]
    NotYetValid {
        /// The start of validity of the leaf, or of the issuer that is not valid yet.
        not_before_ms: u64,
        /// The current time according to the caller, in Unix milliseconds.
        now_ms: u64,
    },
    /// The certificate's extended key usage does not allow this side of a connection.
    #[error("the certificate's key usage does not allow this use")]
    WrongUsage,
    /// The certificate's role is not allowed here.
    #[error("{found} certificates are not accepted here; expected {expected}")]
    WrongRole {
        /// The role in the certificate.
        found: Role,
        /// The allowed roles, joined by " or ".
        expected: String,
    },
    /// The issuer is trusted, but the identity belongs to another trust domain.
    #[error("the certificate is of trust domain {found}, not {expected}")]
    WrongDomain {
        /// The trust domain in the certificate.
        found: String,
        /// The bundle's trust domain.
        expected: String,
    },
    /// The role is allowed, but the identity is not the expected one.
    #[error("the peer is {found}, not {expected}")]
    WrongIdentity {
        /// The identity in the certificate.
        found: String,
        /// The expected identity.
        expected: String,
    },
    /// No presented certificate has the pinned key.
    #[error(
        "no certificate of the server has the pinned root key: it is another cluster, the connection is intercepted, \
         or the root was rotated since"
    )]
    PinMismatch,
    /// The bundle has no roots, too many roots, or a root that is not a CA.
    #[error("the trust bundle is unusable: {0}")]
    Bundle(String),
    /// Any other verification error.
    #[error("the certificate is refused: {0}")]
    Other(String),
}

impl ChainError {
    /// Whether the certificate is expired or not yet valid, which can mean that a clock is wrong.
    pub fn is_about_time(&self) -> bool {
        matches!(self, ChainError::Expired { .. } | ChainError::NotYetValid { .. })
    }
}

/// Which side of a connection the certificate's holder is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// The holder is the TLS client.
    Client,
    /// The holder is the TLS server.
    Server,
}

/// A cluster's trusted root CAs, with its id and trust domain. Cheap to clone.
#[derive(Debug, Clone)]
pub struct TrustBundle {
    cluster_id: String,
    domain: TrustDomain,
    roots: Vec<CertificateDer<'static>>,
    store: Arc<RootCertStore>,
    authorities: Arc<Vec<CertificateDer<'static>>>,
}

impl TrustBundle {
    /// Creates a bundle of 1 to [`MAX_ROOTS`] DER root certificates. Fails if one of them is not a CA.
    pub fn new(cluster_id: &str, domain: TrustDomain, roots: Vec<Vec<u8>>) -> Result<Self, ChainError> {
        if roots.is_empty() || roots.len() > MAX_ROOTS {
            return Err(ChainError::Bundle(format!(
                "{} roots; 1 to {MAX_ROOTS} are allowed",
                roots.len()
            )));
        }
        let mut store = RootCertStore::empty();
        let mut certificates = Vec::with_capacity(roots.len());
        for der in roots {
            if !parse_certificate(&der)?.is_ca() {
                return Err(ChainError::Bundle(
                    "a certificate in it is not a CA certificate".to_owned(),
                ));
            }
            let certificate = CertificateDer::from(der);
            store
                .add(certificate.clone())
                .map_err(|error| ChainError::Bundle(error.to_string()))?;
            certificates.push(certificate);
        }
        Ok(Self {
            cluster_id: cluster_id.to_owned(),
            domain,
            roots: certificates,
            store: Arc::new(store),
            authorities: Arc::default(),
        })
    }

    /// Adds intermediate CAs (DER) that presented chains may omit. After a root rotation, their cross-signed
    /// certificates link older chains to the new root. They are not trust anchors: a chain must still lead to a root.
    #[must_use]
    pub fn with_authorities(mut self, authorities: Vec<Vec<u8>>) -> Self {
        self.authorities = Arc::new(authorities.into_iter().map(CertificateDer::from).collect());
        self
    }

    /// The id of the trusted cluster.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// The trust domain that all identities must belong to.
    pub fn trust_domain(&self) -> &TrustDomain {
        &self.domain
    }

    /// The root certificates, in the order they were given.
    pub fn roots(&self) -> &[CertificateDer<'static>] {
        &self.roots
    }

    /// SHA-256 over a label, the cluster id, the trust domain and each root's DER, encoded as fields in that order. The
    /// server's pairing proof covers this digest.
    pub fn digest(&self) -> [u8; 32] {
        let mut fields = Fields::default();
        fields.push(b"palyra trust bundle v1");
        fields.push(self.cluster_id.as_bytes());
        fields.push(self.domain.as_str().as_bytes());
        for root in &self.roots {
            fields.push(root);
        }
        sha256(fields.as_bytes())
    }

    pub(crate) fn store(&self) -> &Arc<RootCertStore> {
        &self.store
    }
}

/// Verifies a presented chain (leaf first) at `now_ms` for a usage and a set of allowed roles. Returns the peer's
/// identity.
pub fn verify_chain(
    chain: &[CertificateDer<'_>],
    bundle: &TrustBundle,
    usage: Usage,
    roles: &[Role],
    now_ms: u64,
) -> Result<PeerIdentity, ChainError> {
    let known = &bundle.authorities;
    let peer = verify_signatures(chain, known, bundle.store(), &bundle.cluster_id, usage, now_ms)?;
    if peer.id.trust_domain() != &bundle.domain {
        return Err(ChainError::WrongDomain {
            found: peer.id.trust_domain().to_string(),
            expected: bundle.domain.to_string(),
        });
    }
    check_role(peer, roles)
}

/// Verifies a server's chain against a pin, the SHA-256 of the root's public key info. The chain must include the root.
/// Returns the server's identity and the root certificate, which can be trusted from then on.
pub fn verify_pinned(
    chain: &[CertificateDer<'_>],
    pin: &[u8; 32],
    cluster_id: &str,
    now_ms: u64,
) -> Result<(PeerIdentity, CertificateDer<'static>), ChainError> {
    check_length(chain)?;
    let mut root = None;
    for certificate in chain.iter().skip(1) {
        let parsed = parse_certificate(certificate)?;
        // A matching key is not enough: the root certificate itself must be signed by that key.
        if sha256(parsed.public_key().raw) == *pin && parsed.is_ca() && parsed.verify_signature(None).is_ok()
        {
            root = Some(certificate.clone().into_owned());
        }
    }
    let root = root.ok_or(ChainError::PinMismatch)?;
    let mut store = RootCertStore::empty();
    store
        .add(root.clone())
        .map_err(|error| ChainError::Bundle(error.to_string()))?;
    let peer = verify_signatures(chain, &[], &Arc::new(store), cluster_id, Usage::Server, now_ms)?;
    Ok((check_role(peer, &[Role::Replica])?, root))
}

fn check_role(peer: PeerIdentity, roles: &[Role]) -> Result<PeerIdentity, ChainError> {
    if roles.contains(&peer.id.role()) {
        return Ok(peer);
    }
    let expected: Vec<&str> = roles.iter().map(|role| role.as_str()).collect();
    Err(ChainError::WrongRole {
        found: peer.id.role(),
        expected: expected.join(" or "),
    })
}

fn check_length(chain: &[CertificateDer<'_>]) -> Result<(), ChainError> {
    if chain.is_empty() || chain.len() > MAX_CHAIN {
        return Err(ChainError::Length(chain.len()));
    }
    match chain
        .iter()
        .find(|certificate| certificate.len() > MAX_CERTIFICATE)
    {
        Some(large) => Err(IdentityError::TooLarge(large.len()).into()),
        None => Ok(()),
    }
}

fn verify_signatures(
    chain: &[CertificateDer<'_>],
    known: &[CertificateDer<'_>],
    store: &Arc<RootCertStore>,
    cluster_id: &str,
    usage: Usage,
    now_ms: u64,
) -> Result<PeerIdentity, ChainError> {
    check_length(chain)?;
    let leaf = &chain[0];
    let intermediates: Vec<CertificateDer<'_>> = chain[1..].iter().chain(known).cloned().collect();
    let intermediates = intermediates.as_slice();
    let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));
    let provider = crate::tls::provider();
    let verdict = match usage {
        Usage::Client => verify_client(leaf, intermediates, store, provider, now),
        Usage::Server => ParsedCertificate::try_from(leaf).and_then(|parsed| {
            let algorithms = provider.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, store, intermediates, now, algorithms)
        }),
    };
    verdict.map_err(|error| explain(&error, leaf, cluster_id, now_ms))?;
    check_usage(leaf, usage)?;
    Ok(PeerIdentity::from_der(leaf)?)
}

/// Requires the extended key usage explicitly, because webpki accepts a leaf that has none.
fn check_usage(leaf: &CertificateDer<'_>, usage: Usage) -> Result<(), ChainError> {
    let certificate = parse_certificate(leaf)?;
    let named = certificate.extended_key_usage();
    let named = named.map_err(|_| IdentityError::Malformed)?;
    let fits = named.is_some_and(|named| match usage {
        Usage::Client => named.value.client_auth,
        Usage::Server => named.value.server_auth,
    });
    if fits { Ok(()) } else { Err(ChainError::WrongUsage) }
}

fn verify_client(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    store: &Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    now: UnixTime,
) -> Result<(), rustls::Error> {
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(store), provider)
        .build()
        .map_err(|error| rustls::Error::General(error.to_string()))?;
    verifier.verify_client_cert(leaf, intermediates, now).map(|_| ())
}

fn explain(error: &rustls::Error, leaf: &CertificateDer<'_>, cluster_id: &str, now_ms: u64) -> ChainError {
    let validity = PeerIdentity::from_der(leaf).map(|peer| (peer.not_before_ms, peer.not_after_ms));
    let (not_before_ms, not_after_ms) = validity.unwrap_or((0, 0));
    match error {
        rustls::Error::InvalidCertificate(reason) => match reason {
            CertificateError::Expired => ChainError::Expired { not_after_ms, now_ms },
            CertificateError::ExpiredContext { not_after, .. } => ChainError::Expired {
                not_after_ms: not_after.as_secs().saturating_mul(1000),
                now_ms,
            },
            CertificateError::NotValidYet => ChainError::NotYetValid {
                not_before_ms,
                now_ms,
            },
            CertificateError::NotValidYetContext { not_before, .. } => ChainError::NotYetValid {
                not_before_ms: not_before.as_secs().saturating_mul(1000),
                now_ms,
            },
            CertificateError::UnknownIssuer | CertificateError::BadSignature => ChainError::UnknownIssuer {
                cluster_id: cluster_id.to_owned(),
            },
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                ChainError::WrongUsage
            }
            CertificateError::BadEncoding => IdentityError::Malformed.into(),
            other => ChainError::Other(other.to_string()),
        },
        other => ChainError::Other(other.to_string()),
    }
}

#[cfg(test)]
mod tests;
