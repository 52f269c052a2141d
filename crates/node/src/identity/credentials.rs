//! [`Credentials`]: connects to replicas with the node's certificate, and renews that certificate.
//!
//! Invariants: the old credential is kept until a session has succeeded with the new one; a renewed credential is on
//! disk before it is used; the new key is generated locally and only its signing request is sent.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use palyra_client::error::Failure;
use palyra_client::way::{self, Taken};
use palyra_client::{ConnectError, Connection, connect, link, new_ulid, quic, wall_ms};
use palyra_host::error::{Error, Kind, Result};
use palyra_pki::chain::{Usage, verify_chain};
use palyra_pki::credential::to_rustls;
use palyra_pki::tls::ALPN_AGENT;
use palyra_pki::{Credential, KeyPair, PeerIdentity, Role, TrustBundle, TrustDomain, attestation};
use palyra_proto::node::v1 as wire;
use rustls::ClientConfig;
use tokio::time::{Instant, timeout};

use crate::data_dir::DataDir;
use crate::identity::recover::{self, Candidate, Outcome};
use crate::identity::renewal;
use crate::identity::timer::RenewalTimer;

const RENEW_CALL: Duration = Duration::from_secs(10);
/// The error code for a device whose identity seems to be used by two machines.
const CLONE_SUSPECTED: &str = "E0314";

/// A connection attempt in progress.
pub(crate) type Dialling = BoxFuture<'static, std::result::Result<Connection, ConnectError>>;

/// Connects to replicas and manages the node's certificate. Tests implement it without TLS.
pub(crate) trait Credentials: Send {
    /// Connects over gRPC with the current credential.
    fn dial(&mut self, address: &str) -> Dialling;
    /// Connects over QUIC with the current credential.
    fn dial_quic(&mut self, address: &str) -> Dialling;
    /// Returns the TLS configuration of the current credential, for the connections of streams.
    fn tls(&self) -> Option<Arc<ClientConfig>> {
        None
    }
    /// Returns the path that the last gRPC connection took.
    fn taken(&self) -> Option<Taken> {
        None
    }
    /// Records that a session succeeded, which proves that the credential works.
    fn served(&mut self) -> Result<()>;
    /// Records that a server rejected the credential. Returns whether there is another one to fall back on.
    fn refused(&mut self) -> bool;
    /// Whether it is time to renew.
    fn renew_due(&self) -> bool;
    /// Requests a new credential over `connection`. Completes when the credential is on disk.
    fn renew(&mut self, connection: Connection) -> BoxFuture<'static, Result<()>>;
    /// Records a renewal's result. Returns whether to reconnect with the new credential.
    fn renewed(&mut self, outcome: Result<()>) -> bool;
    /// The generation of the trust bundle that is on disk; 0 when it is not known.
    fn trust_generation(&self) -> u64;
    /// Durably stores a trust bundle (root CAs, DER) for future connections. An older generation is ignored.
    fn trust(&mut self, generation: u64, roots: Vec<Vec<u8>>) -> Result<()>;
    /// Returns the current certificate's hex fingerprint and expiry time.
    fn describe(&self) -> (String, u64);
    /// Records the certificate's remaining lifetime as reported by a replica.
    fn told(&mut self, _: &wire::CertificateTimes) {}
    /// Requests an immediate renewal, for the given reason.
    fn ask(&mut self, _: &str) {}
    /// Signs a worker's statement with the node's key. Returns the public key (SPKI DER) and the signature.
    fn sign_statement(&self, _: &[u8]) -> Result<(Vec<u8>, Vec<u8>)> {
        Err(Error::internal("there is no key to sign with"))
    }
    /// Requests a new credential at an enrolment address, which accepts expired certificates. The caller passes the
    /// result to [`Credentials::renewed`].
    fn recover(&mut self, _enrol: Vec<String>) -> BoxFuture<'static, Outcome> {
        async { Outcome::Never(recover::over("there is no credential to recover with")) }.boxed()
    }
    /// Returns the renewal status.
    fn health(&self) -> Health {
        Health::default()
    }
}

/// The status of certificate renewals.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Health {
    /// The number of renewals that the cluster has accepted.
    pub(crate) counter: u64,
    /// The time of the last successful renewal (Unix ms), or 0 if there was none since startup.
    pub(crate) renewed_at_ms: u64,
    /// The last renewal's error, or empty if it succeeded.
    pub(crate) problem: String,
}

struct Loaded {
    credential: Credential,
    peer: PeerIdentity,
    tls: Arc<ClientConfig>,
    quic: Arc<ClientConfig>,
}

/// [`Credentials`] over mutual TLS, stored in the data directory.
pub(crate) struct TlsCredentials {
    data: DataDir,
    current: Loaded,
    next: Option<Loaded>,
    /// Set when the renewed credential was rejected and the old one is being tried.
    next_refused: bool,
    timer: RenewalTimer,
    health: Health,
}

impl TlsCredentials {
    /// Loads the credential, and a renewed one that was not used yet.
    pub(crate) fn open(data: &DataDir) -> Result<Self> {
        let Some(credential) = data.credential()? else {
            let message = format!("{} has no credential", data.dir().display());
            return Err(Error::new(
                Kind::Precondition,
                "N0101",
                message,
                "pair this machine first: palyra node pair",
            ));
        };
        let current = load(credential)?;
        let next = data
            .next_credential()?
            .map(|next| aligned(data, &current, next))
            .transpose()?;
        let timer = RenewalTimer::of(&next.as_ref().unwrap_or(&current).peer);
        let health = Health {
            counter: renewal::counter(data),
            ..Health::default()
        };
        Ok(Self {
            data: data.clone(),
            current,
            next,
            next_refused: false,
            timer,
            health,
        })
    }

    /// The device id in the certificate.
    pub(crate) fn device_id(&self) -> &str {
        self.current.peer.id.id()
    }

    fn in_use(&self) -> &Loaded {
        self.next
            .as_ref()
            .filter(|_| !self.next_refused)
            .unwrap_or(&self.current)
    }

    fn held(&self) -> Vec<[u8; 32]> {
        let next = self.next.iter().map(|next| next.peer.spki_sha256);
        next.chain([self.current.peer.spki_sha256]).collect()
    }
}

impl Credentials for TlsCredentials {
    fn dial(&mut self, address: &str) -> Dialling {
        let (tls, address) = (Arc::clone(&self.in_use().tls), address.to_owned());
        async move {
            let channel = connect::connect(&address, &tls, &link::session_options()).await?;
            Ok(Connection::Grpc(channel))
        }
        .boxed()
    }

    fn dial_quic(&mut self, address: &str) -> Dialling {
        let (tls, address) = (Arc::clone(&self.in_use().quic), address.to_owned());
        async move {
            let connection = quic::connect(&address, &tls, &link::session_quic_options()).await?;
            Ok(Connection::Quic(connection))
        }
        .boxed()
    }

    fn tls(&self) -> Option<Arc<ClientConfig>> {
        Some(Arc::clone(&self.in_use().tls))
    }

    fn taken(&self) -> Option<Taken> {
        way::settings(|settings| settings.last.clone())
    }

    fn served(&mut self) -> Result<()> {
        let Some(next) = self.next.take() else {
            return Ok(());
        };
        if std::mem::take(&mut self.next_refused) {
            // The cluster still accepts the old credential, so the new one was never activated and can be dropped.
            return self.data.drop_next_credential();
        }
        self.current = next;
        let fingerprint = hex::encode(self.current.peer.fingerprint);
        tracing::info!(%fingerprint, "the renewed certificate works");
        // Write last: if this fails, the agent still uses the new credential, and the next agent finds it in
        // `next.json`.
        self.data.promote_credential()
    }

    fn refused(&mut self) -> bool {
        // Keep both credentials, because the node does not know which one the cluster considers current.
        let other = self.next.is_some() && !self.next_refused;
        if other {
            tracing::warn!("the renewed certificate was refused; trying the old one");
            self.next_refused = true;
        }
        other
    }

    fn renew_due(&self) -> bool {
        self.timer.is_due(wall_ms(), Instant::now())
    }

    fn renew(&mut self, connection: Connection) -> BoxFuture<'static, Result<()>> {
        // Prevent a second renewal while this one is in flight.
        self.timer.begin(link::stretch(RENEW_CALL) * 2, Instant::now());
        let (data, old, held) = (self.data.clone(), self.current.credential.clone(), self.held());
        let device_id = self.device_id().to_owned();
        async move {
            let asked = renewal::prepare(&data, &held)?;
            let request = wire::RenewRequest {
                request_id: new_ulid(),
                device_id: device_id.clone(),
                csr: asked
                    .key
                    .make_csr()
                    .map_err(|error| failed(error.to_string()))?
                    .into(),
                counter: asked.counter,
            };
            let answer = timeout(link::stretch(RENEW_CALL), connection.renew(request)).await;
            let answer = answer
                .map_err(|_| failed("no answer in time".to_owned()))?
                .map_err(|failure| match failure {
                    Failure::Answered(error) => error.into(),
                    Failure::Lost { cause, .. } => failed(cause),
                })?;
            let chain: Vec<Vec<u8>> = answer.chain.iter().map(|der| der.to_vec()).collect();
            let next = accept(&old, &asked.key, &chain, &device_id)?;
            renewal::answered(&data, answer.counter)?;
            data.set_credential(&next, true)?;
            renewal::stored(&data)
        }
        .boxed()
    }

    fn renewed(&mut self, outcome: Result<()>) -> bool {
        let next = |next| aligned(&self.data, &self.current, next);
        let loaded = outcome.and_then(|()| self.data.next_credential()?.map(next).transpose());
        match loaded {
            Ok(Some(next)) => {
                self.timer = RenewalTimer::of(&next.peer);
                self.health = Health {
                    counter: renewal::counter(&self.data),
                    renewed_at_ms: wall_ms(),
                    problem: String::new(),
                };
                self.next = Some(next);
                self.next_refused = false;
                true
            }
            Ok(None) => false,
            Err(error) => {
                let pause = self.timer.failed(wall_ms(), Instant::now());
                if error.code == CLONE_SUSPECTED {
                    tracing::error!(%error, ?pause, "the cluster suspects that this machine is a clone of another");
                } else {
                    tracing::warn!(%error, ?pause, "the certificate was not renewed; retrying");
                }
                self.health.problem = error.to_string();
                false
            }
        }
    }

    fn trust_generation(&self) -> u64 {
        let next = self.next.as_ref().map(|next| next.credential.trust_generation);
        let current = self.current.credential.trust_generation;
        next.map_or(current, |next| next.min(current))
    }

    fn trust(&mut self, generation: u64, roots: Vec<Vec<u8>>) -> Result<()> {
        if generation <= self.trust_generation() {
            return Ok(());
        }
        // Update the renewed credential last, so that the node reports the new trust bundle only when both have it.
        let current = with_roots(&self.current.credential, generation, &roots)?;
        let next = self
            .next
            .as_ref()
            .map(|next| with_roots(&next.credential, generation, &roots));
        let next = next.transpose()?;
        self.data.set_credential(&current, false)?;
        self.current = load(current)?;
        if let Some(next) = next {
            self.data.set_credential(&next, true)?;
            self.next = Some(load(next)?);
        }
        tracing::info!(
            generation,
            roots = roots.len(),
            "stored the cluster's trust bundle"
        );
        Ok(())
    }

    fn told(&mut self, times: &wire::CertificateTimes) {
        self.timer.told(times, Instant::now());
    }

    fn sign_statement(&self, statement: &[u8]) -> Result<(Vec<u8>, Vec<u8>)> {
        let failed = |error: &dyn std::fmt::Display| {
            let why = format!("the key of this node cannot sign: {error}");
            Error::internal(why)
        };
        let key = self
            .in_use()
            .credential
            .key_pair()
            .map_err(|error| failed(&error))?;
        let signature = attestation::sign_statement(&key, statement).map_err(|error| failed(&error))?;
        Ok((attestation::public_key(&key), signature))
    }

    fn ask(&mut self, why: &str) {
        tracing::info!(why, "an immediate certificate renewal was requested");
        self.timer.ask();
    }

    fn recover(&mut self, enrol: Vec<String>) -> BoxFuture<'static, Outcome> {
        let data = self.data.clone();
        let known = |loaded: &Loaded| Candidate {
            credential: loaded.credential.clone(),
            peer: loaded.peer.clone(),
        };
        let all: Vec<Candidate> = self.next.iter().chain([&self.current]).map(known).collect();
        async move { recover::recover(&data, &all, &enrol).await }.boxed()
    }

    fn health(&self) -> Health {
        self.health.clone()
    }

    fn describe(&self) -> (String, u64) {
        let peer = &self.in_use().peer;
        (hex::encode(peer.fingerprint), peer.not_after_ms)
    }
}

fn load(credential: Credential) -> Result<Loaded> {
    let bad = |error: String| {
        let message = format!("the credential of this node is unusable: {error}");
        Error::new(
            Kind::Precondition,
            "N0104",
            message,
            "pair again: palyra node pair --replace",
        )
    };
    let (identity, trust) = credential.for_tls().map_err(|error| bad(error.to_string()))?;
    let peer = credential.identity().map_err(|error| bad(error.to_string()))?;
    let mut tls = connect::mutual(Arc::clone(&trust), Arc::clone(&identity), None)
        .map_err(|error| bad(error.to_string()))?;
    let mut quic = quic::mutual(trust, identity, None).map_err(|error| bad(error.to_string()))?;
    for config in [&mut tls, &mut quic] {
        Arc::make_mut(config).alpn_protocols.push(ALPN_AGENT.to_vec());
    }
    Ok(Loaded {
        credential,
        peer,
        tls,
        quic,
    })
}

/// Loads a renewed credential, and updates its trust bundle if that changed during the renewal.
fn aligned(data: &DataDir, current: &Loaded, next: Credential) -> Result<Loaded> {
    let held = &current.credential;
    if next.trust_generation >= held.trust_generation {
        return load(next);
    }
    let roots = held.trust().map_err(|error| failed(error.to_string()))?;
    let next = next
        .with_trust(&roots, held.trust_generation)
        .map_err(|error| failed(error.to_string()))?;
    data.set_credential(&next, true)?;
    load(next)
}

fn with_roots(held: &Credential, generation: u64, roots: &[Vec<u8>]) -> Result<Credential> {
    let bad = |why: String| {
        let message = format!("the cluster sent a trust bundle that is unusable: {why}");
        let next = "report it to the operator: palyra ca status there; the node keeps its current root CAs";
        Error::new(Kind::Auth, "N0902", message, next)
    };
    let domain = TrustDomain::new(&held.trust_domain).map_err(|error| bad(error.to_string()))?;
    let trust = TrustBundle::new(&held.cluster_id, domain, roots.to_vec());
    let trust = trust.map_err(|error| bad(error.to_string()))?;
    held.with_trust(&trust, generation)
        .map_err(|error| bad(error.to_string()))
}

/// Checks a renewed chain before it replaces anything.
pub(crate) fn accept(
    old: &Credential,
    key: &KeyPair,
    chain: &[Vec<u8>],
    device_id: &str,
) -> Result<Credential> {
    let trust = old.trust().map_err(|error| failed(error.to_string()))?;
    let peer = verify_chain(&to_rustls(chain), &trust, Usage::Client, &[Role::Node], wall_ms())
        .map_err(|error| failed(error.to_string()))?;
    if peer.id.id() != device_id || peer.spki_sha256 != key.spki_sha256() {
        return Err(failed(format!("it is {}'s", peer.id)));
    }
    let renewed = Credential::new(&trust, old.endpoints.clone(), chain, key);
    let mut renewed = renewed.map_err(|error| failed(error.to_string()))?;
    renewed.trust_generation = old.trust_generation;
    Ok(renewed)
}

fn failed(why: String) -> Error {
    Error::new(
        Kind::Unreachable,
        "N0504",
        format!("no new certificate: {why}"),
        "",
    )
}

#[cfg(test)]
mod tests;
