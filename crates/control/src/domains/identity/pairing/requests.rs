//! Pairing requests: operators list, approve and reject them, and the machine fetches the outcome.
//!
//! The certificate is signed before the approval is proposed, and returned only after it is committed. A fetch without
//! the right token reveals nothing.

use std::time::Duration;

use palyra_pki::ca::HostNames;
use palyra_pki::{Role as CertificateRole, SpiffeId, TrustBundle, transcript};
use palyra_platform as platform;
use palyra_proto::common::v1::PageInfo;
use palyra_proto::pairing::v1 as wire;
use palyra_state::identity::{self, NewCertificate};
use palyra_state::pairing::{
    self as records, Approve, MarkCompleted, Reject as RejectRequest, Request, RequestStatus,
};
use palyra_state::{Code, Fingerprint, Id, Read, Reject, ca};

use crate::base::caller::Caller;
use crate::base::convert::millis;
use crate::base::error::{Error, Refusal};
use crate::base::limits::POLL_WAIT_MAX;
use crate::base::pages::{next_page, page_size, page_start};
use crate::base::selector;
use crate::components::pools::Holder;
use crate::control::{Control, bounded_wait};

/// The outcome of a pairing request, as the machine fetches it.
#[derive(Debug, Clone)]
pub struct Fetched {
    /// The request's status. A completed request is reported as approved.
    pub status: RequestStatus,
    /// Why the request was rejected.
    pub reason: String,
    /// The certificate and its issuer, DER, leaf first, without the root; empty unless approved.
    pub chain: Vec<Vec<u8>>,
    /// The cluster's trust bundle.
    pub trust: TrustBundle,
}

impl Control {
    /// Returns the outcome of a pairing request, waiting up to `wait_ms` (at most 30,000) for a decision.
    ///
    /// Works on any replica. Fails with [`Refusal::WrongFetchToken`], also if there is no such request.
    pub async fn fetch(&self, pairing_id: &str, token: &[u8], wait_ms: u64) -> Result<Fetched, Error> {
        let id = selector::parse_exact_id("pairing_id", pairing_id)?;
        let mut found = records::request(&self.replica().view(), id);
        if found.is_none() {
            self.barrier().await?;
            found = records::request(&self.replica().view(), id);
        }
        let known = found.ok_or(Refusal::WrongFetchToken)?;
        if !transcript::check_fetch_token(token, &known.fetch_token_hash.to_bytes()) {
            return Err(Refusal::WrongFetchToken.into());
        }
        let wait = bounded_wait(wait_ms, Duration::ZERO, POLL_WAIT_MAX);
        let _permit = self.pools().waits.take(Holder::other(id))?;
        let seen = self.waiters().until(id, wait, || {
            let view = self.replica().view();
            let now = self.now_ms(&view);
            let status = records::request(&view, id).map(|request| records::request_status(&request, now));
            (view, status != Some(RequestStatus::PendingApproval))
        });
        let mut view = seen.await?;
        let now = self.now_ms(&view);
        if records::request(&view, id)
            .is_some_and(|request| records::request_status(&request, now) == RequestStatus::Expired)
        {
            // The machine stops polling on "expired", so first make sure that this replica has not missed an approval.
            self.barrier().await?;
            view = self.replica().view();
        }
        let record = records::request(&view, id).ok_or(Refusal::WrongFetchToken)?;
        let status = records::request_status(&record, self.now_ms(&view));
        let chain = match (status, record.certificate) {
            (RequestStatus::Approved | RequestStatus::Completed, Some(fingerprint)) => {
                chain_of(&view, fingerprint)?
            }
            _ => Vec::new(),
        };
        if status == RequestStatus::Approved {
            self.mark_completed(id);
        }
        Ok(Fetched {
            status,
            reason: record.reason,
            chain,
            trust: self.trust_bundle()?,
        })
    }

    /// Records in the background that the certificate was fetched. If that fails, the next fetch tries again.
    pub(super) fn mark_completed(&self, pairing_id: Id) {
        let control = self.clone();
        platform::spawn(async move {
            let command = MarkCompleted { pairing_id };
            if let Err(error) = control
                .propose(control.fresh_id(), control.as_replica(), command)
                .await
            {
                tracing::debug!(pairing = %pairing_id, cause = %error, "the completion of a pairing was not recorded");
            }
        })
        .detach();
    }

    /// Approves a pairing request: signs the node's certificate, and commits approval and certificate in one entry.
    ///
    /// Fails with [`Refusal::Signing`], or if the request is already decided, has expired, or has other check digits.
    pub async fn approve(
        &self,
        caller: &Caller,
        request: wire::ApproveRequest,
    ) -> Result<wire::ApproveResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let pending = self.pairing_named(&request.id).await?;
        let certificate = self.sign_node(&pending.csr_der, pending.device_id)?;
        let command = Approve {
            pairing_id: pending.id,
            certificate,
            sas: sas_form(&request.sas),
            reason: request.reason,
        };
        let written = self.write(request_id, caller.actor(), command).await?;
        Ok(wire::ApproveResponse {
            request: Some(self.decided(pending, RequestStatus::Approved)),
            write: Some(written.info),
        })
    }

    /// Rejects a pairing request. The machine sees the reason. Fails if the request is already decided or has expired.
    pub async fn reject(
        &self,
        caller: &Caller,
        request: wire::RejectRequest,
    ) -> Result<wire::RejectResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let pending = self.pairing_named(&request.id).await?;
        let command = RejectRequest {
            pairing_id: pending.id,
            reason: request.reason,
        };
        let written = self.write(request_id, caller.actor(), command).await?;
        Ok(wire::RejectResponse {
            request: Some(self.decided(pending, RequestStatus::Rejected)),
            write: Some(written.info),
        })
    }

    async fn pairing_named(&self, selector: &str) -> Result<Request, Error> {
        self.barrier().await?;
        let view = self.replica().view();
        let id = selector::pairing_request(&view, selector)?;
        records::request(&view, id).ok_or_else(|| Reject::new(Code::NoSuchPairing, [&id]).into())
    }

    /// Returns the wire form of a just-decided pairing request. Falls back to `pending` if the record is already
    /// deleted.
    fn decided(&self, pending: Request, status: RequestStatus) -> wire::RequestInfo {
        let view = self.replica().view();
        let found = records::request(&view, pending.id).unwrap_or(Request {
            status: status as i32,
            ..pending
        });
        let now = self.now_ms(&view);
        request_info(&view, found, now)
    }

    /// Lists pairing requests, oldest first. An empty `status` matches all. A bad status or page is [`Error::Invalid`].
    pub async fn list_pairings(
        &self,
        _caller: &Caller,
        request: wire::ListRequestsRequest,
    ) -> Result<wire::ListRequestsResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let wanted = parse_status(&request.status)?;
        let now = self.now_ms(&view);
        let limit = page_size(request.page.as_ref());
        let mut after = page_start(request.page.as_ref())?;
        let mut items = Vec::new();
        while items.len() <= limit {
            let page = records::requests(&view, after, limit);
            let Some(last) = page.last() else { break };
            after = Some(last.id);
            let seen = page.into_iter().map(|request| request_info(&view, request, now));
            items.extend(seen.filter(|seen| wanted.is_none_or(|wanted| seen.status == wanted.as_str())));
        }
        let next = next_page(&mut items, limit, |seen| seen.id.clone());
        Ok(wire::ListRequestsResponse {
            requests: items,
            page: Some(PageInfo {
                next,
                ..PageInfo::default()
            }),
            read: Some(info),
        })
    }

    /// Returns one pairing request, by its id, its device's id, or a prefix of either.
    pub async fn get_pairing(
        &self,
        _caller: &Caller,
        request: wire::GetRequestRequest,
    ) -> Result<wire::GetRequestResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        let id = selector::pairing_request(&view, &request.id)?;
        let found = records::request(&view, id).ok_or_else(|| Reject::new(Code::NoSuchPairing, [&id]))?;
        let now = self.now_ms(&view);
        Ok(wire::GetRequestResponse {
            request: Some(wire::RequestInfo {
                description: palyra_pki::keys::csr_description(&found.csr_der).into(),
                ..request_info(&view, found, now)
            }),
            read: Some(info),
        })
    }

    /// Signs a node's certificate over the key in a CSR.
    pub(crate) fn sign_node(&self, csr: &[u8], device_id: Id) -> Result<NewCertificate, Error> {
        let life = millis(self.timings().node_validity);
        self.sign(csr, CertificateRole::Node, &device_id.to_string(), life)
    }

    /// Signs a leaf certificate with this replica's intermediate CA.
    pub(crate) fn sign(
        &self,
        csr: &[u8],
        role: CertificateRole,
        id: &str,
        ttl_ms: u64,
    ) -> Result<NewCertificate, Error> {
        let signing = |cause: String| Error::from(Refusal::Signing { cause });
        let id = SpiffeId::new(self.trust_domain().clone(), role, id).map_err(|error| {
            Error::invalid("name", error.to_string(), "use lower-case letters, digits, . - _")
        })?;
        let now_ms = self.signing_time()?;
        let (number, authority) = self.issuing()?;
        let issued = authority
            .issue_from_csr(
                csr,
                &id,
                ttl_ms,
                &HostNames::default(),
                now_ms,
                &mut platform::fill_random,
            )
            .map_err(|error| match error {
                palyra_pki::CaError::Key(error) => Error::invalid(
                    "csr",
                    error.to_string(),
                    "send a P-256 CSR in DER form, self-signed",
                ),
                other => signing(other.to_string()),
            })?;
        let mut certificate = new_certificate(&issued, self.replica_id())?;
        certificate.authority_number = number;
        Ok(certificate)
    }
}

fn request_info(view: &dyn Read, record: Request, now: u64) -> wire::RequestInfo {
    let status = records::request_status(&record, now);
    // If a device with this id exists, the approval replaces its certificates.
    let replaces_device =
        status == RequestStatus::PendingApproval && identity::device(view, record.device_id).is_some();
    let key = record
        .key_id()
        .and_then(|id| records::key(view, id))
        .unwrap_or_default();
    wire::RequestInfo {
        enrolment_key: key.name,
        labels: key.labels,
        id: record.id.to_string(),
        device_id: record.device_id.to_string(),
        code_id: record.code_id.to_string(),
        method: record.method().as_str().to_owned(),
        status: status.as_str().to_owned(),
        key_fingerprint: record.csr_spki.to_string(),
        served_by: record.served_by,
        created_at_ms: record.created_at,
        expires_at_ms: record.expires_at,
        certificate_fingerprint: record
            .certificate
            .map(|found| found.to_string())
            .unwrap_or_default(),
        decided_at_ms: record.decided_at,
        device_name: record.device_name,
        sas: record.sas,
        source: record.source,
        decided_by: record.decided_by,
        reason: record.reason,
        replaces_device,
        description: bytes::Bytes::new(),
    }
}

/// Converts an issued certificate to the form that commands carry.
pub fn new_certificate(issued: &palyra_pki::IssuedCert, authority: u64) -> Result<NewCertificate, Error> {
    let serial = decode_hex(&issued.serial)
        .ok_or_else(|| Error::Internal(format!("serial {:?} is not hexadecimal", issued.serial)))?;
    Ok(NewCertificate {
        der: issued.der.clone().into(),
        spki: Fingerprint::from_bytes(issued.spki_sha256),
        serial: serial.into(),
        not_before: issued.not_before_ms,
        not_after: issued.not_after_ms,
        authority,
        authority_number: 0,
    })
}

fn decode_hex(text: &str) -> Option<Vec<u8>> {
    if !text.len().is_multiple_of(2) || !text.is_ascii() {
        return None;
    }
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&text[at..at + 2], 16).ok())
        .collect()
}

/// Returns a recorded certificate with its issuer, leaf first, without the root. During a root CA rotation, the chain
/// includes the issuer's certificates under both roots.
pub(crate) fn chain_of(view: &dyn Read, fingerprint: Fingerprint) -> Result<Vec<Vec<u8>>, Error> {
    let missing = || {
        Error::Internal(format!(
            "certificate {fingerprint} or its authority is not in the registry"
        ))
    };
    let leaf = identity::certificate_by_fingerprint(view, fingerprint).ok_or_else(missing)?;
    let mut chain = vec![leaf.der.to_vec()];
    let (replica_id, number) = leaf.issuer();
    if replica_id != 0 {
        let issuer = ca::authority(view, replica_id, number).ok_or_else(missing)?;
        chain.extend(crate::domains::identity::ca::certificates_of(view, &issuer));
    }
    Ok(chain)
}

/// Normalises six typed check digits to the stored form, `123 456`.
fn sas_form(typed: &str) -> String {
    let digits: String = typed.chars().filter(char::is_ascii_digit).collect();
    if digits.len() == 6 {
        format!("{} {}", &digits[..3], &digits[3..])
    } else {
        typed.to_owned()
    }
}

fn parse_status(text: &str) -> Result<Option<RequestStatus>, Error> {
    use RequestStatus::{Approved, Completed, Expired, PendingApproval, Rejected};
    const ALL: [RequestStatus; 5] = [PendingApproval, Approved, Rejected, Completed, Expired];
    if text.is_empty() {
        return Ok(None);
    }
    ALL.into_iter()
        .find(|status| status.as_str() == text)
        .map(Some)
        .ok_or_else(|| {
            let names: Vec<&str> = ALL.iter().map(|status| status.as_str()).collect();
            Error::invalid(
                "status",
                format!("{text:?} is not a status"),
                format!("use one of {}", names.join(", ")),
            )
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_pairing_check_digits_are_normalised() {
        for typed in ["123456", "123 456", " 123-456 "] {
            assert_eq!(sas_form(typed), "123 456");
        }
        assert_eq!(
            sas_form("12345"),
            "12345",
            "the state machine refuses what is not six digits"
        );
        assert_eq!(sas_form(""), "", "not compared");
    }

    #[test]
    fn certificate_serial_is_decoded_from_hex() {
        assert_eq!(decode_hex("0aff"), Some(vec![10, 255]));
        assert_eq!(decode_hex("0af"), None);
        assert_eq!(decode_hex("zz"), None);
    }
}
