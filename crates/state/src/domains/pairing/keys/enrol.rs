//! Using an enrolment key: counting the use, and admitting the device or opening its pairing request.

use super::rules::{change, check_labels_allowed, known, labels_text};
use super::{Enrol, EnrolmentKey, KEY_REQUESTS_PENDING, KeyStatus, approves, key, keys, labels_need_admin};
use crate::duration;
use crate::identity::{self, CertificateKind, Device, NewCertificate};
use crate::ids::{Fingerprint, Id};
use crate::pairing::{Method, Request, RequestStatus, attempts, decide, pending_of, request, totals};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::rights::{self, Kind};
use crate::tables::{self, Text};
use crate::txn::Txn;
use crate::{approvals, ca, check, limits, nodes};

/// How far a machine's enrolment with a key has come.
#[derive(Clone, Debug, PartialEq)]
pub enum Enrolment {
    /// The machine has not used the key yet, and may do so now.
    New,
    /// The machine's request waits for an operator.
    Pending(Box<Request>),
    /// The key has admitted the machine.
    Admitted(Box<Device>),
}

/// Finds the enrolment of the machine with this device id and public key.
///
/// # Errors
/// The machine has not enrolled, and cannot: the key is not active, or the id or public key is taken or banned.
pub fn enrolment(
    r: &dyn Read,
    key: &EnrolmentKey,
    device_id: Id,
    spki: Fingerprint,
    now: u64,
) -> Result<Enrolment, Reject> {
    attempts::refuse_revoked(r, device_id)?;
    let taken = || Err(Reject::new(Code::DeviceIdTaken, [&device_id]));
    match (identity::device(r, device_id), pending_of(r, device_id)) {
        (Some(device), _) if device.enrolment_key == Some(key.id) && device.spki == spki => {
            return Ok(Enrolment::Admitted(Box::new(device)));
        }
        (None, Some(request)) if request.key_id() == Some(key.id) && request.csr_spki == spki => {
            return Ok(Enrolment::Pending(Box::new(request)));
        }
        (None, None) => {}
        _ => return taken(),
    }
    match key.status(now) {
        KeyStatus::Active => {}
        KeyStatus::UsedUp => return Err(Reject::new(Code::KeyUsedUp, [&key.name, &key.uses])),
        KeyStatus::Expired => return Err(Reject::new(Code::KeyExpired, [&key.name, &key.expires_at])),
        KeyStatus::Suspended => return Err(Reject::new(Code::KeySuspended, [&key.name])),
        KeyStatus::Revoked => return Err(Reject::new(Code::KeyRevoked, [&key.name])),
    }
    identity::check_ban(r, device_id, Some(spki))?;
    if let Some(owner) = identity::device_of_key(r, spki) {
        return Err(Reject::new(Code::KeyInUse, [&owner]));
    }
    let may_be_full = totals(r).pending >= KEY_REQUESTS_PENDING;
    if may_be_full && !approves(r, key) && pending_of_keys(r) >= KEY_REQUESTS_PENDING {
        return Err(Reject::new(Code::TooManyPending, [&KEY_REQUESTS_PENDING]));
    }
    Ok(Enrolment::New)
}

/// The number of pending requests that were made with a key.
pub(crate) fn pending_of_keys(r: &dyn Read) -> u64 {
    keys(r).iter().map(|key| u64::from(key.pending)).sum()
}

pub(crate) fn enrol(txn: &mut Txn<'_>, command: &Enrol) -> Result<Reply, Reject> {
    check::id("the pairing id", command.pairing_id)?;
    check::id("the device id", command.device_id)?;
    check::filled("the device's name", &command.device_name, limits::NAME_MAX)?;
    check::bytes("the CSR", &command.csr_der, limits::CERTIFICATE_MAX)?;
    check::filled("the SAS", &command.sas, 16)?;
    check::text("the source", &command.source, limits::REASON_MAX)?;
    let found = known(txn, command.key_id)?;
    let (device_id, spki, now) = (command.device_id, command.certificate.spki, txn.now);
    if enrolment(txn, &found, device_id, spki, now)? != Enrolment::New {
        // Deliberate bug for the fault harness: a retry takes another use.
        if palyra_fault::planted("key-retry-counted") {
            change(txn, found.id, |key| key.used = key.uses.min(key.used + 1));
        }
        return Ok(Reply::done());
    }
    let waits = !approves(txn, &found);
    change(txn, found.id, |key| {
        key.used += 1;
        key.pending += u32::from(waits);
        key.last_used_at = now;
    });
    if waits {
        return open_request(txn, &found, command).map(|()| Reply::done());
    }
    let machine = (device_id, command.device_name.as_str());
    let by = format!("key/{}", found.name);
    let (name, fingerprint) = admit(txn, &found, machine, &command.certificate, None, by)?;
    txn.emit(
        "pairing.enrolled",
        device_id,
        [
            ("device_name", name),
            ("enrolment_key", found.name),
            ("fingerprint", fingerprint.to_string()),
            ("key", spki.to_string()),
            ("source", command.source.clone()),
            ("served_by", command.served_by.to_string()),
        ],
    );
    Ok(Reply::done())
}

fn open_request(txn: &mut Txn<'_>, key: &EnrolmentKey, command: &Enrol) -> Result<(), Reject> {
    if request(txn, command.pairing_id).is_some() {
        return Err(check::invalid("the pairing id", &"it exists already"));
    }
    attempts::forget_oldest(txn);
    let new = Request {
        id: command.pairing_id,
        code_id: key.id,
        device_id: command.device_id,
        device_name: command.device_name.clone(),
        csr_der: command.csr_der.clone(),
        csr_spki: command.certificate.spki,
        sas: command.sas.clone(),
        source: command.source.clone(),
        method: Method::Key as i32,
        served_by: command.served_by,
        status: RequestStatus::PendingApproval as i32,
        created_at: txn.now,
        expires_at: txn.now + limits::REQUEST_TTL,
        ..Request::default()
    };
    rights::act_for(txn, Kind::EnrolmentKey, key.id);
    rights::record(txn, Kind::PairingRequest, new.id);
    decide::insert(txn, &new);
    txn.emit(
        "pairing.proved",
        new.id,
        [
            ("device", new.device_id.to_string()),
            ("device_name", new.device_name.clone()),
            ("enrolment_key", key.name.clone()),
            ("method", new.method().as_str().to_owned()),
            ("source", new.source.clone()),
            ("served_by", new.served_by.to_string()),
            ("key", new.csr_spki.to_string()),
        ],
    );
    let mut terms = format!("; enrolment key {}", key.name);
    if !key.labels.is_empty() {
        terms.push_str(&format!(" with labels {}", labels_text(key)));
    }
    if !key.team.is_empty() {
        terms.push_str(&format!("; team {}", key.team));
    }
    if key.ephemeral_ms != 0 {
        terms.push_str(&format!("; removed after {} offline", duration(key.ephemeral_ms)));
    }
    approvals::open_pairing(txn, &new, &format!("operator/{}", key.owner), &terms)
}

/// Admits the machine of a request that an operator approves. Returns its name and its certificate's fingerprint.
pub(crate) fn admit_approved(
    txn: &mut Txn<'_>,
    request: &Request,
    certificate: &NewCertificate,
) -> Result<(String, Fingerprint), Reject> {
    let found = known(txn, request.code_id)?;
    if found.suspended && crate::cluster::has(txn, crate::Feature::CallerRights) {
        return Err(Reject::new(Code::KeySuspended, [&found.name]));
    }
    if labels_need_admin(txn, &found) {
        check_labels_allowed(txn, &found)?;
    }
    if identity::device(txn, request.device_id).is_some() {
        return Err(Reject::new(Code::DeviceIdTaken, [&request.device_id]));
    }
    let (machine, by) = (
        (request.device_id, request.device_name.as_str()),
        txn.actor.to_string(),
    );
    admit(txn, &found, machine, certificate, Some(request.id), by)
}

fn admit(
    txn: &mut Txn<'_>,
    key: &EnrolmentKey,
    (id, wanted): (Id, &str),
    certificate: &NewCertificate,
    pairing_id: Option<Id>,
    paired_by: String,
) -> Result<(String, Fingerprint), Reject> {
    nodes::count_device(txn)?;
    ca::device_trusted(txn, id);
    let fingerprint = identity::record(
        txn,
        CertificateKind::Node,
        &id.to_string(),
        certificate,
        pairing_id,
    )?;
    identity::claim_key(txn, certificate.spki, id)?;
    let name = free_name(txn, wanted, id);
    identity::rename(txn, id, "", &name);
    let device = Device {
        id,
        name: name.clone(),
        paired_at: txn.now,
        paired_by,
        paired_by_token: txn.owning_token(),
        has_trusted_name: identity::is_name_trusted(txn),
        spki: certificate.spki,
        labels: key.labels.clone(),
        enrolment_key: Some(key.id),
        ephemeral_ms: key.ephemeral_ms,
        ..Device::default()
    };
    txn.put(&tables::DEVICES, id, &device);
    txn.mark(&tables::KEY_DEVICES, (key.id, id));
    crate::teams::put_device(txn, id, &key.team);
    if key.ephemeral_ms != 0 {
        txn.mark(&tables::EPHEMERAL_DUE, (txn.now + key.ephemeral_ms, id));
    }
    change(txn, key.id, |key| key.devices += 1);
    Ok((name, fingerprint))
}

/// Returns `wanted` if no device has that name. Otherwise appends the end of the device id, because machines that
/// start from one image share a host name.
fn free_name(r: &dyn Read, wanted: &str, id: Id) -> String {
    let id = id.to_string().to_ascii_lowercase();
    let with = |length: usize| {
        let stem = check::cut(wanted.to_owned(), limits::NAME_MAX - length - 1);
        format!("{stem}-{}", &id[id.len() - length..])
    };
    let is_free = |name: &String| tables::DEVICES_BY_NAME.ids(r, Text(name), None, 1).is_empty();
    let mut short = [wanted.to_owned(), with(6)].into_iter();
    short.find(is_free).unwrap_or_else(|| with(id.len()))
}

/// Updates the key of a request that was just closed. A request that was not approved returns its use.
pub(crate) fn request_closed(txn: &mut Txn<'_>, request: &Request) {
    let Some(id) = request.key_id() else { return };
    let returned = u32::from(request.status() != RequestStatus::Approved);
    change(txn, id, |key| {
        key.pending = key.pending.saturating_sub(1);
        key.used = key.used.saturating_sub(returned);
    });
}

/// Takes a device off its key's list, when it is revoked or paired again.
pub(crate) fn leave_key(txn: &mut Txn<'_>, device: &Device) {
    let Some(id) = device.enrolment_key else { return };
    txn.delete(&tables::KEY_DEVICES, (id, device.id));
    change(txn, id, |key| key.devices = key.devices.saturating_sub(1));
    if key(txn, id).is_none_or(|key| key.devices == 0) {
        txn.delete(&tables::KEYS_REVOKING, id);
    }
}

/// Takes a device off the key of a team that it has left, because that team could revoke it with the key.
pub(crate) fn on_team_changed(txn: &mut Txn<'_>, mut device: Device, team: &str) {
    let of_key = device
        .enrolment_key
        .and_then(|id| key(txn, id))
        .unwrap_or_default();
    if of_key.team.is_empty() || of_key.team == team {
        return;
    }
    if tables::KEY_DEVICES.has(txn, (of_key.id, device.id)) {
        leave_key(txn, &device);
    }
    device.enrolment_key = None;
    txn.put(&tables::DEVICES, device.id, &device);
}
