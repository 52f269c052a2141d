//! Certificates that were issued after a backup, which the restored registry does not know.
//!
//! Invariant: a readmission lets in no holder whom the state refuses or does not know, and no certificate that is
//! revoked, older than the holder's one in use, or of an authority that had stopped issuing. A holder gets one.

use super::{Restoration, restoration};
use crate::identity::{self, CertificateKind, CertificateStatus, DeviceStatus, NewCertificate};
use crate::ids::{Fingerprint, Id};
use crate::limits::MINUTE;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::txn::Txn;
use crate::{Command, access, ca, check, cluster, tables};

/// The difference between wall clocks that certificates allow for. They are dated back by as much.
const SKEW: u64 = 5 * MINUTE;
/// The most lost certificates that can be revoked. They share one record.
const REVOKED_MAX: usize = 256;

/// An authority, as the root has named it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Issuer {
    /// The replica that holds its key.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// Which of that replica's authorities, from 1.
    #[prost(uint32, tag = "2")]
    pub number: u32,
}

/// Records a lost certificate as its holder's only one. The replica has verified its chain, and that the caller has
/// its key. Actor: replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Readmit {
    /// Node or operator.
    #[prost(enumeration = "CertificateKind", tag = "1")]
    pub kind: i32,
    /// Device id, or operator's name.
    #[prost(string, tag = "2")]
    pub subject: String,
    /// The certificate, which may have expired, with the authority that its chain names.
    #[prost(message, required, tag = "3")]
    pub certificate: NewCertificate,
    /// Whether the state's authority of that name has signed it. Clusters from one backup give out the same names.
    #[prost(bool, tag = "4")]
    pub is_issuer_known: bool,
}

/// A certificate is dated back by [`SKEW`], or by a fifth of its span where that is less.
fn signed_at(not_before: u64, not_after: u64) -> u64 {
    not_before.saturating_add(SKEW.min(not_after.saturating_sub(not_before) / 5))
}

/// The last restore, while it lets lost certificates in.
#[must_use]
pub fn readmission(r: &dyn Read, now: u64) -> Option<Restoration> {
    restoration(r)
        .filter(|restored| now < restored.readmits_until && ca::ca(r).trusted().contains(&restored.root))
}

/// Whether an operator was readmitted under an authority that the state lacks, and that no new root can certify.
#[must_use]
pub fn must_renew(r: &dyn Read, name: &str) -> bool {
    restoration(r).is_some()
        && identity::certificates_of(r, CertificateKind::Operator, name)
            .iter()
            .any(|known| {
                known.status() == CertificateStatus::Active && known.authority == 0 && known.issued_index != 0
            })
}

/// Whether the authority can have issued in the time that is lost. The leaf's dates prove nothing against its signer.
fn may_have_issued(r: &dyn Read, restored: &Restoration, command: &Readmit) -> bool {
    let (replica_id, number) = (
        command.certificate.authority,
        command.certificate.authority_number.max(1),
    );
    if command.is_issuer_known {
        return restored.issuers.contains(&Issuer { replica_id, number });
    }
    // Another restore makes an admin of the same name, who is somebody else.
    if command.kind() == CertificateKind::Operator && restored.admins.contains(&command.subject) {
        return false;
    }
    if replica_id < restored.first_replica {
        return restored
            .issuers
            .iter()
            .any(|last| last.replica_id == replica_id && last.number < number);
    }
    // An authority that this cluster has retired is unknown too.
    let may_be_retired = cluster::cluster(r).is_some_and(|born| replica_id < born.next_replica_id)
        && ca::authority(r, replica_id, number).is_none()
        && ca::active_authority(r, replica_id).is_none_or(|active| number < active.number);
    !may_be_retired
}

/// Whether a certificate that the registry does not know may be one that a restore has lost.
#[must_use]
pub fn may_readmit(r: &dyn Read, command: &Readmit, now: u64) -> bool {
    let Some(restored) = readmission(r, now) else {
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
    // Only a certificate from the backup gives way, never one that was issued or readmitted since.
    let succeeds = identity::certificates_of(r, command.kind(), subject)
        .iter()
        .any(|known| {
            known.status() == CertificateStatus::Active
                && known.authority < restored.first_replica
                && known.issued_at <= restored.at
                && known.issued_index < restored.index
                && signed_at(known.not_before, known.not_after) <= signed
        });
    is_trusted
        && succeeds
        && signed <= restored.at + SKEW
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

/// The registry may have forgotten a revoked certificate, and its issuer's list has it until it expires.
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
    // Several connections of one holder ask at once.
    if tables::CERTIFICATES.has(txn, fingerprint) {
        return Ok(());
    }
    if !may_readmit(txn, command, txn.now) {
        return Err(Reject::new(Code::CertificateUnknown, [&fingerprint]));
    }
    let mut certificate = command.certificate.clone();
    if !command.is_issuer_known {
        // The root stands in for an authority that is newer than the backup.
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
    // A renewal brings the device's counter up to date, and gives it an issuer that the cluster has.
    let rotate = identity::RotateDevice {
        device_id: device.id,
        reason: "readmitted after a restore".to_owned(),
        deadline_ms: 0,
    };
    Command::from(rotate).apply(txn).map(drop)
}
