//! The node's side of pairing, as in docs/design/protocol/pairing.md, without a data directory and without retries.
//!
//! [`Pairer`] performs a whole pairing, including the operator's steps. [`Applicant`] performs only the proof, and its
//! [`ProofError`] shows whether a failed attempt may have taken effect.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use palyra_client::error::{Failure, classify};
use palyra_client::{Client, ConnectOptions, connect, fill_random, new_ulid};
use palyra_pki::pin::{client_begin, client_finish};
use palyra_pki::tls::SeenServer;
use palyra_pki::transcript::{NONCE_LEN, Opening};
use palyra_pki::{Credential, KeyPair, Method, Pin, Ticket, Transcript, TrustBundle, TrustDomain, sha256};
use palyra_proto::pairing::v1 as wire;
use palyra_proto::pairing::v1::enrol_service_client::EnrolServiceClient;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::session::describe;

/// Timeout for one pairing by a [`Pairer`].
const PAIRING: Duration = Duration::from_secs(120);
/// How long the server may delay a fetch while it waits for the node's certificate to be issued, in milliseconds.
const FETCH_WAIT_MS: u32 = 10_000;

/// Why a node failed to prove its pairing ticket or PIN to the server.
#[derive(Debug, thiserror::Error)]
pub enum ProofError {
    /// The connection failed, or the client found that the PIN is wrong. No proof was sent.
    #[error("{0}")]
    NotSent(String),
    /// The call that precedes the proof failed. No proof was sent.
    #[error("{}", describe(.0))]
    Opening(Failure),
    /// The call that carries the proof failed. It may have taken effect.
    #[error("{}", describe(.0))]
    Proof(Failure),
    /// The server violated the protocol, so the outcome is unknown.
    #[error("invalid response: {0}")]
    Invalid(String),
}

fn invalid(cause: impl std::fmt::Display) -> ProofError {
    ProofError::Invalid(cause.to_string())
}

fn not_sent(cause: impl std::fmt::Display) -> ProofError {
    ProofError::NotSent(cause.to_string())
}

/// Awaits a gRPC call until `deadline`. A timeout counts as a lost connection.
pub async fn call<T>(
    deadline: Instant,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Failure> {
    let response = timeout_at(deadline, call).await.map_err(|_| Failure::Lost {
        cause: "no answer in time".to_owned(),
        refused: false,
    })?;
    Ok(response.map_err(|status| classify(&status))?.into_inner())
}

/// A connection to a replica's enrolment listener.
pub struct Enrolment {
    client: EnrolServiceClient<Channel>,
    /// Hash of the server's certificate, which binds a proof to this connection.
    end_point: [u8; 32],
}

impl Enrolment {
    /// Connects. With a ticket, the server must belong to the ticket's cluster; without one, any server is accepted.
    pub async fn connect(
        address: &str,
        ticket: Option<&Ticket>,
        deadline: Instant,
    ) -> Result<Self, ProofError> {
        let seen = SeenServer::new();
        let tls = match ticket {
            Some(ticket) => connect::enrol_pinned(ticket.root_pin, &ticket.cluster_id, Arc::clone(&seen)),
            None => connect::enrol_recording(Arc::clone(&seen)),
        };
        let (tls, options) = (tls.map_err(invalid)?, ConnectOptions::default());
        let connected = timeout_at(deadline, connect::connect(address, &tls, &options)).await;
        let connected = connected.map_err(|_| not_sent("no connection in time"))?;
        let client = EnrolServiceClient::new(connected.map_err(|error| not_sent(error.cause))?);
        let end_point = seen
            .end_point()
            .ok_or_else(|| not_sent("no server certificate"))?;
        Ok(Enrolment { client, end_point })
    }
}

/// A pairing request whose proof the server has accepted.
#[derive(Clone)]
pub struct Proved {
    /// The id of the pairing request.
    pub pairing: String,
    /// The device id that the node will have.
    pub device: String,
    /// The cluster's root certificates, authenticated by the server's proof.
    pub trust: TrustBundle,
    fetch_token: Vec<u8>,
    endpoints: Vec<String>,
}

impl Proved {
    /// Builds the request that fetches the operator's decision. The server waits up to `wait_ms` for one.
    #[must_use]
    pub fn fetch_request(&self, wait_ms: u32) -> wire::FetchRequest {
        wire::FetchRequest {
            pairing_id: self.pairing.clone(),
            fetch_token: self.fetch_token.clone().into(),
            wait_ms,
        }
    }
}

/// A node that asks to be paired, with a new key and device id.
pub struct Applicant {
    /// The device id that the node asks for.
    pub device: String,
    /// The device name that the node asks for.
    pub name: String,
    key: KeyPair,
    csr: Vec<u8>,
    nonce: [u8; NONCE_LEN],
    deadline: Instant,
}

impl Applicant {
    /// Generates the key. All of the applicant's calls time out at `deadline`.
    pub fn new(name: &str, deadline: Instant) -> Result<Applicant> {
        let key = KeyPair::generate(&mut fill_random)?;
        let mut nonce = [0u8; NONCE_LEN];
        fill_random(&mut nonce);
        Ok(Applicant {
            device: new_ulid(),
            name: name.to_owned(),
            csr: key.make_csr()?,
            key,
            nonce,
            deadline,
        })
    }

    /// Proves knowledge of a ticket.
    pub async fn prove_ticket(&self, server: &mut Enrolment, ticket: &Ticket) -> Result<Proved, ProofError> {
        let hello = call(self.deadline, server.client.hello(wire::HelloRequest {})).await;
        let server_nonce = hello.map_err(ProofError::Opening)?.server_nonce;
        let transcript = self.transcript(
            server,
            Method::Ticket,
            &ticket.cluster_id,
            &ticket.id,
            &server_nonce,
        )?;
        let secret = ticket.key();
        let request = wire::ProveTicketRequest {
            ticket_id: ticket.id.clone(),
            device_id: self.device.clone(),
            csr: self.csr.clone().into(),
            node_nonce: self.nonce.to_vec().into(),
            server_nonce,
            proof: transcript.node_proof(&secret[..]).to_vec().into(),
            device_name: self.name.clone(),
            ..Default::default()
        };
        let accepted = call(self.deadline, server.client.prove_ticket(request)).await;
        self.verify(accepted.map_err(ProofError::Proof)?, &transcript, &secret[..])
    }

    /// Proves knowledge of the PIN of the pairing code `number`.
    pub async fn prove_pin(
        &self,
        server: &mut Enrolment,
        pin: &Pin,
        number: u32,
    ) -> Result<Proved, ProofError> {
        let (state, ke1) = client_begin(pin, &mut fill_random).map_err(invalid)?;
        let begin = wire::BeginPinRequest {
            code_number: number,
            device_id: self.device.clone(),
            ke1: ke1.clone().into(),
            csr_sha256: sha256(&self.csr).to_vec().into(),
            node_nonce: self.nonce.to_vec().into(),
        };
        let begun = call(self.deadline, server.client.begin_pin(begin)).await;
        let begun = begun.map_err(ProofError::Opening)?;
        let nonce = &begun.server_nonce;
        let transcript = self.transcript(server, Method::Pin, &begun.cluster_id, &begun.code_id, nonce)?;
        let (pin, context, ke2) = (pin.clone(), transcript.context().to_vec(), begun.ke2.clone());
        let finish = move || client_finish(state, &pin, &context, &ke2, &mut fill_random);
        let finished = tokio::task::spawn_blocking(finish).await.map_err(invalid)?;
        // A wrong PIN is detected here, before the proof is sent.
        let (ke3, secret) = finished.map_err(not_sent)?;
        let transcript = transcript.with_messages(&ke1, &begun.ke2);
        let request = wire::FinishPinRequest {
            attempt_id: begun.attempt_id,
            ke3: ke3.into(),
            csr: self.csr.clone().into(),
            proof: transcript.node_proof(&secret[..]).to_vec().into(),
            device_name: self.name.clone(),
            ..Default::default()
        };
        let accepted = call(self.deadline, server.client.finish_pin(request)).await;
        self.verify(accepted.map_err(ProofError::Proof)?, &transcript, &secret[..])
    }

    fn transcript(
        &self,
        server: &Enrolment,
        method: Method,
        cluster_id: &str,
        code_id: &str,
        server_nonce: &[u8],
    ) -> Result<Transcript, ProofError> {
        let opening = Opening {
            cluster_id,
            method,
            code_id,
            node_id: &self.device,
            server_end_point: server.end_point,
            csr_sha256: sha256(&self.csr),
            node_nonce: self.nonce,
            server_nonce: server_nonce.try_into().map_err(invalid)?,
        };
        Transcript::new(&opening).map_err(invalid)
    }

    /// Verifies the server's proof that it knows the pairing secret, and only then trusts its root CA certificates.
    fn verify(
        &self,
        reply: wire::ProofAccepted,
        transcript: &Transcript,
        secret: &[u8],
    ) -> Result<Proved, ProofError> {
        let parts = reply.trust.ok_or_else(|| invalid("no trust bundle"))?;
        let roots = parts.roots.iter().map(|root| root.to_vec()).collect();
        let domain = TrustDomain::new(&parts.trust_domain).map_err(invalid)?;
        let trust = TrustBundle::new(&parts.cluster_id, domain, roots).map_err(invalid)?;
        if !transcript.check_server_proof(secret, &trust.digest(), &reply.server_proof) {
            return Err(invalid("the server does not know the secret"));
        }
        Ok(Proved {
            pairing: reply.pairing_id,
            device: self.device.clone(),
            trust,
            fetch_token: transcript.fetch_token(secret).to_vec(),
            endpoints: parts.endpoints.into_iter().map(|one| one.node_addr).collect(),
        })
    }
}

/// Approves the pairing request `id`.
pub async fn approve(operator: &Client, id: String) -> Result<()> {
    let request = wire::ApproveRequest {
        id,
        ..Default::default()
    };
    let approved = operator.approve(request).await;
    approved.map(drop).context("cannot approve the pairing request")
}

/// Mints a pairing ticket for a device called `name`, which may be empty.
pub async fn mint_ticket(operator: &Client, name: &str) -> Result<String> {
    let request = wire::MintTicketRequest {
        device_name: name.to_owned(),
        ..Default::default()
    };
    let minted = operator.mint_ticket(request).await;
    Ok(minted.context("cannot mint a ticket")?.ticket)
}

/// Revokes a pairing code.
pub async fn revoke_code(operator: &Client, code: String) -> Result<()> {
    let request = wire::RevokeCodeRequest {
        code,
        ..Default::default()
    };
    Ok(operator.revoke_code(request).await.map(drop)?)
}

/// Returns the pairing request of the device `name` if it is waiting for approval.
pub async fn pending_request(operator: &Client, name: &str) -> Result<Option<wire::RequestInfo>> {
    let list = wire::ListRequestsRequest {
        status: "pending_approval".to_owned(),
        ..Default::default()
    };
    let requests = operator.list_requests(list).await?.requests;
    Ok(requests.into_iter().find(|request| request.device_name == name))
}

/// Pairs nodes by ticket at one replica, one after another, over one connection.
pub struct Pairer {
    operator: Client,
    address: String,
    proof_lock: Arc<Mutex<()>>,
    connection: Option<Enrolment>,
}

impl Pairer {
    /// Creates a pairer for the enrolment listener at `address`.
    ///
    /// Pairers of one listener must share `proof_lock`. A replica keeps only the latest 32 nonces of each source
    /// address, so concurrent proofs from one host would evict each other's nonces.
    #[must_use]
    pub fn new(operator: Client, address: String, proof_lock: Arc<Mutex<()>>) -> Pairer {
        Pairer {
            operator,
            address,
            proof_lock,
            connection: None,
        }
    }

    /// Mints a ticket, proves it, approves the request and fetches the certificate. Reconnects after a failure.
    pub async fn pair(&mut self, name: &str) -> Result<Credential> {
        let ticket = Ticket::parse(&mint_ticket(&self.operator, name).await?)?;
        let applicant = Applicant::new(name, Instant::now() + PAIRING)?;
        let (mut server, proved) = match self.prove(&applicant, &ticket).await {
            Ok(proved) => proved,
            Err(error) => {
                // The number of open tickets is limited, so do not leave this one open.
                let _ = revoke_code(&self.operator, ticket.id.clone()).await;
                return Err(error).context("cannot prove the ticket");
            }
        };
        approve(&self.operator, proved.pairing.clone()).await?;
        let fetch = server.client.fetch(proved.fetch_request(FETCH_WAIT_MS));
        let fetched = call(applicant.deadline, fetch).await;
        let fetched = fetched.map_err(|error| anyhow::anyhow!("no certificate: {}", describe(&error)))?;
        let state = &fetched.state;
        ensure!(state == "approved", "an approved request is {state}");
        self.connection = Some(server);
        let chain: Vec<Vec<u8>> = fetched.chain.iter().map(|der| der.to_vec()).collect();
        Ok(Credential::new(
            &proved.trust,
            proved.endpoints,
            &chain,
            &applicant.key,
        )?)
    }

    async fn prove(
        &mut self,
        applicant: &Applicant,
        ticket: &Ticket,
    ) -> Result<(Enrolment, Proved), ProofError> {
        let _guard = self.proof_lock.lock().await;
        let mut server = match self.connection.take() {
            Some(server) => server,
            None => Enrolment::connect(&self.address, Some(ticket), applicant.deadline).await?,
        };
        let proved = applicant.prove_ticket(&mut server, ticket).await?;
        Ok((server, proved))
    }
}
