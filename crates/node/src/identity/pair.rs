//! Pairing: waits for the operator's approval and stores the new identity. The `enrol` module does the handshake.
//!
//! Invariants: once the cluster accepts the PIN or ticket, the pairing is saved before the user is told, so it can be
//! resumed; a certificate is stored only if it chains to the verified root CAs and has this device's id and key.

use std::path::PathBuf;
use std::time::Duration;

use palyra_client::{Class, ConnectOptions, Endpoints, Limits, Pool, Repeat, connect, wall_ms};
use palyra_host::error::{Error, Kind, Result};
use palyra_pki::chain::{Usage, verify_chain};
use palyra_pki::credential::to_rustls;
use palyra_pki::enrolment::KeyFile;
use palyra_pki::layout::{BASE_PORT, ENROL_PORT};
use palyra_pki::tls::SharedTrust;
use palyra_pki::{Credential, KeyPair, PeerIdentity, Role, Ticket, TrustBundle, TrustDomain};
use palyra_proto::pairing::v1 as wire;
use palyra_proto::pairing::v1::enrol_service_client::EnrolServiceClient;
use palyra_types::limits::NAME_MAX;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use zeroize::{Zeroize, Zeroizing};

use crate::data_dir::lock::DirLock;
use crate::data_dir::{DataDir, KnownReplica, NodeRecord};
use crate::identity::{enrol, key};
use crate::network;

const PENDING: &str = "identity/pending.json";
/// The long-poll timeout when asking a replica for the operator's decision.
const FETCH_WAIT_MS: u32 = 15_000;
/// The error code for a pairing that the cluster does not know.
const FORGOTTEN: &str = "E1026";

/// The secret that the machine pairs with, or a request to resume an earlier pairing.
pub enum PairMethod {
    /// The eight digits that an operator read out.
    Pin {
        /// The digits; blanks and dashes are ignored.
        pin: Zeroizing<String>,
        /// The number of the pairing code (3 for `C3`). If only one code is open, 0 selects it.
        code: u32,
        /// Enrol addresses of replicas, `host:port`; tried in order.
        endpoints: Vec<String>,
    },
    /// A ticket or an enrolment key in text form. It includes the replicas' addresses.
    Ticket(Zeroizing<String>),
    /// Resume the unfinished pairing in the data directory.
    Resume,
    /// Resume, and also try these enrolment addresses in case the replicas have moved.
    ResumeAt(Vec<String>),
}

impl PairMethod {
    /// Pairs with a ticket at the addresses in `enrol`, such as a load balancer's, or else at the ticket's own. The
    /// ticket pins the cluster's root CA, so the addresses need not be trusted.
    ///
    /// Errors: a malformed address, or too many addresses.
    pub fn ticket_at(text: Zeroizing<String>, enrol: &[String]) -> Result<PairMethod> {
        if enrol.is_empty() {
            return Ok(PairMethod::Ticket(text));
        }
        let replicas = crate::network::seeds::replicas_at(enrol, &[])?;
        let endpoints = replicas.into_iter().map(|it| it.enrol_addr).collect();
        let changed = match (Ticket::parse(&text), KeyFile::parse(&text)) {
            (Ok(ticket), _) => Ticket { endpoints, ..ticket }.to_text(),
            (_, Ok(file)) => KeyFile { endpoints, ..file }.to_text(),
            // Pass an invalid ticket on unchanged, because the pairing reports the parse error later.
            _ => return Ok(PairMethod::Ticket(text)),
        };
        let refused = |error| {
            Error::new(
                Kind::Usage,
                "N0205",
                format!("--enrol: {error}"),
                "give up to nine addresses as HOST:PORT",
            )
        };
        changed.map(PairMethod::Ticket).map_err(refused)
    }

    /// Returns the method's enrolment addresses. Empty if the ticket cannot be parsed.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        match self {
            PairMethod::Pin { endpoints, .. } | PairMethod::ResumeAt(endpoints) => endpoints.clone(),
            PairMethod::Ticket(text) => match self.key_file() {
                Some(file) => file.endpoints,
                None => Ticket::parse(text).map_or_else(|_| Vec::new(), |ticket| ticket.endpoints),
            },
            PairMethod::Resume => Vec::new(),
        }
    }

    /// The enrolment key, if the method is one.
    #[must_use]
    pub fn key_file(&self) -> Option<KeyFile> {
        match self {
            PairMethod::Ticket(text) => KeyFile::parse(text).ok(),
            _ => None,
        }
    }

    /// Whether this method resumes an earlier pairing.
    #[must_use]
    pub fn resumes(&self) -> bool {
        matches!(self, PairMethod::Resume | PairMethod::ResumeAt(_))
    }
}

/// The parameters of [`pair()`].
pub struct PairConfig {
    /// The node's data directory; see [`crate::data_dir::default_dir`].
    pub data_dir: PathBuf,
    /// The node's name. Default: the host name.
    pub name: Option<String>,
    /// The PIN or ticket to pair with.
    pub method: PairMethod,
    /// How long to wait for the operator; the pairing stays open and can be resumed afterwards.
    pub wait: Duration,
    /// Pair again even if the directory holds an identity. The node gets a new device id.
    pub replace: bool,
}

/// A step in a pairing's progress, to show to the user.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum PairEvent {
    /// The node is contacting a replica.
    Trying {
        /// The replica's enrolment address.
        endpoint: String,
    },
    /// A replica didn't answer; another is tried.
    Failed {
        /// The replica's enrolment address.
        endpoint: String,
        /// The cause of the failure.
        why: String,
    },
    /// The node and the server have authenticated each other. The operator now sees the same check digits.
    Proved {
        /// Six digits, to be compared by people.
        sas: String,
        /// The id that this machine will have.
        device_id: String,
        /// The request that the operator approves.
        pairing_id: String,
        /// Hex SHA-256 of the node's public key, as the operator sees it.
        key_fingerprint: String,
        /// When the pairing request expires (Unix ms).
        expires_at_ms: u64,
    },
    /// An earlier run already proved the secret, so this run only waits. The new secret is not used.
    Resumed,
    /// The machine already belongs to the enrolment key's cluster, so the key is not used.
    AlreadyEnrolled,
    /// The operator approved; the certificate is checked and stored.
    Approved,
}

/// Shows the progress of a pairing, and supplies what the operator is shown.
pub trait PairUi: Sync {
    /// Called once for each step, in order.
    fn event(&self, event: PairEvent);

    /// A description of the machine for the operator. It is sent in the signing request, so the proof of a PIN or
    /// ticket and the check digits cover it.
    fn description(&self) -> &[u8] {
        &[]
    }
}

/// The identity that a completed pairing produced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Paired {
    /// The node's new device id.
    pub device_id: String,
    /// The id of the cluster that the node joined.
    pub cluster_id: String,
    /// Hex SHA-256 of the node's certificate.
    pub fingerprint: String,
    /// When the certificate expires (Unix ms).
    pub not_after_ms: u64,
}

/// A pairing whose PIN or ticket was accepted, and which awaits the operator's approval.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Pending {
    pub(crate) pairing_id: String,
    pub(crate) fetch_token: String,
    pub(crate) device_id: String,
    pub(crate) name: String,
    pub(crate) key: String,
    pub(crate) cluster_id: String,
    pub(crate) trust_domain: String,
    pub(crate) roots: Vec<String>,
    pub(crate) replicas: Vec<KnownReplica>,
    pub(crate) sas: String,
    pub(crate) expires_at_ms: u64,
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.key.zeroize();
        self.fetch_token.zeroize();
    }
}

/// Pairs this machine with a cluster, or resumes an unfinished pairing. Cancel safe: an accepted proof is on disk, and
/// the next call continues to wait, whatever its method.
///
/// Errors: wrong PIN or ticket, a server that does not know the secret, rejection, expiry, no reachable replica, or a
/// directory that is already paired. With an enrolment key, an identity from the same cluster counts as success.
pub async fn pair(config: PairConfig, ui: &dyn PairUi) -> Result<Paired> {
    let data = DataDir::create(&config.data_dir)?;
    let file = config.method.key_file();
    if let Some(file) = file.as_ref().filter(|_| !config.replace)
        && let Some(paired) = enrolled_in(&data, &file.cluster_id)?
    {
        ui.event(PairEvent::AlreadyEnrolled);
        return Ok(paired);
    }
    let _agent = DirLock::agent(&data)?.ok_or_else(|| {
        let message = format!("the agent of {} is running", data.dir().display());
        Error::new(
            Kind::Precondition,
            "N0107",
            message,
            "stop it first: palyra node stop",
        )
    })?;
    if let Some(record) = data.record()?.filter(|_| !config.replace) {
        return Err(Error::new(
            Kind::Precondition,
            "N0105",
            format!(
                "{} is paired already, as {} of cluster {}",
                data.dir().display(),
                record.device_id,
                record.cluster_id
            ),
            "start it with `palyra node start`, or give it a new identity with --replace",
        ));
    }
    let endpoints = config.method.endpoints();
    let _addresses = network::before_pairing(&data, &endpoints)?;
    if let Some(file) = file {
        return key::enrol(&data, &file, &device_name(&config, &data)?, config.wait, ui).await;
    }
    let pending = match kept(&data, &config.method)? {
        Some(pending) => {
            ui.event(PairEvent::Resumed);
            network::after_proof(&data, &endpoints, &pending.replicas, false)?;
            pending
        }
        None => {
            let name = device_name(&config, &data)?;
            let pending = enrol::prove(&config.method, &name, ui).await?;
            data.write_json(PENDING, &pending, 0o600)?;
            network::after_proof(&data, &endpoints, &pending.replicas, true)?;
            pending
        }
    };
    let key = key_of(&pending)?;
    ui.event(PairEvent::Proved {
        sas: pending.sas.clone(),
        device_id: pending.device_id.clone(),
        pairing_id: pending.pairing_id.clone(),
        key_fingerprint: hex::encode(key.spki_sha256()),
        expires_at_ms: pending.expires_at_ms,
    });
    let answer = wait_for_decision(&data, &pending, &endpoints, config.wait).await?;
    let paired = store(&data, &pending, &key, &answer, wall_ms())?;
    ui.event(PairEvent::Approved);
    Ok(paired)
}

/// The saved pairing to resume. If a new secret was given, one that has expired by the local clock is ignored.
fn kept(data: &DataDir, method: &PairMethod) -> Result<Option<Pending>> {
    let kept = data.read_json::<Pending>(PENDING)?;
    Ok(kept.filter(|pending| method.resumes() || pending.expires_at_ms > wall_ms()))
}

/// The id of the cluster whose unfinished pairing [`pair()`] would resume, instead of using `method`.
///
/// Errors: the saved pairing cannot be read.
pub fn unfinished(data: &DataDir, method: &PairMethod) -> Result<Option<String>> {
    let kept = kept(data, method)?.filter(|_| method.key_file().is_none());
    Ok(kept.map(|pending| pending.cluster_id.clone()))
}

/// The directory's identity, if it belongs to this cluster.
fn enrolled_in(data: &DataDir, cluster_id: &str) -> Result<Option<Paired>> {
    let Some(record) = data.record()?.filter(|record| record.cluster_id == cluster_id) else {
        return Ok(None);
    };
    let peer = data
        .credential()?
        .and_then(|credential| credential.identity().ok());
    Ok(peer.map(|peer| Paired {
        device_id: record.device_id,
        cluster_id: record.cluster_id,
        fingerprint: hex::encode(peer.fingerprint),
        not_after_ms: peer.not_after_ms,
    }))
}

fn device_name(config: &PairConfig, data: &DataDir) -> Result<String> {
    let configured = config.name.clone().or(data.config()?.name);
    let name = configured.unwrap_or_else(crate::base::sys::host_name);
    if name.is_empty() || name.len() > NAME_MAX || name.chars().any(char::is_control) {
        let message = format!("{name:?} is not a valid node name: use 1 to {NAME_MAX} bytes on one line");
        return Err(Error::new(
            Kind::Usage,
            "N0304",
            message,
            "give another with --name",
        ));
    }
    Ok(name)
}

fn key_of(pending: &Pending) -> Result<KeyPair> {
    KeyPair::from_pem(&pending.key).map_err(|error| broken(&error.to_string()))
}

fn broken(why: &str) -> Error {
    let message = format!("{PENDING} is broken: {why}");
    Error::new(
        Kind::Precondition,
        "N0104",
        message,
        "remove the file and pair again with a new PIN or ticket",
    )
}

fn trust_of(pending: &Pending) -> Result<TrustBundle> {
    let roots = pending
        .roots
        .iter()
        .map(hex::decode)
        .collect::<std::result::Result<Vec<_>, _>>();
    let roots = roots.map_err(|error| broken(&error.to_string()))?;
    bundle(&pending.cluster_id, &pending.trust_domain, roots).map_err(|error| broken(&error))
}

/// Builds a trust bundle from its wire fields.
pub(crate) fn bundle(
    cluster_id: &str,
    trust_domain: &str,
    roots: Vec<Vec<u8>>,
) -> std::result::Result<TrustBundle, String> {
    let domain = TrustDomain::new(trust_domain).map_err(|error| error.to_string())?;
    TrustBundle::new(cluster_id, domain, roots).map_err(|error| error.to_string())
}

/// Returns a connection pool for fetching the operator's decision, from the `named` and the saved replicas.
fn enrolling(pending: &Pending, named: &[String]) -> Result<Pool> {
    let tls = connect::enrol_trusted(SharedTrust::new(trust_of(pending)?))
        .map_err(|error| broken(&error.to_string()))?;
    let known = pending.replicas.iter().map(|replica| &replica.enrol_addr);
    let enrol = named.iter().chain(known.filter(|address| !address.is_empty()));
    let endpoints = Endpoints::usual(enrol, BASE_PORT + ENROL_PORT)?;
    Ok(Pool::new(&endpoints, tls, ConnectOptions::default()))
}

async fn wait_for_decision(
    data: &DataDir,
    pending: &Pending,
    named: &[String],
    wait: Duration,
) -> Result<wire::FetchResponse> {
    let until = Instant::now() + wait;
    let pool = enrolling(pending, named)?;
    let token = hex::decode(&pending.fetch_token).map_err(|error| broken(&error.to_string()))?;
    let mut silent = None;
    while Instant::now() < until {
        let begun = Instant::now();
        let left = u32::try_from((until - begun).as_millis()).unwrap_or(u32::MAX);
        let request = wire::FetchRequest {
            pairing_id: pending.pairing_id.clone(),
            fetch_token: token.clone().into(),
            wait_ms: FETCH_WAIT_MS.min(left),
        };
        let total = Duration::from_millis(u64::from(request.wait_ms)) + Duration::from_secs(5);
        let limits = Limits {
            total,
            attempt: total,
        };
        let asked = pool.call(Repeat::Read, limits, |channel| {
            let request = request.clone();
            async move { EnrolServiceClient::new(channel).fetch(request).await }
        });
        match asked.await {
            Ok(answer) if answer.state == "approved" => return Ok(answer),
            Ok(answer) if answer.state == "rejected" || answer.state == "expired" => {
                return Err(lapsed(data, &answer)?);
            }
            Ok(_) => silent = None,
            Err(error)
                if error.retryable
                    || matches!(
                        error.class,
                        Class::Unreachable | Class::Unavailable | Class::Stale
                    ) =>
            {
                tracing::debug!(%error, "no replica answers; asking again");
                silent = Some(error.message);
            }
            Err(error) => return Err(unanswered(data, pending, error)?),
        }
        // Avoid a tight loop if the server responds immediately.
        sleep(Duration::from_millis(300).saturating_sub(begun.elapsed())).await;
    }
    if let Some(cause) = silent {
        let message = format!(
            "no replica returned the status of pairing {}: {cause}",
            pending.pairing_id
        );
        let next =
            "see whether the cluster runs (palyra cluster status), then run `palyra node pair` here again";
        return Err(Error::new(Kind::Unreachable, "N0201", message, next));
    }
    Err(undecided(&pending.pairing_id))
}

fn undecided(pairing: &str) -> Error {
    let message = format!("the operator has not decided about pairing {pairing} yet");
    let next =
        format!("approve it with `palyra pairing approve {pairing}`, then run `palyra node pair` here again");
    Error::new(Kind::Precondition, "N0210", message, next)
}

/// Explains a permanent error from fetching the decision.
fn unanswered(data: &DataDir, pending: &Pending, error: palyra_client::Error) -> Result<Error> {
    if error.code == FORGOTTEN {
        data.remove(PENDING)?;
        let message = format!(
            "the cluster does not know pairing {} (any more)",
            pending.pairing_id
        );
        let next = "ask for a new PIN or ticket and pair again";
        return Ok(Error::new(Kind::Precondition, "N0214", message, next));
    }
    let mut error = Error::from(error);
    if error.code == palyra_client::error::E_NOT_THIS_CLUSTER {
        let file = data.dir().join(PENDING);
        error.next = format!(
            "the pairing was begun with cluster {}; if the cause is a wrong time, set the clocks; to forget the \
             pairing and start again, remove {}",
            pending.cluster_id,
            file.display()
        );
    }
    Ok(error)
}

fn lapsed(data: &DataDir, answer: &wire::FetchResponse) -> Result<Error> {
    data.remove(PENDING)?;
    if answer.state == "expired" {
        let message = "the pairing expired before the operator decided";
        return Ok(Error::new(
            Kind::Precondition,
            "N0212",
            message,
            "ask for a new PIN or ticket and pair again",
        ));
    }
    let reason = if answer.reason.is_empty() {
        "no reason given"
    } else {
        &answer.reason
    };
    let message = format!("the operator rejected this machine: {reason}");
    Ok(Error::new(
        Kind::Policy,
        "N0211",
        message,
        "talk to the operator; pairing again needs a new PIN or ticket",
    ))
}

fn is_over(chain: &[Vec<u8>], now_ms: u64) -> bool {
    let leaf = chain.first().and_then(|der| PeerIdentity::from_der(der).ok());
    leaf.is_some_and(|leaf| leaf.not_after_ms < now_ms)
}

/// Handles a certificate that expired before it was fetched. Deletes the pairing so that a new one can start.
fn fetched_too_late(data: &DataDir) -> Result<Error> {
    data.remove(PENDING)?;
    let message =
        "the pairing's certificate expired before the machine fetched it, or the machine's clock is ahead";
    let next = "check the clock, ask for a new PIN or ticket and pair again";
    Ok(Error::new(Kind::Precondition, "N0212", message, next))
}

/// Stores the identity, if its certificate is valid at `now_ms`.
pub(super) fn store(
    data: &DataDir,
    pending: &Pending,
    key: &KeyPair,
    answer: &wire::FetchResponse,
    now_ms: u64,
) -> Result<Paired> {
    let untrusted = |why: String| {
        let message = format!("the cluster handed out an identity that is not this machine's: {why}");
        Error::new(
            Kind::Auth,
            "N0213",
            message,
            "report this to the operator; nothing was stored",
        )
    };
    // Prefer the response's trust bundle, which may be newer. This is safe because the connection was verified against
    // the known root CAs.
    let (trust, replicas) = match answer
        .trust
        .as_ref()
        .filter(|trust| trust.cluster_id == pending.cluster_id)
    {
        Some(newer) => {
            let roots = newer.roots.iter().map(|root| root.to_vec()).collect();
            (
                bundle(&newer.cluster_id, &newer.trust_domain, roots).map_err(untrusted)?,
                replicas_of(newer),
            )
        }
        None => (trust_of(pending)?, pending.replicas.clone()),
    };
    let chain: Vec<Vec<u8>> = answer.chain.iter().map(|der| der.to_vec()).collect();
    if is_over(&chain, now_ms) {
        return Err(fetched_too_late(data)?);
    }
    let peer = verify_chain(&to_rustls(&chain), &trust, Usage::Client, &[Role::Node], now_ms)
        .map_err(|error| untrusted(error.to_string()))?;
    if peer.id.id() != pending.device_id || peer.spki_sha256 != key.spki_sha256() {
        return Err(untrusted(format!("the certificate is {}'s", peer.id)));
    }
    let endpoints = replicas.iter().map(|replica| replica.node_addr.clone()).collect();
    let credential =
        Credential::new(&trust, endpoints, &chain, key).map_err(|error| untrusted(error.to_string()))?;
    let record = NodeRecord {
        device_id: pending.device_id.clone(),
        name: pending.name.clone(),
        cluster_id: pending.cluster_id.clone(),
        replicas,
    };
    // Discard the unreported results of the previous identity.
    data.remove("ledger/ledger.log")?;
    data.drop_next_credential()?;
    crate::identity::renewal::forget(data)?;
    data.set_credential(&credential, false)?;
    data.set_record(&record)?;
    data.remove(PENDING)?;
    Ok(Paired {
        device_id: record.device_id,
        cluster_id: record.cluster_id,
        fingerprint: hex::encode(peer.fingerprint),
        not_after_ms: peer.not_after_ms,
    })
}

/// Returns the replicas listed in a trust bundle.
pub(crate) fn replicas_of(trust: &wire::TrustBundle) -> Vec<KnownReplica> {
    let known = trust.endpoints.iter().map(|endpoint| KnownReplica {
        replica_id: endpoint.replica_id,
        node_addr: endpoint.node_addr.clone(),
        enrol_addr: endpoint.enrol_addr.clone(),
        quic_addr: endpoint.quic_addr.clone(),
        public_addr: endpoint.public_addr.clone(),
        passive: false,
    });
    known.collect()
}

#[cfg(test)]
mod tests;
