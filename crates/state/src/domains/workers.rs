//! Workers: the nodes that run tools ([`Worker`]), their attestations, and the [`Policy`] that they must meet.
//!
//! A worker is a paired node that has attested; its id is the device id. Its runs are in `runs` and its connection is
//! in `nodes`. Invariants: [`lifecycle::of`] derives a worker's lifecycle from its record, and each transition is
//! journaled and permitted by [`lifecycle::allowed`]; without a policy, no worker is admitted; an attestation is
//! accepted once, for the open nonce; only an attestation that an operator requested can lift a quarantine.

mod events;
mod isolation;
pub mod lifecycle;
mod policy;
mod rules;
pub mod statement;
mod store;
mod sweeps;
mod verify;

pub(crate) use events::{
    fail, forget, free_slot, note_clean, note_stopping, note_unclean, on_attach, on_cordon, on_detach,
    on_paired_again, on_revoked, reconciled, take_slot,
};
pub(crate) use isolation::{ask_for_claims, field_level};
pub(crate) use rules::{apply, hold_back};
pub(crate) use store::{due_at, ready_place, slots_of};
pub(crate) use verify::verifies;

use bytes::Bytes;

pub use crate::commands::workers::{Action, Command};
use crate::ids::{Digest, Id};

pub use isolation::{Isolation, min_isolation, tolerates_refusals};
pub use lifecycle::Lifecycle;
pub use policy::{Change, Policy, TrustedCapability, TrustedKey, diff, normal, policy_with_schemas};
pub use statement::{ClaimedCapability, EgressBinding, HardwareQuote, Statement};
pub use store::{
    Snapshot, by_lifecycle, candidates, due, max_ttl, may_take, min_evidence, next_due, policy, snapshot,
    totals, unchecked, worker, workers, workers_by_prefix,
};
pub use sweeps::unmet;
pub use verify::severity;

/// The strength of the evidence behind a worker's attestation statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Evidence {
    /// No evidence is claimed.
    #[strum(serialize = "")]
    None = 0,
    /// The worker computed and signed the digests itself.
    #[strum(serialize = "self-reported")]
    SelfReported = 1,
    /// The digests were computed by the supervisor process that starts the tools, whose binary the policy trusts.
    Supervisor = 2,
    /// A hardware provider that the policy trusts has signed the digests.
    Hardware = 3,
}

named!(Evidence);

/// A node that runs tools, with its attestation and availability.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Worker {
    /// The device id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The lifecycle state, which `lifecycle::of` derives from the other fields.
    #[prost(enumeration = "Lifecycle", tag = "2")]
    pub lifecycle: i32,
    /// When the lifecycle state last changed.
    #[prost(uint64, tag = "3")]
    pub lifecycle_since: u64,
    /// The reason for the lifecycle state, as a stable machine-readable word.
    #[prost(string, tag = "4")]
    pub lifecycle_reason: String,
    /// The actor of the entry that last changed the lifecycle state.
    #[prost(string, tag = "5")]
    pub lifecycle_actor: String,
    /// When the worker first requested a challenge.
    #[prost(uint64, tag = "6")]
    pub registered_at: u64,
    /// The worker's latest accepted attestation.
    #[prost(message, optional, tag = "7")]
    pub attested: Option<Attested>,
    /// The open challenge, whose nonce the next statement must contain.
    #[prost(message, optional, tag = "8")]
    pub challenge: Option<Challenge>,
    /// Set while quarantined. The worker gets no work until an operator requests an attestation and it passes.
    #[prost(message, optional, tag = "9")]
    pub quarantine: Option<Hold>,
    /// Set while the worker is draining and gets no new work.
    #[prost(message, optional, tag = "10")]
    pub drain: Option<Hold>,
    /// Set from a failed cleanup until the failure is resolved.
    #[prost(message, optional, tag = "11")]
    pub failure: Option<Hold>,
    /// The epoch of the session in which the worker's leases were reconciled. It gets work only in that session.
    #[prost(uint64, tag = "12")]
    pub reconciled_epoch: u64,
    /// When the worker lost its session; 0 while it has one.
    #[prost(uint64, tag = "13")]
    pub away_since: u64,
    /// The leases that ended without a cleanup report. The worker gets no work until this is empty.
    #[prost(message, repeated, tag = "14")]
    pub unclean: Vec<Id>,
    /// The number of occupied slots.
    #[prost(uint32, tag = "15")]
    pub slots_used: u32,
    /// The fencing token of the worker's latest lease. Scheduling prefers workers with a lower value.
    #[prost(uint64, tag = "16")]
    pub last_fence: u64,
    /// When an operator requested a new attestation; 0 if none is requested.
    #[prost(uint64, tag = "17")]
    pub reverify_at: u64,
    /// The actor that requested the new attestation.
    #[prost(string, tag = "18")]
    pub reverify_by: String,
    /// The latest rejected attestation; cleared when an attestation is accepted.
    #[prost(message, optional, tag = "19")]
    pub refusal: Option<Refusal>,
    /// The worker's next deadline, as indexed in `WORKERS_DUE`; 0 if it has none.
    #[prost(uint64, tag = "20")]
    pub due_at: u64,
    /// Whether the worker's heartbeats stopped while it held leases. Cleared when it reconciles.
    #[prost(bool, tag = "21")]
    pub orphaned: bool,
    /// When an operator requested a cleanup retry; 0 if none is requested.
    #[prost(uint64, tag = "22")]
    pub cleanup_at: u64,
    /// Whether the worker's device was revoked or removed.
    #[prost(bool, tag = "23")]
    pub barred: bool,
    /// When the worker will be declared lost unless it attaches; 0 if it has a session or is already lost.
    #[prost(uint64, tag = "24")]
    pub lost_at: u64,
    /// The nonce of the last verified statement. Another statement with this nonce is a replay.
    #[prost(message, optional, tag = "25")]
    pub last_nonce: Option<Digest>,
    /// Whether the worker's node is cordoned.
    #[prost(bool, tag = "40")]
    pub cordoned: bool,
}

/// An accepted attestation statement.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Attested {
    /// The statement as it was signed.
    #[prost(bytes = "bytes", tag = "1")]
    pub statement: Bytes,
    /// SubjectPublicKeyInfo of the signer.
    #[prost(bytes = "bytes", tag = "2")]
    pub public_key: Bytes,
    /// The signature over the statement.
    #[prost(bytes = "bytes", tag = "3")]
    pub signature: Bytes,
    /// The evidence level that the statement proved.
    #[prost(enumeration = "Evidence", tag = "4")]
    pub evidence: i32,
    /// When the statement was accepted.
    #[prost(uint64, tag = "5")]
    pub accepted_at: u64,
    /// The log index at which the statement was accepted.
    #[prost(uint64, tag = "6")]
    pub index: u64,
    /// The policy version that the statement was last checked against; the worker is admitted while this is non-zero.
    /// It is reset to 0 when the statement expires, a later one is rejected, or the worker is quarantined or revoked.
    #[prost(uint64, tag = "7")]
    pub policy_version: u64,
    /// When the statement or its egress binding expires, whichever is first.
    #[prost(uint64, tag = "8")]
    pub expires_at: u64,
    /// The worker's slots: the declared number, capped by the policy.
    #[prost(uint32, tag = "9")]
    pub slots: u32,
    /// The sorted names of the tools that the worker may run.
    #[prost(string, repeated, tag = "10")]
    pub tools: Vec<String>,
    /// The isolation claimed for each of `tools`; empty if none is claimed. From feature level 5.
    #[prost(enumeration = "Isolation", repeated, tag = "11")]
    pub isolation: Vec<i32>,
    /// Whether the worker states that it runs on a replica's machine. From feature level 5.
    #[prost(bool, tag = "12")]
    pub local: bool,
    /// Whether the worker can fetch inputs that are blobs. From feature level 5.
    #[prost(bool, tag = "13")]
    pub blobs: bool,
}

/// An attestation challenge.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Challenge {
    /// 32 random bytes, generated by the serving replica.
    #[prost(message, required, tag = "1")]
    pub nonce: Digest,
    /// When the challenge expires (exclusive).
    #[prost(uint64, tag = "2")]
    pub expires_at: u64,
    /// The epoch of the session that requested the challenge.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
}

/// A quarantine, drain or cleanup failure that keeps work away from a worker.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Hold {
    /// When the quarantine, drain or failure began.
    #[prost(uint64, tag = "1")]
    pub at: u64,
    /// The actor that caused the quarantine, drain or failure.
    #[prost(string, tag = "2")]
    pub by: String,
    /// The cause: `operator`, `digest_drift`, `scope_violation`, `egress_violation` or `cleanup`.
    #[prost(string, tag = "3")]
    pub cause: String,
    /// A human-readable reason.
    #[prost(string, tag = "4")]
    pub reason: String,
    /// For a drain: when the remaining leases are ended.
    #[prost(uint64, tag = "5")]
    pub until: u64,
    /// For a cleanup failure or a violation: the lease involved.
    #[prost(message, optional, tag = "6")]
    pub lease_id: Option<Id>,
    /// For a drain: whether running leases were ended immediately.
    #[prost(bool, tag = "7")]
    pub forced: bool,
    /// For a drain: whether running leases have been ended, immediately or at the deadline.
    #[prost(bool, tag = "8")]
    pub over: bool,
}

/// The record of a rejected attestation statement.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Refusal {
    /// When the statement was rejected.
    #[prost(uint64, tag = "1")]
    pub at: u64,
    /// The rejection's code and arguments.
    #[prost(message, optional, tag = "2")]
    pub reject: Option<crate::reject::Reject>,
    /// The severity of the rejection.
    #[prost(enumeration = "Severity", tag = "3")]
    pub severity: i32,
}

/// The severity of a rejected attestation statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Severity {
    /// Can happen to an honest worker, such as clock skew or an expired nonce.
    Low = 0,
    /// The worker reported a version or capability that the policy does not trust.
    Medium = 1,
    /// The worker runs software that the policy does not allow.
    High = 2,
    /// The statement, or a signature in it, was forged or replayed.
    Critical = 3,
}

named!(Severity);

/// Cluster-wide counters of workers.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Totals {
    /// The number of workers in each state, indexed by [`Lifecycle`] value.
    #[prost(uint64, repeated, tag = "1")]
    pub by_lifecycle: Vec<u64>,
    /// Slots of workers that are available or busy.
    #[prost(uint64, tag = "2")]
    pub slots: u64,
    /// The number of occupied slots on all workers.
    #[prost(uint64, tag = "3")]
    pub slots_used: u64,
    /// The number of workers with a valid attestation. `Policy::max_workers` limits this number.
    #[prost(uint64, tag = "4")]
    pub admitted: u64,
}

/// Replaces the worker policy. Workers get no new work until `Recheck` has checked them against it. Actor: admin.
/// Reply: `PolicySet`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetPolicy {
    /// The new policy. The state machine fills in its version, time and actor.
    #[prost(message, required, tag = "1")]
    pub policy: Policy,
    /// The expected current version. A mismatch is rejected as a conflict.
    #[prost(uint64, tag = "2")]
    pub expected_version: u64,
    /// The reason for the change.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Opens an attestation challenge, replacing any earlier one, and registers the node as a worker. Actor: that node.
/// Reply: `Challenged`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct OpenChallenge {
    /// The worker's id.
    #[prost(message, required, tag = "1")]
    pub worker_id: Id,
    /// The epoch of the worker's session.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// 32 random bytes, generated by the replica.
    #[prost(message, required, tag = "3")]
    pub nonce: Digest,
}

/// Submits an attestation statement. A failed verification is reported in the reply instead of rejecting the command,
/// so that the journal records it. Actor: that node. Reply: `Attestation`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Attest {
    /// The worker's id.
    #[prost(message, required, tag = "1")]
    pub worker_id: Id,
    /// The epoch of the worker's session.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The statement, encoded.
    #[prost(bytes = "bytes", tag = "3")]
    pub statement: Bytes,
    /// SubjectPublicKeyInfo of the signer.
    #[prost(bytes = "bytes", tag = "4")]
    pub public_key: Bytes,
    /// The ECDSA P-256 signature (SHA-256, ASN.1) over `STATEMENT_LABEL` and the statement.
    #[prost(bytes = "bytes", tag = "5")]
    pub signature: Bytes,
}

/// Quarantines a worker: it gets no work, and its leases end. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Quarantine {
    /// The worker to quarantine.
    #[prost(message, required, tag = "1")]
    pub worker_id: Id,
    /// The reason for the quarantine.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Asks a worker to attest again. If that attestation passes, it lifts a quarantine. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Reverify {
    /// The worker that must attest.
    #[prost(message, required, tag = "1")]
    pub worker_id: Id,
    /// The reason for the request.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Cancels a drain. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Release {
    /// The draining worker.
    #[prost(message, required, tag = "1")]
    pub worker_id: Id,
    /// The reason for cancelling the drain.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Drains a worker: it gets no new work, and its leases end at the deadline. Repeating the command resets the deadline.
/// Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Drain {
    /// The worker to drain.
    #[prost(message, required, tag = "1")]
    pub worker_id: Id,
    /// The reason for the drain.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// Milliseconds from now until the remaining leases end; 0 means `limits::DRAIN`.
    #[prost(uint64, tag = "3")]
    pub deadline_ms: u64,
    /// End the worker's leases immediately.
    #[prost(bool, tag = "4")]
    pub force: bool,
}

/// Asks a worker to retry a failed cleanup, or records that an operator has confirmed the cleanup manually. Actor:
/// operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Cleanup {
    /// The worker whose cleanup failed.
    #[prost(message, required, tag = "1")]
    pub worker_id: Id,
    /// The reason for the request.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// Mark the worker clean without a retry, because the operator has checked it.
    #[prost(bool, tag = "3")]
    pub force: bool,
}

/// Reports that a run violated its scope. Quarantines the worker and ends the lease. Actor: that node. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Violate {
    /// The reporting worker.
    #[prost(message, required, tag = "1")]
    pub worker_id: Id,
    /// The lease under which the violation happened.
    #[prost(message, required, tag = "2")]
    pub lease_id: Id,
    /// The lease's fencing token.
    #[prost(uint64, tag = "3")]
    pub fence: u64,
    /// The kind of violation: `scope`, `disk`, `escape` or `manifest`.
    #[prost(string, tag = "4")]
    pub kind: String,
    /// A human-readable description.
    #[prost(string, tag = "5")]
    pub message: String,
}

/// Handles the listed workers' expired timers: heartbeat timeout, attestation expiry and drain deadline. Other workers
/// are ignored. Actor: system or a replica. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Lapse {
    /// The workers to check, at most `limits::LAPSE_BATCH`.
    #[prost(message, repeated, tag = "1")]
    pub ids: Vec<Id>,
}

/// Rechecks the listed workers' attestations against the current policy. Workers that fail are quarantined with the
/// cause `digest_drift`. Actor: system or a replica. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Recheck {
    /// The workers to recheck, at most `limits::RECHECK_BATCH`.
    #[prost(message, repeated, tag = "1")]
    pub ids: Vec<Id>,
}

/// Deletes up to `limits::LAPSE_BATCH` workers that have long been offline and hold no leases. Actor: operator, system
/// or a replica. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Reap {
    /// The minimum time offline, in milliseconds; 0 means `limits::REAP_AFTER`.
    #[prost(uint64, tag = "1")]
    pub older_than_ms: u64,
}

impl Worker {
    /// Whether the worker is in a quarantine that ended all its leases. That is any cause except an egress violation.
    pub(crate) fn is_stopped_by_quarantine(&self) -> bool {
        self.quarantine
            .as_ref()
            .is_some_and(|hold| hold.cause != crate::egress::QUARANTINE_CAUSE)
    }
}
