//! Runs and leases. A [`Run`] is one execution of one tool, permitted by one grant.
//!
//! A [`Lease`] assigns one worker slot to one attempt of a run until a deadline in log time. Renewals extend the
//! deadline; a change of leader does not. Every message of the attempt carries the lease's fencing token (`fence`). The
//! `workers` module decides which workers may get work.
//!
//! Invariants: a slot and a run each have at most one open lease; fencing tokens strictly increase; a message is
//! accepted only with the token of the run's current lease, and only before that lease ends; a lease without a
//! successful cleanup report keeps its slot and run until its deadline; a run finishes once; the deadline index holds
//! exactly the open leases.

mod artifacts;
mod ends;
mod files;
mod large;
mod queries;
mod reconcile;
mod record;
mod rules;
mod select;
mod start;
mod store;
mod worker;

pub use artifacts::missing;
pub(crate) use ends::{cancel_by_grant, end_all, fail};
pub(crate) use large::check_output_blob;
pub use large::{blob_size, lists_large};
pub use queries::{
    Waits, artifact, artifact_chunk, due, ended_of, is_held, lease, leases, leases_between, leases_of_run,
    live, live_of, log_tail, next_due, offers, params, result, run, runs, runs_between, runs_in_state,
    runs_of_worker, to_end, totals, waits_for,
};
pub use record::{Artifact, Attempt, Cleanup, Limits, Manifest, ManifestEntry, Run, RunState, Scope};
pub(crate) use rules::apply;
pub(crate) use select::{fill, next_for};
pub use select::{queue_heads, suits};
pub(crate) use start::{check_start, start as start_run};
pub(crate) use store::{forget, put_lease, queue_key};
pub(crate) use worker::vouch;

use std::collections::BTreeMap;

pub use crate::commands::runs::{Action, Command};
use crate::dispatch::{Effect, Failure};
use crate::ids::{Digest, Id};
use crate::workers::{Evidence, Isolation};
use bytes::Bytes;

/// The state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum LeaseState {
    /// Granted, but not accepted by the worker yet.
    Granted = 0,
    /// Accepted by the worker.
    Active = 1,
    /// The worker is cleaning up, and no further run data is accepted. The slot stays occupied until the worker reports
    /// the cleanup or the deadline passes.
    Ending = 2,
    /// The lease has ended and its slot is free.
    Ended = 3,
}

named!(LeaseState);

/// Why a lease ended or is ending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum EndReason {
    /// The lease has not started ending.
    #[strum(serialize = "")]
    None = 0,
    /// The worker reported the run's result.
    Finished = 1,
    /// The lease's deadline passed without a renewal.
    Expired = 2,
    /// An operator revoked the lease.
    Revoked = 3,
    /// The run was cancelled.
    Cancelled = 4,
    /// The worker was disconnected for too long.
    WorkerLost = 5,
    /// The worker reconnected without the lease.
    WorkerRestarted = 6,
    /// The worker was quarantined.
    Quarantined = 7,
    /// The worker was drained.
    Drained = 8,
    /// The worker's device was revoked.
    DeviceRevoked = 9,
    /// The run's deadline passed.
    RunDeadline = 10,
}

named!(EndReason);

/// A time-limited assignment of one worker slot to one attempt of a run.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Lease {
    /// The lease's id, which apply derives from the entry's request id and the fencing token.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The id of the leased run.
    #[prost(message, required, tag = "2")]
    pub run_id: Id,
    /// The run's attempt number, from 1.
    #[prost(uint32, tag = "3")]
    pub attempt: u32,
    /// The worker that holds the lease.
    #[prost(message, required, tag = "4")]
    pub worker_id: Id,
    /// The worker's slot number, from 0.
    #[prost(uint32, tag = "5")]
    pub slot: u32,
    /// The fencing token. It increases with every lease in the cluster and is at least the granting entry's log index.
    #[prost(uint64, tag = "6")]
    pub fence: u64,
    /// The lease's state.
    #[prost(enumeration = "LeaseState", tag = "7")]
    pub state: i32,
    /// The TTL in milliseconds. A renewal moves the deadline to this long after its entry's time.
    #[prost(uint64, tag = "8")]
    pub ttl: u64,
    /// When the lease was granted.
    #[prost(uint64, tag = "9")]
    pub granted_at: u64,
    /// When the lease expires unless renewed (exclusive). Never later than the deadline of the run.
    #[prost(uint64, tag = "10")]
    pub deadline_at: u64,
    /// When the lease was last renewed; 0 if never.
    #[prost(uint64, tag = "11")]
    pub renewed_at: u64,
    /// The number of renewals.
    #[prost(uint64, tag = "12")]
    pub renewals: u64,
    /// The epoch of the worker session in which the lease was granted or last reconciled.
    #[prost(uint64, tag = "13")]
    pub epoch: u64,
    /// The replica that holds the worker's session.
    #[prost(uint64, tag = "14")]
    pub replica_id: u64,
    /// Why the lease ended or is ending.
    #[prost(enumeration = "EndReason", tag = "15")]
    pub end_reason: i32,
    /// The actor that caused the lease to end.
    #[prost(string, tag = "16")]
    pub ended_by: String,
    /// When the lease started ending; 0 if it has not.
    #[prost(uint64, tag = "17")]
    pub ending_at: u64,
    /// When the lease ended; 0 if it has not.
    #[prost(uint64, tag = "18")]
    pub ended_at: u64,
    /// The cleanup report from the worker, or from an operator who confirmed the cleanup manually.
    #[prost(message, optional, tag = "19")]
    pub cleanup: Option<Cleanup>,
    /// The run's tool.
    #[prost(string, tag = "20")]
    pub tool: String,
    /// When the worker accepted the lease; 0 if it has not, in which case nothing has run.
    #[prost(uint64, tag = "21")]
    pub accepted_at: u64,
    /// The run's deadline, which limits renewals.
    #[prost(uint64, tag = "22")]
    pub run_deadline_at: u64,
    /// The secrets whose use by this lease is already journaled, as `name@version`.
    #[prost(string, repeated, tag = "23")]
    pub secrets_used: Vec<String>,
    /// The number of this lease's denied egress requests that were journaled.
    #[prost(uint32, tag = "24")]
    pub refusals: u32,
}

impl Lease {
    /// Whether the lease is granted or active, so that messages under it can be accepted.
    #[must_use]
    pub fn is_live(&self) -> bool {
        matches!(self.state(), LeaseState::Granted | LeaseState::Active)
    }

    /// Whether the lease has ended and freed its slot.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.state() == LeaseState::Ended
    }

    /// Whether the run must not go to another worker yet, because this lease's worker may be running it.
    ///
    /// A worker counts the TTL on its own clock, so the deadline proves nothing until log time has advanced for that
    /// long without a jump. After the run's own deadline there is no other worker to wait for.
    #[must_use]
    pub fn may_be_held(&self, now: u64, steady_for_ms: Option<u64>) -> bool {
        let may_have_jumped = steady_for_ms.is_some_and(|steady| steady < self.ttl);
        now < self.deadline_at || (may_have_jumped && now < self.run_deadline_at)
    }
}

/// Cluster-wide counters of runs and leases.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Totals {
    /// The number of leases that have not ended.
    #[prost(uint64, tag = "1")]
    pub live: u64,
    /// The number of ended leases that are still stored.
    #[prost(uint64, tag = "2")]
    pub ended: u64,
    /// The highest fencing token issued so far.
    #[prost(uint64, tag = "3")]
    pub last_fence: u64,
    /// The number of runs in each state, indexed by [`RunState`] value.
    #[prost(uint64, repeated, tag = "4")]
    pub runs: Vec<u64>,
    /// The total bytes of stored files.
    #[prost(uint64, tag = "5")]
    pub artifact_bytes: u64,
    /// The total size in bytes of unfinished runs, excluding their files (see [`Run::weight`]).
    #[prost(uint64, tag = "6")]
    pub open_bytes: u64,
    /// The total bytes of finished runs that are still stored.
    #[prost(uint64, tag = "7")]
    pub ended_bytes: u64,
    /// The part of `artifact_bytes` that belongs to unfinished runs.
    #[prost(uint64, tag = "8")]
    pub open_artifact_bytes: u64,
    /// A lower bound on the finish time of stored runs. Pruning starts its search here.
    #[prost(uint64, tag = "9")]
    pub ended_oldest: u64,
}

/// Consumes a grant and starts its run, which waits until its input files have arrived and a worker is free. Actor: the
/// operator who requested the grant. Reply: `RunStarted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StartRun {
    /// The run's id, which must match the grant's.
    #[prost(message, required, tag = "1")]
    pub run_id: Id,
    /// The tool, which must match the grant's.
    #[prost(string, tag = "2")]
    pub tool: String,
    /// JSON for the program's standard input, at most `limits::RUN_PARAMS` bytes.
    #[prost(bytes = "bytes", tag = "3")]
    pub params: Bytes,
    /// The run's input files.
    #[prost(message, optional, tag = "4")]
    pub inputs: Option<Manifest>,
    /// The paths that the run may read and write.
    #[prost(message, optional, tag = "5")]
    pub scope: Option<Scope>,
    /// The run's resource limits.
    #[prost(message, optional, tag = "6")]
    pub limits: Option<Limits>,
    /// Whether the run is safe to execute twice.
    #[prost(enumeration = "Effect", tag = "7")]
    pub effect: i32,
    /// The maximum number of attempts; 0 means 1 for `once` and `limits::RUN_ATTEMPTS` for `idempotent`.
    #[prost(uint32, tag = "8")]
    pub max_attempts: u32,
    /// The lease's TTL, at most the worker policy's maximum; 0 means `limits::LEASE_TTL`.
    #[prost(uint64, tag = "9")]
    pub ttl_ms: u64,
    /// The run's timeout, counted from acceptance; 0 means `limits::RUN_TIMEOUT`.
    #[prost(uint64, tag = "10")]
    pub timeout_ms: u64,
    /// The minimum attestation level that the worker must have. The policy's minimum also applies.
    #[prost(enumeration = "Evidence", tag = "11")]
    pub min_evidence: i32,
    /// The labels that the worker's node must have.
    #[prost(btree_map = "string, string", tag = "12")]
    pub labels: BTreeMap<String, String>,
    /// The access policy's decision, if a policy is in force.
    #[prost(message, optional, boxed, tag = "13")]
    pub policy_decision: Option<Box<crate::policy::PolicyDecision>>,
    /// The minimum isolation that the worker must claim for the tool. The policy's minimum also applies. From feature
    /// level 5.
    #[prost(enumeration = "Isolation", tag = "14")]
    pub min_isolation: i32,
    /// Whether to prefer a worker on a replica's machine. From feature level 5.
    #[prost(bool, tag = "15")]
    pub prefer_local: bool,
}

impl StartRun {
    /// Whether this version knows every enum value in the command.
    pub(crate) fn is_known(&self) -> bool {
        crate::dispatch::Effect::is_valid(self.effect)
            && crate::workers::Evidence::is_valid(self.min_evidence)
            && Isolation::is_valid(self.min_isolation)
    }
}

/// Uploads one chunk of a file: an input from the run's operator, or an output from the worker under its lease. Chunks
/// arrive in order, and all but the last are `limits::ARTIFACT_CHUNK` bytes; duplicates are ignored. If the completed
/// file has the wrong digest, it is deleted. That is reported in the reply, because a rejection would leave the bad
/// chunks stored. Actor: the run's operator, or the worker. Reply: `ArtifactReceived`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PutArtifact {
    /// The run that the file belongs to.
    #[prost(message, required, tag = "1")]
    pub run_id: Id,
    /// SHA-256 of the whole file.
    #[prost(message, required, tag = "2")]
    pub digest: Digest,
    /// The size of the whole file in bytes.
    #[prost(uint64, tag = "3")]
    pub size: u64,
    /// The chunk's offset in the file: a multiple of `limits::ARTIFACT_CHUNK`.
    #[prost(uint64, tag = "4")]
    pub offset: u64,
    /// The chunk's bytes.
    #[prost(bytes = "bytes", tag = "5")]
    pub chunk: Bytes,
    /// The worker's lease, for an output; `None` for an operator's input.
    #[prost(message, optional, tag = "6")]
    pub lease_id: Option<Id>,
    /// The lease's fencing token.
    #[prost(uint64, tag = "7")]
    pub fence: u64,
}

/// Cancels a run. A waiting run is cancelled at once. A leased run stays `cancelling` until the worker reports its
/// cleanup or the lease's deadline passes. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CancelRun {
    /// The run to cancel.
    #[prost(message, required, tag = "1")]
    pub run_id: Id,
    /// The reason for the cancellation; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Records that the worker accepts a lease. The worker starts the run only after this commits, so a lease that was
/// never accepted has run nothing. Actor: that worker. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Accept {
    /// The lease's id.
    #[prost(message, required, tag = "1")]
    pub lease_id: Id,
    /// The lease's fencing token.
    #[prost(uint64, tag = "2")]
    pub fence: u64,
    /// The epoch of the worker's session.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
}

/// A worker's request to renew one lease.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct LeaseRef {
    /// The lease's id.
    #[prost(message, required, tag = "1")]
    pub lease_id: Id,
    /// The lease's fencing token.
    #[prost(uint64, tag = "2")]
    pub fence: u64,
    /// The requesting worker, as authenticated by its replica.
    #[prost(message, required, tag = "3")]
    pub worker_id: Id,
    /// The epoch of the session that the request came from.
    #[prost(uint64, tag = "4")]
    pub epoch: u64,
}

/// Extends lease deadlines to `now + ttl`. A replica batches its workers' requests into one entry. Leases that are not
/// live are skipped and listed in the reply. Actor: a replica. Reply: `LeasesRenewed`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Renew {
    /// The leases to renew, at most `limits::RENEW_BATCH`.
    #[prost(message, repeated, tag = "1")]
    pub leases: Vec<LeaseRef>,
}

/// Reports the outcome of a run and moves its lease to `ending`. Actor: that worker. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Finish {
    /// The lease's id.
    #[prost(message, required, tag = "1")]
    pub lease_id: Id,
    /// The lease's fencing token.
    #[prost(uint64, tag = "2")]
    pub fence: u64,
    /// The run's outcome.
    #[prost(enumeration = "Outcome", tag = "3")]
    pub outcome: i32,
    /// The program's exit code, or the negated number of the signal that killed it; `None` if it never started.
    #[prost(int32, optional, tag = "4")]
    pub exit_code: Option<i32>,
    /// The result as JSON, at most `limits::RUN_RESULT` bytes.
    #[prost(bytes = "bytes", tag = "5")]
    pub result: Bytes,
    /// The run's output files. Those marked `stored` have been uploaded.
    #[prost(message, optional, tag = "6")]
    pub outputs: Option<Manifest>,
    /// Why the run failed or was refused.
    #[prost(message, optional, tag = "7")]
    pub error: Option<Failure>,
    /// The last lines that the program wrote, at most `limits::LOG_TAIL` bytes.
    #[prost(bytes = "bytes", tag = "8")]
    pub log_tail: Bytes,
    /// Resource usage: `cpu_ms`, `max_rss_bytes`, `wall_ms`.
    #[prost(btree_map = "string, uint64", tag = "9")]
    pub usage: BTreeMap<String, u64>,
    /// The sandbox mechanisms that confined the run.
    #[prost(string, repeated, tag = "10")]
    pub sandbox: Vec<String>,
}

/// The outcome of a run, as reported by its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Outcome {
    /// The run produced a result.
    Succeeded = 0,
    /// The run failed with an error.
    Failed = 1,
    /// The worker did not start the run.
    Refused = 2,
    /// The run was stopped.
    Cancelled = 3,
}

named!(Outcome);

/// Reports the cleanup after a lease, even one that has ended. Success frees the slot; failure marks the worker as
/// failed. Actor: that worker. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Cleaned {
    /// The lease's id.
    #[prost(message, required, tag = "1")]
    pub lease_id: Id,
    /// The lease's fencing token.
    #[prost(uint64, tag = "2")]
    pub fence: u64,
    /// Whether the cleanup removed everything that the run left.
    #[prost(bool, tag = "3")]
    pub ok: bool,
    /// A description of what could not be removed, and why.
    #[prost(string, tag = "4")]
    pub message: String,
    /// How many files were removed.
    #[prost(uint64, tag = "5")]
    pub removed_files: u64,
    /// The total size of the removed files in bytes.
    #[prost(uint64, tag = "6")]
    pub removed_bytes: u64,
}

/// Revokes a lease, so that no further run data is accepted under it. Actor: operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RevokeLease {
    /// The lease to revoke.
    #[prost(message, required, tag = "1")]
    pub lease_id: Id,
    /// The reason for the revocation.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Expires the listed leases and runs that are past their deadline, and ignores the rest. Actor: system or a replica.
/// Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Expire {
    /// The leases to expire, at most `limits::EXPIRE_BATCH`.
    #[prost(message, repeated, tag = "1")]
    pub leases: Vec<Id>,
    /// The runs to expire, at most `limits::EXPIRE_BATCH`.
    #[prost(message, repeated, tag = "2")]
    pub runs: Vec<Id>,
}

/// A worker's local state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum HeldState {
    /// The program is running.
    Running = 0,
    /// The program has exited, but the cluster has not accepted the result yet.
    Finished = 1,
    /// The worker has cleaned up completely.
    Cleaned = 2,
    /// The cleanup failed and left something behind.
    Unclean = 3,
}

/// A lease for which a worker still has local state.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct HeldLease {
    /// The lease's id.
    #[prost(message, required, tag = "1")]
    pub lease_id: Id,
    /// The lease's fencing token.
    #[prost(uint64, tag = "2")]
    pub fence: u64,
    /// The worker's local state of the lease.
    #[prost(enumeration = "HeldState", tag = "3")]
    pub state: i32,
    /// A human-readable description of that state.
    #[prost(string, tag = "4")]
    pub message: String,
}

/// Reports a worker's leases at the start of a session; the worker gets no new work before this. Live leases that it
/// lists continue, and the others end as `worker_restarted`. The reply names the leases that the worker must stop.
/// Actor: that worker. Reply: `Reconciled`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Reconcile {
    /// The worker's id.
    #[prost(message, required, tag = "1")]
    pub worker_id: Id,
    /// The epoch of the worker's session.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The leases that the worker holds, at most `limits::LEASES_HELD`.
    #[prost(message, repeated, tag = "3")]
    pub held: Vec<HeldLease>,
}
