//! Applies the device and certificate commands, and authenticates each command's actor.

use super::{
    Action, Certificate, CertificateKind, CertificateStatus, Device, DeviceStatus, KeyOwner, NewCertificate,
    RenameDevice, RenewOperatorCertificate, RevokeDevice, RevokeOperatorCertificate, bans,
    certificate_by_fingerprint, certificates_of, device, device_of_key, renewal, replacement,
};
use crate::access::{self};
use crate::actor::Actor;
use crate::ids::{Fingerprint, Id};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::{Reply, Revoked};
use crate::rights::{self, Loss};
use crate::tables;
use crate::txn::Txn;
use crate::{ca, check, cluster, dispatch, limits, nodes, pairing, workers};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::RevokeDevice(command) => revoke_device(txn, command),
        Action::RenewCertificate(command) => renewal::renew(txn, command),
        Action::RevokeOperatorCertificate(command) => revoke_operator_certificate(txn, command),
        Action::RenewOperatorCertificate(command) => renew_operator(txn, command),
        Action::RemoveDevice(command) => bans::remove(txn, command),
        Action::PurgeDevice(command) => bans::purge(txn, command),
        // Nothing to do: `renewal::note_use` records the use of the certificate, which is this command's purpose.
        Action::ConfirmCertificate(_) => Ok(Reply::done()),
        Action::RotateDevice(command) => renewal::rotate(txn, command),
        Action::RecoverDevice(command) => renewal::recover(txn, command),
        Action::ClearClone(command) => renewal::clear_clone(txn, command),
        Action::SetPolicy(command) => renewal::set_policy(txn, command),
        Action::RenameDevice(command) => rename_device(txn, command),
        Action::ReplaceDevice(command) => replacement::replace(txn, command),
    }
}

/// Checks that the actor's credential is valid at `now`. Returns whether this is its certificate's first use.
///
/// # Errors
/// A rejection of the class `Denied`.
pub(crate) fn is_valid(r: &dyn Read, actor: &Actor, now: u64) -> Result<bool, Reject> {
    match actor {
        Actor::System | Actor::Anonymous { .. } => Ok(false),
        Actor::Replica { id } => match cluster::replica(r, *id) {
            Some(replica) if replica.is_member() => Ok(false),
            _ => Err(Reject::new(Code::ReplicaUnknown, [id])),
        },
        Actor::Operator { name, fingerprint } => {
            let unknown = || Reject::new(Code::CertificateUnknown, [fingerprint]);
            access::operator(r, name).ok_or_else(unknown)?.check_access(now)?;
            if access::is_token_key(*fingerprint) {
                return access::check_token(r, *fingerprint, name, now).map(|()| false);
            }
            check_certificate(r, *fingerprint, CertificateKind::Operator, name, now)
        }
        Actor::Node {
            device_id,
            fingerprint,
        } => match tables::DEVICES.part::<Standing>(r, *device_id) {
            None if bans::ban(r, *device_id).is_some() => Err(Reject::new(Code::DeviceRevoked, [device_id])),
            None => Err(Reject::new(Code::CertificateUnknown, [fingerprint])),
            // Deliberate bug for the fault harness: the revocation of the device and its certificate is ignored.
            Some(device)
                if device.status() == DeviceStatus::Revoked && !palyra_fault::planted("revoked-let-in") =>
            {
                Err(Reject::new(Code::DeviceRevoked, [device_id]))
            }
            Some(_) => check_certificate(
                r,
                *fingerprint,
                CertificateKind::Node,
                &device_id.to_string(),
                now,
            ),
        },
    }
}

/// The one field of [`super::Device`] that authentication reads.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Standing {
    #[prost(enumeration = "DeviceStatus", tag = "2")]
    status: i32,
}

/// The fields of [`Certificate`] that authentication reads.
#[derive(Clone, PartialEq, prost::Message)]
struct Shown {
    #[prost(enumeration = "CertificateKind", tag = "3")]
    kind: i32,
    #[prost(string, tag = "4")]
    subject: String,
    #[prost(uint64, tag = "7")]
    not_after: u64,
    #[prost(enumeration = "CertificateStatus", tag = "9")]
    status: i32,
}

fn check_certificate(
    r: &dyn Read,
    fingerprint: Fingerprint,
    kind: CertificateKind,
    subject: &str,
    now: u64,
) -> Result<bool, Reject> {
    let known = tables::CERTIFICATES
        .part::<Shown>(r, fingerprint)
        .filter(|certificate| certificate.kind() == kind && certificate.subject == subject);
    let Some(certificate) = known else {
        return Err(Reject::new(Code::CertificateUnknown, [&fingerprint]));
    };
    let let_in = palyra_fault::planted("revoked-let-in");
    if certificate.status() == CertificateStatus::Revoked && !let_in {
        return Err(Reject::new(Code::CertificateRevoked, [&fingerprint]));
    }
    if certificate.status() == CertificateStatus::Superseded {
        return Err(Reject::new(Code::CertificateSuperseded, [&fingerprint, &subject]));
    }
    if now >= certificate.not_after {
        return Err(Reject::new(
            Code::CertificateExpired,
            [&fingerprint, &certificate.not_after],
        ));
    }
    Ok(certificate.status() == CertificateStatus::Issued)
}

/// Whether a certificate is valid at `now`.
pub(crate) fn works(certificate: &Certificate, now: u64) -> bool {
    let standing = matches!(
        certificate.status(),
        CertificateStatus::Active | CertificateStatus::Issued
    );
    standing && now < certificate.not_after
}

/// Whether a certificate is valid at `now` and has been used. An unused certificate may have no holder, because the
/// response that carried it may have been lost.
fn is_in_use(certificate: &Certificate, now: u64) -> bool {
    certificate.status() == CertificateStatus::Active && now < certificate.not_after
}

/// The operator's used, valid certificate that expires last.
pub(crate) fn longest_in_use(r: &dyn Read, name: &str, now: u64) -> Option<Certificate> {
    certificates_of(r, CertificateKind::Operator, name)
        .into_iter()
        .filter(|certificate| is_in_use(certificate, now))
        .max_by_key(|certificate| certificate.not_after)
}

fn rename_device(txn: &mut Txn<'_>, command: &RenameDevice) -> Result<Reply, Reject> {
    crate::policy::check_rename(txn)?;
    crate::vault::check_renaming(txn)?;
    let (id, name) = (command.device_id, command.name.as_str());
    check::filled("the device's name", name, limits::NAME_MAX)?;
    let mut found = device(txn, id).ok_or_else(|| Reject::new(Code::NoSuchDevice, [&id]))?;
    if found.name == name {
        return Ok(Reply::done());
    }
    set_name(txn, &mut found, name);
    // The new name may match existing policy permits, so try to assign queued runs to this worker.
    crate::runs::fill(txn, id);
    Ok(Reply::done())
}

/// Stores a device under a name that the actor has chosen.
pub(super) fn set_name(txn: &mut Txn<'_>, device: &mut Device, name: &str) {
    rename(txn, device.id, &device.name, name);
    let before = std::mem::replace(&mut device.name, name.to_owned());
    device.has_trusted_name = super::is_name_trusted(txn);
    txn.put(&tables::DEVICES, device.id, device);
    txn.emit(
        "identity.device_renamed",
        device.id,
        [("before", before), ("name", name.to_owned())],
    );
}

/// Moves a device in the name index from `old` to `new`. An empty name has no entry.
pub(crate) fn rename(txn: &mut Txn<'_>, id: Id, old: &str, new: &str) {
    if !old.is_empty() {
        txn.delete(&tables::DEVICES_BY_NAME, (tables::Text(old), id));
    }
    if !new.is_empty() {
        txn.mark(&tables::DEVICES_BY_NAME, (tables::Text(new), id));
    }
}

/// Records a certificate and supersedes all of its holder's others.
pub(crate) fn record(
    txn: &mut Txn<'_>,
    kind: CertificateKind,
    subject: &str,
    new: &NewCertificate,
    pairing_id: Option<Id>,
) -> Result<Fingerprint, Reject> {
    let fingerprint = insert(txn, kind, subject, new, |new| new.pairing_id = pairing_id)?;
    renewal::supersede_before(txn, kind, subject, txn.index, fingerprint);
    Ok(fingerprint)
}

/// Records a certificate that was lost in a restore. It may have expired, because a node can still recover with its
/// key.
pub(crate) fn record_lost(
    txn: &mut Txn<'_>,
    kind: CertificateKind,
    subject: &str,
    lost: &NewCertificate,
) -> Result<(), Reject> {
    let fingerprint = lost.fingerprint();
    check_new(txn, lost, fingerprint, true)?;
    renewal::supersede_before(txn, kind, subject, txn.index, fingerprint);
    let index = txn.index;
    store(txn, kind, subject, (lost, fingerprint), |lost| {
        lost.issued_index = index
    })
    .map(drop)
}

/// Records a certificate that supersedes the holder's others when it is first used; see `renewal::note_use`.
pub(super) fn record_unused(
    txn: &mut Txn<'_>,
    kind: CertificateKind,
    subject: &str,
    new: &NewCertificate,
    counter: u64,
) -> Result<Fingerprint, Reject> {
    let index = txn.index;
    insert(txn, kind, subject, new, |new| {
        new.set_status(CertificateStatus::Issued);
        new.issued_index = index;
        new.counter = counter;
    })
}

fn insert(
    txn: &mut Txn<'_>,
    kind: CertificateKind,
    subject: &str,
    new: &NewCertificate,
    finish: impl FnOnce(&mut Certificate),
) -> Result<Fingerprint, Reject> {
    let fingerprint = new.fingerprint();
    check_new(txn, new, fingerprint, false)?;
    store(txn, kind, subject, (new, fingerprint), finish)
}

fn store(
    txn: &mut Txn<'_>,
    kind: CertificateKind,
    subject: &str,
    (new, fingerprint): (&NewCertificate, Fingerprint),
    finish: impl FnOnce(&mut Certificate),
) -> Result<Fingerprint, Reject> {
    make_room(txn, kind, subject)?;
    let mut certificate = Certificate {
        fingerprint,
        serial: new.serial.clone(),
        kind: kind as i32,
        subject: subject.to_owned(),
        der: new.der.clone(),
        not_before: new.not_before,
        not_after: new.not_after,
        authority: new.authority,
        status: CertificateStatus::Active as i32,
        issued_at: txn.now,
        spki: new.spki,
        authority_number: new.authority_number,
        ..Certificate::default()
    };
    finish(&mut certificate);
    txn.put(&tables::CERTIFICATES, fingerprint, &certificate);
    ca::issued(txn, &certificate);
    txn.mark(
        &tables::CERTIFICATES_OF,
        (kind as u32, tables::Text(subject), fingerprint),
    );
    Ok(fingerprint)
}

/// Validates a new certificate. If it was lost in a restore, it may be expired or signed by a removed replica.
fn check_new(
    txn: &Txn<'_>,
    new: &NewCertificate,
    fingerprint: Fingerprint,
    is_lost: bool,
) -> Result<(), Reject> {
    let bad = |cause: &str| Err(Reject::new(Code::BadCertificate, [&cause]));
    if new.der.is_empty() || new.der.len() > limits::CERTIFICATE_MAX {
        return bad("its DER is empty or too large");
    }
    if new.serial.is_empty() || new.serial.len() > 32 || new.spki.is_zero() {
        return bad("it has no serial number or no key");
    }
    if new.not_before >= new.not_after || (new.not_after <= txn.now && !is_lost) {
        return bad("it is not valid now");
    }
    let signed_by_member =
        new.authority == 0 || cluster::replica(txn, new.authority).is_some_and(|replica| replica.is_member());
    if !signed_by_member && !is_lost {
        return bad("the replica that signed it is no member");
    }
    ca::check_issuer(txn, new)?;
    if certificate_by_fingerprint(txn, fingerprint).is_some() {
        return Err(Reject::new(Code::CertificateRecorded, [&fingerprint]));
    }
    Ok(())
}

/// Deletes a holder's unusable certificates, oldest first, to make room for a new one. The active certificate is kept
/// even if expired, because recovery needs its key. As a last resort, deletes an operator's oldest unused certificate,
/// which is left over from a renewal whose response was lost.
fn make_room(txn: &mut Txn<'_>, kind: CertificateKind, subject: &str) -> Result<(), Reject> {
    let mut kept = certificates_of(txn, kind, subject);
    while kept.len() >= limits::CERTIFICATES {
        let now = txn.now;
        let useless = |old: &Certificate| !works(old, now) && old.status() != CertificateStatus::Active;
        let unused = |old: &Certificate| {
            kind == CertificateKind::Operator && old.status() == CertificateStatus::Issued
        };
        let gives_way = kept
            .iter()
            .position(useless)
            .or_else(|| kept.iter().position(unused));
        let Some(at) = gives_way else {
            return Err(Reject::new(Code::TooManyCertificates, [&subject, &kept.len()]));
        };
        let old = kept.remove(at);
        txn.delete(&tables::CERTIFICATES, old.fingerprint);
        txn.delete(
            &tables::CERTIFICATES_OF,
            (kind as u32, tables::Text(subject), old.fingerprint),
        );
        if kind == CertificateKind::Node && kept.iter().all(|other| other.spki != old.spki) {
            txn.delete(&tables::DEVICE_KEYS, old.spki);
        }
    }
    Ok(())
}

/// Revokes every certificate of a holder and returns their number.
pub(crate) fn revoke_all(txn: &mut Txn<'_>, kind: CertificateKind, subject: &str) -> usize {
    let mut count = 0;
    for mut certificate in certificates_of(txn, kind, subject) {
        if certificate.status() != CertificateStatus::Revoked {
            certificate.set_status(CertificateStatus::Revoked);
            txn.put(&tables::CERTIFICATES, certificate.fingerprint, &certificate);
            ca::revoked(txn, &certificate);
            count += 1;
        }
    }
    count
}

/// Assigns a public key to a device for as long as a certificate with that key is stored.
pub(crate) fn claim_key(txn: &mut Txn<'_>, spki: Fingerprint, device_id: Id) -> Result<(), Reject> {
    bans::check_ban(txn, device_id, Some(spki))?;
    match device_of_key(txn, spki) {
        Some(owner) if owner != device_id => Err(Reject::new(Code::KeyInUse, [&owner])),
        _ => {
            txn.put(&tables::DEVICE_KEYS, spki, &KeyOwner { device_id });
            Ok(())
        }
    }
}

fn revoke_device(txn: &mut Txn<'_>, command: &RevokeDevice) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let id = command.device_id;
    let done = |index: u64, already: bool, cancelled: u32| {
        Ok(Reply::Revoked(Revoked {
            index,
            already,
            cancelled,
        }))
    };
    let Some(mut device) = device(txn, id) else {
        return match bans::ban(txn, id) {
            Some(ban) => done(ban.revoked_index, true, 0),
            None => Err(Reject::new(Code::NoSuchDevice, [&id])),
        };
    };
    if device.status() == DeviceStatus::Revoked {
        return done(device.revoked_index, true, 0);
    }
    let cancelled = revoke(txn, &mut device, &command.reason);
    done(txn.index, false, cancelled)
}

/// Revokes a trusted device, its certificates and its work. Returns the number of cancelled dispatches.
pub(super) fn revoke(txn: &mut Txn<'_>, device: &mut Device, reason: &str) -> u32 {
    let id = device.id;
    device.set_status(DeviceStatus::Revoked);
    device.revoked_at = txn.now;
    device.revoked_by = txn.actor.to_string();
    device.revoked_index = txn.index;
    device.reason = reason.to_owned();
    txn.put(&tables::DEVICES, id, device);
    super::clones::remove(txn, id);
    ca::device_gone(txn, id);
    pairing::leave_key(txn, device);
    let certificates = revoke_all(txn, CertificateKind::Node, &id.to_string());
    txn.emit(
        "identity.device_revoked",
        id,
        [
            ("name", device.name.clone()),
            ("reason", reason.to_owned()),
            ("certificates", certificates.to_string()),
        ],
    );
    nodes::close_session(txn, id, "revoked");
    workers::on_revoked(txn, id);
    let cancelled = dispatch::cancel_all(txn, id, "revoked");
    crate::rollouts::on_untrusted(txn, id, crate::rollouts::reasons::REVOKED);
    pairing::end_pending(txn, id, "the device was revoked");
    cancelled
}

/// Returns `reason`, or `before` if `reason` is empty.
pub(super) fn use_of(reason: &str, before: &str) -> String {
    if reason.is_empty() { before } else { reason }.to_owned()
}

fn renew_operator(txn: &mut Txn<'_>, command: &RenewOperatorCertificate) -> Result<Reply, Reject> {
    let name = command.name.as_str();
    // No release proposes this command for such a person, so the check needs no feature level.
    if !access::active(txn, name)?.uses_certificates() {
        return Err(check::invalid("the operator", &"they use the company sign-in"));
    }
    let fingerprint = record_unused(txn, CertificateKind::Operator, name, &command.certificate, 0)?;
    txn.emit(
        "identity.operator_certificate_renewed",
        name,
        [
            ("fingerprint", fingerprint.to_string()),
            ("not_after", command.certificate.not_after.to_string()),
        ],
    );
    Ok(Reply::done())
}

fn revoke_operator_certificate(
    txn: &mut Txn<'_>,
    command: &RevokeOperatorCertificate,
) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let known = certificate_by_fingerprint(txn, command.fingerprint)
        .filter(|certificate| certificate.kind() == CertificateKind::Operator);
    let Some(mut certificate) = known else {
        return crate::backup::revoke_lost(txn, command.fingerprint, &command.reason).map(|()| Reply::done());
    };
    if certificate.status() == CertificateStatus::Revoked {
        return Ok(Reply::done());
    }
    let others = certificates_of(txn, CertificateKind::Operator, &certificate.subject);
    let own = match txn.actor {
        Actor::Operator { fingerprint, .. } => Some(*fingerprint),
        _ => None,
    };
    // The caller's own certificate counts as in use, because this command uses it.
    let another = |other: &Certificate| {
        other.fingerprint != certificate.fingerprint
            && (is_in_use(other, txn.now) || own == Some(other.fingerprint))
    };
    if access::is_last_admin(txn, &certificate.subject, txn.now) && !others.iter().any(another) {
        return Err(Reject::new(Code::LastAdmin, [&certificate.subject]));
    }
    certificate.set_status(CertificateStatus::Revoked);
    txn.put(&tables::CERTIFICATES, certificate.fingerprint, &certificate);
    ca::revoked(txn, &certificate);
    txn.emit(
        "identity.operator_certificate_revoked",
        &certificate.subject,
        [
            ("fingerprint", certificate.fingerprint.to_string()),
            ("reason", command.reason.clone()),
        ],
    );
    // Also revoke tokens of superseded certificates: they are on the same machine, and their parent cannot be revoked.
    let tokens = access::tokens(txn, Some(&certificate.subject));
    for parent in tokens.iter().filter_map(|(_, token)| token.parent) {
        let is_replaced = !access::is_token_key(parent)
            && tables::CERTIFICATES
                .get(txn, parent)
                .is_none_or(|parent| parent.status() == CertificateStatus::Superseded);
        if is_replaced {
            access::revoke_children(txn, &certificate.subject, parent);
        }
    }
    access::revoke_children(txn, &certificate.subject, certificate.fingerprint);
    let reason = format!("a certificate of {} was revoked", certificate.subject);
    Ok(rights::end(txn, &certificate.subject, Loss::Certificate, &reason))
}
