//! The node's side of proving a PIN or ticket to a replica. See docs/design/protocol/pairing.md.
//!
//! Invariants: the key is generated here and never sent; nothing from the server is trusted until its proof over the
//! transcript, which includes the TLS certificate that the node saw, is verified. A code allows five attempts, so a
//! wrong secret is never retried and attempts with an unknown outcome are limited.

use std::sync::Arc;
use std::time::Duration;

use palyra_client::error::{Failure, classify, never_sent};
use palyra_client::{
    Class, ConnectErrorKind, ConnectOptions, Endpoints, Missed, WrongPort, connect, fill_random, new_ulid,
    wall_ms,
};
use palyra_host::error::{Error, Kind, Result};
use palyra_pki::layout::{BASE_PORT, ENROL_PORT};
use palyra_pki::pin::{ClientState, PinError, client_begin, client_finish};
use palyra_pki::tls::SeenServer;
use palyra_pki::transcript::{NONCE_LEN, Opening};
use palyra_pki::{ChainError, KeyPair, Method, Pin, Ticket, Transcript, sha256};
use palyra_proto::pairing::v1 as wire;
use palyra_proto::pairing::v1::enrol_service_client::EnrolServiceClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::identity::pair::{PairEvent, PairMethod, PairUi, Pending, bundle, replicas_of};

/// The timeout for one request to one replica. It includes hashing the PIN, which takes tens of milliseconds.
const CALL: Duration = Duration::from_secs(10);
/// How long to search for a replica that accepts the proof.
const SEARCH: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(500);
/// How many times to send a pairing proof while its outcome is unknown. This is enough to wait out an election.
const PROOF_TRIES: u32 = 8;
/// The most PIN attempts with an unknown outcome. Each may count as a failure, and five failures cancel the code.
const SPENT_MAX: u32 = 2;
const ASK_AGAIN: &str = "ask the operator for a new code: palyra pairing code";

/// The reason why one attempt at one replica failed.
enum Try {
    /// This replica failed without using up a PIN attempt. Another replica may succeed.
    Next(String),
    /// This replica failed and may have used up one of the PIN's attempts. Another replica may succeed.
    Spent(String),
    /// The address is not an enrolment port.
    Elsewhere(WrongPort),
    /// Every replica would return the same error.
    Final(Error),
}

impl Try {
    /// Converts `Spent` to `Next`, for requests that cannot use up a PIN attempt.
    fn uncounted(self) -> Self {
        match self {
            Self::Spent(why) => Self::Next(why),
            other => other,
        }
    }
}

impl From<Error> for Try {
    fn from(error: Error) -> Self {
        Self::Final(error)
    }
}

impl From<Missed> for Try {
    fn from(missed: Missed) -> Self {
        let error = missed.error;
        if let Some(wrong_port) = missed.wrong_port {
            return Self::Elsewhere(*wrong_port);
        }
        if error.kind == ConnectErrorKind::Unreachable {
            return Self::Next(error.cause);
        }
        if error.chain.as_ref().is_some_and(ChainError::is_about_time) {
            let message = format!("{} cannot be verified: {}", error.address, error.cause);
            let next = "set the clock that is wrong: compare `date -u` here and on the replica; the \
                ticket is still valid";
            return Self::Final(Error::new(Kind::Precondition, "N0208", message, next));
        }
        let message = format!(
            "{} is not the cluster that the ticket is for: {}",
            error.address, error.cause
        );
        Self::Final(Error::new(
            Kind::Auth,
            "N0203",
            message,
            "the connection may be intercepted: check the address, then ask for a new ticket",
        ))
    }
}

/// The identity that this machine is enrolling.
struct Me<'a> {
    device_id: String,
    name: &'a str,
    key: KeyPair,
    csr: Vec<u8>,
}

/// Proves to a replica that this node knows the PIN or ticket. Returns the pairing, which now awaits approval.
pub(crate) async fn prove(method: &PairMethod, name: &str, ui: &dyn PairUi) -> Result<Pending> {
    let secret = Secret::parse(method)?;
    let key = KeyPair::generate(&mut fill_random).map_err(Error::internal)?;
    let csr = key
        .make_described_csr(ui.description())
        .map_err(Error::internal)?;
    let me = Me {
        device_id: new_ulid(),
        name,
        key,
        csr,
    };
    let mut endpoints = secret.endpoints()?.as_slice().to_vec();
    let mut elsewhere = Vec::new();
    let since = Instant::now();
    let mut failures: Vec<String> = Vec::new();
    let mut spent = 0;
    loop {
        let mut wrong = Vec::new();
        for endpoint in &endpoints {
            ui.event(PairEvent::Trying {
                endpoint: endpoint.clone(),
            });
            let tried = match &secret {
                Secret::Pin { pin, code, .. } => prove_pin(endpoint, pin, *code, &me).await,
                Secret::Ticket(ticket) => prove_ticket(endpoint, ticket, &me).await,
            };
            let why = match tried {
                Ok(pending) => return Ok(pending),
                Err(Try::Final(error)) => return Err(error),
                Err(Try::Next(why)) => why,
                Err(Try::Elsewhere(wrong_port)) => {
                    wrong.push(endpoint.clone());
                    elsewhere.extend(wrong_port.instead);
                    wrong_port.cause
                }
                Err(Try::Spent(why)) => {
                    spent += 1;
                    why
                }
            };
            ui.event(PairEvent::Failed {
                endpoint: endpoint.clone(),
                why: why.clone(),
            });
            let line = format!("{endpoint} ({why})");
            if !failures.contains(&line) {
                failures.push(line);
            }
            if spent == SPENT_MAX {
                let next = "see whether the cluster has a leader (palyra cluster status), then run this again; \
                            each of these attempts may count towards the code's limit of five";
                return Err(nobody(&failures, next));
            }
        }
        endpoints.retain(|endpoint| !wrong.contains(endpoint));
        if endpoints.is_empty() {
            return Err(nobody(&failures, &right(&elsewhere)));
        }
        if since.elapsed() + PAUSE >= palyra_client::link::stretch(SEARCH) {
            let next = "is the cluster running, and are these its enrol addresses? see: palyra cluster status, \
                        and on this machine: palyra node check-network --enrol HOST:PORT";
            return Err(nobody(&failures, next));
        }
        sleep(PAUSE).await;
    }
}

/// Returns the hint for the error message: the correct enrolment addresses, or how to find them.
fn right(elsewhere: &[String]) -> String {
    match elsewhere {
        [] => "an operator sees where machines enrol: palyra cluster status -o json".to_owned(),
        some => format!("run it again with --enrol {}", some.join(",")),
    }
}

fn nobody(failures: &[String], next: &str) -> Error {
    let message = format!("no replica accepted the proof: {}", failures.join(", "));
    Error::new(Kind::Unreachable, "N0201", message, next)
}

enum Secret {
    Pin {
        pin: Pin,
        code: u32,
        endpoints: Vec<String>,
    },
    Ticket(Ticket),
}

impl Secret {
    fn parse(method: &PairMethod) -> Result<Self> {
        match method {
            PairMethod::Pin { pin, code, endpoints } => {
                let pin = Pin::parse(pin).map_err(|error| {
                    Error::new(
                        Kind::Usage,
                        "N0204",
                        error.to_string(),
                        "type the eight digits as the operator reads them",
                    )
                })?;
                Ok(Self::Pin {
                    pin,
                    code: *code,
                    endpoints: endpoints.clone(),
                })
            }
            PairMethod::Ticket(text) => Ticket::parse(text).map(Self::Ticket).map_err(|error| {
                let next = "copy the whole ticket, from `palyra-ticket.` to its end";
                Error::new(
                    Kind::Usage,
                    "N0205",
                    format!("the ticket cannot be read: {error}"),
                    next,
                )
            }),
            PairMethod::Resume | PairMethod::ResumeAt(_) => Err(Error::new(
                Kind::Precondition,
                "N0106",
                "this directory has no pairing to resume",
                "begin one: palyra node pair --ticket TICKET, or --pin PIN --enrol HOST:PORT",
            )),
        }
    }

    fn endpoints(&self) -> Result<Endpoints> {
        Ok(match self {
            Self::Pin { endpoints, .. } => Endpoints::usual(endpoints, BASE_PORT + ENROL_PORT)?,
            Self::Ticket(ticket) => Endpoints::usual(&ticket.endpoints, BASE_PORT + ENROL_PORT)?,
        })
    }
}

type Client = EnrolServiceClient<Channel>;

async fn dial(
    endpoint: &str,
    tls: &Arc<rustls::ClientConfig>,
    seen: &SeenServer,
) -> std::result::Result<(Client, [u8; 32]), Try> {
    let channel = connect::reach(endpoint, tls, &ConnectOptions::default()).await?;
    let end_point = seen
        .end_point()
        .ok_or_else(|| Error::internal("the server showed no certificate"))?;
    Ok((Client::new(channel), end_point))
}

async fn prove_pin(endpoint: &str, pin: &Pin, code: u32, me: &Me<'_>) -> std::result::Result<Pending, Try> {
    let seen = SeenServer::new();
    let tls = connect::enrol_recording(Arc::clone(&seen)).map_err(Error::internal)?;
    let (mut client, end_point) = dial(endpoint, &tls, &seen).await?;
    let (state, ke1) = client_begin(pin, &mut fill_random).map_err(Error::internal)?;
    let node_nonce = nonce();
    let begin = wire::BeginPinRequest {
        code_number: code,
        device_id: me.device_id.clone(),
        ke1: ke1.clone().into(),
        csr_sha256: sha256(&me.csr).to_vec().into(),
        node_nonce: node_nonce.to_vec().into(),
    };
    let begun = answer(client.begin_pin(begin)).await?;
    let opening = Opening {
        cluster_id: &begun.cluster_id,
        method: Method::Pin,
        code_id: &begun.code_id,
        node_id: &me.device_id,
        server_end_point: end_point,
        csr_sha256: sha256(&me.csr),
        node_nonce,
        server_nonce: nonce_of(&begun.server_nonce)?,
    };
    let transcript = Transcript::new(&opening).map_err(|error| nonsense(&error.to_string()))?;
    let (ke3, session) = finish_pin(state, pin, &transcript, &begun, &end_point).await?;
    let transcript = transcript.with_messages(&ke1, &begun.ke2);
    let finish = wire::FinishPinRequest {
        attempt_id: begun.attempt_id.clone(),
        ke3: ke3.into(),
        csr: me.csr.clone().into(),
        proof: transcript.node_proof(&session[..]).to_vec().into(),
        device_name: me.name.to_owned(),
        ..Default::default()
    };
    let accepted = insist(async || answer(client.clone().finish_pin(finish.clone())).await).await?;
    Ok(believe(
        &accepted,
        &transcript,
        &session[..],
        &begun.cluster_id,
        me,
    )?)
}

async fn finish_pin(
    state: ClientState,
    pin: &Pin,
    transcript: &Transcript,
    begun: &wire::BeginPinResponse,
    end_point: &[u8; 32],
) -> Result<(Vec<u8>, palyra_pki::pin::SessionKey)> {
    let (pin, context, ke2) = (pin.clone(), transcript.context().to_vec(), begun.ke2.clone());
    // Run on a blocking thread, because Argon2id takes tens of milliseconds of CPU time.
    let finished =
        tokio::task::spawn_blocking(move || client_finish(state, &pin, &context, &ke2, &mut fill_random))
            .await;
    match finished.map_err(Error::internal)? {
        Ok(both) => Ok(both),
        Err(PinError::WrongPin) => {
            let tries = match begun.tries_left {
                0 => "the code has no attempts left".to_owned(),
                left => format!("{left} tries are left"),
            };
            let message = format!("wrong PIN, or the connection to the cluster is intercepted; {tries}");
            let next = format!(
                "compare the digits with the operator's; if they are right, compare the certificate that was \
                 shown here with the one in the replica's log (`the listeners show this certificate`): {}",
                hex::encode(end_point)
            );
            Err(Error::new(Kind::Auth, "N0202", message, next))
        }
        Err(error) => Err(nonsense(&error.to_string())),
    }
}

async fn prove_ticket(endpoint: &str, ticket: &Ticket, me: &Me<'_>) -> std::result::Result<Pending, Try> {
    let seen = SeenServer::new();
    let tls = connect::enrol_pinned(ticket.root_pin, &ticket.cluster_id, Arc::clone(&seen))
        .map_err(Error::internal)?;
    let (mut client, end_point) = dial(endpoint, &tls, &seen).await?;
    let hello = answer(client.hello(wire::HelloRequest {}))
        .await
        .map_err(Try::uncounted)?;
    if hello.cluster_id != ticket.cluster_id {
        let message = format!(
            "{endpoint} is of cluster {}, the ticket of {}",
            hello.cluster_id, ticket.cluster_id
        );
        return Err(Error::new(
            Kind::Auth,
            "N0203",
            message,
            "check the address, then ask for a new ticket",
        )
        .into());
    }
    let node_nonce = nonce();
    let opening = Opening {
        cluster_id: &ticket.cluster_id,
        method: Method::Ticket,
        code_id: &ticket.id,
        node_id: &me.device_id,
        server_end_point: end_point,
        csr_sha256: sha256(&me.csr),
        node_nonce,
        server_nonce: nonce_of(&hello.server_nonce)?,
    };
    let transcript = Transcript::new(&opening).map_err(|error| nonsense(&error.to_string()))?;
    let key = ticket.key();
    let prove = wire::ProveTicketRequest {
        ticket_id: ticket.id.clone(),
        device_id: me.device_id.clone(),
        csr: me.csr.clone().into(),
        node_nonce: node_nonce.to_vec().into(),
        server_nonce: hello.server_nonce.clone(),
        proof: transcript.node_proof(&key[..]).to_vec().into(),
        device_name: me.name.to_owned(),
        ..Default::default()
    };
    let proved = insist(async || answer(client.clone().prove_ticket(prove.clone())).await).await;
    let accepted = proved.map_err(Try::uncounted)?;
    Ok(believe(&accepted, &transcript, &key[..], &ticket.cluster_id, me)?)
}

/// Verifies the server's proof, and only then accepts the contents of its response.
fn believe(
    accepted: &wire::ProofAccepted,
    transcript: &Transcript,
    key: &[u8],
    cluster_id: &str,
    me: &Me<'_>,
) -> Result<Pending> {
    let parts = accepted
        .trust
        .as_ref()
        .ok_or_else(|| nonsense("no trust bundle in it"))?;
    let roots: Vec<Vec<u8>> = parts.roots.iter().map(|root| root.to_vec()).collect();
    let trust = bundle(&parts.cluster_id, &parts.trust_domain, roots).map_err(|why| nonsense(&why))?;
    if trust.cluster_id() != cluster_id
        || !transcript.check_server_proof(key, &trust.digest(), &accepted.server_proof)
    {
        let message =
            "the server could not prove that it knows the secret: the connection may be intercepted";
        return Err(Error::new(
            Kind::Auth,
            "N0206",
            message,
            format!("nothing was stored; {ASK_AGAIN}"),
        ));
    }
    let replicas = replicas_of(parts);
    if replicas.is_empty() {
        return Err(nonsense("it names no replica"));
    }
    Ok(Pending {
        pairing_id: accepted.pairing_id.clone(),
        fetch_token: hex::encode(&transcript.fetch_token(key)[..]),
        device_id: me.device_id.clone(),
        name: me.name.to_owned(),
        key: me.key.to_pem().to_string(),
        cluster_id: cluster_id.to_owned(),
        trust_domain: parts.trust_domain.clone(),
        roots: parts.roots.iter().map(hex::encode).collect(),
        replicas,
        // Compute the check digits locally, because a fake server could supply digits that match the operator's.
        sas: transcript.sas(key),
        expires_at_ms: if accepted.expires_at_ms == 0 {
            wall_ms() + 600_000
        } else {
            accepted.expires_at_ms
        },
    })
}

/// Resends a proof until its outcome is known. Resending is idempotent on the same connection. The proof is not valid
/// on another connection, so pairing restarts if this one is lost.
async fn insist<T>(send: impl AsyncFn() -> std::result::Result<T, Try>) -> std::result::Result<T, Try> {
    let mut unknown = None;
    for _ in 0..PROOF_TRIES {
        match send().await {
            Err(Try::Next(why) | Try::Spent(why)) => unknown = Some(why),
            Err(Try::Final(error)) if unknown.is_some() => {
                return Err(Try::Spent(format!(
                    "the outcome of the proof is not known: {}",
                    error.message
                )));
            }
            known => return known,
        }
        sleep(PAUSE).await;
    }
    Err(Try::Spent(unknown.unwrap_or_default()))
}

async fn answer<T>(
    call: impl Future<Output = std::result::Result<Response<T>, Status>>,
) -> std::result::Result<T, Try> {
    let status = match timeout(palyra_client::link::stretch(CALL), call).await {
        Ok(Ok(response)) => return Ok(response.into_inner()),
        Ok(Err(status)) if never_sent(&status) => {
            return Err(Try::Next("the connection had ended".to_owned()));
        }
        Ok(Err(status)) => status,
        Err(_) => {
            return Err(Try::Spent(format!(
                "no answer within {} s",
                palyra_client::link::stretch(CALL).as_secs()
            )));
        }
    };
    match classify(&status) {
        // The outcome is unknown: a replica returns `Stale` even if it lost its quorum after committing the request.
        Failure::Answered(error) if error.unknown || error.class == Class::Stale => {
            Err(Try::Spent(error.message))
        }
        Failure::Answered(error) if error.retryable => Err(Try::Next(error.message)),
        Failure::Answered(error) => Err(Try::Final(error.into())),
        Failure::Lost { cause, .. } => Err(Try::Spent(cause)),
    }
}

fn nonce() -> [u8; NONCE_LEN] {
    let mut bytes = [0u8; NONCE_LEN];
    fill_random(&mut bytes);
    bytes
}

fn nonce_of(bytes: &[u8]) -> Result<[u8; NONCE_LEN]> {
    bytes
        .try_into()
        .map_err(|_| nonsense("its nonce has the wrong length"))
}

fn nonsense(why: &str) -> Error {
    let next = "check that the address is a replica's enrol listener (port 7442 by default)";
    Error::new(
        Kind::Unsupported,
        "N0207",
        format!("the server's response is malformed: {why}"),
        next,
    )
}

#[cfg(test)]
pub(crate) mod tests;
