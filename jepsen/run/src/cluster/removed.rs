//! Tracks removed replicas, whose ids are never reused.

use std::time::Duration;

use anyhow::Result;
use tokio::time::timeout;

use super::{Cluster, State};

impl Cluster {
    /// Returns the ids of the removed replicas.
    #[must_use]
    pub fn removed(&self) -> Vec<u64> {
        let members = self.members();
        let gone = members
            .iter()
            .filter(|(_, member)| member.state == State::Removed);
        gone.map(|(id, _)| *id).collect()
    }

    /// The id that the cluster gives to the next replica that joins: ids are never used again.
    #[must_use]
    pub fn next_id(&self) -> u64 {
        let members = self.members();
        let vacant = members.iter().find(|(_, member)| member.state == State::Vacant);
        let last = members.keys().max();
        vacant.map_or_else(|| last.map_or(1, |last| last + 1), |(id, _)| *id)
    }

    /// Starts a removed replica from its old data directory, unsupervised, and kills it after `within`. Returns the
    /// exit status and log tail if it exited earlier.
    ///
    /// # Errors
    /// When it can't be started or killed.
    pub async fn try_removed(&self, id: u64, within: Duration) -> Result<Option<String>> {
        let (mut process, _) = self.spawn(id)?;
        match timeout(within, process.child.wait()).await {
            Ok(status) => Ok(Some(format!("{}; it said: {}", status?, self.last_words(id)))),
            Err(_) => process.kill().await.map(|_| None),
        }
    }
}
