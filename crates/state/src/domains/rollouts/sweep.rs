//! Passes over all targets of a rollout, one batch for each log entry: to stop them, to retry them, or to
//! give up missing nodes.
//!
//! Invariant: no target starts during a sweep, so a retry cannot meet a target that has failed again since it began.

use super::{Rollout, State, Sweep, Target, TargetState, jobs, limits, presence, reasons, store};
use crate::identity::{self, DeviceStatus};
use crate::txn::Txn;
use crate::{Feature, Id, Read, cluster, tables};

/// Handles the next batch of the rollout's sweep, if it has one.
pub(super) fn step(txn: &mut Txn<'_>, it: &mut Rollout) {
    let Some(sweep) = it.sweep else { return };
    let batch = tables::TARGETS.ids(txn, it.id, sweep.after, limits::TARGET_BATCH);
    for device_id in &batch {
        if it.counts.held > 0 {
            free_place(txn, it, *device_id, sweep.accepts);
        }
        // Read each target only now, because changing one can unblock another.
        match store::target(txn, it.id, *device_id) {
            Some(target) if it.state() == State::Stopping => stop(txn, it, &target),
            Some(target) if target.is_retriable() && !sweep.only_accepts => retry(txn, it, &target),
            _ => {}
        }
    }
    let after = batch.last().copied();
    it.sweep = (batch.len() == limits::TARGET_BATCH).then_some(Sweep { after, ..sweep });
}

/// The reason for skipping a pending target of a stopping rollout.
pub(super) fn why_stopped(it: &Rollout, target: &Target) -> &'static str {
    if it.is_cancelled {
        reasons::CANCELLED
    } else if target.is_offline {
        reasons::OFFLINE
    } else {
        reasons::EXPIRED
    }
}

fn stop(txn: &mut Txn<'_>, it: &mut Rollout, target: &Target) {
    let (now, reason) = (txn.now, why_stopped(it, target));
    let is_doubtful =
        it.may_have_reached(txn, target.device_id) && cluster::has(txn, Feature::RolloutEvidence);
    match target.state() {
        TargetState::Pending if is_doubtful => store::change(txn, it, target, |it| {
            it.may_have_run = true;
            it.end(TargetState::Unknown, reasons::RESTORED, now);
        }),
        TargetState::Pending => {
            store::change(txn, it, target, |it| it.end(TargetState::Skipped, reason, now));
        }
        TargetState::Running if it.is_cancelled => jobs::cancel(txn, it, target, reasons::CANCELLED),
        TargetState::Running => jobs::withdraw(txn, it, target),
        TargetState::Succeeded if it.is_cancelled && target.silent_at != 0 => {
            store::change(txn, it, target, |it| it.silent_at = 0);
        }
        _ if target.settles_at != 0 => store::change(txn, it, target, Target::release_place),
        _ => {}
    }
}

/// Frees the place of a missing node that a resume `accepts` the loss of, unless it still has time to return. Also
/// frees it if the node has returned or was revoked, which a finished rollout does not notice.
fn free_place(txn: &mut Txn<'_>, it: &mut Rollout, device_id: Id, accepts: bool) {
    let lost =
        store::target(txn, it.id, device_id).filter(|target| target.is_missing && target.silent_at == 0);
    if let Some(target) =
        lost.filter(|_| accepts || !presence::is_offline(txn, device_id) || !is_trusted(txn, device_id))
    {
        store::change(txn, it, &target, Target::release_place);
    }
}

fn is_trusted(r: &dyn Read, device_id: Id) -> bool {
    identity::device(r, device_id).is_some_and(|device| device.status() != DeviceStatus::Revoked)
}

fn retry(txn: &mut Txn<'_>, it: &mut Rollout, target: &Target) {
    if let Some(dispatch_id) = target.dispatch_id {
        txn.delete(&tables::ROLLOUT_UNREPORTED, dispatch_id);
    }
    let (now, is_offline) = (txn.now, presence::is_offline(txn, target.device_id));
    let is_trusted = is_trusted(txn, target.device_id);
    store::change(txn, it, target, |target| {
        if is_trusted {
            target.requeue(is_offline);
        } else {
            target.end(target.state(), reasons::REVOKED, now);
        }
    });
}
