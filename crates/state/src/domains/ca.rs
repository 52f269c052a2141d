//! The cluster's PKI: root CAs ([`Root`]), each replica's intermediate CA ([`Authority`]), acknowledgements of the
//! trust bundle, and revocation lists ([`Crl`]).
//!
//! This module holds no plaintext private keys and does not parse certificates; they arrive as signed bytes.
//! Invariants: one trusted root always signs; a root rotation moves between `distribute`, `issue` and completion one
//! phase at a time; the bundle generation and the rotation step never decrease; an intermediate CA has a certificate
//! under a trusted root while any certificate that it issued is valid; retiring a root deletes its key.

mod acknowledgements;
mod issuance;
mod rotation;
mod rules;

pub(crate) use issuance::{
    born, device_gone, device_trusted, issued, operator_added, operator_gone, revoked,
};
pub(crate) use rotation::extend_root;
pub(crate) use rules::{apply, check_issuer, replica_admitted, replica_removed};

use std::ops::ControlFlow;

use bytes::Bytes;

pub use crate::commands::ca::{Action, Command};
use crate::ids::{Fingerprint, Id};
use crate::read::Read;
use crate::tables::{self, Table};
use crate::{Feature, cluster, limits};

/// The phase of a root CA rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Phase {
    /// No rotation is under way: one root is trusted.
    Idle = 0,
    /// Both roots are trusted and the new trust bundle is being distributed. The old root signs.
    Distribute = 1,
    /// Both roots are trusted and the new one signs. Intermediate CAs have a certificate under each.
    Issue = 2,
}

named!(Phase);

/// The cluster-wide state of the root CAs and their rotation.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Ca {
    /// The trust bundle's generation, from 1. Increases when the set of trusted roots changes.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// Increases with each phase change, from 1. Replicas acknowledge this number.
    #[prost(uint64, tag = "2")]
    pub step: u64,
    /// The phase of the root rotation.
    #[prost(enumeration = "Phase", tag = "3")]
    pub phase: i32,
    /// The number of the root that signs.
    #[prost(uint32, tag = "4")]
    pub issuing: u32,
    /// The other root that is trusted during a rotation: the new one in `distribute`, the old one in `issue`.
    #[prost(uint32, tag = "5")]
    pub other: u32,
    /// The number that the next root gets.
    #[prost(uint32, tag = "6")]
    pub next_root: u32,
    /// When the current phase began.
    #[prost(uint64, tag = "7")]
    pub phase_since: u64,
    /// The actor that began the rotation; empty if there is no rotation.
    #[prost(string, tag = "8")]
    pub begun_by: String,
    /// The number of trusted devices.
    #[prost(uint64, tag = "9")]
    pub devices: u64,
    /// The number of trusted devices that have acknowledged this generation.
    #[prost(uint64, tag = "10")]
    pub devices_acked: u64,
}

impl Ca {
    /// The numbers of the trusted roots, with the signing root first.
    #[must_use]
    pub fn trusted(&self) -> Vec<u32> {
        if self.phase() == Phase::Idle {
            vec![self.issuing]
        } else {
            vec![self.issuing, self.other]
        }
    }
}

/// A root CA of the cluster.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Root {
    /// The root's sequence number, from 1. Never reused.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The root certificate, in DER.
    #[prost(bytes = "bytes", tag = "2")]
    pub der: Bytes,
    /// The private key, sealed under the cluster's KEK; empty once the root is retired.
    #[prost(bytes = "bytes", tag = "3")]
    pub key_sealed: Bytes,
    /// When the root was added.
    #[prost(uint64, tag = "4")]
    pub added_at: u64,
    /// The actor that added the root.
    #[prost(string, tag = "5")]
    pub added_by: String,
    /// When the root was retired; 0 while it is trusted.
    #[prost(uint64, tag = "6")]
    pub retired_at: u64,
    /// The log index of the last change that must be included in the root's CRL; 0 if there is none.
    #[prost(uint64, tag = "7")]
    pub revoked_index: u64,
}

impl Root {
    /// The SHA-256 of the root certificate.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.der)
    }
}

/// The status of an intermediate CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum AuthorityStatus {
    /// The replica issues certificates with this CA.
    Active = 0,
    /// The CA has stopped issuing. Its certificates stay valid until they expire.
    Retiring = 1,
}

named!(AuthorityStatus);

/// An intermediate CA's certificate under one root.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AuthorityCertificate {
    /// The number of the root that signed the certificate.
    #[prost(uint32, tag = "1")]
    pub root: u32,
    /// The certificate, DER.
    #[prost(bytes = "bytes", tag = "2")]
    pub der: Bytes,
}

/// A replica's intermediate CA: one key, with a certificate under each trusted root.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Authority {
    /// The replica that holds the key.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The CA's sequence number on its replica, from 1.
    #[prost(uint32, tag = "2")]
    pub number: u32,
    /// Whether the CA is active or retiring.
    #[prost(enumeration = "AuthorityStatus", tag = "3")]
    pub status: i32,
    /// The CA's certificates, at most one per root.
    #[prost(message, repeated, tag = "4")]
    pub certificates: Vec<AuthorityCertificate>,
    /// When the CA was recorded.
    #[prost(uint64, tag = "5")]
    pub created_at: u64,
    /// When the status last changed.
    #[prost(uint64, tag = "6")]
    pub since: u64,
    /// The latest expiry of any certificate that the CA issued; 0 if it issued none.
    #[prost(uint64, tag = "7")]
    pub last_not_after: u64,
    /// When an operator requested this CA's rotation; 0 if not requested.
    #[prost(uint64, tag = "8")]
    pub rotation_asked_at: u64,
    /// The number of certificates that the CA issued.
    #[prost(uint64, tag = "9")]
    pub issued: u64,
    /// The log index of the last change that must be included in the CA's CRL; 0 if there is none.
    #[prost(uint64, tag = "10")]
    pub revoked_index: u64,
}

impl Authority {
    /// The CA's certificate under the given root.
    #[must_use]
    pub fn under(&self, root: u32) -> Option<&AuthorityCertificate> {
        self.certificates.iter().find(|one| one.root == root)
    }
}

/// An acknowledgement of a trust bundle or root rotation step, from a device, an operator or a replica.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Ack {
    /// The trust bundle generation that is stored durably; for a replica, the rotation step that it completed.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// When the acknowledgement was recorded.
    #[prost(uint64, tag = "2")]
    pub at: u64,
}

/// A revoked certificate, kept for its issuer's CRL until it expires.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RevokedCertificate {
    /// Serial number, big endian.
    #[prost(bytes = "bytes", tag = "1")]
    pub serial: Bytes,
    /// When the certificate was revoked.
    #[prost(uint64, tag = "2")]
    pub revoked_at: u64,
    /// When the certificate expires.
    #[prost(uint64, tag = "3")]
    pub not_after: u64,
    /// The certificate's fingerprint.
    #[prost(message, required, tag = "4")]
    pub fingerprint: Fingerprint,
    /// The certificate's subject.
    #[prost(string, tag = "5")]
    pub subject: String,
}

/// A signed certificate revocation list (RFC 5280) of one intermediate or root CA.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Crl {
    /// The replica whose intermediate CA signed the list; 0 for a root.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The number of the intermediate or root CA.
    #[prost(uint32, tag = "2")]
    pub number: u32,
    /// The list, DER.
    #[prost(bytes = "bytes", tag = "3")]
    pub der: Bytes,
    /// The CRL number, which is the log index that the list reflects.
    #[prost(uint64, tag = "4")]
    pub crl_number: u64,
    /// When the list becomes valid.
    #[prost(uint64, tag = "5")]
    pub this_update: u64,
    /// The time by which a newer list is published.
    #[prost(uint64, tag = "6")]
    pub next_update: u64,
    /// The number of certificates in the list.
    #[prost(uint32, tag = "7")]
    pub entries: u32,
    /// The number of revoked certificates omitted because the list is full.
    #[prost(uint32, tag = "8")]
    pub left_out: u32,
}

/// Begins a root rotation, after which both roots are trusted. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct BeginRoot {
    /// The new root's certificate, DER.
    #[prost(bytes = "bytes", tag = "1")]
    pub der: Bytes,
    /// The new root's private key, sealed.
    #[prost(bytes = "bytes", tag = "2")]
    pub key_sealed: Bytes,
    /// The reason for the rotation; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Replaces a trusted root's certificate by one with the same key and name that lasts longer. The proposer has checked
/// that. Actor: a replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ExtendRoot {
    /// The root's number.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The new certificate, DER.
    #[prost(bytes = "bytes", tag = "2")]
    pub der: Bytes,
}

/// Advances the root rotation by one phase. Unless forced, it is rejected while acknowledgements of the current phase
/// are missing. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AdvanceRoot {
    /// The expected current phase. A mismatch means that another caller changed the phase first.
    #[prost(enumeration = "Phase", tag = "1")]
    pub from: i32,
    /// Advance even if acknowledgements are missing.
    #[prost(bool, tag = "2")]
    pub force: bool,
    /// The reason for advancing; required with `force`.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Moves the root rotation back one phase, or aborts it from the first phase. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RevertRoot {
    /// The expected current phase.
    #[prost(enumeration = "Phase", tag = "1")]
    pub from: i32,
    /// The reason for reverting; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Records an intermediate CA's certificate under another trusted root. Actor: a replica or system. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CertifyAuthority {
    /// The replica that holds the key.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The intermediate CA's number on that replica.
    #[prost(uint32, tag = "2")]
    pub number: u32,
    /// The number of the root that signed the certificate.
    #[prost(uint32, tag = "3")]
    pub root: u32,
    /// The certificate, DER.
    #[prost(bytes = "bytes", tag = "4")]
    pub der: Bytes,
}

/// Replaces a replica's intermediate CA; the previous one stops issuing. Actor: that replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RotateAuthority {
    /// The replica's id.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The new CA's number: the active CA's number plus one.
    #[prost(uint32, tag = "2")]
    pub number: u32,
    /// The root that signed the certificate, which must be the current signing root.
    #[prost(uint32, tag = "3")]
    pub root: u32,
    /// The certificate, DER.
    #[prost(bytes = "bytes", tag = "4")]
    pub der: Bytes,
}

/// Asks a replica to rotate its intermediate CA; a stopped replica does so on restart. Actor: admin. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AskRotation {
    /// The replica's id; 0 means all members.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The reason for the rotation; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Deletes a retiring intermediate CA whose last certificate has expired. Actor: system or a replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RetireAuthority {
    /// The replica's id.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The intermediate CA's number on that replica.
    #[prost(uint32, tag = "2")]
    pub number: u32,
}

/// Records which devices and operators have durably stored a trust bundle generation. Untrusted holders and repeated
/// acknowledgements are ignored. Actor: a replica. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Acknowledge {
    /// The acknowledged generation of the trust bundle.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// Devices, at most `limits::ACK_BATCH`.
    #[prost(message, repeated, tag = "2")]
    pub devices: Vec<Id>,
    /// Operators, at most `limits::ACK_BATCH`.
    #[prost(string, repeated, tag = "3")]
    pub operators: Vec<String>,
}

/// Records that a replica completed a rotation step: it trusts and presents the certificates for that step, and has
/// stored them on disk. Actor: that replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReplicaReady {
    /// The replica's id.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The completed step; see [`Ca::step`].
    #[prost(uint64, tag = "2")]
    pub step: u64,
}

/// Publishes a CRL, replacing the issuer's previous one. Actor: the replica that signed it. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PublishCrl {
    /// The new revocation list.
    #[prost(message, required, tag = "1")]
    pub crl: Crl,
}

/// The state of the root CAs; all zero before bootstrap.
#[must_use]
pub fn ca(r: &dyn Read) -> Ca {
    tables::CA.get(r, ()).unwrap_or_default()
}

/// The root with this number.
#[must_use]
pub fn root(r: &dyn Read, number: u32) -> Option<Root> {
    tables::ROOTS.get(r, number)
}

/// All stored roots, including retired ones, oldest first.
#[must_use]
pub fn roots(r: &dyn Read) -> Vec<Root> {
    tables::ROOTS.list(r, (), usize::MAX)
}

/// The trusted roots, with the signing root first.
#[must_use]
pub fn trusted_roots(r: &dyn Read) -> Vec<Root> {
    let trusted = ca(r).trusted();
    trusted.into_iter().filter_map(|number| root(r, number)).collect()
}

/// One of a replica's intermediate CAs. Number 0 means the first.
#[must_use]
pub fn authority(r: &dyn Read, replica_id: u64, number: u32) -> Option<Authority> {
    tables::AUTHORITIES.get(r, (replica_id, number.max(1)))
}

/// All intermediate CAs, ordered by replica and number.
#[must_use]
pub fn authorities(r: &dyn Read) -> Vec<Authority> {
    tables::AUTHORITIES.list(r, (), usize::MAX)
}

/// A replica's intermediate CAs, ordered by number.
#[must_use]
pub fn authorities_of(r: &dyn Read, replica_id: u64) -> Vec<Authority> {
    tables::AUTHORITIES.list(r, replica_id, usize::MAX)
}

/// The most intermediate CAs that a replica can have, including the spare ones. Only the replica can tell whether it
/// needs those.
#[must_use]
pub fn max_authorities(r: &dyn Read) -> usize {
    if cluster::has(r, Feature::SpareAuthorities) {
        limits::AUTHORITIES + limits::SPARE_AUTHORITIES
    } else {
        limits::AUTHORITIES
    }
}

/// The intermediate CA that a replica currently issues with.
#[must_use]
pub fn active_authority(r: &dyn Read, replica_id: u64) -> Option<Authority> {
    authorities_of(r, replica_id)
        .into_iter()
        .find(|one| one.status() == AuthorityStatus::Active)
}

/// A device's latest trust bundle acknowledgement.
#[must_use]
pub fn device_ack(r: &dyn Read, device_id: Id) -> Option<Ack> {
    tables::DEVICE_ACKS.get(r, device_id)
}

/// An operator's latest trust bundle acknowledgement.
#[must_use]
pub fn operator_ack(r: &dyn Read, name: &str) -> Option<Ack> {
    tables::MEMBER_ACKS.get(r, (OPERATOR, name))
}

/// The latest rotation step that a replica has completed.
#[must_use]
pub fn replica_step(r: &dyn Read, replica_id: u64) -> u64 {
    let id = replica_id.to_string();
    tables::MEMBER_ACKS
        .get(r, (REPLICA, id.as_str()))
        .map_or(0, |ack| ack.number)
}

/// The CRL published by an intermediate CA, or by a root if `replica_id` is 0.
#[must_use]
pub fn crl(r: &dyn Read, replica_id: u64, number: u32) -> Option<Crl> {
    tables::CRLS.get(r, (replica_id, number))
}

/// All published CRLs.
#[must_use]
pub fn crls(r: &dyn Read) -> Vec<Crl> {
    tables::CRLS.list(r, (), usize::MAX)
}

/// Up to `limit` revoked certificates of an issuer that expire after `now`, latest expiry first.
#[must_use]
pub fn revoked_of(
    r: &dyn Read,
    replica_id: u64,
    number: u32,
    now: u64,
    limit: usize,
) -> Vec<RevokedCertificate> {
    let (from, to) = (
        tables::REVOKED.key((replica_id, number, now)),
        tables::REVOKED.key((replica_id, number, u64::MAX)),
    );
    let mut found = Vec::new();
    r.scan_rev(&from, &to, &mut |_, value| {
        if found.len() >= limit {
            return ControlFlow::Break(());
        }
        found.push(tables::REVOKED.decode(value));
        ControlFlow::Continue(())
    });
    found.retain(|one: &RevokedCertificate| one.not_after > now);
    found
}

/// Counts an issuer's certificates that expire after `now`. This is a scan, linear in the number of nodes.
#[must_use]
pub fn count_issued(r: &dyn Read, replica_id: u64, number: u32, now: u64) -> u64 {
    count_after(r, &tables::ISSUED, (replica_id, number), now)
}

/// Counts an issuer's revoked certificates that expire after `now`.
#[must_use]
pub fn count_revoked(r: &dyn Read, replica_id: u64, number: u32, now: u64) -> u64 {
    count_after(r, &tables::REVOKED, (replica_id, number), now)
}

fn count_after<V: prost::Message + Default>(
    r: &dyn Read,
    table: &Table<V>,
    (replica_id, number): (u64, u32),
    now: u64,
) -> u64 {
    let (from, to) = (
        table.key((replica_id, number, now + 1)),
        table.key((replica_id, number, u64::MAX)),
    );
    let mut count = 0;
    r.scan(&from, &to, &mut |_, _| {
        count += 1;
        ControlFlow::Continue(())
    });
    count
}

/// The key prefix of an operator's acknowledgement.
pub(crate) const OPERATOR: u32 = 1;
/// The key prefix of a replica's acknowledgement.
pub(crate) const REPLICA: u32 = 2;
