//! The `rustls` configurations for all listeners and clients. Only TLS 1.3 is supported.
//!
//! Callers own the sockets, and check revocation by fingerprint on each request.
//!
//! Invariants: session resumption and early data are disabled, because resumption skips certificate verification; a
//! peer's identity comes from its URI name, never from a DNS name or address; only
//! [`client_unverified_for_pin_pairing`] accepts an unverified server.

mod provider;

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::{aws_lc_rs, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error,
    OtherError, ServerConfig, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};

pub use self::provider::{cluster_client_provider, provider};
use crate::chain::{ChainError, Usage, verify_chain, verify_pinned};
use crate::{KeyPair, PeerIdentity, Role, SpiffeId, TrustBundle, sha256};

/// The protocol that gRPC listeners and clients offer.
pub const ALPN_H2: &[u8] = b"h2";
/// The ALPN name of version 1 of the node protocol over QUIC.
pub const ALPN_NODE: &[u8] = b"palyra-node/1";
/// The ALPN name of version 1 of the protocol for byte streams, on the listener for nodes and operators.
pub const ALPN_STREAM: &[u8] = b"palyra-stream/1";
/// Offered beside [`ALPN_H2`], so that a replica's public port passes the connection to the listener for nodes and
/// operators. No listener negotiates it.
pub const ALPN_GRPC: &[u8] = b"palyra-grpc/1";
/// Offered beside [`ALPN_H2`] by an operator, whose handshake then does not wait for those of nodes.
pub const ALPN_OPERATOR: &[u8] = b"palyra-operator/1";
/// Offered beside [`ALPN_H2`] by an agent that understands a [`crate::deferral::Deferral`].
pub const ALPN_AGENT: &[u8] = b"palyra-agent/1";
/// Like [`ALPN_GRPC`], for the enrolment listener.
pub const ALPN_ENROL: &[u8] = b"palyra-enrol/1";
/// The prefix of a marker that ends in a replica's id. Offered beside [`ALPN_STREAM`], it makes the public port of any
/// other replica forward the connection to that replica.
pub const ALPN_REPLICA: &str = "palyra-replica/";

/// The text of the [`ChainError::Other`] with which a pairing client rejects a certificate that no cluster issued.
pub const NOT_A_REPLICA: &str = "the certificate is not a replica's: a proxy or load balancer ends the TLS";

/// The time source for TLS handshakes, in Unix milliseconds.
#[derive(Clone)]
pub struct Clock(Arc<dyn Fn() -> u64 + Send + Sync>);

impl Clock {
    /// Wraps a function that returns Unix milliseconds.
    pub fn new(now_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self(Arc::new(now_ms))
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Clock")
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis((self.0)())))
    }
}

/// A certificate chain and key that can be replaced while listeners and clients use them. Each handshake uses the pair
/// that is current when it starts.
#[derive(Debug)]
pub struct SharedIdentity(RwLock<Arc<CertifiedKey>>);

impl SharedIdentity {
    /// Creates an identity from a chain (DER, leaf first) and the leaf's key. Fails if the chain is empty or the key
    /// does not match.
    pub fn new(chain: Vec<Vec<u8>>, key: &KeyPair) -> Result<Arc<Self>, ChainError> {
        Ok(Arc::new(Self(RwLock::new(certified(chain, key)?))))
    }

    /// Replaces the chain and key for future handshakes. Fails like [`SharedIdentity::new`], and then keeps the old
    /// pair.
    pub fn replace(&self, chain: Vec<Vec<u8>>, key: &KeyPair) -> Result<(), ChainError> {
        let next = certified(chain, key)?;
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = next;
        Ok(())
    }

    /// The current leaf, DER.
    pub fn certificate(&self) -> CertificateDer<'static> {
        self.current().cert[0].clone()
    }

    fn current(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }
}

impl ResolvesServerCert for SharedIdentity {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for SharedIdentity {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// A trust bundle that can be replaced while listeners and clients use it.
#[derive(Debug)]
pub struct SharedTrust(RwLock<TrustBundle>);

impl SharedTrust {
    /// Wraps an initial trust bundle.
    pub fn new(bundle: TrustBundle) -> Arc<Self> {
        Arc::new(Self(RwLock::new(bundle)))
    }

    /// Replaces the bundle for future handshakes.
    pub fn replace(&self, bundle: TrustBundle) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = bundle;
    }

    /// The current bundle.
    pub fn current(&self) -> TrustBundle {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The enrol listener's TLS configuration and the hash of the certificate that it presents. Fetch a current pair for
/// each connection, and use its hash in all that connection's transcripts, even if the certificate is renewed.
#[derive(Debug, Clone)]
pub struct EnrolTls {
    /// The server configuration, without client authentication.
    pub config: Arc<ServerConfig>,
    /// `tls-server-end-point` of the certificate in `config`.
    pub end_point: [u8; 32],
}

/// The channel binding `tls-server-end-point` (RFC 5929) of a server's certificate. All certificates of a
/// cluster are signed with ECDSA and SHA-256, for which the RFC prescribes SHA-256 over the DER.
pub fn server_end_point(certificate_der: &[u8]) -> [u8; 32] {
    sha256(certificate_der)
}

/// Builds a server configuration that requires a client certificate from this cluster with one of `roles`.
pub fn server_mutual(
    identity: Arc<SharedIdentity>,
    trust: Arc<SharedTrust>,
    roles: &[Role],
    clock: &Clock,
    alpn: &[&[u8]],
) -> Result<Arc<ServerConfig>, ChainError> {
    let verifier = ClusterClients {
        trust,
        roles: roles.to_vec(),
    };
    let mut config = ServerConfig::builder_with_details(provider(), Arc::new(clock.clone()))
        .with_protocol_versions(&[&TLS13])
        .map_err(refused)?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(identity);
    finish_server(&mut config, alpn);
    Ok(Arc::new(config))
}

/// Builds the enrol listener's configuration, which asks for no client certificate. `chain` is the leaf, any
/// intermediate CA, and the root, which a client that knows only the root's pin needs.
pub fn server_enrol(
    chain: Vec<Vec<u8>>,
    key: &KeyPair,
    clock: &Clock,
    alpn: &[&[u8]],
) -> Result<EnrolTls, ChainError> {
    let identity = SharedIdentity::new(chain, key)?;
    let end_point = server_end_point(&identity.certificate());
    let mut config = ServerConfig::builder_with_details(provider(), Arc::new(clock.clone()))
        .with_protocol_versions(&[&TLS13])
        .map_err(refused)?
        .with_no_client_auth()
        .with_cert_resolver(identity);
    finish_server(&mut config, alpn);
    Ok(EnrolTls {
        config: Arc::new(config),
        end_point,
    })
}

/// Builds a client configuration that accepts any replica under the trust bundle, or only `expected` if given. DNS
/// names are ignored. The client presents `identity`.
pub fn client_verified(
    trust: Arc<SharedTrust>,
    expected: Option<SpiffeId>,
    identity: Option<Arc<SharedIdentity>>,
    clock: &Clock,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, ChainError> {
    let check = Check::Trust {
        trust,
        expected,
        seen: None,
    };
    client(check, identity, clock, alpn)
}

/// Like [`client_verified`] for any replica and without a client certificate. Records the server in `seen`.
pub fn client_verified_recording(
    trust: Arc<SharedTrust>,
    seen: Arc<SeenServer>,
    clock: &Clock,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, ChainError> {
    let check = Check::Trust {
        trust,
        expected: None,
        seen: Some(seen),
    };
    client(check, None, clock, alpn)
}

/// Builds a client configuration that trusts only the root pin from a ticket or join token. The server must be a
/// replica whose chain includes and leads to that root. Records the root in `seen`.
pub fn client_pinned(
    pin: [u8; 32],
    cluster_id: &str,
    seen: Arc<SeenServer>,
    clock: &Clock,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, ChainError> {
    client(
        Check::Pin {
            pin,
            cluster_id: cluster_id.to_owned(),
            seen,
        },
        None,
        clock,
        alpn,
    )
}

/// Builds a client configuration that accepts ANY server and records its certificate. Use it only to pair with a PIN
/// or an enrolment key, where the server's proof covers the certificate's hash. Trust nothing from the connection until
/// [`crate::Transcript::check_server_proof`] or [`crate::enrolment::KeyFile::check_server`] succeeds.
///
/// It does reject a certificate that does not even claim to be from a cluster, so that an inspecting proxy costs no
/// attempt of the PIN.
pub fn client_unverified_for_pin_pairing(
    seen: Arc<SeenServer>,
    clock: &Clock,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, ChainError> {
    client(Check::RecordOnly { seen }, None, clock, alpn)
}

/// Records the server certificate that a client saw. Use one per pairing: a later handshake with a different
/// certificate fails, so all messages of the pairing go to the same server.
#[derive(Debug, Default)]
pub struct SeenServer(Mutex<Option<Seen>>);

#[derive(Debug, Clone)]
struct Seen {
    certificate: CertificateDer<'static>,
    verified: Option<(PeerIdentity, CertificateDer<'static>)>,
}

impl SeenServer {
    /// Creates an empty record.
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// `tls-server-end-point` of the server's certificate, or `None` before the first handshake.
    pub fn end_point(&self) -> Option<[u8; 32]> {
        self.lock()
            .as_ref()
            .map(|seen| server_end_point(&seen.certificate))
    }

    /// The server's identity and the pinned root, or `None` unless a pinned client verified them.
    pub fn verified(&self) -> Option<(PeerIdentity, CertificateDer<'static>)> {
        self.lock().as_ref().and_then(|seen| seen.verified.clone())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Seen>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, next: Seen) -> Result<(), ChainError> {
        let mut slot = self.lock();
        match slot.as_ref() {
            Some(first) if first.certificate != next.certificate => Err(ChainError::Other(
                "the server showed another certificate in the middle of a pairing".to_owned(),
            )),
            _ => {
                *slot = Some(next);
                Ok(())
            }
        }
    }
}

/// Extracts the [`ChainError`] from a handshake that failed because this side rejected the peer's certificate.
pub fn chain_error(error: &Error) -> Option<&ChainError> {
    match error {
        Error::InvalidCertificate(CertificateError::Other(OtherError(inner))) => inner.downcast_ref(),
        _ => None,
    }
}

/// Explains a TLS alert with which the server rejected the client's certificate.
pub fn explain_alert(error: &Error) -> Option<&'static str> {
    match error {
        Error::AlertReceived(AlertDescription::UnknownCA) => {
            Some("the server does not know who issued this certificate: it is of another cluster")
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            Some("the server says that this certificate has expired or is not valid yet by its clock")
        }
        Error::AlertReceived(AlertDescription::AccessDenied) => {
            Some("the server does not accept certificates of this role on this port")
        }
        Error::AlertReceived(AlertDescription::CertificateRequired) => Some("the server wants a certificate"),
        Error::AlertReceived(AlertDescription::BadCertificate | AlertDescription::UnsupportedCertificate) => {
            Some("the server can't use this certificate")
        }
        _ => None,
    }
}

fn certified(chain: Vec<Vec<u8>>, key: &KeyPair) -> Result<Arc<CertifiedKey>, ChainError> {
    let Some(leaf) = chain.first() else {
        return Err(ChainError::Length(0));
    };
    if crate::identity::spki_sha256(leaf)? != key.spki_sha256() {
        return Err(ChainError::Other(
            "the private key does not belong to the certificate".to_owned(),
        ));
    }
    let secret = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.to_pkcs8().as_slice()));
    let signer = aws_lc_rs::sign::any_ecdsa_type(&secret).map_err(refused)?;
    Ok(Arc::new(CertifiedKey::new(
        chain.into_iter().map(CertificateDer::from).collect(),
        signer,
    )))
}

fn finish_server(config: &mut ServerConfig, alpn: &[&[u8]]) {
    config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
}

fn client(
    check: Check,
    identity: Option<Arc<SharedIdentity>>,
    clock: &Clock,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, ChainError> {
    let builder = ClientConfig::builder_with_details(cluster_client_provider(), Arc::new(clock.clone()))
        .with_protocol_versions(&[&TLS13])
        .map_err(refused)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ClusterServers(check)));
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(identity),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Ok(Arc::new(config))
}

fn refused(error: Error) -> ChainError {
    ChainError::Other(error.to_string())
}

fn whole_chain(leaf: &CertificateDer<'_>, rest: &[CertificateDer<'_>]) -> Vec<CertificateDer<'static>> {
    std::iter::once(leaf)
        .chain(rest)
        .map(|certificate| certificate.clone().into_owned())
        .collect()
}

fn millis(now: UnixTime) -> u64 {
    now.as_secs().saturating_mul(1000)
}

fn check_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    verify_tls13_signature(
        message,
        certificate,
        signed,
        &provider().signature_verification_algorithms,
    )
}

fn no_tls12() -> Error {
    Error::General("TLS 1.2 is not supported".to_owned())
}

/// A verifier that accepts this cluster's client certificates with the given roles.
#[derive(Debug)]
struct ClusterClients {
    trust: Arc<SharedTrust>,
    roles: Vec<Role>,
}

impl ClientCertVerifier for ClusterClients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain = whole_chain(end_entity, intermediates);
        verify_chain(
            &chain,
            &self.trust.current(),
            Usage::Client,
            &self.roles,
            millis(now),
        )
        .map(|_| ClientCertVerified::assertion())
        .map_err(|error| Error::InvalidCertificate(alert_of(&error)))
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(no_tls12())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

/// Maps each cause to its own TLS alert, because the alert is all that a rejected client sees.
fn alert_of(error: &ChainError) -> CertificateError {
    match error {
        ChainError::UnknownIssuer { .. } | ChainError::PinMismatch => CertificateError::UnknownIssuer,
        ChainError::Expired { .. } => CertificateError::Expired,
        ChainError::NotYetValid { .. } => CertificateError::NotValidYet,
        ChainError::WrongUsage => CertificateError::InvalidPurpose,
        ChainError::WrongRole { .. } | ChainError::WrongDomain { .. } | ChainError::WrongIdentity { .. } => {
            CertificateError::ApplicationVerificationFailure
        }
        ChainError::Length(_) | ChainError::Identity(_) | ChainError::Bundle(_) | ChainError::Other(_) => {
            CertificateError::Other(OtherError(Arc::new(error.clone())))
        }
    }
}

/// How a client verifies the server's certificate.
#[derive(Debug)]
enum Check {
    Trust {
        trust: Arc<SharedTrust>,
        expected: Option<SpiffeId>,
        seen: Option<Arc<SeenServer>>,
    },
    Pin {
        pin: [u8; 32],
        cluster_id: String,
        seen: Arc<SeenServer>,
    },
    RecordOnly {
        seen: Arc<SeenServer>,
    },
}

impl Check {
    fn run(&self, chain: &[CertificateDer<'static>], now_ms: u64) -> Result<(), ChainError> {
        match self {
            Self::Trust {
                trust,
                expected,
                seen,
            } => {
                let role = expected.as_ref().map_or(Role::Replica, SpiffeId::role);
                let peer = verify_chain(chain, &trust.current(), Usage::Server, &[role], now_ms)?;
                match expected {
                    Some(wanted) if *wanted != peer.id => Err(ChainError::WrongIdentity {
                        found: peer.id.to_string(),
                        expected: wanted.to_string(),
                    }),
                    _ => seen.as_ref().map_or(Ok(()), |seen| {
                        seen.record(Seen {
                            certificate: chain[0].clone(),
                            verified: None,
                        })
                    }),
                }
            }
            Self::Pin {
                pin,
                cluster_id,
                seen,
            } => {
                let verified = verify_pinned(chain, pin, cluster_id, now_ms)?;
                seen.record(Seen {
                    certificate: chain[0].clone(),
                    verified: Some(verified),
                })
            }
            Self::RecordOnly { .. } if !crate::identity::names_a_cluster_as_issuer(&chain[0]) => {
                Err(ChainError::Other(NOT_A_REPLICA.to_owned()))
            }
            Self::RecordOnly { seen } => seen.record(Seen {
                certificate: chain[0].clone(),
                verified: None,
            }),
        }
    }
}

#[derive(Debug)]
struct ClusterServers(Check);

impl ServerCertVerifier for ClusterServers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.0
            .run(&whole_chain(end_entity, intermediates), millis(now))
            .map(|()| ServerCertVerified::assertion())
            .map_err(|error| Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error)))))
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(no_tls12())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}
