//! Changes to all of a node's dispatches at once: when the node attaches, is revoked or is declared gone.
//!
//! Invariant: at attach, an assigned dispatch that the node still holds continues. One that the node does not hold is
//! retried or finished, according to its effect and retry policy, before the node gets any other work.

use std::collections::BTreeMap;

use super::rollout::say;
use super::rules::{Conclusion, end, expire_one, finish, next_attempt, say_requeued};
use super::slots::{fill, unbind};
use super::store::{open_of_device, update};
use super::{Dispatch, Effect, Failure, SESSION_LOST, State};
use crate::ids::Id;
use crate::nodes;
use crate::txn::Txn;

/// The reason of a dispatch that finished because its node was declared gone.
pub(crate) const GONE: &str = "the node is gone";

/// The error message of a dispatch whose session was lost.
const NOT_HELD: &str = "the node came back and does not hold it";

/// Cancels all unfinished dispatches of a device and returns their number.
pub(crate) fn cancel_all(txn: &mut Txn<'_>, device_id: Id, reason: &str) -> u32 {
    let open = open_of_device(txn, device_id, None, usize::MAX);
    let count = open.len() as u32;
    for found in open {
        finish(txn, found, State::Cancelled, reason);
    }
    count
}

/// Finishes the open dispatches of a node that has been offline too long, and returns their number. At-most-once
/// dispatches that may have started become `session_lost`; the rest are cancelled, unless they still have time to be
/// delivered.
pub(crate) fn on_gone(txn: &mut Txn<'_>, device_id: Id) -> u32 {
    let mut open = open_of_device(txn, device_id, None, usize::MAX);
    open.retain(|found| !found.awaits_delivery());
    let count = open.len() as u32;
    for found in open {
        let state = match (found.state(), found.effect()) {
            (State::Queued | State::Cancelling, _) | (_, Effect::Idempotent) => State::Cancelled,
            (_, Effect::Once) => State::SessionLost,
        };
        finish(txn, found, state, GONE);
    }
    count
}

/// Cancels the dispatches that await delivery to a device that has paired again. They may be weeks old, and the
/// machine may have been wiped or replaced since.
pub(crate) fn on_paired_again(txn: &mut Txn<'_>, device_id: Id) {
    let open = open_of_device(txn, device_id, None, usize::MAX);
    for found in open.into_iter().filter(Dispatch::awaits_delivery) {
        finish(txn, found, State::Cancelled, "the node was paired again");
    }
}

/// Finishes queued at-most-once dispatches after a restore, because the old cluster may have run them. Assigned
/// dispatches are resolved when their nodes reconnect.
pub(crate) fn on_restore(txn: &mut Txn<'_>, reason: &str) {
    for found in super::by_state(txn, State::Queued, None, usize::MAX) {
        if found.effect() == Effect::Once {
            finish(txn, found, State::SessionLost, reason);
        }
    }
}

/// Counts what happened to a node's open dispatches when it attached.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Moved {
    pub(crate) assigned: u32,
    pub(crate) rebound: u32,
    pub(crate) lost: u32,
}

/// Moves a node's open dispatches to its new session, whose epoch is this entry's index. `held` maps each dispatch that
/// the node holds to its attempt number; 0 means the current attempt.
pub(crate) fn on_attach(txn: &mut Txn<'_>, device_id: Id, held: &BTreeMap<Id, u32>) -> Moved {
    let mut moved = Moved::default();
    for found in open_of_device(txn, device_id, None, usize::MAX) {
        if txn.now >= found.deadline_at {
            expire_one(txn, found);
            moved.lost += 1;
            continue;
        }
        if found.state() == State::Queued {
            continue;
        }
        let attempt = held.get(&found.id).copied();
        // Deliberate bug for the fault harness: dispatches are delivered again even if the node has lost them.
        let given_again = palyra_fault::planted("given-again");
        if given_again || attempt.is_some_and(|attempt| attempt == 0 || attempt == found.attempt) {
            rebind(txn, &found);
            moved.rebound += 1;
        } else {
            moved.lost += u32::from(settle_lost(txn, found));
        }
    }
    moved.assigned = fill(txn, device_id);
    moved
}

/// Moves an assigned dispatch to the node's new session.
fn rebind(txn: &mut Txn<'_>, found: &Dispatch) {
    let session = nodes::node(txn, found.device_id)
        .and_then(|node| node.session)
        .unwrap_or_default();
    let mut bound = found.clone();
    bound.epoch = session.epoch;
    bound.replica_id = session.replica_id;
    update(txn, found, &bound);
    say(
        txn,
        "dispatch.rebound",
        found,
        [
            ("device", found.device_id.to_string()),
            ("epoch", bound.epoch.to_string()),
            ("replica", bound.replica_id.to_string()),
        ],
    );
}

/// Retries or finishes a dispatch that the node does not hold. Returns whether it was finished.
fn settle_lost(txn: &mut Txn<'_>, found: Dispatch) -> bool {
    if found.state() == State::Cancelling {
        // Cancellation was requested and the node is not running the dispatch, so it counts as cancelled.
        let ended = Conclusion {
            state: State::Cancelled,
            reason: found.reason.clone(),
            error: Some(Failure {
                code: SESSION_LOST.to_owned(),
                message: NOT_HELD.to_owned(),
            }),
            ..Conclusion::default()
        };
        end(txn, found, ended);
        return true;
    }
    // Retry without backoff: the node is connected again, and the attempt itself did not fail.
    if next_attempt(&found, SESSION_LOST, false, txn.now).is_none() {
        finish(txn, found, State::SessionLost, "the node does not hold it");
        return true;
    }
    let mut waits = found.clone();
    waits.note_attempt(txn.now, SESSION_LOST, NOT_HELD);
    unbind(&mut waits, 0);
    update(txn, &found, &waits);
    say_requeued(txn, &found, SESSION_LOST, 0);
    false
}
