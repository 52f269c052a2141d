//! The words for zones, standbys and spares, which the command line and the console share.

use crate::cluster::v1::{ReplicaStatus, ZoneStatus};

impl ZoneStatus {
    /// Says what the loss of the zone would do.
    #[must_use]
    pub fn summary(&self) -> String {
        format!(
            "without zone {} ({}), {}",
            self.name,
            self.replicas.join(", "),
            self.effect
        )
    }
}

impl ReplicaStatus {
    /// Whether the replica is a standby or a spare. Release 0.4.0 and earlier report no kind.
    #[must_use]
    pub fn is_reserve(&self) -> bool {
        matches!(self.kind.as_str(), "standby" | "spare")
    }

    /// Describes a replica that is not an ordinary voter.
    #[must_use]
    pub fn purpose(&self) -> Option<String> {
        let name = &self.name;
        match (self.kind.as_str(), self.unaware_nodes) {
            ("standby", Some(0)) => Some(format!(
                "{name} is a standby, and every node has been sent its address"
            )),
            ("standby", Some(1)) => Some(format!("{name} is a standby, and 1 node does not know it yet")),
            ("standby", Some(count)) => Some(format!(
                "{name} is a standby, and {count} nodes do not know it yet"
            )),
            (kind @ ("standby" | "spare"), _) => Some(format!("{name} is a {kind}")),
            _ => self
                .prefer_leader
                .then(|| format!("{name} is preferred as the leader")),
        }
    }
}
