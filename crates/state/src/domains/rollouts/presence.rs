//! Keeps targets in step with their nodes: sessions that open and close, revocations, and restores.
//!
//! A node that disconnects soon after its job gets a timer, and its target fails unless the node reconnects in time.

use super::progress::{self, save};
use super::{Rollout, State, Target, TargetState, jobs, limits, places, reasons, store};
use crate::actor::Actor;
use crate::dispatch::{self, Effect};
use crate::identity::{self, DeviceStatus};
use crate::ids::Id;
use crate::read::Read;
use crate::txn::Txn;
use crate::{Feature, backup, cluster, nodes, tables, teams};

/// Whether a device has no session.
pub(super) fn is_offline(r: &dyn Read, device_id: Id) -> bool {
    nodes::node(r, device_id).is_none_or(|node| node.session.is_none())
}

/// Applies `action` to the node's target in each open rollout.
fn each_target(txn: &mut Txn<'_>, device_id: Id, action: impl Fn(&mut Txn<'_>, &mut Rollout, &Target)) {
    for id in store::totals(txn).open {
        let depends_on_node =
            |it: &Target| it.state() <= TargetState::Succeeded || cluster::has(txn, Feature::RolloutEvidence);
        let target = store::target(txn, id, device_id).filter(depends_on_node);
        let Some((target, mut it)) = target.and_then(|target| Some((target, store::rollout(txn, id)?)))
        else {
            continue;
        };
        action(txn, &mut it, &target);
        if store::target(txn, id, device_id).as_ref() != Some(&target) {
            save(txn, it);
        }
    }
}

/// Queues a node's pending targets, stops its silence timers and frees the places that it kept. Call it before the
/// node's dispatches are moved.
pub(crate) fn on_attach(txn: &mut Txn<'_>, device_id: Id) {
    each_target(txn, device_id, |txn, it, target| {
        if target.is_offline || target.silent_at != 0 {
            store::change(txn, it, target, |it| {
                (it.is_offline, it.silent_at) = (false, 0);
                it.release_place();
            });
        }
    });
}

/// Frees the places of a node's targets that have not started, and starts silence timers for those that just ran.
pub(crate) fn on_detach(txn: &mut Txn<'_>, device_id: Id, last_seen_at: u64) {
    each_target(txn, device_id, |txn, it, before| {
        let mut target = before.clone();
        target.is_offline = true;
        let is_watched =
            target.has_run() && last_seen_at <= target.ended_at + it.pace.soak_ms + limits::WATCH;
        match target.state() {
            TargetState::Pending => target.leave_group(),
            TargetState::Running if target.reason != reasons::CHECKING => {}
            TargetState::Running => expect_return(it, &mut target, txn.now),
            // The revocation closes the session, so the job is not to blame.
            _ if !is_watched || is_being_revoked(txn, device_id) => return,
            state => {
                target.release_place();
                places::hold_for_missing(txn, it, &mut target);
                if state == TargetState::Succeeded {
                    expect_return(it, &mut target, txn.now);
                }
            }
        }
        store::put_target(txn, it, Some(before), &target);
        if target.state() == TargetState::Running {
            jobs::withdraw(txn, it, &target);
        }
    });
}

fn is_being_revoked(r: &dyn Read, device_id: Id) -> bool {
    let is_revoked = |it: identity::Device| it.status() == DeviceStatus::Revoked;
    cluster::has(r, Feature::RolloutEvidence) && identity::device(r, device_id).is_some_and(is_revoked)
}

/// Starts the silence timer of a target whose job has succeeded and whose node is offline.
pub(super) fn expect_return(it: &Rollout, target: &mut Target, now: u64) {
    if !it.is_cancelled {
        target.silent_at = now + it.pace.silence_ms;
    }
}

/// Handles a batch of expired timers: fails silent targets, and frees the places of those that have settled.
pub(super) fn expire_timers(txn: &mut Txn<'_>, it: &mut Rollout) {
    let now = txn.now;
    for (at, device_id) in store::timers(txn, it.id, limits::JOB_BATCH) {
        let Some(target) = store::target(txn, it.id, device_id).filter(|_| at <= now) else {
            break;
        };
        if target.settles_at != 0 {
            store::change(txn, it, &target, Target::release_place);
        } else if target.state() == TargetState::Running {
            // The check waits for the node, or was delivered to it. Its end decides the target's state.
            store::change(txn, it, &target, |it| it.silent_at = 0);
            jobs::cancel(txn, it, &target, reasons::SILENT);
        } else {
            store::change(txn, it, &target, |it| {
                it.end(TargetState::Failed, reasons::SILENT, now)
            });
        }
    }
}

/// Skips the pending targets of a device that was revoked or replaced by another machine, and fails those that wait
/// for it to return. A missing node keeps its place unless an operator has given up the device.
pub(crate) fn on_untrusted(txn: &mut Txn<'_>, device_id: Id, reason: &str) {
    each_target(txn, device_id, |txn, it, before| {
        let (now, mut target) = (txn.now, before.clone());
        // A pairing has just closed the session if the timer has all its time left.
        let was_silent = target.silent_at != 0
            && (reason == reasons::REVOKED || target.silent_at < now + it.pace.silence_ms)
            && cluster::has(txn, Feature::RolloutEvidence);
        match target.state() {
            TargetState::Pending => target.end(TargetState::Skipped, reason, now),
            TargetState::Succeeded if was_silent => target.end(TargetState::Failed, reasons::SILENT, now),
            TargetState::Succeeded => target.silent_at = 0,
            TargetState::Running => return,
            _ if !target.is_missing => return,
            _ => {}
        }
        if matches!(txn.actor, Actor::Operator { .. }) {
            target.release_place();
        }
        store::put_target(txn, it, Some(before), &target);
    });
}

/// Takes a device out of the rollouts of a team that it has left. Returns the id and name of each that could still
/// have changed it.
pub(crate) fn on_team_changed(txn: &mut Txn<'_>, device_id: Id, reason: &str) -> Vec<(Id, String)> {
    let mut left = Vec::new();
    for id in store::totals(txn).open {
        let found = store::target(txn, id, device_id).zip(store::rollout(txn, id));
        let Some((before, mut it)) = found.filter(|it| !teams::reaches(txn, it.1.teams.as_ref(), device_id))
        else {
            continue;
        };
        let is_kept = it.standing.is_some() && it.state() < State::Stopping;
        left.extend((is_kept || before.state() <= TargetState::Running).then(|| (id, it.name.clone())));
        if before.state() == TargetState::Running {
            jobs::cancel(txn, &mut it, &before, reason);
        } else {
            let now = txn.now;
            store::change(txn, &mut it, &before, |target| {
                if target.state() == TargetState::Pending {
                    target.end(TargetState::Skipped, reasons::UNSELECTED, now);
                }
                target.silent_at = 0;
                target.release_place();
            });
        }
        save(txn, it);
    }
    left
}

impl Rollout {
    /// Whether a lost cluster may have run this rollout on the device, after the backup that this cluster came from.
    pub(super) fn may_have_reached(&self, r: &dyn Read, device_id: Id) -> bool {
        let is_newer = || {
            let times = identity::device(r, device_id).zip(backup::restoration(r));
            cluster::has(r, Feature::RolloutEvidence)
                && times.is_some_and(|(it, restore)| it.paired_at > restore.at)
        };
        self.is_restored && !is_newer()
    }
}

/// Pauses every running rollout after a restore, and cancels those that had not begun. The old cluster may have started
/// any target since the backup, so `once` targets that have not run become unknown.
pub(crate) fn on_restore(txn: &mut Txn<'_>, reason: &str) {
    for mut it in store::all(txn) {
        it.is_restored = true;
        if it.state() < State::Running {
            progress::stop(txn, &mut it, reason, true);
        } else if it.state().is_open() {
            progress::pause(txn, &mut it, reason);
            for device_id in tables::TARGETS.ids(txn, it.id, None, usize::MAX) {
                doubt(txn, &mut it, device_id);
            }
        }
        save(txn, it);
    }
}

fn doubt(txn: &mut Txn<'_>, it: &mut Rollout, device_id: Id) {
    let running = store::target(txn, it.id, device_id).filter(|it| it.state() == TargetState::Running);
    if let Some(running) = running {
        let job = running.dispatch_id.and_then(|id| dispatch::dispatch(txn, id));
        let may_repeat = job.is_some_and(|job| job.attempt == 0 && job.effect() == Effect::Once);
        if running.reason == reasons::CHECKING && may_repeat {
            jobs::cancel(txn, it, &running, reasons::RESTORED);
        } else {
            jobs::withdraw(txn, it, &running);
        }
    }
    let is_once = nodes::node(txn, device_id).is_some_and(|node| super::release::runs_once(it, &node));
    let (now, Some(target)) = (txn.now, store::target(txn, it.id, device_id)) else {
        return;
    };
    if target.state() == TargetState::Pending && is_once {
        store::change(txn, it, &target, |target| {
            (target.is_once, target.may_have_run) = (true, true);
            target.end(TargetState::Unknown, reasons::RESTORED, now);
        });
    } else if target.silent_at != 0 {
        // The node has not had a chance to reach the new cluster.
        store::change(txn, it, &target, |target| target.silent_at = 0);
    }
}
