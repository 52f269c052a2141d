//! The call with which a machine enrols with an enrolment key, and asks for the outcome.
//!
//! The call is idempotent and keeps no state between requests, so a machine may repeat it at any replica. Only a
//! correct proof reveals a key's status or writes to the log. Wrong proofs are limited per source and key, in memory.

use std::collections::BTreeMap;
use std::time::Duration;

use palyra_pki::TrustBundle;
use palyra_pki::enrolment::{Exchange, ServerKey};
use palyra_pki::seal::Purpose;
use palyra_platform::{self as platform, Instant};
use palyra_proto::pairing::v1 as wire;
use palyra_state::identity::{self, CertificateKind};
use palyra_state::pairing::{self as records, Enrol, Enrolment, Request, RequestStatus};
use palyra_state::{Code, Fingerprint, Id, Reject};

use super::enrol::{check_device_name, csr_key};
use super::requests::chain_of;
use crate::base::caller::EnrolSource;
use crate::base::error::Error;
use crate::base::selector::parse_exact_id;
use crate::base::sync::Mutex;
use crate::components::exchange::{exactly_32, network};
use crate::control::Control;

/// How many wrong proofs of one key a source may send in [`GUESS_WINDOW`]. All unknown keys count as one.
const GUESSES: u32 = 10;
const GUESS_WINDOW: Duration = Duration::from_secs(60);
/// The maximum number of counters of wrong proofs.
const GUESSERS: usize = 4_096;

/// A source network, and the key that it tried; `None` for an unknown key.
type Guesser = (String, Option<Id>);

/// The start of each guesser's window, and its wrong proofs since.
#[derive(Default)]
struct Guesses(Mutex<BTreeMap<Guesser, (Instant, u32)>>);

impl Guesses {
    fn check(&self, guesser: &Guesser) -> Result<(), Error> {
        match self.0.lock().get(guesser) {
            Some((since, count)) if *count >= GUESSES && since.elapsed() < GUESS_WINDOW => Err(Error::Busy {
                what: "wrong proofs of an enrolment key from this address",
            }),
            _ => Ok(()),
        }
    }

    /// Counts a wrong proof, and returns its refusal.
    fn count(&self, guesser: Guesser) -> Error {
        let mut all = self.0.lock();
        all.retain(|_, (since, _)| since.elapsed() < GUESS_WINDOW);
        if all.len() >= GUESSERS && !all.contains_key(&guesser) {
            all.pop_first();
        }
        let (_, count) = all.entry(guesser.clone()).or_insert((platform::now(), 0));
        *count += 1;
        if *count == GUESSES {
            tracing::warn!(
                source = guesser.0,
                "too many wrong proofs of an enrolment key; pausing this source"
            );
        }
        Reject::new(Code::WrongKey, []).into()
    }
}

/// A machine whose proof is correct.
#[derive(Clone, Copy)]
struct Machine {
    key_id: Id,
    device_id: Id,
    spki: Fingerprint,
    /// The pairing request that an earlier response named.
    pairing_id: Option<Id>,
}

impl Control {
    /// Enrols a machine with an enrolment key, or reports how its enrolment stands. The caller adds the trust bundle to
    /// the response.
    ///
    /// Fails with [`Code::WrongKey`], with [`Error::Busy`] after too many of those, or if the key is not active.
    pub async fn prove_key(
        &self,
        source: &EnrolSource,
        request: wire::ProveKeyRequest,
    ) -> Result<(wire::ProveKeyResponse, TrustBundle), Error> {
        let key_id = parse_exact_id("key_id", &request.key_id)?;
        let device_id = parse_exact_id("device_id", &request.device_id)?;
        check_device_name(&request.device_name)?;
        if request.device_name.is_empty() {
            return Err(Error::invalid(
                "device_name",
                "it is empty",
                "send the machine's host name",
            ));
        }
        let cluster_id = self.cluster_id().to_string();
        let exchange = Exchange {
            cluster_id: &cluster_id,
            key_id: &request.key_id,
            device_id: &request.device_id,
            device_name: &request.device_name,
            server_end_point: source.end_point,
            csr: &request.csr,
            node_nonce: exactly_32("node_nonce", &request.node_nonce)?,
        };
        let server = self
            .check_key_proof(source, key_id, &exchange, &request.proof)
            .await?;
        let machine = Machine {
            key_id,
            device_id,
            spki: csr_key(&request.csr)?,
            pairing_id: Id::parse(&request.pairing_id),
        };
        // Without the barrier, a lagging replica could refuse a key that was just extended.
        self.barrier().await?;
        let mut outcome = self.key_outcome(machine)?;
        if outcome.is_none() {
            let command = Enrol {
                key_id,
                pairing_id: self.fresh_id(),
                device_id,
                device_name: request.device_name.clone(),
                csr_der: request.csr.clone(),
                certificate: self.sign_node(&request.csr, device_id)?,
                sas: server.sas(&request.device_id, &machine.spki.to_bytes()),
                source: source.address.clone(),
                served_by: self.replica_id(),
            };
            self.write(self.fresh_id(), self.as_replica(), command).await?;
            outcome = self.key_outcome(machine)?;
        }
        let mut response = outcome.ok_or(Error::Unavailable { leader_hint: None })?;
        let trust = self.trust_bundle()?;
        let signature = server.sign(&exchange, &trust.digest());
        response.signature = signature
            .map_err(|error| Error::Internal(error.to_string()))?
            .into();
        response.server_key = server.public_key().to_vec().into();
        Ok((response, trust))
    }

    /// Checks a machine's proof, and returns the cluster's half of the key.
    async fn check_key_proof(
        &self,
        source: &EnrolSource,
        key_id: Id,
        exchange: &Exchange<'_>,
        proof: &[u8],
    ) -> Result<ServerKey, Error> {
        let (guesses, network) = (self.handle().local::<Guesses>(), network(&source.address));
        let find = || self.replica().look(|state| records::key(state, key_id));
        let mut key = find();
        guesses.check(&(network.clone(), key.as_ref().map(|key| key.id)))?;
        if key.is_none() {
            self.barrier().await?;
            key = find();
        }
        let Some(key) = key else {
            return Err(guesses.count((network, None)));
        };
        let opened = self.open_sealed(Purpose::EnrolmentKey, exchange.key_id.as_bytes(), &key.sealed)?;
        let server = ServerKey::from_bytes(&opened).map_err(|error| Error::Internal(error.to_string()))?;
        if !server.check_node(exchange, proof) {
            return Err(guesses.count((network, Some(key_id))));
        }
        Ok(server)
    }

    /// The response for a machine that has used the key; `None` if it has not, and may.
    fn key_outcome(&self, machine: Machine) -> Result<Option<wire::ProveKeyResponse>, Error> {
        let view = self.replica().view();
        let now = self.now_ms(&view);
        let of_request = |request: Request| wire::ProveKeyResponse {
            state: records::request_status(&request, now).as_str().to_owned(),
            pairing_id: request.id.to_string(),
            expires_at_ms: request.expires_at,
            reason: request.reason,
            device_name: request.device_name,
            ..wire::ProveKeyResponse::default()
        };
        let is_closed = |request: &Request| {
            let is_own = request.key_id() == Some(machine.key_id) && request.csr_spki == machine.spki;
            is_own && matches!(request.status(), RequestStatus::Rejected | RequestStatus::Expired)
        };
        if let Some(closed) = machine
            .pairing_id
            .and_then(|id| records::request(&view, id))
            .filter(is_closed)
        {
            return Ok(Some(of_request(closed)));
        }
        let key = records::key(&view, machine.key_id).ok_or_else(|| Reject::new(Code::WrongKey, []))?;
        let device = match records::enrolment(&view, &key, machine.device_id, machine.spki, now)? {
            Enrolment::New => return Ok(None),
            Enrolment::Pending(request) => return Ok(Some(of_request(*request))),
            Enrolment::Admitted(device) => device,
        };
        let certificate = identity::certificates_of(&view, CertificateKind::Node, &device.id.to_string())
            .into_iter()
            .rfind(|certificate| certificate.spki == machine.spki)
            .ok_or_else(|| Reject::new(Code::DeviceIdTaken, [&device.id]))?;
        let request = certificate.pairing_id.and_then(|id| records::request(&view, id));
        if let Some(request) = request.filter(|request| request.status() == RequestStatus::Approved) {
            self.mark_completed(request.id);
        }
        Ok(Some(wire::ProveKeyResponse {
            state: RequestStatus::Approved.as_str().to_owned(),
            device_name: device.name,
            now_ms: now,
            chain: chain_of(&view, certificate.fingerprint)?
                .into_iter()
                .map(Into::into)
                .collect(),
            ..wire::ProveKeyResponse::default()
        }))
    }
}
