//! The limits and timeouts of one replica's control plane: [`Timings`], [`Limits`] and constants.
//!
//! Replicas may differ in these, except for [`Timings::max_staleness`]. Limits that all replicas must agree on are in
//! `palyra_state::limits`.

use std::time::Duration;

/// Durations that an installation may tune.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timings {
    /// How often a node sends a heartbeat, unless it is granted one of the longer intervals.
    pub heartbeat_interval: Duration,
    /// How long a node may be silent before its session is closed.
    pub heartbeat_timeout: Duration,
    /// The longest heartbeat interval of a standard link. With `None`, the two fixed timings above always apply to it.
    pub idle_heartbeat: Option<Duration>,
    /// The longest heartbeat interval of a metered link.
    pub metered_heartbeat: Duration,
    /// How long this replica keeps serving without quorum contact. A revocation may have to wait this long for an
    /// unreachable replica, so the value should be the same on all replicas.
    pub max_staleness: Duration,
    /// Time without contact after which the leader detaches a replica's sessions.
    pub replica_lost_after: Duration,
    /// Time without contact after which the leader gives a voter's vote to a spare.
    pub replace_after: Duration,
    /// The timeout of one proposal, linearizable read or call to another replica.
    pub call_timeout: Duration,
    /// How long a session's outbound message may wait for a reader that stalls.
    pub stall_timeout: Duration,
    /// How long a node keeps the status `suspect` after its session ends, before it becomes `offline`.
    pub suspect_for: Duration,
    /// How long a node may be offline before it counts as gone, unless it sets its own value. `None` means no limit.
    pub lost_after: Option<Duration>,
    /// The time over which a stopping replica spreads the closing of its sessions.
    pub drain: Duration,
    /// How long the set of replicas must be stable before sessions are evened out. `None` means never.
    pub balance_after: Option<Duration>,
    /// How long a node's request to open a session may wait in the queue. Less than the node's own 10 s timeout.
    pub attach_wait: Duration,
    /// The lifetime of the node certificates that this replica signs.
    pub node_validity: Duration,
    /// The default lifetime of an operator certificate.
    pub operator_validity: Duration,
}

impl Default for Timings {
    fn default() -> Timings {
        Timings {
            heartbeat_interval: Duration::from_secs(2),
            heartbeat_timeout: Duration::from_secs(7),
            idle_heartbeat: Some(Duration::from_secs(5)),
            metered_heartbeat: Duration::from_secs(150),
            max_staleness: Duration::from_secs(5),
            replica_lost_after: Duration::from_secs(5),
            replace_after: Duration::from_secs(600),
            call_timeout: Duration::from_secs(5),
            stall_timeout: Duration::from_secs(30),
            suspect_for: Duration::from_millis(palyra_state::limits::SUSPECT_FOR),
            lost_after: Some(Duration::from_millis(palyra_state::limits::LOST_AFTER)),
            drain: Duration::from_secs(4),
            balance_after: Some(Duration::from_secs(30)),
            attach_wait: Duration::from_secs(8),
            node_validity: NODE_VALIDITY,
            operator_validity: OPERATOR_VALIDITY,
        }
    }
}

impl Timings {
    /// Validates the durations against each other. The error is a message for the author of the configuration.
    pub fn check(&self) -> Result<(), String> {
        if self.heartbeat_interval.is_zero() {
            return Err("heartbeat_interval must be greater than zero".to_owned());
        }
        if self.heartbeat_timeout < 2 * self.heartbeat_interval {
            return Err(
                "heartbeat_timeout must be at least twice heartbeat_interval, or one lost message ends a \
                        session"
                    .to_owned(),
            );
        }
        if self.max_staleness < Duration::from_secs(1) {
            return Err("max_staleness must be at least a second: elections take as long".to_owned());
        }
        if self.suspect_for.is_zero() {
            return Err("suspect_for must be greater than zero, or a moving node is offline".to_owned());
        }
        Ok(())
    }

    /// Returns [`Timings::lost_after`] in the state machine's encoding.
    pub(crate) fn lost_after_ms(&self) -> u64 {
        self.lost_after
            .map_or(palyra_state::limits::NEVER, crate::base::convert::millis)
    }
}

/// Limits on what one replica holds in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of node sessions.
    pub sessions: usize,
    /// The maximum number of sessions of one device, including closed ones that are not cleaned up yet.
    pub sessions_per_device: usize,
    /// The maximum number of connections of nodes and operators.
    pub connections: usize,
    /// The capacity of one session's outbox. Assignments are queued as ids, without their payloads.
    pub outbound: usize,
    /// The maximum number of concurrent commits for one session: results, registrations and worker messages.
    pub session_commits: usize,
    /// The maximum number of calls that wait for a record to change, such as a dispatch or a pairing request.
    pub waiters: usize,
    /// The maximum number of feed readers.
    pub readers: usize,
    /// The maximum number of feed readers with the same identity.
    pub readers_per_identity: usize,
    /// The maximum number of pairing exchanges in progress.
    pub exchanges: usize,
    /// The maximum number of pairing exchanges in progress from one address.
    pub exchanges_per_source: usize,
    /// The maximum number of PINs being created at once. Each takes 19 MiB and tens of milliseconds.
    pub minting: usize,
    /// The maximum number of sessions being opened at once: about as many as fit well in one Raft log write.
    pub attaches: usize,
    /// The maximum number of queued requests to open a session.
    pub attach_queue: usize,
    /// How many nodes a second are asked to connect again, when more are waiting.
    pub connect_rate: u32,
    /// A replica counts as even if its sessions differ from the mean by at most this many, or by a tenth.
    pub balance_slack: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            sessions: 20_000,
            sessions_per_device: 16,
            connections: 40_000,
            outbound: 2_048,
            session_commits: 16,
            waiters: 8_192,
            readers: 24_000,
            readers_per_identity: 64,
            exchanges: 512,
            exchanges_per_source: 32,
            minting: 2,
            attaches: 128,
            attach_queue: 16_384,
            connect_rate: 1_000,
            balance_slack: 10,
        }
    }
}

/// The limit on concurrent list and search calls: (total, per caller). Scans share one queue, so the per-caller limit
/// also bounds how long one caller can delay the others.
pub const LISTS: (u64, u64) = (2_048, 128);
/// The limit on open journal streams: (total, per caller). Event feeds have the same per-caller limit.
pub const FOLLOWERS: (u64, u64) = (1_024, 64);
/// The limit on downloads of run files: (total, per caller). Each holds a 256 KiB chunk in memory.
pub const DOWNLOADS: (u64, u64) = (1_024, 256);
/// The limit on HTTP bodies being received: (total, per caller). Each has at most `limits.message` bytes.
pub const UPLOADS: (u64, u64) = (1_024, 512);
/// The limit on live console pages: (total, per caller). Each is rendered at least every five seconds.
pub const LIVE_PAGES: (u64, u64) = (256, 64);
/// The limit on byte streams: (total, per caller). Each holds two connections and about 0.5 MiB of buffers.
/// Two replicas can carry one caller's scrapes of 500 machines.
pub const STREAMS: (u64, u64) = (1_024, 256);
/// The limit on byte streams to one target, such as a run's port. A browser opens six connections to one host.
pub const STREAMS_PER_TARGET: u64 = 64;
/// The limit on blob transfers: (total, per caller). Each holds about 0.5 MiB of buffers, and an upload twice that.
pub const BLOB_TRANSFERS: (u64, u64) = (512, 64);
/// The limit on the sizes of running blob uploads, in bytes: (total, per caller). The largest blob fits.
pub const BLOB_UPLOAD_BYTES: (u64, u64) = (64 << 30, palyra_state::blobs::SIZE_MAX);
/// The size of the buffer for each direction of a byte stream, in bytes. TLS accepts this much in one write.
pub const STREAM_BUFFER: usize = 64 * 1024;
/// The maximum size of the first message on a stream connection, in bytes.
pub const STREAM_HELLO: usize = 4096;
/// The largest list of ranges in a download, in bytes. That is enough for every other piece of the largest bundle.
pub const BLOB_RANGES: usize = 2 << 20;
/// The limit on model calls that this replica relays: (total, per caller).
pub const MODEL_CALLS: (u64, u64) = (1_024, 768);
/// The limit on the bytes of model requests and responses in memory: (total, per caller).
pub const MODEL_BYTES: (u64, u64) = (1 << 30, 768 << 20);
/// The longest time that a caller may wait for a job to finish.
pub const DISPATCH_WAIT_MAX: Duration = Duration::from_secs(300);
/// The longest wait of a long poll, either for a pairing's outcome or for a node's next messages.
pub const POLL_WAIT_MAX: Duration = Duration::from_secs(30);
/// The longest wait for new output of a program.
pub const LOGS_WAIT_MAX: Duration = Duration::from_secs(30);
/// The maximum number of dispatches whose output this replica buffers.
pub const OUTPUTS: usize = 512;
/// The maximum number of buffered output lines for one dispatch.
pub const OUTPUT_LINES: usize = 512;
/// The maximum number of buffered output bytes for one dispatch.
pub const OUTPUT_BYTES: usize = 64 * 1024;
/// The maximum length of an output line. Longer lines are truncated.
pub const OUTPUT_LINE_MAX: usize = 1024;
/// The maximum number of output messages per second for one job. Nodes normally send five per second.
pub const OUTPUT_BATCHES: usize = 32;
/// How long a caller waits by default for all replicas to enforce a revocation.
pub const ENFORCE_WAIT: Duration = Duration::from_secs(10);
/// The longest time that a caller may wait for all replicas to enforce a revocation.
pub const ENFORCE_WAIT_MAX: Duration = Duration::from_secs(120);
/// The margin added to `max_staleness` before a silent replica counts as unable to serve. It covers clock drift, and
/// the up to [`WATCH_PAUSE`] that a replica needs to notice that it is stale.
pub const LAPSE_MARGIN: Duration = Duration::from_secs(2);
/// How long after its removal a replica must still confirm revocations. This is needed because it keeps serving nodes
/// until it learns of its removal or loses quorum contact.
pub const REMOVED_LINGERS: Duration = Duration::from_secs(120);
/// The longest interval between two checks of this replica's staleness and its sessions.
pub const WATCH_PAUSE: Duration = Duration::from_secs(1);
/// How often a replica sends its liveness report to the leader.
pub const DIGEST_EVERY: Duration = Duration::from_secs(1);
/// The maximum number of connecting nodes in a liveness report. If there are more, the leader marks no node `gone`.
pub const DIGEST_ATTACHING: usize = 1_024;
/// The timeout for asking another replica when it last saw some nodes.
pub const SEEN_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between closing two sessions at shutdown, unless that would exceed [`Timings::drain`].
pub const GOODBYE_PAUSE: Duration = Duration::from_millis(2);
/// The jitter for reconnecting to another replica, when many sessions are closed at once.
pub const MOVE_SPREAD: Duration = Duration::from_millis(250);
/// The longest interval between checks for orphaned sessions: recorded in the state, but not open on this replica.
pub const ORPHANS_PAUSE: Duration = Duration::from_secs(2);
/// How long renewals of leases are gathered before they are committed together.
pub const RENEW_EVERY: Duration = Duration::from_millis(250);
/// The maximum number of queued lease renewals. Workers are told to retry any further ones.
pub const RENEW_WAITING: usize = 65_536;
/// The maximum number of attestation challenges that this replica opens concurrently on its own initiative.
pub const CHALLENGES: usize = 64;
/// How long a connection with a refused certificate stays open, so that the client can learn the reason.
pub const REFUSED_STAY: Duration = Duration::from_secs(5);
/// The TTL of a pairing exchange in progress, and of a server nonce.
pub const EXCHANGE_LIFE: Duration = Duration::from_millis(palyra_state::limits::ATTEMPT_TTL);
/// The default lifetime of an operator certificate.
pub const OPERATOR_VALIDITY: Duration = Duration::from_millis(30 * palyra_state::limits::DAY);
/// The maximum lifetime of an operator certificate, in milliseconds.
pub const OPERATOR_TTL_MAX_MS: u64 = 366 * palyra_state::limits::DAY;
/// The default lifetime of a node certificate.
pub const NODE_VALIDITY: Duration = Duration::from_millis(palyra_pki::ca::NODE_VALIDITY_MS);
/// The lifetime of a replica certificate in milliseconds, the same as for the replica's intermediate CA.
pub const REPLICA_TTL_MS: u64 = palyra_pki::ca::AUTHORITY_VALIDITY_MS;
/// The number of rows that a journal stream reads at a time.
pub const TAIL_ROWS: usize = 256;
/// The maximum size in bytes of one feed message, chosen to fit every transport's frame. A single row may exceed it.
pub const EVENT_BYTES: usize = 256 * 1024;
/// The maximum number of past rows at the start of a journal stream. A client that wants more must pass a cursor.
pub const NEWEST_ROWS: usize = 4_096;
/// The maximum size of a list page in bytes. It is needed because one node's record can be as large as 30 KiB.
pub const PAGE_BYTES: usize = 4 << 20;
/// The maximum number of concurrent scans. Further ones wait, so that `apply` keeps its share of the CPU.
pub const SEARCHES: usize = 2;
/// The memory budget of the device directory: 150,000 to 300,000 nodes, depending on their labels.
pub const DIRECTORY_BYTES: usize = 64 << 20;
/// The maximum length of a search text, in bytes.
pub const QUERY_TEXT: usize = 256;
/// The maximum length of a label selector, in bytes: enough for all labels that a node can have.
pub const QUERY_SELECTOR: usize = 16 << 10;
/// The maximum number of values, such as states, in one filter of a query.
pub const QUERY_VALUES: usize = 64;
/// The maximum number of concurrent proposals of one bulk action. They share the log's fsyncs.
pub const BULK_PROPOSALS: usize = 64;

const _: () = {
    assert!(ENFORCE_WAIT.as_millis() < ENFORCE_WAIT_MAX.as_millis());
    assert!(OPERATOR_VALIDITY.as_millis() < OPERATOR_TTL_MAX_MS as u128);
    assert!(WATCH_PAUSE.as_millis() < LAPSE_MARGIN.as_millis());
};

/// The size of the semaphore that counts commits in progress. It is so large that it never acts as a limit.
pub(crate) const COMMITS: u32 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timings_check_accepts_defaults_and_names_the_invalid_field() {
        assert_eq!(Timings::default().check(), Ok(()));
        let hasty = Timings {
            heartbeat_timeout: Duration::from_secs(3),
            ..Timings::default()
        };
        assert!(
            hasty
                .check()
                .is_err_and(|cause| cause.contains("heartbeat_timeout"))
        );
    }
}
