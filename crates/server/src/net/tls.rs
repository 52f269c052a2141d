//! [`Tls`] issues and renews the replica's own certificate, and holds the TLS configuration of its listeners.
//!
//! The certificate's key is generated at startup and never written to disk. The certificate is renewed at half its
//! lifetime, and new handshakes then use it. Identity never depends on a DNS name or address. `palyra_pki` verifies
//! peer certificates, and `control` checks revocation.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use palyra_pki::ca::{HostNames, describe};
use palyra_pki::chain::{Usage, verify_chain};
use palyra_pki::tls::{
    ALPN_H2, ALPN_NODE, ALPN_STREAM, Clock, EnrolTls, SharedIdentity, SharedTrust, client_verified,
    server_enrol, server_mutual,
};
use palyra_pki::{Authority, IssuedCert, KeyPair, Role, SpiffeId, TrustBundle};
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;

/// The protocol name with which a restored cluster greets the replicas of its predecessor.
pub(crate) const ALPN_SUCCESSOR: &[u8] = b"palyra-successor/1";
/// The default lifetime of the replica's certificate: 30 days.
const VALIDITY: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// The maximum interval between checks for renewal. `CHECK_MIN` is the minimum.
const CHECK_MAX: Duration = Duration::from_secs(5);
const CHECK_MIN: Duration = Duration::from_millis(500);
/// The maximum delay before a failed renewal is retried.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// The certificates and TLS configurations for the listeners and for connections to other replicas.
pub(crate) struct Tls {
    issuer: RwLock<Issuer>,
    id: SpiffeId,
    names: HostNames,
    clock: Clock,
    /// The certificate and key that this replica presents, both as a server and as a client.
    pub(crate) identity: Arc<SharedIdentity>,
    trust: Arc<SharedTrust>,
    /// The TLS configuration of the listener for nodes and operators.
    pub(crate) node: Arc<ServerConfig>,
    /// The TLS configuration of the QUIC listener. It differs from `node` only in its ALPN protocol.
    pub(crate) quic: Arc<ServerConfig>,
    /// The TLS configuration of the listener for other replicas.
    pub(crate) peers: Arc<ServerConfig>,
    enrol: RwLock<EnrolTls>,
    validity: Duration,
    issued: watch::Sender<IssuedCert>,
}

/// The intermediate CA that issues this replica's certificate, and the rest of the chain.
struct Issuer {
    authority: Arc<Authority>,
    /// The intermediate CA's certificates, one for each root CA that signed it.
    own: Vec<Vec<u8>>,
    roots: Vec<Vec<u8>>,
}

impl Issuer {
    /// Returns the chain to present: the leaf, followed by the intermediate CA's certificates.
    fn chain(&self, leaf: &[u8]) -> Vec<Vec<u8>> {
        let mut chain = vec![leaf.to_vec()];
        chain.extend(self.own.iter().cloned());
        chain
    }

    fn enrol(&self, fresh: &IssuedCertificate, clock: &Clock) -> anyhow::Result<EnrolTls> {
        // Include the root CAs: an enrolling client knows only a root's pin, and looks for it in the chain.
        let mut chain = self.chain(&fresh.leaf);
        chain.extend(self.roots.iter().cloned());
        Ok(server_enrol(chain, &fresh.key, clock, &[ALPN_H2])?)
    }
}

/// A newly issued certificate and its key.
struct IssuedCertificate {
    key: KeyPair,
    leaf: Vec<u8>,
    issued: IssuedCert,
}

impl Tls {
    /// Issues the first certificate. Fails if the intermediate CA has expired or belongs to another cluster or replica.
    pub(crate) fn new(
        authority: Arc<Authority>,
        trust: TrustBundle,
        replica_id: u64,
        names: HostNames,
    ) -> anyhow::Result<Tls> {
        let own = vec![authority.der().to_vec()];
        Tls::with_certificates(authority, own, trust, replica_id, names, VALIDITY)
    }

    /// Like [`Tls::new`], with several certificates for the intermediate CA and a custom certificate lifetime.
    pub(crate) fn with_certificates(
        authority: Arc<Authority>,
        own: Vec<Vec<u8>>,
        trust: TrustBundle,
        replica_id: u64,
        names: HostNames,
        validity: Duration,
    ) -> anyhow::Result<Tls> {
        let clock = Clock::new(palyra_platform::wall_ms);
        let id = SpiffeId::replica(trust.trust_domain().clone(), replica_id)?;
        let fresh = issue(&authority, &id, &names, validity)?;
        let issuer = Issuer {
            authority,
            own,
            roots: roots_of(&trust),
        };
        check(&issuer.chain(&fresh.leaf), &trust)?;
        let identity = SharedIdentity::new(issuer.chain(&fresh.leaf), &fresh.key)?;
        let trust = SharedTrust::new(trust);
        let mutual = |roles: &[Role], alpn: &[&[u8]]| {
            let (identity, trust) = (Arc::clone(&identity), Arc::clone(&trust));
            server_mutual(identity, trust, roles, &clock, alpn)
        };
        let callers = [Role::Node, Role::Worker, Role::Operator];
        let node = mutual(&callers, &[ALPN_STREAM, ALPN_H2])?;
        let quic = mutual(&callers, &[ALPN_NODE])?;
        let peers = mutual(&[Role::Replica], &[ALPN_SUCCESSOR, ALPN_H2, ALPN_STREAM])?;
        let enrol = issuer.enrol(&fresh, &clock)?;
        Ok(Tls {
            issuer: RwLock::new(issuer),
            id,
            names,
            clock,
            identity,
            trust,
            node,
            quic,
            peers,
            enrol: RwLock::new(enrol),
            validity,
            issued: watch::Sender::new(fresh.issued),
        })
    }

    /// Returns the TLS configuration and certificate hash for a connection to the enrolment listener.
    pub(crate) fn enrol(&self) -> EnrolTls {
        self.enrol.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the current certificate's expiry time in milliseconds since the Unix epoch.
    pub(crate) fn not_after_ms(&self) -> u64 {
        self.issued.borrow().not_after_ms
    }

    /// Subscribes to the current certificate and its renewals.
    pub(crate) fn shown(&self) -> watch::Receiver<IssuedCert> {
        self.issued.subscribe()
    }

    /// Returns a client configuration that accepts only the certificate of replica `replica_id`.
    pub(crate) fn client_of(&self, replica_id: u64) -> anyhow::Result<Arc<ClientConfig>> {
        let expected = SpiffeId::replica(self.id.trust_domain().clone(), replica_id)?;
        let (trust, identity) = (Arc::clone(&self.trust), Arc::clone(&self.identity));
        Ok(client_verified(
            trust,
            Some(expected),
            Some(identity),
            &self.clock,
            &[ALPN_H2],
        )?)
    }

    /// Issues and installs a new certificate. On error, the old certificate stays in use.
    pub(crate) fn renew(&self) -> anyhow::Result<()> {
        let issuer = self.issuer.read().unwrap_or_else(PoisonError::into_inner);
        self.renew_by(&issuer)
    }

    fn renew_by(&self, issuer: &Issuer) -> anyhow::Result<()> {
        let fresh = issue(&issuer.authority, &self.id, &self.names, self.validity)?;
        let enrol = issuer.enrol(&fresh, &self.clock)?;
        self.identity.replace(issuer.chain(&fresh.leaf), &fresh.key)?;
        *self.enrol.write().unwrap_or_else(PoisonError::into_inner) = enrol;
        self.issued.send_replace(fresh.issued);
        Ok(())
    }

    /// Switches to a new trust bundle and intermediate CA, starting with the next handshake. Changes nothing on error.
    pub(crate) fn install(
        &self,
        authority: Arc<Authority>,
        own: Vec<Vec<u8>>,
        trust: TrustBundle,
    ) -> anyhow::Result<()> {
        let next = Issuer {
            authority,
            own,
            roots: roots_of(&trust),
        };
        let mut issuer = self.issuer.write().unwrap_or_else(PoisonError::into_inner);
        if next.own != issuer.own || next.roots != issuer.roots {
            let fresh = issue(&next.authority, &self.id, &self.names, self.validity)?;
            check(&next.chain(&fresh.leaf), &trust)?;
            self.renew_by(&next)?;
            tracing::info!(
                roots = next.roots.len(),
                "switched the listeners to a certificate from another intermediate or root CA"
            );
            *issuer = next;
        }
        self.trust.replace(trust);
        Ok(())
    }

    /// Logs the certificate's SHA-256. A node whose PIN is rejected prints the hash that it saw, so an operator can
    /// compare the hashes to detect a man in the middle.
    fn log_certificate(&self) {
        let sha256: String = self
            .enrol()
            .end_point
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let not_after_ms = self.not_after_ms();
        tracing::info!(sha256, not_after_ms, "the listeners show this certificate");
    }

    fn left(&self) -> Duration {
        let now = palyra_platform::wall_ms();
        Duration::from_millis(self.not_after_ms().saturating_sub(now))
    }

    /// Explains why no client would accept this replica's certificate now, and names the repair.
    pub(crate) fn problem(&self) -> Option<&'static str> {
        let now = palyra_platform::wall_ms();
        let issuer = self.issuer.read().unwrap_or_else(PoisonError::into_inner);
        let authority = describe(issuer.authority.der()).ok()?;
        if now < authority.not_before_ms {
            return Some(
                "the intermediate CA is not valid yet; if the clock is right: palyrad reset-time --data-dir DIR",
            );
        }
        if now >= authority.not_after_ms {
            let root = describe(issuer.roots.first()?).ok()?;
            return Some(if now >= root.not_after_ms {
                "the root CA has expired; if the clock is right, stop this replica: palyrad extend-root --data-dir DIR"
            } else {
                "the intermediate CA has expired; if the clock is right, stop all replicas and then start them"
            });
        }
        let issued = self.issued.borrow();
        let is_valid = (issued.not_before_ms..issued.not_after_ms).contains(&now);
        (!is_valid).then_some("this replica's certificate is not valid now, and is about to be replaced")
    }

    /// Whether the certificate has passed half its lifetime, or was signed by a clock that has since been set back.
    fn is_due(&self) -> bool {
        let now = palyra_platform::wall_ms();
        let issued = self.issued.borrow();
        // The issuer's expiry can shorten the lifetime, so this does not use the configured one.
        now < issued.not_before_ms || now >= issued.not_before_ms.midpoint(issued.not_after_ms)
    }

    /// Renews the certificate whenever it is due and the clock is not known to be wrong. A failure is logged and
    /// retried after a minute, or sooner if expiry is near.
    pub(crate) async fn renew_forever(&self, is_clock_wrong: impl Fn() -> bool) {
        self.log_certificate();
        let mut logged = None;
        loop {
            // Check repeatedly instead of sleeping once, because the machine may suspend or its clock may change.
            tokio::time::sleep((self.left() / 8).clamp(CHECK_MIN, CHECK_MAX)).await;
            let problem = self.problem();
            if let Some(text) = problem.filter(|_| problem != logged) {
                tracing::error!("no client can connect: {text}");
            }
            logged = problem;
            if !self.is_due() || is_clock_wrong() {
                continue;
            }
            match self.renew() {
                Ok(()) => self.log_certificate(),
                Err(error) => {
                    let pause = (self.left() / 8).clamp(CHECK_MIN, RETRY_MAX);
                    tracing::error!(%error, problem, ?pause, "cannot renew the certificate; will retry");
                    tokio::time::sleep(pause).await;
                }
            }
        }
    }
}

fn issue(
    authority: &Authority,
    id: &SpiffeId,
    names: &HostNames,
    validity: Duration,
) -> anyhow::Result<IssuedCertificate> {
    let rng = &mut palyra_platform::fill_random;
    let key = KeyPair::generate(rng)?;
    let now = palyra_platform::wall_ms();
    let life = u64::try_from(validity.as_millis())?;
    let issued = authority.issue_from_csr(&key.make_csr()?, id, life, names, now, rng)?;
    Ok(IssuedCertificate {
        key,
        leaf: issued.der.clone(),
        issued,
    })
}

fn roots_of(trust: &TrustBundle) -> Vec<Vec<u8>> {
    trust.roots().iter().map(|root| root.to_vec()).collect()
}

/// Verifies this replica's own chain against the trust bundle before it is used.
fn check(chain: &[Vec<u8>], trust: &TrustBundle) -> anyhow::Result<()> {
    let chain: Vec<CertificateDer<'_>> = chain
        .iter()
        .map(|der| CertificateDer::from(der.as_slice()))
        .collect();
    let now = palyra_platform::wall_ms();
    verify_chain(&chain, trust, Usage::Server, &[Role::Replica], now)?;
    Ok(())
}
