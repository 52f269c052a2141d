//! [`Reply`]: the result of an accepted command. It is stored with the request id so that a retry gets the same reply,
//! and therefore holds no secrets and nothing that a retry could not use.

use crate::ids::{Fingerprint, Id};
use crate::reject::Reject;
use crate::{approvals, dispatch, pairing, runs, workers};

/// Declares [`Reply`] and its stored form from one list. If the stored form lacked a tag, a retry would return `Done`
/// instead of the original reply.
macro_rules! replies {
    ($($(#[$doc:meta])* $variant:ident($message:ty) = $tag:tt,)*) => {
        /// The result of an accepted command.
        #[derive(Clone, PartialEq, prost::Oneof)]
        pub enum Reply {
            $($(#[$doc])* #[prost(message, tag = $tag)] $variant($message),)*
        }

        /// An accepted request's reply, as it is stored with the request id.
        #[derive(Clone, PartialEq, prost::Message)]
        pub struct Accepted {
            /// The stored reply.
            #[prost(oneof = "Reply", tags($($tag),*))]
            pub reply: Option<Reply>,
        }
    };
}

replies! {
    /// The command succeeded and has nothing to return.
    Done(Done) = 1,
    /// A join token was created.
    TokenMinted(TokenMinted) = 2,
    /// A replica id was allocated.
    ReplicaAllocated(ReplicaAllocated) = 3,
    /// A pairing code was created.
    CodeMinted(CodeMinted) = 4,
    /// A pairing attempt was counted.
    Attempt(AttemptCounted) = 5,
    /// A pairing request waits for an operator.
    Proved(Proved) = 6,
    /// A certificate was issued.
    Approved(Approved) = 7,
    /// A device is revoked.
    Revoked(Revoked) = 8,
    /// A node is registered.
    Registered(Registered) = 9,
    /// A session began.
    Attached(Attached) = 10,
    /// A dispatch was accepted.
    Submitted(Submitted) = 11,
    /// A batch was processed.
    Counted(Counted) = 12,
    /// The outcome of a certificate renewal or recovery.
    Renewed(Renewed) = 13,
    /// A device is asked to change its certificate.
    RotationRequested(RotationRequested) = 14,
    /// A result arrived after its dispatch had finished, and was recorded as late.
    Late(Late) = 19,
    /// The worker, access or egress policy was replaced.
    PolicySet(PolicySet) = 25,
    /// An attestation challenge was opened.
    Challenged(Challenged) = 26,
    /// The outcome of an attestation.
    Attestation(Attestation) = 27,
    /// A run was accepted.
    RunStarted(RunStarted) = 30,
    /// A chunk of a file was received.
    ArtifactReceived(ArtifactReceived) = 31,
    /// The outcomes of a batch of lease renewals.
    LeasesRenewed(LeasesRenewed) = 32,
    /// A worker's leases were reconciled with the cluster's records.
    Reconciled(Reconciled) = 33,
    /// A grant was created.
    GrantCreated(GrantCreated) = 35,
    /// A secret has a new version.
    SecretSet(SecretSet) = 40,
    /// A task was accepted.
    TaskStarted(TaskStarted) = 41,
    /// An operator or credential lost a right, which stopped these records. If none stopped, the reply is `Done`.
    Stopped(crate::rights::Stopped) = 45,
    /// The answers to a batch of rollouts' results.
    Reported(crate::rollouts::Reported) = 50,
    /// A memory item was stored.
    MemoryStored(MemoryStored) = 63,
    /// A receiver's settings or secret were set, or were unchanged.
    ReceiverSet(ReceiverSet) = 72,
}

impl Reply {
    /// Creates a [`Reply::Done`].
    #[must_use]
    pub fn done() -> Reply {
        Reply::Done(Done {})
    }
}

/// The reply of a command that succeeded and has nothing to return.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Done {}

/// The reply to creating a join token.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct TokenMinted {
    /// The token's id.
    #[prost(message, required, tag = "1")]
    pub token_id: Id,
    /// When the token expires (exclusive).
    #[prost(uint64, tag = "2")]
    pub expires_at: u64,
}

/// The reply to allocating a replica id.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ReplicaAllocated {
    /// The new replica's id.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
}

/// The reply to creating a pairing code.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct CodeMinted {
    /// The code's id.
    #[prost(message, required, tag = "1")]
    pub code_id: Id,
    /// The code's display number.
    #[prost(uint32, tag = "2")]
    pub number: u32,
    /// When the code expires (exclusive).
    #[prost(uint64, tag = "3")]
    pub expires_at: u64,
}

/// The outcome of a pairing attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum AttemptOutcome {
    /// The attempt was rejected because the code has had too many failed attempts.
    Burned = 0,
    /// The attempt was counted, and the exchange may continue.
    Granted = 1,
    /// The proof was wrong, but the code is still open.
    Failed = 2,
}

/// The reply to counting or failing a pairing attempt.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AttemptCounted {
    /// The attempt's outcome.
    #[prost(enumeration = "AttemptOutcome", tag = "1")]
    pub outcome: i32,
    /// The id of the attempted code.
    #[prost(message, required, tag = "2")]
    pub code_id: Id,
    /// The code's number.
    #[prost(uint32, tag = "3")]
    pub code_number: u32,
    /// PIN or ticket.
    #[prost(enumeration = "pairing::Method", tag = "4")]
    pub method: i32,
    /// Attempts left after this one.
    #[prost(uint32, tag = "5")]
    pub tries_left: u32,
    /// The attempt's id, from the original request if this is a retry.
    #[prost(message, required, tag = "6")]
    pub attempt_id: Id,
}

/// The reply to proving a pairing code. The request now waits for an operator.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Proved {
    /// The pairing request's id.
    #[prost(message, required, tag = "1")]
    pub pairing_id: Id,
    /// The deadline for a decision (exclusive).
    #[prost(uint64, tag = "2")]
    pub expires_at: u64,
}

/// The reply to approving a pairing request.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Approved {
    /// The paired device's id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The fingerprint of the device's new certificate.
    #[prost(message, required, tag = "2")]
    pub fingerprint: Fingerprint,
}

/// The reply to revoking or removing a device.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Revoked {
    /// The log index of the revocation, which may be an earlier entry.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// Whether the device was already revoked.
    #[prost(bool, tag = "2")]
    pub already: bool,
    /// The number of dispatches that the revocation cancelled.
    #[prost(uint32, tag = "3")]
    pub cancelled: u32,
}

/// The reply to a node's registration.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Registered {
    /// The generation of the node's registration.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// Whether anything changed.
    #[prost(bool, tag = "2")]
    pub changed: bool,
}

/// The reply to opening a node session.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Attached {
    /// The session's epoch.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The number of dispatches newly assigned to the session.
    #[prost(uint32, tag = "2")]
    pub assigned: u32,
    /// The number of dispatches that the node still holds and may finish in this session.
    #[prost(uint32, tag = "3")]
    pub rebound: u32,
    /// The number of dispatches that were finished because they had timed out or the node does not hold them.
    #[prost(uint32, tag = "4")]
    pub lost: u32,
}

/// The reply to submitting a dispatch.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Submitted {
    /// The dispatch's id, from the original request if this is a retry.
    #[prost(message, required, tag = "1")]
    pub dispatch_id: Id,
    /// `queued` or `dispatched`.
    #[prost(enumeration = "dispatch::State", tag = "2")]
    pub state: i32,
    /// The epoch of the assigned session; 0 if the dispatch is queued.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// The replica that holds the assigned session; 0 if the dispatch is queued.
    #[prost(uint64, tag = "4")]
    pub replica_id: u64,
    /// When the dispatch times out (exclusive).
    #[prost(uint64, tag = "5")]
    pub deadline_at: u64,
}

/// The reply to a result that arrived after its dispatch had finished.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Late {
    /// The dispatch's final state.
    #[prost(enumeration = "dispatch::State", tag = "1")]
    pub state: i32,
}

/// The reply to a batch command.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Counted {
    /// The number of records that were changed.
    #[prost(uint32, tag = "1")]
    pub count: u32,
}

/// The outcome of a certificate renewal or recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum RenewalOutcome {
    /// A certificate was recorded.
    Issued = 0,
    /// The request repeated an earlier one, so the earlier certificate is returned.
    Repeated = 1,
    /// The request was refused because its counter was already used with another key.
    CloneSuspected = 2,
}

/// The reply to a certificate renewal or recovery.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Renewed {
    /// Whether a certificate was issued, repeated or refused.
    #[prost(enumeration = "RenewalOutcome", tag = "1")]
    pub outcome: i32,
    /// The certificate's fingerprint; zero if the request was refused.
    #[prost(message, required, tag = "2")]
    pub fingerprint: Fingerprint,
    /// The device's counter from now on.
    #[prost(uint64, tag = "3")]
    pub counter: u64,
}

/// The reply to requesting a device's certificate rotation.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RotationRequested {
    /// The log index of the rotation request, which may be an earlier entry.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// Whether a rotation was already in progress, so this request changed nothing.
    #[prost(bool, tag = "2")]
    pub already: bool,
    /// When the rotation becomes overdue.
    #[prost(uint64, tag = "3")]
    pub deadline_at: u64,
}

/// The reply to replacing the worker, access or egress policy.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct PolicySet {
    /// The policy's version.
    #[prost(uint64, tag = "1")]
    pub version: u64,
}

/// The reply to opening an attestation challenge.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Challenged {
    /// The nonce, from the original request if this is a retry.
    #[prost(message, required, tag = "1")]
    pub nonce: Fingerprint,
    /// When the challenge expires (exclusive).
    #[prost(uint64, tag = "2")]
    pub expires_at: u64,
    /// The state machine's clock.
    #[prost(uint64, tag = "3")]
    pub now: u64,
}

/// The reply to an attestation statement.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Attestation {
    /// Why the statement was rejected; `None` if it was accepted.
    #[prost(message, optional, tag = "1")]
    pub refusal: Option<Reject>,
    /// The severity of the rejection.
    #[prost(enumeration = "workers::Severity", tag = "2")]
    pub severity: i32,
    /// The evidence level that the statement proved.
    #[prost(enumeration = "workers::Evidence", tag = "3")]
    pub evidence: i32,
    /// When the attestation expires (exclusive).
    #[prost(uint64, tag = "4")]
    pub expires_at: u64,
    /// Whether the worker was quarantined because of this statement.
    #[prost(bool, tag = "5")]
    pub quarantined: bool,
    /// The state machine's clock.
    #[prost(uint64, tag = "6")]
    pub now: u64,
}

/// The reply to starting a run.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RunStarted {
    /// The run's id.
    #[prost(message, required, tag = "1")]
    pub run_id: Id,
    /// `awaiting_input`, `queued` or `leased`.
    #[prost(enumeration = "runs::RunState", tag = "2")]
    pub state: i32,
    /// When the run times out (exclusive).
    #[prost(uint64, tag = "3")]
    pub deadline_at: u64,
}

/// The reply to uploading a chunk of a file.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ArtifactReceived {
    /// Bytes of the file that have arrived.
    #[prost(uint64, tag = "1")]
    pub received: u64,
    /// Whether the whole file has arrived and matches its digest.
    #[prost(bool, tag = "2")]
    pub complete: bool,
    /// Set if the complete file did not match its digest and was deleted.
    #[prost(message, optional, tag = "3")]
    pub refusal: Option<Reject>,
}

/// The outcome of one lease renewal.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Renewal {
    /// The lease's id.
    #[prost(message, required, tag = "1")]
    pub lease_id: Id,
    /// The lease's new deadline; 0 if it was not renewed.
    #[prost(uint64, tag = "2")]
    pub deadline_at: u64,
    /// Why the lease was not renewed.
    #[prost(message, optional, tag = "3")]
    pub refusal: Option<Reject>,
}

/// The reply to a batch of lease renewals.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeasesRenewed {
    /// One outcome per lease, in the order of the command.
    #[prost(message, repeated, tag = "1")]
    pub renewals: Vec<Renewal>,
}

/// A lease whose run the worker must stop and clean up.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MustEnd {
    /// The lease's id.
    #[prost(message, required, tag = "1")]
    pub lease_id: Id,
    /// The fencing token that the worker holds.
    #[prost(uint64, tag = "2")]
    pub fence: u64,
    /// Why the worker must stop the lease.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// The reply to reconciling a worker's leases with the cluster's records.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Reconciled {
    /// The worker's live leases, which continue.
    #[prost(message, repeated, tag = "1")]
    pub keep: Vec<Id>,
    /// The leases that the worker must stop.
    #[prost(message, repeated, tag = "2")]
    pub end: Vec<MustEnd>,
}

/// The reply to requesting a grant.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct GrantCreated {
    /// The grant's id, from the original request if this is a retry.
    #[prost(message, required, tag = "1")]
    pub grant_id: Id,
    /// `pending` or `active`.
    #[prost(enumeration = "approvals::GrantState", tag = "2")]
    pub state: i32,
    /// The approval that the grant depends on.
    #[prost(message, required, tag = "3")]
    pub approval_id: Id,
    /// When the grant expires (exclusive).
    #[prost(uint64, tag = "4")]
    pub expires_at: u64,
}

/// The reply to setting a secret.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SecretSet {
    /// The number of the new version.
    #[prost(uint64, tag = "1")]
    pub version: u64,
}

/// The reply to starting a task.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct TaskStarted {
    /// The task's id, from the original request if this is a retry.
    #[prost(message, required, tag = "1")]
    pub task_id: Id,
}

/// The reply to setting a receiver of notifications, or its secret.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ReceiverSet {
    /// Whether the receiver is new.
    #[prost(bool, tag = "1")]
    pub created: bool,
    /// Whether anything changed.
    #[prost(bool, tag = "2")]
    pub changed: bool,
    /// The receiver's `secret_index` if this request set the secret; otherwise 0.
    #[prost(uint64, tag = "3")]
    pub secret_index: u64,
}

/// The reply to storing a memory item.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct MemoryStored {
    /// The item's id, from the original request if this is a retry.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// Whether the item replaced one with the same key.
    #[prost(bool, tag = "2")]
    pub replaced: bool,
}
