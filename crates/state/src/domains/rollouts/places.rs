//! The places under `--max-in-flight` and `--per-label`. They count machines that may be out of service, not jobs.
//!
//! A target takes a place when it starts. It keeps the place after its job while its node is *missing* (lost during or
//! soon after the job), or *settling* (in the first seconds of a soak time, before a loss could have been noticed).

use super::{Rollout, State, Target, limits, store};
use crate::read::Read;
use crate::txn::Txn;
use crate::{Feature, cluster, nodes};

/// The group of the node's current label value; `None` if the rollout has no limit for each label.
fn group_of(r: &dyn Read, rollout: &Rollout, target: &Target) -> Option<(String, u32)> {
    let per_label = rollout.pace.per_label.as_ref()?;
    let value = nodes::labels(r, target.device_id).remove(&per_label.key);
    Some((value.unwrap_or_default(), per_label.limit))
}

/// Takes a place in the target's group, or marks the target as waiting for one.
pub(super) fn join_group(r: &dyn Read, rollout: &Rollout, target: &mut Target) {
    if let Some((group, limit)) = group_of(r, rollout, target) {
        // A node that has gone missing takes back its place, even if that was reserved for this target.
        let mut others = store::group_load(r, rollout.id, &group);
        if target.place() == Some(&group) {
            others -= 1;
        }
        target.is_blocked = others >= limit;
        target.group = Some(group);
    }
}

/// Records that the node was lost after it got its job. The target keeps its place, or takes it again.
pub(super) fn hold_for_missing(r: &dyn Read, rollout: &Rollout, target: &mut Target) {
    // Deliberate bug for the fault harness: a missing node frees its place.
    if cluster::has(r, Feature::RolloutEvidence) && !palyra_fault::planted("rollout-missing-forgotten") {
        target.is_missing = true;
        target.settles_at = 0;
        if target.group.is_none() {
            target.group = group_of(r, rollout, target).map(|(group, _)| group);
        }
    }
}

/// Lets a new target keep the place of its node, if the schedule's last rollout lost it and it has not returned since.
pub(super) fn inherit_loss(r: &dyn Read, rollout: &Rollout, target: &mut Target) {
    let Some(previous) = rollout.previous.filter(|_| target.is_offline) else {
        return;
    };
    // A finished rollout does not notice that its node returns.
    let has_returned = || {
        let found = store::rollout(r, previous).zip(nodes::node(r, target.device_id));
        found.is_none_or(|(previous, node)| previous.ended_at != 0 && node.last_seen_at > previous.ended_at)
    };
    if store::target(r, previous, target.device_id).is_some_and(|earlier| earlier.is_missing)
        && !has_returned()
    {
        hold_for_missing(r, rollout, target);
    }
}

/// Lets a target whose program has just run keep the place that it had in `before`, if its node is or may be lost.
pub(super) fn hold_after_job(txn: &Txn<'_>, rollout: &Rollout, before: &Target, target: &mut Target) {
    let is_limited = rollout.pace.per_label.is_some() || rollout.pace.max_in_flight < rollout.counts.total();
    // A check has waited for the soak time already.
    let may_settle =
        is_limited && rollout.pace.soak_ms > 0 && rollout.pace.check.is_empty() && rollout.counts.pending > 0;
    if target.is_offline {
        hold_for_missing(txn, rollout, target);
    } else if may_settle && rollout.state() != State::Stopping && cluster::has(txn, Feature::RolloutEvidence)
    {
        target.settles_at = txn.now + rollout.pace.soak_ms.min(limits::SETTLE);
    }
    if target.is_held() {
        target.group.clone_from(&before.group);
    }
}

impl Rollout {
    /// Why connected targets cannot start until a node returns or an operator gives it up; `None` if they can.
    pub(super) fn missing_obstacle(&self) -> Option<String> {
        let counts = self.counts;
        let retries = self.retries.unwrap_or_default();
        let (count, cause) = if !self.is_quiet() || counts.pending == counts.offline {
            return None;
        } else if counts.held >= self.pace.max_in_flight || (counts.held > 0 && counts.queued() == 0) {
            (counts.held, "missing since the job")
        } else if self.awaits_retries() && retries.active + counts.retried == 0 {
            (retries.offline, "offline, and must pass the retry first")
        } else {
            return None;
        };
        Some(format!(
            "{count} {} {cause}",
            if count == 1 { "node is" } else { "nodes are" }
        ))
    }
}
