//! Certificates that were issued after a backup, which the restored registry does not know.
//!
//! Invariant: a readmission lets in no holder whom the state refuses or does not know, and no certificate that is
//! revoked or older than the holder's one in use.

use super::restoration;
use crate::identity::{self, CertificateKind, CertificateStatus, DeviceStatus, NewCertificate};
use crate::ids::Id;
use crate::limits::MINUTE;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::txn::Txn;
use crate::{Command, access, ca, tables};

/// The difference between wall clocks that certificates allow for. They are dated back by as much.
const SKEW: u64 = 5 * MINUTE;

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
    /// The certificate, which may have expired.
    #[prost(message, required, tag = "3")]
    pub certificate: NewCertificate,
}

/// A certificate is dated back by [`SKEW`], or by a fifth of its span where that is less.
fn signed_at(not_before: u64, not_after: u64) -> u64 {
    not_before.saturating_add(SKEW.min(not_after.saturating_sub(not_before) / 5))
}

/// Whether a certificate that the registry does not know may be one that a restore has lost.
#[must_use]
pub fn may_readmit(r: &dyn Read, command: &Readmit) -> bool {
    let Some(restored) = restoration(r).filter(|restored| restored.readmits) else {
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
    // A holder who uses a certificate of the restored cluster has no lost one that is newer.
    let succeeds = identity::certificates_of(r, command.kind(), subject)
        .iter()
        .any(|known| {
            known.status() == CertificateStatus::Active
                && known.authority < restored.first_replica
                && signed_at(known.not_before, known.not_after) <= signed
        });
    is_trusted && succeeds && signed <= restored.at + SKEW && !is_revoked(r, shown)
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
    if !may_readmit(txn, command) {
        return Err(Reject::new(Code::CertificateUnknown, [&fingerprint]));
    }
    // The root stands in for the issuer, which the restore has removed or lost.
    let certificate = NewCertificate {
        authority: 0,
        authority_number: ca::ca(txn).issuing,
        ..command.certificate.clone()
    };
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
