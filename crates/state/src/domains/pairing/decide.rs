//! Storing pairing requests, and approving, rejecting and expiring them.

use super::keys::enrol::{admit_approved, leave_key, request_closed};
use super::rules::change_totals;
use super::{
    Approve, MarkCompleted, Reject as RejectCommand, Request, RequestStatus, attempts, pending_of, request,
    request_status,
};
use crate::approvals::{self, ApprovalState};
use crate::identity::{self, CertificateKind, Device, DeviceStatus, NewCertificate};
use crate::ids::{Fingerprint, Id};
use crate::reject::{Code, Reject};
use crate::reply::{Approved, Reply};
use crate::rights::{self, Kind};
use crate::txn::Txn;
use crate::{ca, check, limits, nodes, tables, workers};

/// Writes a new, pending request.
pub(super) fn insert(txn: &mut Txn<'_>, new: &Request) {
    txn.put(&tables::PAIRINGS, new.id, new);
    txn.put(
        &tables::PAIRINGS_PENDING,
        new.device_id,
        &super::Pending { pairing_id: new.id },
    );
    change_totals(txn, |sums| {
        sums.requests += 1;
        sums.pending += 1;
    });
}

/// Closes a pending request with this status, and closes its approval.
fn decide(
    txn: &mut Txn<'_>,
    mut found: Request,
    status: RequestStatus,
    approval: ApprovalState,
    reason: &str,
) -> Request {
    found.set_status(status);
    found.decided_by = txn.actor.to_string();
    found.decided_at = txn.now;
    found.reason = reason.to_owned();
    txn.put(&tables::PAIRINGS, found.id, &found);
    txn.delete(&tables::PAIRINGS_PENDING, found.device_id);
    rights::release(txn, Kind::PairingRequest, found.id);
    change_totals(txn, |sums| sums.pending = sums.pending.saturating_sub(1));
    request_closed(txn, &found);
    approvals::close_pairing(txn, found.id, approval, reason);
    found
}

/// Expires a pending request that nobody decided in time.
pub(super) fn expire(txn: &mut Txn<'_>, found: Request) {
    end_undecided(txn, found, ApprovalState::Expired, "nobody decided in time");
}

/// Closes a pending request because its device made a newer one.
pub(super) fn replace(txn: &mut Txn<'_>, found: Request) {
    end_undecided(
        txn,
        found,
        ApprovalState::Withdrawn,
        "a newer request took its place",
    );
}

fn end_undecided(txn: &mut Txn<'_>, found: Request, approval: ApprovalState, reason: &str) {
    let found = decide(txn, found, RequestStatus::Expired, approval, reason);
    txn.emit(
        "pairing.request_expired",
        found.id,
        [
            ("device", found.device_id.to_string()),
            ("reason", reason.to_owned()),
        ],
    );
}

/// Rejects the pending request of a device, if it has one.
pub(crate) fn end_pending(txn: &mut Txn<'_>, device_id: Id, reason: &str) {
    if let Some(found) = pending_of(txn, device_id) {
        refuse(txn, found, ApprovalState::Withdrawn, reason);
    }
}

fn refuse(txn: &mut Txn<'_>, found: Request, approval: ApprovalState, reason: &str) {
    let found = decide(txn, found, RequestStatus::Rejected, approval, reason);
    txn.emit(
        "pairing.rejected",
        found.id,
        [
            ("device", found.device_id.to_string()),
            ("reason", reason.to_owned()),
        ],
    );
}

/// The request, if it can be decided now.
fn open(txn: &Txn<'_>, id: Id) -> Result<Request, Reject> {
    let found = request(txn, id).ok_or_else(|| Reject::new(Code::NoSuchPairing, [&id]))?;
    match (found.status(), request_status(&found, txn.now)) {
        (_, RequestStatus::PendingApproval) => Ok(found),
        // Deliberate bug for the fault harness: an approved request can be decided again.
        (RequestStatus::Approved, _) if palyra_fault::planted("approval-used-twice") => Ok(found),
        (RequestStatus::PendingApproval, _) => {
            Err(Reject::new(Code::PairingExpired, [&id, &found.expires_at]))
        }
        (status, _) => Err(Reject::new(Code::PairingDecided, [&id, &status.as_str()])),
    }
}

pub(super) fn approve(txn: &mut Txn<'_>, command: &Approve) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let mut found = open(txn, command.pairing_id)?;
    approvals::check_pairing(txn, found.id)?;
    if !command.sas.is_empty() && command.sas != found.sas {
        return Err(Reject::new(Code::SasMismatch, [&found.id]));
    }
    if command.certificate.spki != found.csr_spki {
        return Err(Reject::new(
            Code::BadCertificate,
            [&"its key is not the one of the request"],
        ));
    }
    let device_id = found.device_id;
    attempts::refuse_revoked(txn, device_id)?;
    let fingerprint = if found.key_id().is_some() {
        let (name, fingerprint) = admit_approved(txn, &found, &command.certificate)?;
        found.device_name = name;
        fingerprint
    } else {
        admit(txn, &found, &command.certificate)?
    };
    found.certificate = Some(fingerprint);
    let found = decide(
        txn,
        found,
        RequestStatus::Approved,
        ApprovalState::Allowed,
        &command.reason,
    );
    txn.emit(
        "pairing.approved",
        found.id,
        [
            ("device", device_id.to_string()),
            ("device_name", found.device_name.clone()),
            ("fingerprint", fingerprint.to_string()),
            ("key", found.csr_spki.to_string()),
            ("sas_compared", (!command.sas.is_empty()).to_string()),
            ("reason", command.reason.clone()),
        ],
    );
    Ok(Reply::Approved(Approved {
        device_id,
        fingerprint,
    }))
}

/// Records the device and certificate of a request that was made with a PIN or ticket.
fn admit(txn: &mut Txn<'_>, found: &Request, certificate: &NewCertificate) -> Result<Fingerprint, Reject> {
    let device_id = found.device_id;
    let subject = device_id.to_string();
    let before = identity::device(txn, device_id);
    if let Some(before) = &before {
        // The new machine gains whatever the access policy grants to this id or name, so check it like a rename.
        crate::policy::check_rename(txn)?;
        crate::vault::check_labelling(txn, &before.labels, &crate::teams::of_device(txn, device_id))?;
        // Pairing a known device again means that its key was lost or stolen.
        identity::revoke_all(txn, CertificateKind::Node, &subject);
        nodes::close_session(txn, device_id, "paired again");
        leave_key(txn, before);
        workers::on_paired_again(txn, device_id);
        crate::rollouts::on_untrusted(txn, device_id, crate::rollouts::reasons::PAIRED_AGAIN);
        crate::dispatch::on_paired_again(txn, device_id);
        nodes::forget_facts(txn, device_id);
        crate::schemas::retain(txn, device_id, &|_| false);
    } else {
        nodes::count_device(txn)?;
        ca::device_trusted(txn, device_id);
    }
    let fingerprint = identity::record(txn, CertificateKind::Node, &subject, certificate, Some(found.id))?;
    identity::claim_key(txn, certificate.spki, device_id)?;
    let old_name = before.as_ref().map_or("", |before| before.name.as_str());
    identity::rename(txn, device_id, old_name, &found.device_name);
    let device = Device {
        id: device_id,
        status: DeviceStatus::Trusted as i32,
        name: found.device_name.clone(),
        paired_at: txn.now,
        paired_by: txn.actor.to_string(),
        paired_by_token: txn.owning_token(),
        has_trusted_name: identity::is_name_trusted(txn),
        spki: certificate.spki,
        // Keep the old renewal counter, which must never decrease. The new machine starts from zero, so allow a resync.
        counter: before.as_ref().map_or(0, |before| before.counter),
        // Keep the operator labels, or a node could escape a rule of the access policy by pairing again.
        labels: nodes::operator_labels(txn, device_id),
        resync: before.is_some_and(|before| before.counter > 0),
        ..Device::default()
    };
    txn.put(&tables::DEVICES, device_id, &device);
    Ok(fingerprint)
}

pub(super) fn reject(txn: &mut Txn<'_>, command: &RejectCommand) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let found = open(txn, command.pairing_id)?;
    refuse(txn, found, ApprovalState::Denied, &command.reason);
    Ok(Reply::done())
}

pub(super) fn complete(txn: &mut Txn<'_>, command: &MarkCompleted) -> Result<Reply, Reject> {
    let id = command.pairing_id;
    let mut found = request(txn, id).ok_or_else(|| Reject::new(Code::NoSuchPairing, [&id]))?;
    match found.status() {
        RequestStatus::Completed => return Ok(Reply::done()),
        RequestStatus::Approved => {}
        other => return Err(Reject::new(Code::PairingDecided, [&id, &other.as_str()])),
    }
    found.set_status(RequestStatus::Completed);
    txn.put(&tables::PAIRINGS, id, &found);
    txn.emit("pairing.completed", id, [("device", found.device_id.to_string())]);
    Ok(Reply::done())
}
