//! The messages between a worker and the control plane: [`FromWorker`] and [`ToWorker`].
//!
//! The server converts them to and from the wire, and `workers::session` handles them. A message with a request id gets
//! one response with that id each time it is sent.

use bytes::Bytes;
use palyra_state::reply::MustEnd;
use palyra_state::runs::{Limits, Manifest, Scope};
use palyra_state::{Digest, Id};

/// A worker's reference to a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseName {
    /// The lease's ULID.
    pub id: String,
    /// The fencing token that the worker holds.
    pub fence: u64,
}

/// A lease that a worker reports as still present on its machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldLease {
    /// The lease.
    pub lease: LeaseName,
    /// `running`, `finished`, `cleaned` or `unclean`.
    pub state: String,
    /// A human-readable explanation of `state`.
    pub message: String,
}

/// A worker's report of how a run ended.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Finished {
    /// `succeeded`, `failed`, `refused` or `cancelled`.
    pub outcome: String,
    /// The program's exit code, if it was started. Negative if a signal killed it.
    pub exit_code: Option<i32>,
    /// The result as JSON. May be empty unless the run succeeded.
    pub result: Bytes,
    /// Output files.
    pub outputs: Option<Manifest>,
    /// A short, stable error code, if the run did not succeed.
    pub error_code: String,
    /// A human-readable error message, if the run did not succeed.
    pub error_message: String,
    /// The last lines that the program wrote.
    pub log_tail: Bytes,
    /// The resources that the program used, by name.
    pub usage: std::collections::BTreeMap<String, u64>,
    /// The isolation mechanisms that confined the program.
    pub sandbox: Vec<String>,
}

/// A worker's report of its cleanup after a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CleanedUp {
    /// Whether everything was removed.
    pub ok: bool,
    /// What was left behind, and why.
    pub message: String,
    /// How many files were removed.
    pub removed_files: u64,
    /// The total size of the removed files, in bytes.
    pub removed_bytes: u64,
}

/// A worker's message that is committed to the Raft log. The response carries the same request id.
#[derive(Debug, Clone)]
pub enum Statement {
    /// The leases that the worker has state for. The first message in each session.
    Report {
        /// All leases that the worker has state for.
        held: Vec<HeldLease>,
    },
    /// The worker asks for an attestation challenge.
    AskChallenge,
    /// The worker's signed attestation.
    Attest {
        /// The statement, encoded.
        statement: Bytes,
        /// SubjectPublicKeyInfo of the signer.
        public_key: Bytes,
        /// The signature over the statement.
        signature: Bytes,
    },
    /// The worker accepts a lease offer.
    Accept(LeaseName),
    /// A run ended.
    Finish(LeaseName, Box<Finished>),
    /// The worker has cleaned up after a lease.
    Cleaned(LeaseName, CleanedUp),
    /// A run's program violated its sandbox.
    Violation {
        /// The lease.
        lease: LeaseName,
        /// `scope`, `disk`, `escape` or `manifest`.
        kind: String,
        /// A human-readable description of the violation.
        message: String,
    },
    /// A chunk of an output file.
    Put {
        /// The lease.
        lease: LeaseName,
        /// SHA-256 of the whole file.
        digest: Bytes,
        /// The size of the whole file.
        size: u64,
        /// The chunk's offset in the file.
        offset: u64,
        /// The chunk's bytes.
        chunk: Bytes,
    },
}

/// A message from a worker.
#[derive(Debug, Clone)]
pub enum FromWorker {
    /// A message that must be committed.
    Says {
        /// A ULID that stays the same across retries.
        request_id: String,
        /// The content of the message.
        statement: Statement,
    },
    /// The worker asks to renew its leases.
    Renew {
        /// A number that the response echoes.
        sequence: u64,
        /// The leases to renew.
        leases: Vec<LeaseName>,
    },
    /// The worker asks for a chunk of a file of a run that it has leased.
    Get {
        /// An id that the response echoes.
        request_id: String,
        /// The lease.
        lease: LeaseName,
        /// SHA-256 of the whole file.
        digest: Bytes,
        /// The chunk's offset in the file.
        offset: u64,
    },
    /// Output or progress of a running program.
    Output {
        /// The lease.
        lease: LeaseName,
        /// Number of the first line.
        first: u64,
        /// Consecutive lines of output.
        lines: Vec<String>,
        /// The program's progress: an optional percentage and a message.
        progress: Option<(Option<u32>, String)>,
    },
}

/// A message to a worker.
#[derive(Debug, Clone, PartialEq)]
pub enum ToWorker {
    /// Asks the worker for a signed attestation that includes the given nonce.
    Challenge(Challenge),
    /// The response to an attestation.
    Attested(AttestAnswer),
    /// Offers the worker a lease for a run.
    Offer(Box<Offer>),
    /// The response to a renewal request.
    Renewed {
        /// The sequence number of the request.
        sequence: u64,
        /// The outcome for each lease.
        leases: Vec<Renewed>,
    },
    /// The response to a committed message.
    Answer(Answer),
    /// Tells the worker to end a lease.
    End(MustEnd),
    /// Asks the worker to retry its cleanup.
    Cleanup {
        /// Why the last cleanup failed.
        reason: String,
    },
    /// The result of reconciling the worker's reported leases with the state.
    Reconciled {
        /// The request id of the report.
        request_id: String,
        /// Leases that the worker still holds.
        keep: Vec<Id>,
        /// Leases that the worker must end.
        end: Vec<MustEnd>,
    },
    /// The response to a request for a file chunk.
    Chunk(Chunk),
}

/// An attestation challenge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Challenge {
    /// The 32 random bytes that the worker's statement must include.
    pub nonce: Digest,
    /// How long the challenge stays valid.
    pub expires_in_ms: u64,
    /// `first`, `expiring`, `reverify` or `policy`.
    pub reason: &'static str,
    /// The cluster's current log time.
    pub now_ms: u64,
    /// The cluster.
    pub cluster_id: Id,
    /// The maximum lifetime of an attestation statement.
    pub max_life_ms: u64,
    /// Whether the statement may claim isolation and locality, which needs feature level 5.
    pub isolation: bool,
}

/// The response to a worker's attestation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttestAnswer {
    /// The request id that the worker sent.
    pub request_id: String,
    /// Whether the attestation was accepted.
    pub admitted: bool,
    /// The error code, if it was rejected.
    pub code: String,
    /// The error message, if it was rejected.
    pub message: String,
    /// The suggested next step, if it was rejected.
    pub next: String,
    /// The level of evidence that the attestation proved.
    pub evidence: &'static str,
    /// How long the attestation stays valid.
    pub expires_in_ms: u64,
}

/// A lease that is offered to a worker.
#[derive(Debug, Clone, PartialEq)]
pub struct Offer {
    /// The lease.
    pub lease_id: Id,
    /// The run.
    pub run_id: Id,
    /// The run's attempt number.
    pub attempt: u32,
    /// The fencing token, which the worker sends with every message about this lease.
    pub fence: u64,
    /// The worker's slot that the lease occupies.
    pub slot: u32,
    /// The TTL that the lease gets at each renewal.
    pub ttl_ms: u64,
    /// The time until the lease expires, by this replica's clock.
    pub remaining_ms: u64,
    /// The time until the run's deadline.
    pub run_remaining_ms: u64,
    /// The tool to run.
    pub tool: String,
    /// The tool's input, as JSON.
    pub params: Bytes,
    /// Input files.
    pub inputs: Option<Manifest>,
    /// Where the tool may read and write.
    pub scope: Option<Scope>,
    /// The tool's resource limits.
    pub limits: Option<Limits>,
    /// `once` or `idempotent`.
    pub effect: &'static str,
    /// The isolation that the run or the worker policy requires, whichever is higher.
    pub min_isolation: palyra_state::workers::Isolation,
}

/// The outcome of one lease renewal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewed {
    /// The lease, as identified in the worker's request.
    pub lease: LeaseName,
    /// Whether the lease was renewed. Its full TTL then counts from a moment before the renewal was committed.
    pub renewed: bool,
    /// The error code, if the lease was not renewed.
    pub code: String,
    /// The error message, if the lease was not renewed.
    pub message: String,
    /// The outcome is undecided: the worker may still hold the lease, and should retry.
    pub retry: bool,
    /// For a renewed lease: the time left now, by the cluster's clock. Never 0.
    pub remaining_ms: u64,
}

/// The response to a worker's [`Statement`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The request id that the worker sent.
    pub request_id: String,
    /// Whether the message was committed.
    pub accepted: bool,
    /// The error code, if it was not accepted.
    pub code: String,
    /// The error message, if it was not accepted.
    pub message: String,
    /// The outcome is undecided, and the worker should resend the same message.
    pub retry: bool,
}

/// A chunk of a file, or the error that prevented reading it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Chunk {
    /// The id of the request.
    pub request_id: String,
    /// The digest of the requested file.
    pub digest: Bytes,
    /// The size of the whole file.
    pub size: u64,
    /// The requested offset.
    pub offset: u64,
    /// The chunk's bytes.
    pub chunk: Bytes,
    /// The error code, if the chunk could not be read.
    pub code: String,
    /// The error message, if the chunk could not be read.
    pub message: String,
}

/// A queued request for a file chunk.
#[derive(Debug, Clone)]
pub(crate) struct ChunkAsk {
    pub(crate) request_id: String,
    pub(crate) lease: LeaseName,
    pub(crate) digest: Bytes,
    pub(crate) offset: u64,
}
