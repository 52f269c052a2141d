//! A replica's settings: [`ReplicaConfig`], election [`Timing`] and log [`Compaction`].

use std::time::Duration;

use openraft::SnapshotPolicy;
use palyra_state::Id;

use crate::store::meta::{Identity, OpenError};

/// The heartbeat interval, election timeouts and request deadline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// The minimum random delay before a follower starts an election.
    pub election_min: Duration,
    /// The maximum delay before an election. It is also the leader lease: how long followers trust a silent leader.
    /// Heartbeats and votes time out after it.
    pub election_max: Duration,
    /// How long a write or read waits for a leader and for its response.
    pub deadline: Duration,
}

impl Default for Timing {
    /// A follower starts an election after the leader lease (`election_max`) plus a random delay: 1.3 to 1.7 s after
    /// the last heartbeat. The pre-vote, the vote's fsync and the first entry add tens of milliseconds, so writes
    /// resume within 2.5 s of a leader crash, even if one election fails. With shorter timeouts, eight missed
    /// heartbeats would depose a leader, and a loaded two-core machine can miss that many.
    fn default() -> Self {
        Timing {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(450),
            election_max: Duration::from_millis(850),
            deadline: Duration::from_secs(5),
        }
    }
}

/// Controls when snapshots are taken and how much of the log is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// A snapshot is taken after this many new entries.
    pub snapshot_every: u64,
    /// Entries kept from before the last snapshot. A replica that lags further receives a snapshot instead of the log.
    pub keep: u64,
    /// Entries purged at a time.
    pub purge_batch: u64,
    /// Maximum bytes of keys and values in one snapshot chunk. A larger value is sent in a chunk of its own.
    pub chunk_bytes: usize,
}

impl Default for Compaction {
    fn default() -> Self {
        Compaction {
            snapshot_every: 50_000,
            keep: 100_000,
            purge_batch: 4_096,
            chunk_bytes: 512 * 1024,
        }
    }
}

/// The settings of one replica.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// This replica's id. Ids come from a replicated counter and are never reused.
    pub replica_id: u64,
    /// The id of the cluster.
    pub cluster_id: Id,
    /// Election timeouts and the request deadline.
    pub timing: Timing,
    /// Snapshot and log purge settings.
    pub compaction: Compaction,
    /// Approximate size limit of the log in bytes. Overrides `compaction.keep`.
    pub log_bytes: u64,
    /// Limit on bytes of pending commands from local callers. As leader, the replica applies the same limit separately
    /// to forwarded commands.
    pub in_flight_bytes: usize,
    /// Set when all replicas were restored from copies. Clears the progress recorded for rollback detection.
    pub restored: bool,
}

impl ReplicaConfig {
    /// Returns the default settings for the given replica and cluster.
    #[must_use]
    pub fn new(replica_id: u64, cluster_id: Id) -> ReplicaConfig {
        ReplicaConfig {
            replica_id,
            cluster_id,
            timing: Timing::default(),
            compaction: Compaction::default(),
            log_bytes: 1024 * 1024 * 1024,
            in_flight_bytes: 64 * 1024 * 1024,
            restored: false,
        }
    }

    pub(crate) fn identity(&self) -> Identity {
        Identity {
            cluster_id: self.cluster_id,
            replica_id: self.replica_id,
        }
    }

    pub(crate) fn openraft(&self) -> Result<openraft::Config, OpenError> {
        if self.replica_id == 0 || self.cluster_id.is_zero() {
            return Err(OpenError::Config(
                "replica id and cluster id must not be zero".to_owned(),
            ));
        }
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let election_max = ms(self.timing.election_max);
        openraft::Config {
            cluster_name: self.cluster_id.to_string(),
            heartbeat_interval: ms(self.timing.heartbeat),
            election_timeout_min: ms(self.timing.election_min),
            election_timeout_max: election_max,
            install_snapshot_timeout: 10_000,
            max_payload_entries: 1_024,
            max_append_entries: Some(4_096),
            replication_lag_threshold: 1_000,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.compaction.snapshot_every),
            max_in_snapshot_log_to_keep: self.compaction.keep,
            purge_batch_size: self.compaction.purge_batch,
            enable_pre_vote: Some(true),
            // A restarted leader would campaign at once and without a pre-vote, which can depose its successor. The
            // mutant `leader-restored` (a deliberate bug) needs that election.
            enable_leader_restore: Some(palyra_fault::planted("leader-restored")),
            // Make a leader without a quorum step down. Otherwise a partial network partition can block elections.
            quorum_loss_probe_interval: Some(election_max * 4),
            ..openraft::Config::default()
        }
        .validate()
        .map_err(|error| OpenError::Config(error.to_string()))
    }
}
