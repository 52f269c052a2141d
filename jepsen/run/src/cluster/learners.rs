//! Tracks which members are meant to have no vote: spares and standbys. They refuse clients.

use anyhow::Result;

use super::Cluster;

impl Cluster {
    /// Returns the ids of the spares and standbys.
    #[must_use]
    pub fn learners(&self) -> Vec<u64> {
        self.members()
            .iter()
            .filter(|(_, member)| member.state.is_member() && member.is_learner)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the ids of the members that serve clients.
    #[must_use]
    pub fn voters(&self) -> Vec<u64> {
        let learners = self.learners();
        let mut voters = self.replicas();
        voters.retain(|id| !learners.contains(id));
        voters
    }

    /// Records whether the harness expects a replica to have no vote. This does not change the cluster.
    pub(crate) fn expect_learner(&self, id: u64, is_learner: bool) -> Result<()> {
        self.with(id, |member| member.is_learner = is_learner)
    }
}
