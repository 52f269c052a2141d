//! Warns that a restored cluster and its predecessor are both running. A revocation in one does not reach the other.

use std::time::Duration;

use palyra_platform as platform;

use crate::control::Control;

/// How long a successor's call is reported. A successor calls at least once a minute.
const REMEMBERED: Duration = Duration::from_secs(120);

impl Control {
    /// Records which replicas of the cluster that this one was restored from are running now.
    pub fn note_predecessors(&self, running: Vec<String>) {
        let before = std::mem::replace(
            &mut self.liveness().other_cluster.lock().predecessors,
            running.clone(),
        );
        if before != running && !running.is_empty() {
            tracing::warn!("{}", predecessor_warning(&running));
        }
    }

    /// Records that a cluster that was restored from this one has called from `host`.
    pub fn note_successor(&self, host: String) {
        let warning = successor_warning(&host);
        let before = self
            .liveness()
            .other_cluster
            .lock()
            .successor
            .replace((host, platform::now()));
        if before.is_none_or(|(_, at)| at.elapsed() > REMEMBERED) {
            tracing::warn!("{warning}");
        }
    }

    /// Whether this replica has run for long enough that silence means that no other cluster is running.
    pub(crate) fn would_have_seen_other_cluster(&self) -> bool {
        Duration::from_millis(self.replica().steady_for_ms()) > REMEMBERED
    }

    /// Returns a warning for a running predecessor, and one for a running successor.
    #[must_use]
    pub fn other_cluster_warnings(&self) -> Vec<String> {
        let seen = self.liveness().other_cluster.lock();
        let mut warnings = Vec::new();
        if !seen.predecessors.is_empty() {
            warnings.push(predecessor_warning(&seen.predecessors));
        }
        if let Some((host, _)) = seen
            .successor
            .as_ref()
            .filter(|(_, at)| at.elapsed() <= REMEMBERED)
        {
            warnings.push(successor_warning(host));
        }
        warnings
    }
}

fn predecessor_warning(running: &[String]) -> String {
    const CODE: &str = "E1521";
    format!(
        "{CODE}: the cluster that this one was restored from is still running ({}), and nodes trust both; unless this \
         is a drill, stop those replicas and delete their data",
        running.join(", ")
    )
}

fn successor_warning(host: &str) -> String {
    const CODE: &str = "E1522";
    format!(
        "{CODE}: a cluster that was restored from this one is running at {host}, and nodes trust both; unless that is \
         a drill, stop all replicas of this cluster"
    )
}
