//! Invariant checks for enrolment keys: their counters, their devices and their pending requests.

use std::collections::BTreeSet;

use super::{Findings, all};
use crate::identity::DeviceStatus;
use crate::ids::Id;
use crate::pairing::{self, RequestStatus};
use crate::read::Read;
use crate::tables;

pub(super) fn check(r: &dyn Read, findings: &mut Findings) {
    let keys = pairing::keys(r);
    let mut devices = all(r, &tables::DEVICES);
    devices.retain(|device| device.status() == DeviceStatus::Trusted && device.enrolment_key.is_some());
    let mut requests = all(r, &tables::PAIRINGS);
    requests
        .retain(|request| request.status() == RequestStatus::PendingApproval && request.key_id().is_some());
    let names: BTreeSet<&str> = keys.iter().map(|key| key.name.as_str()).collect();
    findings.equal("names of keys are unique", "names", names.len(), keys.len());
    findings.expect("keys are bounded", keys.len() <= pairing::KEYS_STORED, || {
        keys.len().to_string()
    });
    for key in &keys {
        let (name, id) = (key.name.as_str(), Some(key.id));
        let own = devices.iter().filter(|device| device.enrolment_key == id);
        let own: Vec<Id> = own.map(|device| device.id).collect();
        let pending = requests.iter().filter(|request| request.key_id() == id).count();
        findings.equal("a key counts its devices", name, key.devices as usize, own.len());
        findings.equal("a key counts its requests", name, key.pending as usize, pending);
        findings.equal(
            "a key lists its devices",
            name,
            pairing::key_devices(r, key.id, None, usize::MAX),
            own,
        );
        let counted = key.devices + key.pending <= key.used && key.used <= key.uses;
        findings.expect("a key admits no more machines than its uses", counted, || {
            name.to_owned()
        });
        let is_closed = key.revoked_at == 0 || pending == 0;
        findings.expect("a revoked key has no pending request", is_closed, || {
            name.to_owned()
        });
        let (is_listed, is_due) = (
            tables::KEYS_REVOKING.has(r, key.id),
            key.revokes_devices && key.devices > 0,
        );
        findings.equal("an unfinished revocation is listed", name, is_listed, is_due);
    }
    let held = keys.iter().map(|key| (key.devices + key.pending) as usize).sum();
    findings.equal(
        "a key outlives its devices and requests",
        "records",
        devices.len() + requests.len(),
        held,
    );
    let due = tables::EPHEMERAL_DUE.due(r, u64::MAX, usize::MAX);
    for device in devices.iter().filter(|device| device.ephemeral_ms != 0) {
        findings.expect("an ephemeral device is due", due.contains(&device.id), || {
            device.id.to_string()
        });
    }
}
