//! The lifecycle of node and operator certificates: renewal, recovery after expiry, rotation and revocation.
//!
//! `apply` detects cloned devices. A certificate is committed before it is returned. A recovery reaches the log only
//! with a valid signature by the key of a recorded certificate. A retried request gets the same response.

use std::time::Duration;

use bytes::Bytes;
use palyra_pki::{IssuedCert, Recovery, Role as CertificateRole, TrustBundle, sha256};
use palyra_platform as platform;
use palyra_proto::access::v1 as operators;
use palyra_proto::common::v1::WriteInfo;
use palyra_proto::node::v1 as wire;
use palyra_state::cluster::{self, AnnounceCertificate};
use palyra_state::identity::{
    self, Certificate, CertificateKind, ClearClone, ConfirmCertificate, RecoverDevice, RenewCertificate,
    RenewOperatorCertificate, RevokeOperatorCertificate, RotateDevice, SetPolicy,
};
use palyra_state::reply::RenewalOutcome;
use palyra_state::{Code, Fingerprint, Id, Read, Reject, Reply, access};

use crate::base::caller::{Caller, EnrolSource};
use crate::base::convert;
use crate::base::error::{Error, Refusal};
use crate::base::limits::{DISPATCH_WAIT_MAX, OPERATOR_TTL_MAX_MS};
use crate::base::selector::parse_exact_id;
use crate::components::exchange::{self, Stage, exactly_32};
use crate::components::outbox::{End, Waiting};
use crate::components::registry::Entry;
use crate::control::{Control, Written};
use crate::domains::identity::devices::info::device_of;
use crate::domains::identity::pairing::enrol::csr_key;
use crate::domains::identity::pairing::requests::chain_of;

/// A node's request to renew its certificate.
#[derive(Debug, Clone, Default)]
pub struct Renewal {
    /// A ULID that stays the same across retries. If empty, a fresh one is used.
    pub request_id: String,
    /// The CSR, DER.
    pub csr: Bytes,
    /// The node's renewal counter plus one.
    pub counter: u64,
    /// The connection of the request, from [`crate::ConnectionGuard::id`]; 0 if unknown.
    pub connection: u64,
}

/// A certificate's lifetime, and the time left until its renewal and expiry by this replica's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CertificateTimes {
    /// The time until half of the certificate's lifetime has passed.
    pub renew_in: Duration,
    /// The time until the certificate expires.
    pub expires_in: Duration,
    /// The certificate's total lifetime.
    pub life: Duration,
}

/// The result of a certificate renewal or recovery.
#[derive(Debug, Clone)]
pub struct Renewed {
    /// Certificate and issuer, DER, leaf first, without the root.
    pub chain: Vec<Vec<u8>>,
    /// The new value of the device's renewal counter.
    pub counter: u64,
    /// The new certificate's lifetime, and the time left until its renewal and expiry.
    pub times: CertificateTimes,
    /// The cluster's trust bundle.
    pub trust: TrustBundle,
    /// The log entry that recorded the certificate.
    pub write: WriteInfo,
}

/// A node's request for a new certificate after its own has expired.
#[derive(Debug, Clone)]
pub struct RecoverRequest {
    /// The device.
    pub device_id: String,
    /// SHA-256 of the expired certificate, whose key signs this request.
    pub certificate_sha256: Bytes,
    /// The CSR, DER, of a fresh key.
    pub csr: Bytes,
    /// The node's renewal counter plus one.
    pub counter: u64,
    /// 32 random bytes chosen by the node.
    pub node_nonce: Bytes,
    /// The nonce from [`crate::Hello`].
    pub server_nonce: Bytes,
    /// The signature over this request, made with the expired certificate's key.
    pub signature: Bytes,
    /// The expired certificate's chain, DER, leaf first. Older nodes leave it empty.
    pub chain: Vec<Bytes>,
}

impl Control {
    /// Signs and records a node's next certificate. The current one stays valid until the new one is first used.
    ///
    /// Fails with [`Error::Invalid`] for a bad CSR, and is rejected if the device is suspected of being cloned.
    pub async fn renew(&self, caller: &Caller, renewal: Renewal) -> Result<Renewed, Error> {
        let Caller::Node { device_id, .. } = caller else {
            return Err(Error::Internal(format!(
                "{:?} renews like a node",
                caller.actor()
            )));
        };
        let request_id = self.request_id(&renewal.request_id)?;
        // An agent renews only at the replica of its session, so it has to move to one that can sign.
        if self.clock_problem().is_some() {
            for entry in self.registry().of_device(*device_id) {
                self.end_session(&entry, End::Stale);
            }
        }
        let command = RenewCertificate {
            device_id: *device_id,
            certificate: self.sign_node(&renewal.csr, *device_id)?,
            counter: renewal.counter,
            source: self.address_of(renewal.connection),
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        self.renewed(*device_id, written).await
    }

    /// The address at the other end of a connection, without its port.
    fn address_of(&self, connection: u64) -> String {
        let source = self.connections().source(connection).unwrap_or_default();
        let host = source.rsplit_once(':').map_or(source.as_str(), |(host, _)| host);
        host.trim_matches(['[', ']']).to_owned()
    }

    /// Builds the response to a committed renewal or recovery.
    async fn renewed(&self, device_id: Id, written: Written) -> Result<Renewed, Error> {
        let Reply::Renewed(reply) = written.reply else {
            return Err(self.unexpected_reply("a renewal"));
        };
        self.applied(written.receipt).await?;
        let view = self.replica().view();
        if reply.outcome() == RenewalOutcome::CloneSuspected {
            tracing::warn!(device = %device_id, "two machines seem to share this device's data directory");
            return Err(clone_suspected(&view, device_id).into());
        }
        let recorded = identity::certificate_by_fingerprint(&view, reply.fingerprint)
            .ok_or_else(|| Error::Internal(format!("{} is not recorded", reply.fingerprint)))?;
        let chain = chain_of(&view, recorded.fingerprint)?;
        // Check staleness again: a replica that was partitioned meanwhile may have missed a revocation.
        self.fresh_after(written.receipt)?;
        Ok(Renewed {
            chain,
            counter: reply.counter,
            times: self.times_of(&view, &recorded),
            trust: self.trust_bundle()?,
            write: written.info,
        })
    }

    /// Returns a certificate's lifetime, and the time left until its renewal and expiry by this replica's clock.
    fn times_of(&self, view: &dyn Read, certificate: &Certificate) -> CertificateTimes {
        let now = self.now_ms(view);
        let life = certificate.not_after.saturating_sub(certificate.issued_at);
        let renew_at = certificate.issued_at + life / 2;
        CertificateTimes {
            renew_in: Duration::from_millis(renew_at.saturating_sub(now)),
            expires_in: Duration::from_millis(certificate.not_after.saturating_sub(now)),
            life: Duration::from_millis(life),
        }
    }

    /// Returns the renewal and expiry times of the certificate that opened the session.
    pub(crate) fn session_times(&self, entry: &Entry) -> Option<CertificateTimes> {
        let view = self.replica().view();
        let shown = Fingerprint::from_bytes(entry.peer.fingerprint);
        let certificate = identity::certificate_by_fingerprint(&view, shown)?;
        Some(self.times_of(&view, &certificate))
    }

    /// Issues a new certificate to a node whose certificate has expired. The node must first call [`Control::hello`] on
    /// the same connection.
    ///
    /// Fails for a malformed request, [`Refusal::UnknownNonce`], an unknown or revoked certificate, a bad signature, a
    /// closed recovery window, or a suspected clone.
    pub async fn recover(&self, source: &EnrolSource, request: RecoverRequest) -> Result<Renewed, Error> {
        self.check_fresh()?;
        self.replica()
            .look(|state| palyra_state::backup::check_open(state))?;
        let device_id = parse_exact_id("device_id", &request.device_id)?;
        let shown = exactly_32("certificate_sha256", &request.certificate_sha256)?;
        let node_nonce = exactly_32("node_nonce", &request.node_nonce)?;
        let server_nonce = exactly_32("server_nonce", &request.server_nonce)?;
        csr_key(&request.csr)?;
        if !matches!(self.exchanges().take(&server_nonce, source), Some(Stage::Nonce)) {
            return Err(exchange::unknown(true));
        }
        let cluster_id = self.cluster_id().to_string();
        let recovery = Recovery {
            cluster_id: &cluster_id,
            device_id: &request.device_id,
            certificate: shown,
            server_end_point: source.end_point,
            csr_sha256: sha256(&request.csr),
            node_nonce,
            server_nonce,
            counter: request.counter,
        };
        let is_proved = |leaf: &Bytes| recovery.check(leaf, &request.signature);
        if self.restored_as().is_some() && request.chain.first().is_some_and(is_proved) {
            self.readmit_expired(device_id, &request.chain).await?;
        }
        let certificate = self.shown_certificate(device_id, shown).await?;
        if !recovery.check(&certificate.der, &request.signature) {
            let cause = "the signature is not by the key of that certificate over this exchange";
            return Err(Reject::new(Code::RecoveryProof, [&device_id, &cause]).into());
        }
        let command = RecoverDevice {
            device_id,
            certificate: self.sign_node(&request.csr, device_id)?,
            counter: request.counter,
            source: source.address.clone(),
            shown: certificate.fingerprint,
        };
        let written = self.propose(self.fresh_id(), self.as_replica(), command).await?;
        self.renewed(device_id, written).await
    }

    /// Looks up the device's certificate with which a recovery request is signed.
    async fn shown_certificate(&self, device_id: Id, shown: [u8; 32]) -> Result<Certificate, Error> {
        let shown = Fingerprint::from_bytes(shown);
        let find = |view: &dyn Read| {
            identity::certificate_by_fingerprint(view, shown).filter(|found| {
                found.kind() == CertificateKind::Node && found.subject == device_id.to_string()
            })
        };
        if let Some(found) = find(&self.replica().view()) {
            return Ok(found);
        }
        // Another replica may have just issued the certificate, so catch up with the leader and look again.
        self.barrier().await?;
        find(&self.replica().view()).ok_or_else(|| Reject::new(Code::CertificateUnknown, [&shown]).into())
    }

    /// Asks a device to rotate its certificate, and optionally waits up to five minutes until the new one is in use.
    ///
    /// The state machine rejects an unknown or revoked device, and a deadline out of range.
    pub async fn rotate_device(
        &self,
        caller: &Caller,
        request: wire::RotateDeviceRequest,
    ) -> Result<wire::RotateDeviceResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let device_id = self.resolve_node(&request.device_id).await?;
        let command = RotateDevice {
            device_id,
            reason: request.reason,
            deadline_ms: request.deadline_ms,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        let Reply::RotationRequested(requested) = written.reply else {
            return Err(self.unexpected_reply("identity.rotate_device"));
        };
        self.applied(written.receipt).await?;
        let wait = Duration::from_millis(request.wait_ms.into()).min(DISPATCH_WAIT_MAX);
        // A timeout is not an error: the response shows whether the new certificate is in use.
        let _ = platform::timeout(wait, self.rotation_used(device_id, requested.index)).await;
        Ok(wire::RotateDeviceResponse {
            device: Some(device_of(&self.replica().view(), device_id)?),
            already: requested.already,
            write: Some(written.info),
        })
    }

    /// Waits until the rotation requested at `index` is complete or no longer requested.
    async fn rotation_used(&self, device_id: Id, index: u64) {
        let mut applied = self.replica().applied();
        loop {
            applied.borrow_and_update();
            let open = identity::device(&self.replica().view(), device_id)
                .and_then(|device| device.rotation)
                .is_some_and(|rotation| rotation.index == index && rotation.used_at == 0);
            if !open || applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Queues a rotation request for the session's node, if an operator has made one.
    pub(crate) fn tell_rotation(&self, entry: &Entry, view: &dyn Read) {
        let wanted = identity::device(view, entry.device_id)
            .and_then(|device| device.rotation)
            .filter(identity::Rotation::is_wanted);
        if let Some(rotation) = wanted
            && entry.epoch() != 0
        {
            // A full outbox is harmless: the session will close, and the request is sent again in the next one.
            entry.outbox.put(Waiting::Rotate {
                index: rotation.index,
                reason: rotation.reason,
                deadline_at_ms: rotation.deadline_at,
            });
        }
    }

    /// Clears the suspicion that a device is cloned. Rejected if the device is unknown or not suspected.
    pub async fn clear_clone(
        &self,
        caller: &Caller,
        request: wire::ClearCloneRequest,
    ) -> Result<wire::ClearCloneResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = ClearClone {
            device_id: self.resolve_device(&request.device_id).await?,
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::ClearCloneResponse {
            write: Some(written.info),
        })
    }

    /// Returns the cluster's certificate policy.
    pub async fn certificate_policy(
        &self,
        _caller: &Caller,
        request: wire::GetCertificatePolicyRequest,
    ) -> Result<wire::GetCertificatePolicyResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let policy = identity::policy(&view);
        Ok(wire::GetCertificatePolicyResponse {
            policy: Some(wire::CertificatePolicy {
                recovery_ms: policy.recovery_ms,
                set_at_ms: policy.set_at,
                set_by: policy.set_by,
            }),
            read: Some(info),
        })
    }

    /// Sets how long after its certificate expires a device may still recover without an operator. At most one year.
    pub async fn set_certificate_policy(
        &self,
        caller: &Caller,
        request: wire::SetCertificatePolicyRequest,
    ) -> Result<wire::SetCertificatePolicyResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = SetPolicy {
            recovery_ms: request.recovery_ms,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::SetCertificatePolicyResponse {
            write: Some(written.info),
        })
    }

    /// Signs and records the calling operator's next certificate. The current one stays valid until the new one is
    /// first used. A `ttl_ms` of 0 keeps the current lifetime. Fails with [`Error::Invalid`] for a bad CSR or TTL.
    pub async fn renew_operator(
        &self,
        caller: &Caller,
        request: operators::RenewCertificateRequest,
    ) -> Result<operators::RenewCertificateResponse, Error> {
        let Caller::Operator {
            name, fingerprint, ..
        } = caller
        else {
            return Err(Error::Internal(format!(
                "{:?} renews like an operator",
                caller.actor()
            )));
        };
        let request_id = self.request_id(&request.request_id)?;
        let present = identity::certificate_by_fingerprint(&self.replica().view(), *fingerprint);
        let life = present.map_or(0, |found| found.not_after.saturating_sub(found.issued_at));
        let ttl_ms = if request.ttl_ms == 0 { life } else { request.ttl_ms };
        if ttl_ms == 0 || ttl_ms > OPERATOR_TTL_MAX_MS {
            return Err(Error::invalid(
                "ttl_ms",
                palyra_state::duration(ttl_ms),
                "ask for at most a year",
            ));
        }
        let certificate = self.sign(&request.csr, CertificateRole::Operator, name, ttl_ms)?;
        let (spki, signed) = (certificate.spki, certificate.fingerprint());
        let command = RenewOperatorCertificate {
            name: name.clone(),
            certificate,
        };
        let written = self.write(request_id, caller.actor(), command).await?;
        let view = self.replica().view();
        // A retry signs a second certificate that is never recorded, so find the original by its public key.
        let recorded = identity::certificate_by_fingerprint(&view, signed).or_else(|| {
            identity::certificates_of(&view, CertificateKind::Operator, name)
                .into_iter()
                .rfind(|found| found.spki == spki)
        });
        let recorded = recorded.ok_or_else(|| {
            let next = "renew again under a new request id";
            Error::invalid("request_id", "it renewed another key's certificate before", next)
        })?;
        let trust = self.trust_bundle()?;
        Ok(operators::RenewCertificateResponse {
            chain: convert::chain(chain_of(&view, recorded.fingerprint)?),
            roots: trust.roots().iter().map(|root| root.to_vec().into()).collect(),
            write: Some(written.info),
        })
    }

    /// Marks the caller's certificate as used, which supersedes its earlier certificates.
    pub async fn confirm_certificate(
        &self,
        caller: &Caller,
        request: operators::ConfirmCertificateRequest,
    ) -> Result<operators::ConfirmCertificateResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let written = self
            .propose(request_id, caller.actor(), ConfirmCertificate {})
            .await?;
        Ok(operators::ConfirmCertificateResponse {
            write: Some(written.info),
        })
    }

    /// Revokes one operator certificate, given its fingerprint or a prefix of it.
    ///
    /// Fails with [`Refusal::NotFound`] or [`Refusal::Ambiguous`]. The last admin's last certificate cannot be revoked.
    pub async fn revoke_operator_certificate(
        &self,
        caller: &Caller,
        request: operators::RevokeCertificateRequest,
    ) -> Result<operators::RevokeCertificateResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let command = RevokeOperatorCertificate {
            fingerprint: operator_certificate(&self.replica().view(), &request.fingerprint)?,
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        self.await_closing(written.index).await;
        let (stopped, stopped_count) = self.stopped(&written);
        Ok(operators::RevokeCertificateResponse {
            stopped,
            stopped_count,
            write: Some(written.info),
        })
    }

    /// Records the certificate that this replica presents, unless it is recorded already. Returns false if this replica
    /// is not a member yet. After [`Error::Unavailable`], the caller should retry.
    pub async fn announce_certificate(&self, issued: &IssuedCert) -> Result<bool, Error> {
        let id = self.replica_id();
        let record = cluster::replica(&self.replica().view(), id).filter(cluster::Replica::is_member);
        let Some(record) = record else {
            return Ok(false);
        };
        let certificate = Fingerprint::from_bytes(issued.fingerprint);
        if (record.certificate, record.certificate_not_after) == (certificate, issued.not_after_ms) {
            return Ok(true);
        }
        let command = AnnounceCertificate {
            replica_id: id,
            certificate,
            not_after: issued.not_after_ms,
        };
        self.propose(self.fresh_id(), self.as_replica(), command).await?;
        Ok(true)
    }
}

/// Finds the operator certificate with this fingerprint or fingerprint prefix.
fn operator_certificate(view: &dyn Read, given: &str) -> Result<Fingerprint, Error> {
    let given = given.to_ascii_lowercase();
    if given.len() < 8 || !given.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(Error::invalid(
            "fingerprint",
            format!("{:?}", given.chars().take(64).collect::<String>()),
            "give at least 8 hexadecimal digits: palyra operator show NAME",
        ));
    }
    let mut found: Vec<Fingerprint> = access::operators(view)
        .iter()
        .flat_map(|operator| identity::certificates_of(view, CertificateKind::Operator, &operator.name))
        .map(|certificate| certificate.fingerprint)
        .filter(|fingerprint| fingerprint.to_string().starts_with(&given))
        .collect();
    match (found.pop(), found.len()) {
        (Some(only), 0) => Ok(only),
        // A restore may have lost the certificate's record. Then only the full fingerprint can identify it.
        (None, _) => Fingerprint::parse(&given)
            .filter(|_| palyra_state::backup::readmission(view, palyra_state::clock(view)).is_some())
            .ok_or_else(|| Error::not_found("operator's certificate", &given)),
        (Some(last), _) => Err(Refusal::Ambiguous {
            kind: "operator's certificate",
            selector: given,
            matches: found.iter().chain([&last]).map(ToString::to_string).collect(),
        }
        .into()),
    }
}

/// Builds the rejection for a device that is suspected of being cloned.
fn clone_suspected(view: &dyn Read, device_id: Id) -> Reject {
    let suspicion = identity::device(view, device_id).and_then(|device| device.suspicion);
    let cause = suspicion.map_or_else(
        || "the counter was used before".to_owned(),
        |found| {
            format!(
                "a {} from {} came with counter {}, and {} had been taken from {}",
                found.how,
                or_unknown(&found.refused_from),
                found.shown_counter,
                found.counter,
                or_unknown(&found.taken_from)
            )
        },
    );
    Reject::new(Code::CloneSuspected, [&device_id, &cause])
}

fn or_unknown(address: &str) -> &str {
    if address.is_empty() {
        "an unknown address"
    } else {
        address
    }
}
