//! [`OtherCluster`]: what this replica has seen of a cluster that shares its nodes' trust, because of a restore.

use palyra_platform::Instant;

/// The latest sightings.
#[derive(Debug, Default)]
pub(crate) struct OtherCluster {
    /// The running replicas of the cluster that this one was restored from, each with its address.
    pub(crate) predecessors: Vec<String>,
    /// The address of a replica of a cluster that was restored from this one, and when it last called.
    pub(crate) successor: Option<(String, Instant)>,
}
