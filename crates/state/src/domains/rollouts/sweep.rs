//! Passes over all targets of a rollout, one batch for each log entry: to stop them, or to retry them.
//!
//! Invariant: no target starts during a sweep, so a retry cannot meet a target that has failed again since it began.

use super::{Rollout, State, Sweep, Target, TargetState, jobs, limits, presence, reasons, store};
use crate::identity::{self, DeviceStatus};
use crate::tables;
use crate::txn::Txn;

/// Handles the next batch of the rollout's sweep, if it has one.
pub(super) fn step(txn: &mut Txn<'_>, it: &mut Rollout) {
    let Some(Sweep { after }) = it.sweep else { return };
    let batch = tables::TARGETS.ids(txn, it.id, after, limits::TARGET_BATCH);
    for device_id in &batch {
        // Read each target only now, because changing one can unblock another.
        match store::target(txn, it.id, *device_id) {
            Some(target) if it.state() == State::Stopping => stop(txn, it, &target),
            Some(target) if target.is_retriable() => retry(txn, it, &target),
            _ => {}
        }
    }
    let after = batch.last().copied();
    it.sweep = (batch.len() == limits::TARGET_BATCH).then_some(Sweep { after });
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
    match target.state() {
        TargetState::Pending => {
            store::change(txn, it, target, |it| it.end(TargetState::Skipped, reason, now));
        }
        TargetState::Running if it.is_cancelled => jobs::cancel(txn, it, target, reasons::CANCELLED),
        TargetState::Running => jobs::withdraw(txn, it, target),
        TargetState::Succeeded if it.is_cancelled && target.silent_at != 0 => {
            store::change(txn, it, target, |it| it.silent_at = 0);
        }
        _ => {}
    }
}

fn retry(txn: &mut Txn<'_>, it: &mut Rollout, target: &Target) {
    if let Some(dispatch_id) = target.dispatch_id {
        txn.delete(&tables::ROLLOUT_UNREPORTED, dispatch_id);
    }
    let (now, is_offline) = (txn.now, presence::is_offline(txn, target.device_id));
    let device = identity::device(txn, target.device_id);
    let is_trusted = device.is_some_and(|device| device.status() != DeviceStatus::Revoked);
    store::change(txn, it, target, |target| {
        if is_trusted {
            target.requeue(is_offline);
        } else {
            target.end(target.state(), reasons::REVOKED, now);
        }
    });
}
