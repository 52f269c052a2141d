//! The [`Run`] record and the types of its fields.

use std::collections::BTreeMap;

use crate::dispatch::{Effect, Failure};
use crate::ids::{Digest, Id};
use crate::workers::{Evidence, Isolation};

/// The state of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum RunState {
    /// Input files have not arrived.
    AwaitingInput = 0,
    /// Waits for a worker.
    Queued = 1,
    /// Leased, but the worker has not started the run.
    Leased = 2,
    /// The worker has started the run.
    Running = 3,
    /// The lease is ending without a result. The run waits until the worker has certainly stopped executing it.
    Fenced = 4,
    /// Finished with a result.
    Succeeded = 5,
    /// Finished with an error.
    Failed = 6,
    /// The worker did not start the run, and no other worker will be tried.
    Refused = 7,
    /// Cancellation was requested, but the lease has not ended.
    Cancelling = 8,
    /// The run was cancelled.
    Cancelled = 9,
    /// The deadline passed before the run finished.
    TimedOut = 10,
    /// The lease ended without a result and the run cannot be retried. It is unknown whether the tool ran.
    Lost = 11,
}

named!(RunState);

impl RunState {
    /// Whether the run has finished.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        matches!(
            self,
            RunState::Succeeded
                | RunState::Failed
                | RunState::Refused
                | RunState::Cancelled
                | RunState::TimedOut
                | RunState::Lost
        )
    }
}

/// Where a run may read and write, on the worker. Paths are relative, without `..`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Scope {
    /// The name of a workspace in the worker's configuration; empty means a fresh directory.
    #[prost(string, tag = "1")]
    pub root: String,
    /// The paths that the run may read and write.
    #[prost(string, repeated, tag = "2")]
    pub allowed: Vec<String>,
    /// The paths that the run may only read.
    #[prost(string, repeated, tag = "3")]
    pub read_only: Vec<String>,
}

/// The resource limits of a run.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Limits {
    /// Memory in bytes; 0 uses the worker's setting.
    #[prost(uint64, tag = "1")]
    pub memory_bytes: u64,
    /// The maximum number of processes and threads.
    #[prost(uint32, tag = "2")]
    pub processes: u32,
    /// The maximum total bytes that the run may write.
    #[prost(uint64, tag = "3")]
    pub disk_bytes: u64,
    /// The CPU limit in percent; 100 is one core.
    #[prost(uint32, tag = "4")]
    pub cpu_percent: u32,
    /// The maximum number of open files per process.
    #[prost(uint32, tag = "5")]
    pub open_files: u32,
    /// Whether the run may use the network.
    #[prost(bool, tag = "6")]
    pub network: bool,
}

/// A list of files, sorted by path.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Manifest {
    /// The files, at most `limits::MANIFEST`.
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<ManifestEntry>,
}

/// One file in a manifest.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ManifestEntry {
    /// The file's relative path, without `..`.
    #[prost(string, tag = "1")]
    pub path: String,
    /// The SHA-256 of the file's content.
    #[prost(message, required, tag = "2")]
    pub digest: Digest,
    /// The file's size in bytes.
    #[prost(uint64, tag = "3")]
    pub size: u64,
    /// Whether the content is stored with the run. If not, an input file must already be in the workspace.
    #[prost(bool, tag = "4")]
    pub stored: bool,
    /// Whether the file is executable.
    #[prost(bool, tag = "5")]
    pub executable: bool,
}

/// A report of the cleanup after a lease.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Cleanup {
    /// When the cleanup was reported.
    #[prost(uint64, tag = "1")]
    pub at: u64,
    /// Whether the cleanup removed everything.
    #[prost(bool, tag = "2")]
    pub ok: bool,
    /// A description of what could not be removed, and why.
    #[prost(string, tag = "3")]
    pub message: String,
    /// How many files were removed.
    #[prost(uint64, tag = "4")]
    pub removed_files: u64,
    /// The total size of the removed files in bytes.
    #[prost(uint64, tag = "5")]
    pub removed_bytes: u64,
    /// The actor that reported the cleanup: the worker, or an operator who confirmed it manually.
    #[prost(string, tag = "6")]
    pub by: String,
}

/// An earlier attempt of a run.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Attempt {
    /// The attempt's number, from 1.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The attempt's lease.
    #[prost(message, required, tag = "2")]
    pub lease_id: Id,
    /// The worker that held the lease.
    #[prost(message, required, tag = "3")]
    pub worker_id: Id,
    /// The lease's fencing token.
    #[prost(uint64, tag = "4")]
    pub fence: u64,
    /// When the lease was granted.
    #[prost(uint64, tag = "5")]
    pub leased_at: u64,
    /// When the attempt ended.
    #[prost(uint64, tag = "6")]
    pub ended_at: u64,
    /// The lease's end reason, or the error code.
    #[prost(string, tag = "7")]
    pub why: String,
}

/// One execution of one tool.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Run {
    /// The run's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The name of the tool to run.
    #[prost(string, tag = "2")]
    pub tool: String,
    /// The grant that permitted the run.
    #[prost(message, required, tag = "3")]
    pub grant_id: Id,
    /// The run's state.
    #[prost(enumeration = "RunState", tag = "4")]
    pub state: i32,
    /// The actor that started the run.
    #[prost(string, tag = "5")]
    pub requested_by: String,
    /// Whether the run is safe to execute twice.
    #[prost(enumeration = "Effect", tag = "6")]
    pub effect: i32,
    /// The number of the current or last attempt; 0 before the first lease.
    #[prost(uint32, tag = "7")]
    pub attempt: u32,
    /// The maximum number of attempts.
    #[prost(uint32, tag = "8")]
    pub max_attempts: u32,
    /// When the run was accepted.
    #[prost(uint64, tag = "9")]
    pub submitted_at: u64,
    /// When the run times out (exclusive).
    #[prost(uint64, tag = "10")]
    pub deadline_at: u64,
    /// When the run finished; 0 if it has not.
    #[prost(uint64, tag = "11")]
    pub ended_at: u64,
    /// The TTL of the run's leases, in milliseconds.
    #[prost(uint64, tag = "12")]
    pub ttl: u64,
    /// The lease of the current or last attempt.
    #[prost(message, optional, tag = "13")]
    pub lease_id: Option<Id>,
    /// The worker of the current or last attempt.
    #[prost(message, optional, tag = "14")]
    pub worker_id: Option<Id>,
    /// The fencing token of the current or last lease; 0 before the first lease.
    #[prost(uint64, tag = "15")]
    pub fence: u64,
    /// Input files.
    #[prost(message, optional, tag = "16")]
    pub inputs: Option<Manifest>,
    /// Output files.
    #[prost(message, optional, tag = "17")]
    pub outputs: Option<Manifest>,
    /// The paths that the run may read and write.
    #[prost(message, optional, tag = "18")]
    pub scope: Option<Scope>,
    /// The run's resource limits.
    #[prost(message, optional, tag = "19")]
    pub limits: Option<Limits>,
    /// Exit code of the program.
    #[prost(int32, optional, tag = "20")]
    pub exit_code: Option<i32>,
    /// Why the run failed or was refused.
    #[prost(message, optional, tag = "21")]
    pub error: Option<Failure>,
    /// Earlier attempts, oldest first.
    #[prost(message, repeated, tag = "22")]
    pub attempts: Vec<Attempt>,
    /// The minimum attestation level that the worker must have. The policy's minimum also applies.
    #[prost(enumeration = "Evidence", tag = "23")]
    pub min_evidence: i32,
    /// The labels that the worker's node must have.
    #[prost(btree_map = "string, string", tag = "24")]
    pub labels: BTreeMap<String, String>,
    /// The resource usage that the worker reported.
    #[prost(btree_map = "string, uint64", tag = "25")]
    pub usage: BTreeMap<String, u64>,
    /// The sandbox mechanisms that confined the run.
    #[prost(string, repeated, tag = "26")]
    pub sandbox: Vec<String>,
    /// Why the run was cancelled.
    #[prost(string, tag = "27")]
    pub reason: String,
    /// The actor that cancelled the run.
    #[prost(string, tag = "28")]
    pub cancelled_by: String,
    /// The run's position in the queue: the log index at which it was accepted.
    #[prost(uint64, tag = "29")]
    pub order: u64,
    /// Size of the parameters.
    #[prost(uint32, tag = "30")]
    pub params_size: u32,
    /// Size of the result.
    #[prost(uint32, tag = "31")]
    pub result_size: u32,
    /// The total bytes of the run's stored files.
    #[prost(uint64, tag = "32")]
    pub artifact_bytes: u64,
    /// The number of attempts that count towards `max_attempts`. A lease counts once a worker accepts or refuses it.
    #[prost(uint32, tag = "33")]
    pub tried: u32,
    /// The size in bytes of the program's last output lines.
    #[prost(uint32, tag = "34")]
    pub tail_size: u32,
    /// The principal, if the run was accepted under an access policy. Each worker then needs a permit for the run.
    #[prost(message, optional, boxed, tag = "35")]
    pub principal: Option<Box<crate::policy::Principal>>,
    /// The minimum isolation that the worker must claim for the tool. The policy's minimum also applies. From feature
    /// level 5.
    #[prost(enumeration = "Isolation", tag = "36")]
    pub min_isolation: i32,
    /// Whether to prefer a worker on a replica's machine. From feature level 5.
    #[prost(bool, tag = "37")]
    pub prefer_local: bool,
    /// The secrets that the run's grant allows.
    #[prost(message, repeated, tag = "50")]
    pub secrets: Vec<crate::vault::Usage>,
    /// The schedule that started the run; empty if there is none.
    #[prost(string, tag = "60")]
    pub schedule: String,
}

/// A run's input or output file, and its upload progress.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Artifact {
    /// The SHA-256 of the whole file.
    #[prost(message, required, tag = "1")]
    pub digest: Digest,
    /// The size of the whole file in bytes.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// Bytes that have arrived.
    #[prost(uint64, tag = "3")]
    pub received: u64,
    /// Whether every byte has arrived and the digest matches.
    #[prost(bool, tag = "4")]
    pub complete: bool,
    /// For an output, the fencing token of the lease that uploaded it; 0 for an input.
    #[prost(uint64, tag = "5")]
    pub fence: u64,
}
