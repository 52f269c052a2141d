//! Readmits lost certificates: those issued after a backup was taken, and so unknown to the restored cluster.
//!
//! Invariants: an unknown or revoked holder is never readmitted. Nor is a certificate that is revoked, older than the
//! holder's current one, or from an intermediate CA that had stopped issuing. Each holder is readmitted once.

use super::{Restoration, restoration};
use crate::identity::{self, CertificateKind, CertificateStatus, DeviceStatus, NewCertificate};
use crate::ids::{Fingerprint, Id};
use crate::limits::MINUTE;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::txn::Txn;
use crate::{Command, Feature, access, ca, check, cluster, tables};

/// The clock skew that certificates allow for. They are backdated by this much.
const SKEW: u64 = 5 * MINUTE;
/// How much too early [`signed_at`] can be for a short-lived certificate, whose dates are rounded to whole seconds.
const ROUNDING: u64 = 1_000;
/// The maximum number of revoked certificates that the restored cluster has no record of. One record lists them all.
const REVOKED_MAX: usize = 256;

/// Identifies an intermediate CA, by the name that the root CA gave it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Issuer {
    /// The replica that holds the CA's key.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The CA's sequence number on that replica, from 1.
    #[prost(uint32, tag = "2")]
    pub number: u32,
}

/// Records a certificate that was issued after the restored backup, replacing its holder's others. The replica has
/// verified the chain and the caller's possession of the key. Actor: replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Readmit {
    /// Whether the holder is a node or an operator.
    #[prost(enumeration = "CertificateKind", tag = "1")]
    pub kind: i32,
    /// Device id, or operator's name.
    #[prost(string, tag = "2")]
    pub subject: String,
    /// The certificate, which may have expired, with the intermediate CA named in its chain.
    #[prost(message, required, tag = "3")]
    pub certificate: NewCertificate,
    /// Whether this cluster's own CA signed the certificate. Clusters restored from one backup reuse CA names.
    #[prost(bool, tag = "4")]
    pub is_issuer_known: bool,
}

/// Computes when a certificate was signed. It was backdated by [`SKEW`] or a fifth of its validity, whichever is less.
fn signed_at(not_before: u64, not_after: u64) -> u64 {
    not_before.saturating_add(SKEW.min(not_after.saturating_sub(not_before) / 5))
}

/// The record of the last restore, if certificates issued after its backup are still being accepted.
#[must_use]
pub fn readmission(r: &dyn Read, now: u64) -> Option<Restoration> {
    restoration(r)
        .filter(|restored| now < restored.readmits_until && ca::ca(r).trusted().contains(&restored.root))
}

/// Whether the operator must renew a certificate because its CA was lost in a restore and cannot be cross-signed.
#[must_use]
pub fn must_renew(r: &dyn Read, name: &str) -> bool {
    restoration(r).is_some()
        && identity::certificates_of(r, CertificateKind::Operator, name)
            .iter()
            .any(|known| {
                known.status() == CertificateStatus::Active && known.authority == 0 && known.issued_index != 0
            })
}

/// Whether the CA could have issued certificates after the backup. Leaf dates are ignored, as the CA can forge them.
fn may_have_issued(r: &dyn Read, restored: &Restoration, command: &Readmit) -> bool {
    let (replica_id, number) = (
        command.certificate.authority,
        command.certificate.authority_number.max(1),
    );
    if command.is_issuer_known {
        return restored.issuers.contains(&Issuer { replica_id, number });
    }
    // Another restore may have created a different admin with the same name.
    if command.kind() == CertificateKind::Operator && restored.admins.contains(&command.subject) {
        return false;
    }
    if replica_id < restored.first_replica {
        return restored
            .issuers
            .iter()
            .any(|last| last.replica_id == replica_id && last.number < number);
    }
    // The CA may also be unknown because this cluster retired it.
    let may_be_retired = cluster::cluster(r).is_some_and(|born| replica_id < born.next_replica_id)
        && ca::authority(r, replica_id, number).is_none()
        && ca::active_authority(r, replica_id).is_none_or(|active| number < active.number);
    !may_be_retired
}

/// The latest time at which a lost certificate can have been signed.
///
/// That is the time of the restore, if both clusters had the right time. One wrong clock must not lock machines out for
/// good, so that time counts only where it distinguishes the lost cluster from another one that was restored from it.
fn latest_signing(r: &dyn Read, restored: &Restoration, shown: &NewCertificate, now: u64) -> u64 {
    if shown.authority < restored.first_replica && cluster::has(r, Feature::TimeJumps) {
        return restored.at.max(now);
    }
    restored.at
}

/// Whether an unknown certificate qualifies as one that was lost in a restore.
#[must_use]
pub fn may_readmit(r: &dyn Read, command: &Readmit, now: u64) -> bool {
    let Some(restored) = readmission(r, now).filter(|restored| restored.hold.is_none()) else {
        return false;
    };
    let (shown, subject) = (&command.certificate, command.subject.as_str());
    let is_trusted = match command.kind() {
        CertificateKind::Node => Id::parse(subject)
            .and_then(|id| identity::device(r, id))
            .is_some_and(|device| device.status() == DeviceStatus::Trusted && device.suspicion.is_none()),
        CertificateKind::Operator => access::active(r, subject).is_ok(),
        CertificateKind::Replica => false,
    };
    let signed = signed_at(shown.not_before, shown.not_after);
    let is_short_lived = signed < shown.not_before.saturating_add(SKEW);
    let rounding = if is_short_lived && cluster::has(r, Feature::ShortCertificateReadmission) {
        ROUNDING
    } else {
        0
    };
    // Replace only a certificate from the backup, never one that was issued or readmitted since.
    let succeeds = identity::certificates_of(r, command.kind(), subject)
        .iter()
        .any(|known| {
            known.status() == CertificateStatus::Active
                && known.authority < restored.first_replica
                && known.issued_at <= restored.at
                && known.issued_index < restored.index
                && signed_at(known.not_before, known.not_after) <= signed.saturating_add(rounding)
        });
    is_trusted
        && succeeds
        && signed <= latest_signing(r, &restored, shown, now) + SKEW
        && may_have_issued(r, &restored, command)
        && !restored.revoked.contains(&shown.fingerprint())
        && !is_revoked(r, shown)
}

/// Revokes a certificate that the registry does not know, so that it is never readmitted.
pub(crate) fn revoke_lost(txn: &mut Txn<'_>, fingerprint: Fingerprint, reason: &str) -> Result<(), Reject> {
    let mut restored = readmission(txn, txn.now)
        .filter(|_| !tables::CERTIFICATES.has(txn, fingerprint))
        .ok_or_else(|| Reject::new(Code::CertificateUnknown, [&fingerprint]))?;
    if restored.revoked.contains(&fingerprint) {
        return Ok(());
    }
    restored.revoked.push(fingerprint);
    check::count(
        "the list of revoked lost certificates",
        restored.revoked.len(),
        REVOKED_MAX,
    )?;
    txn.put(&tables::RESTORATION, (), &restored);
    let detail = [
        ("fingerprint", fingerprint.to_string()),
        ("reason", reason.to_owned()),
    ];
    txn.emit("identity.operator_certificate_revoked", fingerprint, detail);
    Ok(())
}

/// Checks the issuers' revocation lists, which keep a certificate until it expires even if the registry dropped it.
fn is_revoked(r: &dyn Read, shown: &NewCertificate) -> bool {
    let authorities = ca::authorities(r)
        .into_iter()
        .map(|one| (one.replica_id, one.number));
    let mut issuers = authorities.chain(ca::roots(r).into_iter().map(|root| (0, root.number)));
    let fingerprint = shown.fingerprint();
    issuers.any(|(replica, number)| tables::REVOKED.has(r, ((replica, number, shown.not_after), fingerprint)))
}

pub(super) fn readmit(txn: &mut Txn<'_>, command: &Readmit) -> Result<(), Reject> {
    let fingerprint = command.certificate.fingerprint();
    // Several connections of the same holder may request readmission concurrently.
    if tables::CERTIFICATES.has(txn, fingerprint) {
        return Ok(());
    }
    if !may_readmit(txn, command, txn.now) {
        return Err(Reject::new(Code::CertificateUnknown, [&fingerprint]));
    }
    let mut certificate = command.certificate.clone();
    if !command.is_issuer_known {
        // Record the root CA as the issuer, because the real one is newer than the backup.
        (certificate.authority, certificate.authority_number) = (0, ca::ca(txn).issuing);
    }
    identity::record_lost(txn, command.kind(), &command.subject, &certificate)?;
    txn.emit(
        "identity.certificate_readmitted",
        &command.subject,
        [("fingerprint", fingerprint.to_string())],
    );
    let id = Id::parse(&command.subject).filter(|_| command.kind() == CertificateKind::Node);
    let Some(mut device) = id.and_then(|id| identity::device(txn, id)) else {
        return Ok(());
    };
    identity::claim_key(txn, certificate.spki, device.id)?;
    (device.spki, device.rotation) = (certificate.spki, None);
    txn.put(&tables::DEVICES, device.id, &device);
    // Request a renewal, which updates the device's counter and gives it a certificate from a known CA.
    let rotate = identity::RotateDevice {
        device_id: device.id,
        reason: "readmitted after a restore".to_owned(),
        deadline_ms: 0,
    };
    Command::from(rotate).apply(txn).map(drop)
}
