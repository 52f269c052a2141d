//! Reads the fields of a deployment's status that replicas before 0.5 do not send.

use crate::deployment::v1::{DeploymentInfo, NodeCounts};

impl DeploymentInfo {
    /// Whether the whole deployment is paused, so that only a resume continues it.
    #[must_use]
    pub fn is_held(&self) -> bool {
        // An older replica shows this only in its wording, which can no longer change.
        self.held.unwrap_or_else(|| self.reason.starts_with("paused by "))
    }
}

impl NodeCounts {
    /// The number of nodes whose health is not known. That is every node if the replica counts no health.
    #[must_use]
    pub fn not_known(&self) -> u32 {
        self.total
            .saturating_sub(self.working + self.failing + self.stopped)
    }
}
