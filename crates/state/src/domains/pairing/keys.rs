//! Enrolment keys: one secret with which many machines pair, up to a number of uses.
//!
//! A replica checks the machine's proof and proposes [`Enrol`]. Apply counts the use, and either admits the device or
//! opens a pairing request. Invariants: `used` never exceeds `uses`; a machine uses a key once, however often it
//! retries; a key never replaces an existing device; a request that is not approved returns its use; a revoked key
//! stays revoked and has no pending request; a key is stored for as long as a device that it admitted is trusted.

pub(super) mod enrol;
pub(super) mod rules;
pub(super) mod sweep;

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::identity::NewCertificate;
use crate::ids::{Fingerprint, Id};
use crate::read::Read;
use crate::rights::{Rights, TRUSTED_LABELS};
use crate::{approvals, policy, tables};

/// The maximum number of keys that are in use: see [`EnrolmentKey::is_held`].
pub const KEYS_HELD: u64 = 512;
/// The maximum number of stored keys. The rest are history, and the oldest is deleted first.
pub const KEYS_STORED: usize = 1_024;
/// The maximum number of uses of one key.
pub const KEY_USES_MAX: u32 = 1_000_000;
/// The allowed lifetimes of a key.
pub const KEY_TTL: std::ops::RangeInclusive<u64> = crate::limits::SECOND..=3_660 * crate::limits::DAY;
/// The lifetime of a key if none is given.
pub const KEY_TTL_DEFAULT: u64 = 90 * crate::limits::DAY;
/// The allowed times after which an offline ephemeral device is removed.
pub const EPHEMERAL_AFTER: std::ops::RangeInclusive<u64> =
    10 * crate::limits::SECOND..=366 * crate::limits::DAY;
/// The maximum number of pending requests of all keys. PINs and tickets have their own limit.
pub const KEY_REQUESTS_PENDING: u64 = 1_024;
/// The maximum number of devices that one log entry revokes or checks for removal.
pub const KEY_SWEEP_BATCH: usize = 64;

// A full table of keys or requests always holds one that may be deleted.
const _: () = assert!(KEYS_HELD < KEYS_STORED as u64);
const _: () = assert!(KEY_REQUESTS_PENDING + crate::limits::REQUESTS_PENDING < crate::limits::REQUESTS);

/// Whether an enrolment key admits machines. It is computed, not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum KeyStatus {
    /// The key can be used.
    Active,
    /// All uses are taken.
    UsedUp,
    /// The key's lifetime has passed.
    Expired,
    /// The cluster was restored, so the count may be too low. Extending the key resumes it.
    Suspended,
    /// The key was revoked.
    Revoked,
}

named!(KeyStatus);

/// An enrolment key.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EnrolmentKey {
    /// The key's id, which the key file contains.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The key's name, unique among the stored keys.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The keys that check a machine's proof and sign the response, sealed under the KEK.
    #[prost(bytes = "bytes", tag = "3")]
    pub sealed: Bytes,
    /// How many machines may enrol.
    #[prost(uint32, tag = "4")]
    pub uses: u32,
    /// How many machines were admitted or are waiting for approval.
    #[prost(uint32, tag = "5")]
    pub used: u32,
    /// How many machines are waiting for approval.
    #[prost(uint32, tag = "6")]
    pub pending: u32,
    /// How many of the admitted devices are still trusted.
    #[prost(uint32, tag = "7")]
    pub devices: u32,
    /// The operator-set labels that each admitted device gets.
    #[prost(btree_map = "string, string", tag = "8")]
    pub labels: BTreeMap<String, String>,
    /// Whether the key admits machines without a person, where the policies allow it: see [`approves`].
    #[prost(bool, tag = "9")]
    pub approve: bool,
    /// How long an admitted device may be offline before it is removed; 0 means never.
    #[prost(uint64, tag = "10")]
    pub ephemeral_ms: u64,
    /// When the key was created.
    #[prost(uint64, tag = "11")]
    pub created_at: u64,
    /// The name of the operator who created the key.
    #[prost(string, tag = "12")]
    pub owner: String,
    /// Whether the key was created with the right to set trusted labels, which only admins have.
    #[prost(bool, tag = "13")]
    pub by_admin: bool,
    /// When the key expires (exclusive).
    #[prost(uint64, tag = "14")]
    pub expires_at: u64,
    /// Set by a restore, and cleared by [`ExtendKey`].
    #[prost(bool, tag = "15")]
    pub suspended: bool,
    /// When the key was revoked; 0 if it was not.
    #[prost(uint64, tag = "16")]
    pub revoked_at: u64,
    /// The actor that revoked the key or, later, its devices.
    #[prost(string, tag = "17")]
    pub revoked_by: String,
    /// The reason for the revocation.
    #[prost(string, tag = "18")]
    pub reason: String,
    /// Whether the revocation includes the key's devices. It is complete when `devices` is 0.
    #[prost(bool, tag = "19")]
    pub revokes_devices: bool,
    /// When a machine last used the key; 0 if none has.
    #[prost(uint64, tag = "20")]
    pub last_used_at: u64,
    /// The team of each admitted device; empty for none.
    #[prost(string, tag = "21")]
    pub team: String,
}

impl EnrolmentKey {
    /// The key's status at `now`.
    #[must_use]
    pub fn status(&self, now: u64) -> KeyStatus {
        if self.revoked_at != 0 {
            KeyStatus::Revoked
        } else if now >= self.expires_at {
            KeyStatus::Expired
        } else if self.suspended {
            KeyStatus::Suspended
        } else if self.used >= self.uses {
            KeyStatus::UsedUp
        } else {
            KeyStatus::Active
        }
    }

    /// Whether the access policy or a secret relies on the key's labels.
    pub(crate) fn has_trusted_labels(&self, r: &dyn Read) -> bool {
        !self.labels.is_empty()
            && (policy::head(r).in_force || crate::vault::guarded(r, &self.labels, &self.team).is_some())
    }

    /// Whether the key must stay stored, and so counts towards its owner's share.
    #[must_use]
    pub fn is_held(&self, now: u64) -> bool {
        self.devices > 0 || self.pending > 0 || (self.revoked_at == 0 && now < self.expires_at)
    }
}

/// Creates an enrolment key. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CreateKey {
    /// The key's id.
    #[prost(message, required, tag = "1")]
    pub key_id: Id,
    /// The key's name. It may be that of a revoked key that has no trusted device.
    #[prost(string, tag = "2")]
    pub name: String,
    /// See [`EnrolmentKey::sealed`].
    #[prost(bytes = "bytes", tag = "3")]
    pub sealed: Bytes,
    /// How many machines may enrol, from 1 to [`KEY_USES_MAX`].
    #[prost(uint32, tag = "4")]
    pub uses: u32,
    /// The lifetime in milliseconds; 0 means [`KEY_TTL_DEFAULT`].
    #[prost(uint64, tag = "5")]
    pub ttl_ms: u64,
    /// The labels of the admitted devices.
    #[prost(btree_map = "string, string", tag = "6")]
    pub labels: BTreeMap<String, String>,
    /// Admit machines without a person.
    #[prost(bool, tag = "7")]
    pub approve: bool,
    /// See [`EnrolmentKey::ephemeral_ms`].
    #[prost(uint64, tag = "8")]
    pub ephemeral_ms: u64,
    /// See [`EnrolmentKey::team`]. An admin may name a new team. Needs feature level 6.
    #[prost(string, tag = "9")]
    pub team: String,
}

/// Changes a key's lifetime or number of uses, and resumes it after a restore. Actor: its owner or an admin. Reply:
/// `Done`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ExtendKey {
    /// The key.
    #[prost(message, required, tag = "1")]
    pub key_id: Id,
    /// The new total number of uses; 0 keeps it.
    #[prost(uint32, tag = "2")]
    pub uses: u32,
    /// The new lifetime from now, in milliseconds; 0 keeps the expiry.
    #[prost(uint64, tag = "3")]
    pub ttl_ms: u64,
}

/// Revokes a key in any status, and rejects its pending requests. Idempotent. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RevokeKey {
    /// The key.
    #[prost(message, required, tag = "1")]
    pub key_id: Id,
    /// Also revoke the devices that it admitted: one batch now, and the rest through [`SweepKeys`].
    #[prost(bool, tag = "2")]
    pub devices: bool,
    /// The reason for the revocation; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Records a machine's correct proof of a key. Repeating it changes nothing. Actor: a replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Enrol {
    /// The key.
    #[prost(message, required, tag = "1")]
    pub key_id: Id,
    /// The id of the pairing request, if one is opened.
    #[prost(message, required, tag = "2")]
    pub pairing_id: Id,
    /// The device id that the machine requested.
    #[prost(message, required, tag = "3")]
    pub device_id: Id,
    /// The name that the machine reported. If it is taken, the device gets a suffix.
    #[prost(string, tag = "4")]
    pub device_name: String,
    /// Certificate signing request, DER.
    #[prost(bytes = "bytes", tag = "5")]
    pub csr_der: Bytes,
    /// The certificate for the CSR's key. It is recorded only if the key admits the machine without a person.
    #[prost(message, required, tag = "6")]
    pub certificate: NewCertificate,
    /// Six check digits, shown to both the operator and the machine.
    #[prost(string, tag = "7")]
    pub sas: String,
    /// The address that the proof came from.
    #[prost(string, tag = "8")]
    pub source: String,
    /// Replica that checked the proof.
    #[prost(uint64, tag = "9")]
    pub served_by: u64,
}

/// Revokes one batch of the devices of revoked keys, or else handles one batch of ephemeral devices that are due.
/// Actor: system or a replica. Reply: `Counted`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SweepKeys {}

/// The enrolment key with this id.
#[must_use]
pub fn key(r: &dyn Read, id: Id) -> Option<EnrolmentKey> {
    tables::ENROLMENT_KEYS.get(r, id)
}

/// All stored enrolment keys, oldest first; at most [`KEYS_STORED`].
#[must_use]
pub fn keys(r: &dyn Read) -> Vec<EnrolmentKey> {
    tables::ENROLMENT_KEYS.list(r, (), usize::MAX)
}

/// The enrolment key with this name.
#[must_use]
pub fn key_by_name(r: &dyn Read, name: &str) -> Option<EnrolmentKey> {
    keys(r).into_iter().find(|key| key.name == name)
}

/// Up to `limit` ids of the trusted devices that a key admitted, starting after `after`.
#[must_use]
pub fn key_devices(r: &dyn Read, key_id: Id, after: Option<Id>, limit: usize) -> Vec<Id> {
    tables::KEY_DEVICES.ids(r, key_id, after, limit)
}

/// Whether a key admits machines without a person now. A policy that was set after the key was created may forbid it.
#[must_use]
pub fn approves(r: &dyn Read, key: &EnrolmentKey) -> bool {
    key.approve && !approvals::policy(r).four_eyes && !labels_need_admin(r, key)
}

/// Whether an access policy or a secret would trust labels of this key that no admin has chosen.
fn labels_need_admin(r: &dyn Read, key: &EnrolmentKey) -> bool {
    let is_by_admin = || key.by_admin && Rights::of(r, &key.owner, Fingerprint::ZERO).may(r, TRUSTED_LABELS);
    key.has_trusted_labels(r) && !is_by_admin()
}
