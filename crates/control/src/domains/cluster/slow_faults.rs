//! Collects the status's warnings about faults that leave the cluster serving for now, for notifications.

use std::collections::BTreeMap;

use palyra_state::cluster;

use crate::control::Control;
use crate::domains::cluster::defects;
use crate::domains::cluster::status::{condition_warnings, is_dependable, takes_part};

impl Control {
    /// Asks all replicas, and returns the warnings by subject, such as `replica r2`. `None` means "could not check".
    pub(crate) async fn slow_faults(&self) -> BTreeMap<String, Option<Vec<String>>> {
        let records = cluster::replicas(&self.replica().view());
        let replicas = self.replica_statuses(records).await;
        let mut found = BTreeMap::new();
        for replica in &replicas {
            let mut warnings = Vec::new();
            if !is_dependable(replica) {
                warnings.extend(defects::warnings(replica, &replicas));
                warnings.extend(condition_warnings(replica));
            }
            found.insert(
                format!("replica {}", replica.name),
                takes_part(replica).then_some(warnings),
            );
        }
        let has_clock = self.clock_problem().is_none();
        let log_time = Vec::from_iter(self.log_time_warning());
        found.insert("log time".to_owned(), has_clock.then_some(log_time));
        let other_cluster = self.other_cluster_warnings();
        let is_known = !other_cluster.is_empty() || self.would_have_seen_other_cluster();
        found.insert("second cluster".to_owned(), is_known.then_some(other_cluster));
        found
    }
}
