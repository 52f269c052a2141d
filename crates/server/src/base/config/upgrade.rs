//! The `[upgrade]` section, which can pin the feature level so that the previous release still opens the data.

use palyra_state::limits::{FEATURE_LEVEL, FIRST_FEATURE_LEVEL};
use serde::Deserialize;

use super::quantity::Count;

/// Settings for the time of an upgrade.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct UpgradeSection {
    /// The highest feature level that this replica announces. Default: the highest that it supports.
    pin_feature_level: Option<Count<{ FIRST_FEATURE_LEVEL as u64 }, { FEATURE_LEVEL as u64 }>>,
}

impl UpgradeSection {
    /// The pinned level, if it is below the one that this release supports.
    pub(crate) fn pinned_level(&self) -> Option<u32> {
        let pin = u32::try_from(self.pin_feature_level?.get()).ok()?;
        (pin < FEATURE_LEVEL).then_some(pin)
    }

    /// The level that this replica announces to a cluster at `cluster_level`. The leader raises the cluster's level to
    /// the lowest that its members announce, so one pinned replica holds it. A level that has risen never falls.
    pub(crate) fn announced_level(&self, cluster_level: u32) -> u32 {
        self.pinned_level()
            .map_or(FEATURE_LEVEL, |pin| pin.max(cluster_level))
    }
}
