//! Checks that the cluster's feature level allows a command before it is proposed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use palyra_platform as platform;
use palyra_state::{Code, Command, Feature, Read, Reject, cluster};

use super::Control;
use crate::base::error::Error;

/// How long a command waits for the leader to commit a pending increase of the cluster's feature level.
const RISE: Duration = Duration::from_millis(1_500);

impl Control {
    /// Rejects a command above the cluster's feature level, because older replicas would halt on it. The level never
    /// falls, so a successful check is cached.
    pub(crate) fn check_level(&self, command: &Command) -> Result<(), Error> {
        let needed = command.feature_level();
        if needed > self.inner.level.load(Ordering::Relaxed) {
            self.replica().look(|state| check_level(state, command))?;
            self.inner.level.fetch_max(needed, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Whether the cluster has a feature. Once it has, this does not read the state.
    pub(super) fn has_feature(&self, feature: Feature) -> bool {
        let known = &self.inner.level;
        if known.load(Ordering::Relaxed) < feature.level() && self.replica().has(feature) {
            known.fetch_max(feature.level(), Ordering::Relaxed);
        }
        known.load(Ordering::Relaxed) >= feature.level()
    }

    /// Waits for any pending increase of the feature level (as after bootstrap), then checks that the command is
    /// allowed.
    pub(crate) async fn await_level(&self, command: &Command) -> Result<(), Error> {
        let mut applied = self.replica().applied();
        let risen = async {
            while self.replica().look(cluster::next_feature_level).is_some()
                && applied.changed().await.is_ok()
            {}
        };
        let _ = platform::timeout(RISE, risen).await;
        self.check_level(command)
    }
}

/// Like [`cluster::check_level`], but the error names the replicas that must be upgraded first.
fn check_level(state: &dyn Read, command: &Command) -> Result<(), Reject> {
    cluster::check_level(state, command).map_err(|_| {
        let needed = command.feature_level();
        let has = cluster::cluster(state).map_or(0, |born| born.feature_level);
        let behind: Vec<String> = cluster::replicas(state)
            .into_iter()
            .filter(|replica| replica.is_member() && replica.understands() < needed)
            .map(|replica| replica.name)
            .collect();
        let has = match behind.as_slice() {
            [] => format!("{has}, which is about to be raised"),
            names => format!(
                "{has}, the highest that {} supports or is pinned at",
                names.join(", ")
            ),
        };
        Reject::new(Code::FeatureMissing, [&command.name(), &needed, &has])
    })
}
