//! Converts a device and its certificates to wire messages for operators.

use palyra_proto::node::v1 as wire;
use palyra_state::identity::{self, Ban, Certificate, CertificateKind, CloneSuspicion, Device, Rotation};
use palyra_state::{Code, Id, Read, Reject};

use crate::base::convert;
use crate::base::error::Error;

/// Returns the device with this id, even if it was removed.
pub(crate) fn device_of(view: &dyn Read, id: Id) -> Result<wire::DeviceInfo, Error> {
    let known = identity::device(view, id).map(|device| device_info(view, device));
    let found = known.or_else(|| Some(removed_info(view, identity::ban(view, id)?)));
    found.ok_or_else(|| Reject::new(Code::NoSuchDevice, [&id]).into())
}

/// Builds the wire description of a removed device from its ban record.
pub(crate) fn removed_info(view: &dyn Read, ban: Ban) -> wire::DeviceInfo {
    let record = Device {
        id: ban.id,
        name: ban.name,
        revoked_at: ban.revoked_at,
        revoked_by: ban.revoked_by,
        reason: ban.reason,
        replaced_by: ban.replaced_by,
        ..Device::default()
    };
    wire::DeviceInfo {
        status: "removed".to_owned(),
        removed_at_ms: ban.removed_at,
        removed_by: ban.removed_by,
        purgeable_at_ms: ban.expires_at,
        ..device_info(view, record)
    }
}

pub(crate) fn device_info(view: &dyn Read, record: Device) -> wire::DeviceInfo {
    let certificates = identity::certificates_of(view, CertificateKind::Node, &record.id.to_string());
    wire::DeviceInfo {
        id: record.id.to_string(),
        team: palyra_state::teams::of_device(view, record.id),
        status: record.status().as_str().to_owned(),
        name: record.name,
        paired_at_ms: record.paired_at,
        paired_by: record.paired_by,
        paired_by_token: record.paired_by_token,
        revoked_at_ms: record.revoked_at,
        revoked_by: record.revoked_by,
        reason: record.reason,
        certificates: certificates.into_iter().map(certificate_info).collect(),
        counter: record.counter,
        counter_source: record.counter_source,
        counter_at_ms: record.counter_at,
        suspicion: record.suspicion.map(suspicion_info),
        rotation: record.rotation.map(rotation_info),
        recovered_at_ms: record.recovered_at,
        labels: record.labels,
        replaced_by: record.replaced_by.map(|id| id.to_string()).unwrap_or_default(),
        ..wire::DeviceInfo::default()
    }
}

fn suspicion_info(suspicion: CloneSuspicion) -> wire::CloneSuspicion {
    wire::CloneSuspicion {
        since_ms: suspicion.since,
        taken_from: suspicion.taken_from,
        refused_from: suspicion.refused_from,
        shown_counter: suspicion.shown_counter,
        counter: suspicion.counter,
        how: suspicion.how,
    }
}

fn rotation_info(rotation: Rotation) -> wire::Rotation {
    wire::Rotation {
        state: rotation.state(palyra_platform::wall_ms()).as_str().to_owned(),
        requested_at_ms: rotation.requested_at,
        requested_by: rotation.requested_by,
        reason: rotation.reason,
        deadline_at_ms: rotation.deadline_at,
        fetched_at_ms: rotation.fetched_at,
        used_at_ms: rotation.used_at,
        index: rotation.index,
    }
}

fn certificate_info(certificate: Certificate) -> wire::CertificateInfo {
    wire::CertificateInfo {
        fingerprint: certificate.fingerprint.to_string(),
        serial: certificate
            .serial
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect(),
        status: convert::certificate_status(&certificate).to_owned(),
        not_before_ms: certificate.not_before,
        not_after_ms: certificate.not_after,
        authority: certificate.authority,
        issued_at_ms: certificate.issued_at,
        used_at_ms: certificate.used_at,
        superseded_at_ms: certificate.superseded_at,
        counter: certificate.counter,
    }
}
