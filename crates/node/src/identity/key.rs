//! Enrolling with an enrolment key: repeats one idempotent call until the cluster admits or refuses this machine.
//!
//! Invariants: the device id and private key are on disk before the first call, so a lost reply or a restart never uses
//! the key twice; nothing from a server is trusted until its signature over the connection is verified; no connection
//! stays open between calls, because many machines may share one address.

use std::sync::Arc;
use std::time::Duration;

use palyra_client::error::{Failure, classify};
use palyra_client::{Class, ConnectOptions, Endpoints, connect, fill_random, new_ulid, wall_ms};
use palyra_host::error::{Error, Kind, Result};
use palyra_pki::KeyPair;
use palyra_pki::enrolment::{Exchange, KeyFile};
use palyra_pki::layout::{BASE_PORT, ENROL_PORT};
use palyra_pki::tls::SeenServer;
use palyra_proto::pairing::v1 as wire;
use palyra_proto::pairing::v1::enrol_service_client::EnrolServiceClient;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use zeroize::Zeroize;

use super::pair::{PairEvent, PairUi, Paired, Pending, bundle, replicas_of, store};
use crate::data_dir::DataDir;

const SAVED: &str = "identity/enrolling.json";
/// The timeout for one call.
const CALL: Duration = Duration::from_secs(15);
/// The first and the longest backoff. Each pause is a random time up to the backoff, which spreads out a crowd.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(8));
/// How long to keep trying the other addresses after one has turned out to be wrong.
const AFTER_WRONG: Duration = Duration::from_secs(30);
/// Too many requests are waiting for approval. It passes when an operator decides some.
const QUEUE_FULL: &str = "E0417";
/// Errors that another address may not return: an unknown key, and an internal error.
const OF_ONE_SERVER: [&str; 2] = ["E2114", "E1015"];
/// Errors that make the saved identity useless: it is revoked, banned, or another machine's.
const OF_IDENTITY: [&str; 3] = ["E0302", "E0320", "E2113"];

/// The identity that this machine is enrolling.
#[derive(Serialize, Deserialize)]
struct Saved {
    key_id: String,
    device_id: String,
    private_key: String,
    /// The pairing request, once the cluster has opened one.
    pairing_id: String,
}

impl Drop for Saved {
    fn drop(&mut self) {
        self.private_key.zeroize();
    }
}

/// Why one call failed.
enum Miss {
    /// The replica is unreachable, busy or without a leader.
    Retry(String),
    /// This address will never accept the key, but another may.
    Wrong(Error),
    /// Every replica would return this error.
    Final(Error),
}

struct Machine<'a> {
    data: &'a DataDir,
    file: &'a KeyFile,
    name: &'a str,
    saved: Saved,
    key: KeyPair,
    csr: Vec<u8>,
}

/// Enrols this machine, and stores its identity. Gives up after `wait`; the next call then continues.
pub(super) async fn enrol(
    data: &DataDir,
    file: &KeyFile,
    name: &str,
    wait: Duration,
    ui: &dyn PairUi,
) -> Result<Paired> {
    let mut machine = Machine::load(data, file, name)?;
    let mut endpoints = Endpoints::usual(&file.endpoints, BASE_PORT + ENROL_PORT)?
        .as_slice()
        .to_vec();
    let first = usize::from(random_byte()) % endpoints.len().max(1);
    endpoints.rotate_left(first);
    let (mut until, mut backoff) = (Instant::now() + wait, BACKOFF.0);
    let (mut failures, mut wrong, mut is_waiting) = (Vec::new(), None, false);
    loop {
        for endpoint in endpoints.clone() {
            match machine.ask(&endpoint).await {
                Ok(answer) if answer.state == "pending_approval" => {
                    if !std::mem::replace(&mut is_waiting, true) {
                        ui.event(machine.waits(&answer)?);
                    }
                    break;
                }
                Ok(answer) => return machine.finish(answer, ui),
                Err(Miss::Final(error)) => {
                    if OF_IDENTITY.contains(&&*error.code) {
                        data.remove(SAVED)?;
                    }
                    return Err(error);
                }
                Err(Miss::Wrong(error)) => {
                    endpoints.retain(|other| *other != endpoint);
                    wrong = Some(error);
                }
                Err(Miss::Retry(why)) => {
                    let line = format!("{endpoint} ({why})");
                    if !failures.contains(&line) && failures.len() < 2 * file.endpoints.len() {
                        failures.push(line);
                        ui.event(PairEvent::Failed { endpoint, why });
                    }
                }
            }
        }
        if wrong.is_some() && !is_waiting {
            until = until.min(Instant::now() + AFTER_WRONG);
        }
        let left = until.saturating_duration_since(Instant::now());
        if endpoints.is_empty() || left.is_zero() {
            let wrong = wrong.filter(|_| endpoints.is_empty() || !is_waiting);
            return Err(wrong.unwrap_or_else(|| gave_up(&machine.saved, is_waiting, &failures)));
        }
        sleep(left.min(backoff * u32::from(random_byte().max(32)) / 255)).await;
        backoff = (backoff * 2).min(BACKOFF.1);
    }
}

fn random_byte() -> u8 {
    let mut byte = [0];
    fill_random(&mut byte);
    byte[0]
}

fn gave_up(saved: &Saved, is_waiting: bool, failures: &[String]) -> Error {
    if is_waiting {
        let id = &saved.pairing_id;
        let message = format!("the operator has not decided about pairing {id} yet");
        let next = format!("approve it with `palyra pairing approve {id}`, then run this command again");
        return Error::new(Kind::Precondition, "N0210", message, next);
    }
    let message = format!("no replica accepted the enrolment key: {}", failures.join(", "));
    let next =
        "see what is blocked: palyra node check-network --ticket-file FILE; then run this command again";
    Error::new(Kind::Unreachable, "N0201", message, next)
}

impl<'a> Machine<'a> {
    /// Loads the identity that an earlier run saved for this key, or else creates and saves one.
    fn load(data: &'a DataDir, file: &'a KeyFile, name: &'a str) -> Result<Machine<'a>> {
        let in_use = data.record()?.map(|record| record.device_id);
        let is_unfinished =
            |saved: &Saved| saved.key_id == file.id && Some(&saved.device_id) != in_use.as_ref();
        let saved = match data.read_json::<Saved>(SAVED)?.filter(is_unfinished) {
            Some(saved) => saved,
            None => {
                let key = KeyPair::generate(&mut fill_random).map_err(Error::internal)?;
                let new = Saved {
                    key_id: file.id.clone(),
                    device_id: new_ulid(),
                    private_key: key.to_pem().to_string(),
                    pairing_id: String::new(),
                };
                data.write_json(SAVED, &new, 0o600)?;
                new
            }
        };
        let key = KeyPair::from_pem(&saved.private_key).map_err(|error| {
            let message = format!("{SAVED} is broken: {error}");
            Error::new(
                Kind::Precondition,
                "N0104",
                message,
                "remove the file and enrol again",
            )
        })?;
        Ok(Machine {
            data,
            file,
            name,
            csr: key.make_csr().map_err(Error::internal)?,
            saved,
            key,
        })
    }

    /// Sends the proof to one address, and returns the response if the cluster has signed it.
    async fn ask(&self, endpoint: &str) -> std::result::Result<wire::ProveKeyResponse, Miss> {
        let seen = SeenServer::new();
        let tls = connect::enrol_recording(Arc::clone(&seen))
            .map_err(|error| Miss::Final(Error::internal(error)))?;
        let reached = connect::reach(endpoint, &tls, &ConnectOptions::default()).await;
        let channel = reached.map_err(|missed| match missed.wrong_port {
            Some(port) => {
                let message = format!("{endpoint} is not an enrolment address: {}", port.cause);
                let next = "give the replicas' enrolment addresses with --enrol (port 7442 by default)";
                Miss::Wrong(Error::new(Kind::Unreachable, "N0201", message, next))
            }
            None => Miss::Retry(missed.error.cause),
        })?;
        let no_certificate = || Miss::Retry("the server showed no certificate".to_owned());
        let mut exchange = Exchange {
            cluster_id: &self.file.cluster_id,
            key_id: &self.file.id,
            device_id: &self.saved.device_id,
            device_name: self.name,
            server_end_point: seen.end_point().ok_or_else(no_certificate)?,
            csr: &self.csr,
            node_nonce: [0; 32],
        };
        fill_random(&mut exchange.node_nonce);
        let request = wire::ProveKeyRequest {
            key_id: self.file.id.clone(),
            device_id: self.saved.device_id.clone(),
            device_name: self.name.to_owned(),
            csr: self.csr.clone().into(),
            node_nonce: exchange.node_nonce.to_vec().into(),
            proof: self.file.prove(&exchange).to_vec().into(),
            pairing_id: self.saved.pairing_id.clone(),
        };
        let answer = match timeout(
            palyra_client::link::stretch(CALL),
            EnrolServiceClient::new(channel).prove_key(request),
        )
        .await
        {
            Ok(answer) => answer.map_err(|status| miss(endpoint, &status))?.into_inner(),
            Err(_) => {
                return Err(Miss::Retry(format!(
                    "no answer within {} s",
                    palyra_client::link::stretch(CALL).as_secs()
                )));
            }
        };
        let trust = answer.trust.as_ref().and_then(|parts| {
            let roots = parts.roots.iter().map(|root| root.to_vec()).collect();
            bundle(&parts.cluster_id, &parts.trust_domain, roots).ok()
        });
        let is_signed = |digest| {
            self.file
                .check_server(&exchange, &digest, &answer.server_key, &answer.signature)
        };
        if !trust.is_some_and(|trust| trust.cluster_id() == self.file.cluster_id && is_signed(trust.digest()))
        {
            let message = format!("{endpoint} could not prove that it is the cluster of this enrolment key");
            let next = "nothing was stored; the connection may be intercepted, so check the address";
            return Err(Miss::Wrong(Error::new(Kind::Auth, "N0206", message, next)));
        }
        Ok(answer)
    }

    /// Saves the id of the request that waits for an operator, and returns the event that announces it.
    fn waits(&mut self, answer: &wire::ProveKeyResponse) -> Result<PairEvent> {
        self.saved.pairing_id.clone_from(&answer.pairing_id);
        self.data.write_json(SAVED, &self.saved, 0o600)?;
        Ok(PairEvent::Proved {
            sas: self.file.sas(&self.saved.device_id, &self.key.spki_sha256()),
            device_id: self.saved.device_id.clone(),
            pairing_id: answer.pairing_id.clone(),
            key_fingerprint: hex::encode(self.key.spki_sha256()),
            expires_at_ms: answer.expires_at_ms,
        })
    }

    /// Handles the cluster's final decision.
    fn finish(&self, answer: wire::ProveKeyResponse, ui: &dyn PairUi) -> Result<Paired> {
        if answer.state != "approved" {
            self.data.remove(SAVED)?;
            let next = "talk to the operator; running this command again makes a new request";
            return Err(if answer.state == "rejected" {
                let reason = if answer.reason.is_empty() {
                    "no reason given"
                } else {
                    &answer.reason
                };
                Error::new(
                    Kind::Policy,
                    "N0211",
                    format!("the operator rejected this machine: {reason}"),
                    next,
                )
            } else {
                Error::new(
                    Kind::Precondition,
                    "N0212",
                    "the pairing expired before the operator decided",
                    next,
                )
            });
        }
        let trust = answer.trust.unwrap_or_default();
        let pending = Pending {
            pairing_id: String::new(),
            fetch_token: String::new(),
            device_id: self.saved.device_id.clone(),
            name: answer.device_name,
            key: String::new(),
            cluster_id: self.file.cluster_id.clone(),
            roots: trust.roots.iter().map(hex::encode).collect(),
            replicas: replicas_of(&trust),
            trust_domain: trust.trust_domain,
            sas: String::new(),
            expires_at_ms: 0,
        };
        let fetched = wire::FetchResponse {
            chain: answer.chain,
            ..wire::FetchResponse::default()
        };
        crate::network::after_proof(self.data, &self.file.endpoints, &pending.replicas, true)?;
        // A new machine's clock may be wrong for days. By that clock, each retry would give up a good identity, and
        // take another use of the key. Replicas before 0.5 send no time.
        let now_ms = if answer.now_ms > 0 {
            answer.now_ms
        } else {
            wall_ms()
        };
        let stored = store(self.data, &pending, &self.key, &fetched, now_ms);
        // An expired certificate ends this identity too. After any other error, a retry gets the same certificate.
        if stored.as_ref().err().is_none_or(|error| error.code == "N0212") {
            self.data.remove(SAVED)?;
        }
        stored.inspect(|_| ui.event(PairEvent::Approved))
    }
}

fn miss(endpoint: &str, status: &tonic::Status) -> Miss {
    if status.code() == tonic::Code::Unimplemented {
        return Miss::Retry("the replica is too old for enrolment keys".to_owned());
    }
    let error = match classify(status) {
        Failure::Answered(error) => error,
        Failure::Lost { cause, .. } => return Miss::Retry(cause),
    };
    let passes = matches!(
        error.class,
        Class::Unreachable | Class::Unavailable | Class::Stale
    );
    if passes || error.retryable || error.unknown || error.code == QUEUE_FULL {
        return Miss::Retry(error.message);
    }
    let mut error = Error::from(error);
    if !OF_ONE_SERVER.contains(&&*error.code) {
        return Miss::Final(error);
    }
    error.message = format!("{endpoint}: {}", error.message);
    Miss::Wrong(error)
}
