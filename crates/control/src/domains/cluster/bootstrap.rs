//! Bootstraps a cluster on its first replica, from the keys and genesis command that `palyra cluster init` made
//! offline.
//!
//! Bootstrap is idempotent: repeating it after a crash at any point yields the same cluster.

use std::time::Duration;

use palyra_platform as platform;
use palyra_replica::{ProposeError, Replica};
use palyra_state::{Code, Envelope, cluster};

use crate::base::error::Error;

/// How long the first replica may take to elect itself and to commit.
const PATIENCE: Duration = Duration::from_secs(30);

/// Bootstraps the cluster: makes this replica the only voter, commits the genesis command, and waits until it is
/// applied. Does nothing if a cluster with the same id exists.
///
/// Fails with [`Error::Rejected`] if the data directory holds another cluster, and with [`Error::Unavailable`] if the
/// replica does not become leader in time.
pub async fn found(replica: &Replica, genesis: Envelope) -> Result<(), Error> {
    let committing = async {
        // Initialising again is harmless if an earlier bootstrap attempt already did it.
        replica
            .initialize()
            .await
            .map_err(|error| Error::Internal(error.to_string()))?;
        loop {
            match replica.propose(genesis.clone()).await {
                Ok(committed) => return Ok(committed),
                // Retry with the same request id, which resolves an unknown outcome.
                Err(ProposeError::Unavailable { .. } | ProposeError::Unknown) => {
                    platform::sleep(Duration::from_millis(50)).await;
                }
                Err(ProposeError::TooLarge { .. }) => {
                    return Err(Error::Internal("the genesis envelope is too large".to_owned()));
                }
            }
        }
    };
    let committed = platform::timeout(PATIENCE, committing).await;
    let committed = committed.map_err(|_| Error::Unavailable { leader_hint: None })??;
    if !replica.wait_applied(committed.index, PATIENCE).await {
        return Err(Error::Unavailable { leader_hint: None });
    }
    match committed.reply {
        Ok(_) => Ok(()),
        // An earlier run may have bootstrapped the cluster and lost the reply. Compare the cluster ids.
        Err(reject) if reject.kind() == Code::ClusterExists && is_same(replica, &genesis) => Ok(()),
        Err(reject) => Err(reject.into()),
    }
}

fn is_same(replica: &Replica, genesis: &Envelope) -> bool {
    let palyra_state::Command::Cluster(command) = &genesis.command else {
        return false;
    };
    let Some(cluster::Action::Genesis(wanted)) = &command.action else {
        return false;
    };
    cluster::cluster(&replica.view()).is_some_and(|cluster| cluster.cluster_id == wanted.cluster_id)
}
