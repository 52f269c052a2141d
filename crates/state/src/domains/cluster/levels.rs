//! Raises the cluster's feature level, and migrates the stored records to the features that the new level adds.

use super::{RaiseFeatureLevel, cluster, next_feature_level};
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::txn::Txn;
use crate::{Feature, rights, tables};

pub(super) fn raise_level(txn: &mut Txn<'_>, command: &RaiseFeatureLevel) -> Result<Reply, Reject> {
    let mut record = cluster(txn).ok_or_else(|| Reject::new(Code::NoCluster, []))?;
    let before = record.feature_level;
    let after = command.level;
    if before == after {
        return Ok(Reply::done());
    }
    // Use the levels that members reported, not this binary's, so that replicas of all versions get the same result.
    if next_feature_level(txn).is_none_or(|common| after > common) || after < before {
        return Err(Reject::new(Code::FeatureLevel, [&before, &after]));
    }
    record.feature_level = after;
    if (before + 1..=after).contains(&Feature::CallerRights.level()) {
        record.records_tokens_since = txn.now;
    }
    txn.put(&tables::CLUSTER, (), &record);
    txn.emit(
        "cluster.feature_level",
        record.cluster_id,
        [("from", before.to_string()), ("to", after.to_string())],
    );
    migrate(txn, before, after);
    Ok(Reply::done())
}

/// Brings the stored records up to date with the features that a rise of the level adds.
pub(super) fn migrate(txn: &mut Txn<'_>, before: u32, after: u32) {
    let adds = |feature: Feature| !feature.is_in(before) && feature.is_in(after);
    if adds(Feature::Shares) {
        crate::shares::count_existing(txn);
    }
    if adds(Feature::RecordOrigins) {
        rights::adopt(txn);
    }
    if adds(Feature::Isolation) {
        crate::workers::ask_for_claims(txn);
    }
    if adds(Feature::BundleHealth) {
        crate::nodes::outages::index_existing(txn);
    }
    if adds(Feature::FailureHistory) {
        crate::failures::begin_existing(txn);
    }
    if adds(Feature::SuspectedClones) {
        crate::identity::clones::index_existing(txn);
    }
}
