//! Pairing: an operator creates a [`Code`], a machine proves that it knows the code, and an operator approves or
//! rejects the resulting [`Request`]. An [`EnrolmentKey`] does the same for many machines.
//!
//! PINs, tickets and keys are stored encrypted, and only the serving replica decrypts them. Invariants: an attempt is
//! counted before the machine gets a response; a code produces at most one request; at most `limits::CODES_OPEN` codes
//! are open; an approved request has exactly one certificate, recorded in the same entry; a pending request has its own
//! approval, and both are closed together; `limits::FAILURES` unsuccessful attempts within the failure window suspend
//! pairing by PIN and ticket for everybody.

mod attempts;
mod codes;
mod decide;
mod keys;
mod requests;
mod rules;

pub use codes::{code, code_by_number, code_status, codes, due_codes, failures, open_codes, reopens_at};
pub(crate) use decide::end_pending;
pub use keys::enrol::{Enrolment, enrolment};
pub(crate) use keys::enrol::{leave_key, on_team_changed};
pub(crate) use keys::rules::{hand_over_key, suspend_key, suspend_keys};
pub use keys::sweep::keys_need_sweep;
pub use keys::{
    CreateKey, EPHEMERAL_AFTER, Enrol, EnrolmentKey, ExtendKey, KEY_REQUESTS_PENDING, KEY_SWEEP_BATCH,
    KEY_TTL, KEY_TTL_DEFAULT, KEY_USES_MAX, KEYS_HELD, KEYS_STORED, KeyStatus, RevokeKey, SweepKeys,
    approves, key, key_by_name, key_devices, keys,
};
pub use requests::{
    due_requests, pending, pending_of, request, request_status, requests, requests_by_prefix,
};
pub(crate) use rules::apply;

use bytes::Bytes;

pub use crate::commands::pairing::{Action, Command};
use crate::identity::NewCertificate;
use crate::ids::{Digest, Fingerprint, Id};
use crate::read::Read;
use crate::tables;

/// How a machine proves that it was invited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Method {
    /// An eight-digit PIN, verified with the OPAQUE password protocol.
    Pin = 0,
    /// A 128-bit secret, verified with HMAC.
    Ticket = 1,
    /// An enrolment key. Only a request has this method, never a code.
    Key = 2,
}

named!(Method);

/// The status of a pairing code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum CodeStatus {
    /// The code can be used.
    Open = 0,
    /// The code produced its pairing request.
    Used = 1,
    /// The code was invalidated by too many failed attempts.
    Burned = 2,
    /// The code has expired.
    Expired = 3,
    /// An operator revoked the code.
    Revoked = 4,
}

named!(CodeStatus);

/// A pairing attempt that counts against the limits because it has not been proved correct.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Attempt {
    /// The attempt's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// When the attempt began.
    #[prost(uint64, tag = "2")]
    pub at: u64,
    /// Whether the replica reported a wrong proof.
    #[prost(bool, tag = "3")]
    pub failed: bool,
    /// The device id that the attempt is for. A proof for another id is rejected.
    #[prost(message, required, tag = "4")]
    pub device_id: Id,
}

/// A pairing code (a PIN or a ticket) that invites one machine to join.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Code {
    /// The code's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// A short number for display, shown as `C7`.
    #[prost(uint32, tag = "2")]
    pub number: u32,
    /// PIN or ticket.
    #[prost(enumeration = "Method", tag = "3")]
    pub method: i32,
    /// The data that the serving replica needs to check a proof, sealed under the cluster's KEK.
    #[prost(bytes = "bytes", tag = "4")]
    pub sealed: Bytes,
    /// When the code was minted.
    #[prost(uint64, tag = "5")]
    pub created_at: u64,
    /// When the code expires (exclusive).
    #[prost(uint64, tag = "6")]
    pub expires_at: u64,
    /// The actor that minted the code.
    #[prost(string, tag = "7")]
    pub issued_by: String,
    /// The attempts counted against the code; at most `limits::ATTEMPTS`.
    #[prost(message, repeated, tag = "8")]
    pub attempts: Vec<Attempt>,
    /// The stored status. See [`code_status`] for the effective status at a given time.
    #[prost(enumeration = "CodeStatus", tag = "9")]
    pub status: i32,
    /// Name for the device, given by the operator; may be empty.
    #[prost(string, tag = "10")]
    pub device_name: String,
    /// When the code was closed; 0 while it is open.
    #[prost(uint64, tag = "11")]
    pub closed_at: u64,
    /// The pairing request that the code produced.
    #[prost(message, optional, tag = "12")]
    pub request_id: Option<Id>,
}

/// The status of a pairing request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum RequestStatus {
    /// Waits for an operator.
    PendingApproval = 0,
    /// Approved; the node has not fetched its certificate yet.
    Approved = 1,
    /// An operator rejected the request, or the device was revoked while it was pending.
    Rejected = 2,
    /// The node has fetched its certificate.
    Completed = 3,
    /// Nobody decided in time, or a newer request from the same device replaced this one.
    Expired = 4,
}

named!(RequestStatus);

/// A machine's request for a certificate, made after it proved that it knows a pairing code.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    /// The pairing id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The code or enrolment key that the machine used.
    #[prost(message, required, tag = "2")]
    pub code_id: Id,
    /// The device id that the machine requested.
    #[prost(message, required, tag = "3")]
    pub device_id: Id,
    /// The device name from the code if it has one, otherwise the name that the machine reported.
    #[prost(string, tag = "4")]
    pub device_name: String,
    /// Certificate signing request, DER.
    #[prost(bytes = "bytes", tag = "5")]
    pub csr_der: Bytes,
    /// SHA-256 of the CSR's SubjectPublicKeyInfo.
    #[prost(message, required, tag = "6")]
    pub csr_spki: Fingerprint,
    /// Six check digits, shown to both the operator and the machine.
    #[prost(string, tag = "7")]
    pub sas: String,
    /// The address that the request came from.
    #[prost(string, tag = "8")]
    pub source: String,
    /// PIN or ticket.
    #[prost(enumeration = "Method", tag = "9")]
    pub method: i32,
    /// Replica that checked the proof.
    #[prost(uint64, tag = "10")]
    pub served_by: u64,
    /// SHA-256 of the token with which the node fetches the outcome.
    #[prost(message, required, tag = "11")]
    pub fetch_token_hash: Digest,
    /// The stored status. See [`request_status`] for the effective status at a given time.
    #[prost(enumeration = "RequestStatus", tag = "12")]
    pub status: i32,
    /// The actor that decided the request; empty while pending.
    #[prost(string, tag = "13")]
    pub decided_by: String,
    /// When the request was decided; 0 while pending.
    #[prost(uint64, tag = "14")]
    pub decided_at: u64,
    /// The reason for the decision.
    #[prost(string, tag = "15")]
    pub reason: String,
    /// The certificate, once approved.
    #[prost(message, optional, tag = "16")]
    pub certificate: Option<Fingerprint>,
    /// When the proof was accepted.
    #[prost(uint64, tag = "17")]
    pub created_at: u64,
    /// The deadline for a decision (exclusive).
    #[prost(uint64, tag = "18")]
    pub expires_at: u64,
}

impl Request {
    /// The enrolment key that the machine used, if it used one.
    #[must_use]
    pub fn key_id(&self) -> Option<Id> {
        (self.method() == Method::Key).then_some(self.code_id)
    }
}

/// The pending pairing request of a device.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Pending {
    /// The pairing request's id.
    #[prost(message, required, tag = "1")]
    pub pairing_id: Id,
}

/// Cluster-wide pairing counters.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Totals {
    /// Number that the next code gets.
    #[prost(uint32, tag = "1")]
    pub next_number: u32,
    /// The number of stored codes.
    #[prost(uint64, tag = "2")]
    pub codes: u64,
    /// The number of stored requests.
    #[prost(uint64, tag = "3")]
    pub requests: u64,
    /// The number of requests waiting for an operator.
    #[prost(uint64, tag = "4")]
    pub pending: u64,
    /// Recent attempts that were not proved correct, oldest first; at most `limits::FAILURES`.
    #[prost(message, repeated, tag = "5")]
    pub failures: Vec<Attempt>,
}

/// Creates a pairing code. Actor: operator. Reply: `CodeMinted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MintCode {
    /// The code's id.
    #[prost(message, required, tag = "1")]
    pub code_id: Id,
    /// PIN or ticket.
    #[prost(enumeration = "Method", tag = "2")]
    pub method: i32,
    /// The data that the serving replica needs to check a proof, sealed.
    #[prost(bytes = "bytes", tag = "3")]
    pub sealed: Bytes,
    /// The code's lifetime in milliseconds, from 30 s to 24 h; 0 means ten minutes.
    #[prost(uint64, tag = "4")]
    pub ttl_ms: u64,
    /// Name for the device; may be empty.
    #[prost(string, tag = "5")]
    pub device_name: String,
}

/// Revokes an open code. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RevokeCode {
    /// The code to revoke.
    #[prost(message, required, tag = "1")]
    pub code_id: Id,
    /// The reason for the revocation; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Counts a pairing attempt before the machine gets any response. Actor: a replica. Reply: `Attempt`. Using up the
/// code's attempts is not a rejection, because the count must still be committed.
#[derive(Clone, PartialEq, prost::Message)]
pub struct BeginAttempt {
    /// The attempt's id.
    #[prost(message, required, tag = "1")]
    pub attempt_id: Id,
    /// The code's id; if `None`, `code_number` selects the code.
    #[prost(message, optional, tag = "2")]
    pub code_id: Option<Id>,
    /// The code's number; 0 selects the only open PIN code.
    #[prost(uint32, tag = "3")]
    pub code_number: u32,
    /// The device id that the machine requested.
    #[prost(message, required, tag = "4")]
    pub device_id: Id,
    /// The address that the attempt came from.
    #[prost(string, tag = "5")]
    pub source: String,
    /// PIN or ticket.
    #[prost(enumeration = "Method", tag = "6")]
    pub method: i32,
}

/// Marks a pairing attempt as failed because its proof was wrong. Invalidates the code if that was its last attempt.
/// Actor: a replica. Reply: `Attempt`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FailAttempt {
    /// The attempt's id.
    #[prost(message, required, tag = "1")]
    pub attempt_id: Id,
    /// The id of the attempted code.
    #[prost(message, required, tag = "2")]
    pub code_id: Id,
    /// The address that the attempt came from.
    #[prost(string, tag = "3")]
    pub source: String,
}

/// Records a correct proof of a pairing code: consumes the code and opens a pairing request. The attempt stops counting
/// as a failure. If two machines use one code, the first in the log wins. Actor: a replica. Reply: `Proved`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Prove {
    /// The id of the new pairing request.
    #[prost(message, required, tag = "1")]
    pub pairing_id: Id,
    /// The attempt's id; optional for tickets.
    #[prost(message, optional, tag = "2")]
    pub attempt_id: Option<Id>,
    /// The id of the pairing code that the machine proved it knows.
    #[prost(message, required, tag = "3")]
    pub code_id: Id,
    /// The device id that the machine requested.
    #[prost(message, required, tag = "4")]
    pub device_id: Id,
    /// The name that the machine reported.
    #[prost(string, tag = "5")]
    pub device_name: String,
    /// Certificate signing request, DER.
    #[prost(bytes = "bytes", tag = "6")]
    pub csr_der: Bytes,
    /// SHA-256 of the CSR's SubjectPublicKeyInfo.
    #[prost(message, required, tag = "7")]
    pub csr_spki: Fingerprint,
    /// Six check digits, shown to both the operator and the machine.
    #[prost(string, tag = "8")]
    pub sas: String,
    /// The address that the proof came from.
    #[prost(string, tag = "9")]
    pub source: String,
    /// Replica that checked the proof.
    #[prost(uint64, tag = "10")]
    pub served_by: u64,
    /// SHA-256 of the fetch token.
    #[prost(message, required, tag = "11")]
    pub fetch_token_hash: Digest,
}

/// Approves a pairing request, and records the device and its certificate. Actor: operator. Reply: `Approved`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Approve {
    /// The pairing request.
    #[prost(message, required, tag = "1")]
    pub pairing_id: Id,
    /// The certificate, signed for the request's key.
    #[prost(message, required, tag = "2")]
    pub certificate: NewCertificate,
    /// The check digits that the operator read from the machine's screen; empty skips the comparison.
    #[prost(string, tag = "3")]
    pub sas: String,
    /// The reason for the approval; may be empty.
    #[prost(string, tag = "4")]
    pub reason: String,
}

/// Rejects a pairing request. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Reject {
    /// The pairing request.
    #[prost(message, required, tag = "1")]
    pub pairing_id: Id,
    /// The reason for the rejection, which is sent to the machine; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Records that the node has fetched its certificate. Actor: a replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MarkCompleted {
    /// The pairing request.
    #[prost(message, required, tag = "1")]
    pub pairing_id: Id,
}

/// Closes the listed codes and requests that have timed out, and ignores the rest. Actor: system or a replica. Reply:
/// `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Expire {
    /// Codes, at most `limits::EXPIRE_BATCH` together with the requests.
    #[prost(message, repeated, tag = "1")]
    pub codes: Vec<Id>,
    /// Pairing requests.
    #[prost(message, repeated, tag = "2")]
    pub requests: Vec<Id>,
}

/// Counters of pairing.
#[must_use]
pub fn totals(r: &dyn Read) -> Totals {
    tables::PAIRING_TOTALS.get(r, ()).unwrap_or_default()
}
