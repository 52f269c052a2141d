//! The consequences of a [`Defect`]: warnings, and moving work away from a replica whose database is damaged.
//!
//! A damaged replica keeps its vote, because the others may need it to admit its successor. It also keeps its work if
//! no other voter can take it: checksums keep it from using damaged data, and most of its data is usually intact.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use palyra_proto::cluster::v1::ReplicaStatus;
use palyra_state::cluster;

use crate::components::defects::Defect;
use crate::control::Control;
use crate::domains::cluster::status::{is_voter, takes_part};

impl Control {
    fn is_damaged(&self) -> bool {
        self.defects().contains(&Defect::DatabaseDamaged)
    }

    /// Whether this replica's database is damaged, and the cluster has other voters for clients to use.
    #[must_use]
    pub fn is_damaged_and_has_peers(&self) -> bool {
        if !self.is_damaged() {
            return false;
        }
        let voters = self.replica().status().members.voters;
        voters.iter().any(|id| *id != self.replica_id())
    }

    /// Transfers leadership if this replica leads with a damaged database, and another voter is intact.
    pub async fn hand_over_if_damaged(&self) {
        if self.replica().leads()
            && let Some(to) = self.substitute_if_damaged().await
        {
            match self.hand_over_here(to).await {
                Ok(()) => tracing::warn!(to, "handed the leadership over, because the database is damaged"),
                Err(error) => tracing::warn!(to, %error, "the leadership was not handed over"),
            }
        }
    }

    /// If this replica's database is damaged, returns the most up-to-date voter whose database is not.
    pub(crate) async fn substitute_if_damaged(&self) -> Option<u64> {
        if !self.is_damaged() {
            return None;
        }
        let replicas = self.all_statuses().await;
        let intact = replicas.iter().filter(is_intact_voter);
        Some(intact.max_by_key(|replica| replica.last_log_index)?.id)
    }

    /// Asks all replicas, and returns the ids of those that report `defect`.
    pub(crate) async fn replicas_with(&self, defect: Defect) -> Vec<u64> {
        let replicas = self.all_statuses().await;
        let affected = replicas.iter().filter(|replica| defect.is_reported_by(replica));
        affected.map(|replica| replica.id).collect()
    }

    fn all_statuses(&self) -> BoxFuture<'_, Vec<ReplicaStatus>> {
        let records = cluster::replicas(&self.replica().view());
        self.replica_statuses(records).boxed()
    }
}

fn is_intact_voter(replica: &&ReplicaStatus) -> bool {
    is_voter(replica) && takes_part(replica) && !Defect::DatabaseDamaged.is_reported_by(replica)
}

/// Whether the cluster keeps a majority and an intact database while `replica` is stopped.
fn can_be_replaced(replica: &ReplicaStatus, all: &[ReplicaStatus]) -> bool {
    let voters = all.iter().filter(is_voter);
    let remaining = voters
        .clone()
        .filter(|other| other.id != replica.id && takes_part(other));
    remaining.count() > voters.count() / 2 && all.iter().any(|other| is_intact_voter(&other))
}

/// Returns a warning for each defect of `replica`, which is one of `all`.
pub(crate) fn warnings(replica: &ReplicaStatus, all: &[ReplicaStatus]) -> Vec<String> {
    let mut warnings = Vec::new();
    let name = &replica.name;
    for defect in Defect::ALL.iter().filter(|defect| defect.is_reported_by(replica)) {
        let code = defect.code();
        warnings.push(match defect {
            Defect::DatabaseDamaged if can_be_replaced(replica, all) => {
                format!("{code}: {name} has a damaged database; stop it, then: palyra cluster replace {name}")
            }
            Defect::DatabaseDamaged => format!(
                "{code}: {name} has a damaged database, and the cluster cannot do without it; keep it running, and \
                 see: palyra explain E1515"
            ),
            Defect::KeyUnavailable => format!(
                "{code}: {name} could not start again, because it cannot load its key encryption key; see its log, \
                 or on its machine: palyrad config check --config FILE"
            ),
            Defect::CannotRestart => format!(
                "{code}: {name} could not start again; see its log, or on its machine: palyrad config check \
                 --config FILE"
            ),
        });
    }
    warnings
}
