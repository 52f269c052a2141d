//! The registry of devices ([`Device`]) and certificates ([`Certificate`]): which identities and keys are trusted.
//!
//! This module holds no private keys and signs nothing. Invariants: a certificate is recorded before it is handed out;
//! the holder's older certificates stay valid until the new one is first used; a device's counter never decreases;
//! revoking a device is permanent, and the same entry revokes its certificates, closes its session and cancels its
//! dispatches; a public key belongs to one device; a removed device's id and keys stay banned.

mod bans;
pub(crate) mod clones;
mod label_rules;
mod renewal;
pub(crate) mod replacement;
mod rules;

pub(crate) use bans::check_ban;
pub use bans::{Ban, ban, bans, bans_by_prefix};
pub use clones::suspected_clones;
pub(crate) use label_rules::{check_label_name, check_labels};
pub(crate) use renewal::note_use;
pub use renewal::{CertificatePolicy, CloneSuspicion, Rotation, RotationState, policy};
pub use replacement::{ReplaceDevice, name_after_replacement, present_device, replacements};
pub(crate) use rules::{
    apply, claim_key, is_valid, longest_in_use, record, record_lost, rename, revoke_all, works,
};

use std::collections::BTreeMap;

use bytes::Bytes;

pub use crate::commands::identity::{Action, Command};
use crate::ids::{Fingerprint, Id};
use crate::read::Read;
use crate::tables;

/// Whether a device has access to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum DeviceStatus {
    /// The device has access.
    Trusted = 0,
    /// The device's access is permanently revoked.
    Revoked = 1,
}

named!(DeviceStatus);

/// A machine that was paired.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Device {
    /// The device id, which is also the node's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// Whether the device is trusted or revoked.
    #[prost(enumeration = "DeviceStatus", tag = "2")]
    pub status: i32,
    /// The device's name, chosen by the machine or by an operator.
    #[prost(string, tag = "3")]
    pub name: String,
    /// When the device's pairing was approved.
    #[prost(uint64, tag = "4")]
    pub paired_at: u64,
    /// The actor that approved the pairing.
    #[prost(string, tag = "5")]
    pub paired_by: String,
    /// When the device was revoked; 0 if it was not.
    #[prost(uint64, tag = "6")]
    pub revoked_at: u64,
    /// The actor that revoked the device.
    #[prost(string, tag = "7")]
    pub revoked_by: String,
    /// Why the device was revoked.
    #[prost(string, tag = "8")]
    pub reason: String,
    /// The SHA-256 of the SubjectPublicKeyInfo of the device's newest certificate.
    #[prost(message, required, tag = "9")]
    pub spki: Fingerprint,
    /// Log index of the revocation; 0 when there is none.
    #[prost(uint64, tag = "10")]
    pub revoked_index: u64,
    /// The counter of the latest renewal or recovery; never decreases. The node stores the same number, so two machines
    /// with copies of one data directory can be detected.
    #[prost(uint64, tag = "20")]
    pub counter: u64,
    /// The address that the latest renewal or recovery came from.
    #[prost(string, tag = "21")]
    pub counter_source: String,
    /// When the latest renewal or recovery took place.
    #[prost(uint64, tag = "22")]
    pub counter_at: u64,
    /// Set while the device is suspected of being cloned.
    #[prost(message, optional, tag = "23")]
    pub suspicion: Option<CloneSuspicion>,
    /// The latest operator request to rotate the device's certificate.
    #[prost(message, optional, tag = "24")]
    pub rotation: Option<Rotation>,
    /// When the device last recovered from an expired certificate; 0 if never.
    #[prost(uint64, tag = "25")]
    pub recovered_at: u64,
    /// Accept the next renewal regardless of its counter. Set when an operator clears a clone suspicion or the device
    /// is paired again.
    #[prost(bool, tag = "26")]
    pub resync: bool,
    /// The labels that operators or the enrolment key set. They override the labels that the node claims.
    #[prost(btree_map = "string, string", tag = "50")]
    pub labels: BTreeMap<String, String>,
    /// The enrolment key that admitted the device, if one did.
    #[prost(message, optional, tag = "51")]
    pub enrolment_key: Option<Id>,
    /// How long the device may be offline before it is removed; 0 means never.
    #[prost(uint64, tag = "52")]
    pub ephemeral_ms: u64,
    /// Whether a credential that may set trusted labels has approved or chosen the name. `None` for a device that was
    /// paired below feature level 7.
    #[prost(bool, optional, tag = "53")]
    pub has_trusted_name: Option<bool>,
    /// The API token with which `paired_by` approved the device; empty for a person.
    #[prost(string, tag = "54")]
    pub paired_by_token: String,
    /// The device that has taken this one's place.
    #[prost(message, optional, tag = "55")]
    pub replaced_by: Option<Id>,
}

/// The kind of a certificate's holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum CertificateKind {
    /// A device; the subject is its id in text form.
    Node = 0,
    /// An operator; the subject is its name.
    Operator = 1,
    /// A replica; the subject is its id in decimal.
    Replica = 2,
}

named!(CertificateKind);

/// The status of a certificate. Expiry is not stored here; it is computed from the clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum CertificateStatus {
    /// The certificate is in use.
    Active = 0,
    /// Invalid because a newer certificate is in use.
    Superseded = 1,
    /// Invalid because it was revoked.
    Revoked = 2,
    /// Valid but not used yet. The previous certificate stays valid until this one is first used.
    Issued = 3,
}

named!(CertificateStatus);

/// A certificate that was issued.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Certificate {
    /// SHA-256 of `der`.
    #[prost(message, required, tag = "1")]
    pub fingerprint: Fingerprint,
    /// Serial number, big endian.
    #[prost(bytes = "bytes", tag = "2")]
    pub serial: Bytes,
    /// The kind of holder.
    #[prost(enumeration = "CertificateKind", tag = "3")]
    pub kind: i32,
    /// Device id, operator name, or replica id.
    #[prost(string, tag = "4")]
    pub subject: String,
    /// The certificate, DER.
    #[prost(bytes = "bytes", tag = "5")]
    pub der: Bytes,
    /// When the certificate becomes valid.
    #[prost(uint64, tag = "6")]
    pub not_before: u64,
    /// When the certificate expires (exclusive).
    #[prost(uint64, tag = "7")]
    pub not_after: u64,
    /// The replica whose intermediate CA signed the certificate; 0 for the root CA.
    #[prost(uint64, tag = "8")]
    pub authority: u64,
    /// The certificate's status.
    #[prost(enumeration = "CertificateStatus", tag = "9")]
    pub status: i32,
    /// When the certificate was recorded.
    #[prost(uint64, tag = "10")]
    pub issued_at: u64,
    /// The pairing request that produced the certificate, if any.
    #[prost(message, optional, tag = "11")]
    pub pairing_id: Option<Id>,
    /// The SHA-256 of the certificate's SubjectPublicKeyInfo.
    #[prost(message, required, tag = "12")]
    pub spki: Fingerprint,
    /// The log index at which the certificate was recorded, used to order a holder's certificates; 0 if the certificate
    /// was active immediately.
    #[prost(uint64, tag = "20")]
    pub issued_index: u64,
    /// When the certificate was first used; 0 if it is unused or was active immediately.
    #[prost(uint64, tag = "21")]
    pub used_at: u64,
    /// When a newer certificate superseded this one; 0 if none has.
    #[prost(uint64, tag = "22")]
    pub superseded_at: u64,
    /// The device's renewal counter for this certificate; 0 for the first certificate.
    #[prost(uint64, tag = "23")]
    pub counter: u64,
    /// The number of the signing intermediate or root CA; 0 means the first.
    #[prost(uint32, tag = "35")]
    pub authority_number: u32,
}

impl Certificate {
    /// The issuer: the replica id (0 for a root CA) and the CA's number.
    #[must_use]
    pub fn issuer(&self) -> (u64, u32) {
        (self.authority, self.authority_number.max(1))
    }
}

/// A signed certificate that a command carries and that is not recorded yet.
#[derive(Clone, PartialEq, prost::Message)]
pub struct NewCertificate {
    /// The certificate, DER; its SHA-256 becomes the fingerprint.
    #[prost(bytes = "bytes", tag = "1")]
    pub der: Bytes,
    /// The SHA-256 of the certificate's SubjectPublicKeyInfo.
    #[prost(message, required, tag = "2")]
    pub spki: Fingerprint,
    /// Serial number, big endian.
    #[prost(bytes = "bytes", tag = "3")]
    pub serial: Bytes,
    /// When the certificate becomes valid.
    #[prost(uint64, tag = "4")]
    pub not_before: u64,
    /// When the certificate expires (exclusive).
    #[prost(uint64, tag = "5")]
    pub not_after: u64,
    /// The replica whose intermediate CA signed the certificate; 0 for the root CA.
    #[prost(uint64, tag = "6")]
    pub authority: u64,
    /// The number of the signing intermediate or root CA; 0 means the first.
    #[prost(uint32, tag = "35")]
    pub authority_number: u32,
}

impl NewCertificate {
    /// SHA-256 of the DER.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.der)
    }
}

/// The name of a device, even if it was removed.
#[must_use]
pub fn device_name(r: &dyn Read, id: Id) -> Option<String> {
    device(r, id)
        .map(|device| device.name)
        .or_else(|| ban(r, id).map(|ban| ban.name))
}

/// The device that a public key belongs to.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct KeyOwner {
    /// The device's id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
}

/// Revokes a device. The same entry revokes its certificates and closes its session, open dispatches and any pending
/// pairing. Idempotent. Actor: operator. Reply: `Revoked`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RevokeDevice {
    /// The device to revoke.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The reason for the revocation; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Renames a device, even a revoked one. Names need not be unique. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RenameDevice {
    /// The device to rename.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The new name. Must not be empty.
    #[prost(string, tag = "2")]
    pub name: String,
}

/// Deletes a revoked device's record and node. Its id and keys stay banned (see [`Ban`]), its certificates stay revoked
/// until they expire, and its finished work is pruned as usual. Idempotent. Actor: operator. Reply: `Revoked`, which
/// describes the revocation.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemoveDevice {
    /// The device to remove.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The reason for the removal; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// Revoke the device first if it is still trusted.
    #[prost(bool, tag = "3")]
    pub revoke: bool,
}

/// Deletes a removed device's ban, so that a machine with its id or keys may pair again. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PurgeDevice {
    /// The removed device.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The reason for lifting the ban; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// Purge even if one of the device's certificates has not expired.
    #[prost(bool, tag = "3")]
    pub force: bool,
}

/// Records a device's next certificate; the current one stays valid until the next is used. Repeating a counter with
/// the same key returns the same certificate. Repeating it with another key marks the device as a suspected clone.
/// Actor: that node. Reply: `Renewed`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RenewCertificate {
    /// The device that renews.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The new certificate.
    #[prost(message, required, tag = "2")]
    pub certificate: NewCertificate,
    /// The node's stored counter plus one; starts at 1.
    #[prost(uint64, tag = "3")]
    pub counter: u64,
    /// The address that the request came from.
    #[prost(string, tag = "4")]
    pub source: String,
}

/// Uses the caller's certificate, which invalidates older ones. Has no other effect. Actor: operator. Reply: `Done`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ConfirmCertificate {}

/// Asks a device to replace its certificate and key now. Does nothing if a request is already open. Actor: operator.
/// Reply: `RotationRequested`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RotateDevice {
    /// The device that must rotate.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The reason for the rotation; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// The time allowed for starting to use the new certificate, in milliseconds; 0 means one day.
    #[prost(uint64, tag = "3")]
    pub deadline_ms: u64,
}

/// Records the next certificate of a device whose certificates have expired. The serving replica has verified that the
/// request is signed with the key of `shown`. The counter is checked as in a renewal, and a suspected clone cannot
/// recover. Actor: replica. Reply: `Renewed`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RecoverDevice {
    /// The device that recovers.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The new certificate.
    #[prost(message, required, tag = "2")]
    pub certificate: NewCertificate,
    /// The node's stored counter plus one; starts at 1.
    #[prost(uint64, tag = "3")]
    pub counter: u64,
    /// The address that the request came from.
    #[prost(string, tag = "4")]
    pub source: String,
    /// The certificate whose key signed the request.
    #[prost(message, required, tag = "5")]
    pub shown: Fingerprint,
}

/// Clears a clone suspicion and accepts the next renewal regardless of its counter. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ClearClone {
    /// The suspected device.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The reason for clearing the suspicion; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Sets the cluster-wide certificate policy. Actor: admin. Reply: `Done`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SetPolicy {
    /// How long after its certificate expires a device may recover without pairing again; 0 disables recovery.
    #[prost(uint64, tag = "1")]
    pub recovery_ms: u64,
}

/// Revokes one certificate of an operator. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RevokeOperatorCertificate {
    /// The fingerprint of the certificate to revoke.
    #[prost(message, required, tag = "1")]
    pub fingerprint: Fingerprint,
    /// The reason for the revocation; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Records an operator's next certificate; the current one stays valid until the next is used. Actor: that operator, or
/// an admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RenewOperatorCertificate {
    /// The operator's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new certificate.
    #[prost(message, required, tag = "2")]
    pub certificate: NewCertificate,
}

/// The device with this id, revoked or not.
#[must_use]
pub fn device(r: &dyn Read, id: Id) -> Option<Device> {
    tables::DEVICES.get(r, id)
}

/// Up to `limit` devices in id order, starting after `after`.
#[must_use]
pub fn devices(r: &dyn Read, after: Option<Id>, limit: usize) -> Vec<Device> {
    tables::DEVICES.page(r, (), after, limit)
}

/// Devices whose id begins with `prefix` (text form, either case), at most `limit`.
#[must_use]
pub fn devices_by_prefix(r: &dyn Read, prefix: &str, limit: usize) -> Vec<Device> {
    tables::DEVICES.by_id_prefix(r, prefix, limit)
}

/// Up to `limit` devices with this name, in id order, starting after `after`.
#[must_use]
pub fn devices_by_name(r: &dyn Read, name: &str, after: Option<Id>, limit: usize) -> Vec<Device> {
    let ids = tables::DEVICES_BY_NAME.ids(r, tables::Text(name), after, limit);
    ids.into_iter().filter_map(|id| device(r, id)).collect()
}

/// The device, revoked or not, that owns the public key with this SubjectPublicKeyInfo hash.
#[must_use]
pub fn device_of_key(r: &dyn Read, spki: Fingerprint) -> Option<Id> {
    tables::DEVICE_KEYS.get(r, spki).map(|owner| owner.device_id)
}

/// The certificate with this fingerprint.
#[must_use]
pub fn certificate_by_fingerprint(r: &dyn Read, fingerprint: Fingerprint) -> Option<Certificate> {
    tables::CERTIFICATES.get(r, fingerprint)
}

/// A holder's stored certificates, oldest first.
#[must_use]
pub fn certificates_of(r: &dyn Read, kind: CertificateKind, subject: &str) -> Vec<Certificate> {
    let mut found: Vec<Certificate> = tables::CERTIFICATES_OF
        .suffixes(r, (kind as u32, tables::Text(subject)), usize::MAX)
        .iter()
        .filter_map(|bytes| Fingerprint::from_slice(bytes))
        .filter_map(|fingerprint| certificate_by_fingerprint(r, fingerprint))
        .collect();
    found.sort_by_key(|certificate| {
        (
            certificate.issued_at,
            certificate.issued_index,
            certificate.fingerprint,
        )
    });
    found
}

/// The value of [`Device::has_trusted_name`] for a name that the actor approves or chooses.
pub(crate) fn is_name_trusted(txn: &crate::txn::Txn<'_>) -> Option<bool> {
    crate::cluster::has(txn, crate::Feature::NamedRights).then(|| txn.may(crate::rights::TRUSTED_LABELS))
}

impl Device {
    /// Whether a file may give the device a secret by its name. A machine chooses its own name, and so does whoever
    /// holds an enrolment key.
    #[must_use]
    pub fn is_known_by_name(&self, r: &dyn Read) -> bool {
        self.has_trusted_name.unwrap_or_else(|| {
            self.paired_by.strip_prefix("operator/").is_some_and(|name| {
                crate::rights::Rights::of(r, name, Fingerprint::ZERO).may(r, crate::rights::TRUSTED_LABELS)
            })
        })
    }
}
