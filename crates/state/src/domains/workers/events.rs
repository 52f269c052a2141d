//! Hooks that other domains call when a worker's session, device or leases change. Commands are in `rules`.
//!
//! Invariants: a worker gets work in a session only after it has reconciled in that session; it gets no work while any
//! lease lacks a cleanup report; the worker of a revoked device is barred permanently, and is deleted with its device
//! once it holds no slot.

use super::store::{count, delete, insert, policy, update, worker};
use super::{Hold, Worker};
use crate::ids::Id;
use crate::reject::{Code, Reject};
use crate::runs::{self, EndReason};
use crate::txn::Txn;
use crate::{identity, limits};

/// Called when the worker's node attaches. The worker gets no work until it reconciles.
pub(crate) fn on_attach(txn: &mut Txn<'_>, id: Id) {
    change(txn, id, |worker| {
        worker.away_since = 0;
        worker.lost_at = 0;
        worker.reconciled_epoch = 0;
    });
}

/// Called when the node's session closes. The worker's absence is counted from `heard_at`.
pub(crate) fn on_detach(txn: &mut Txn<'_>, id: Id, heard_at: u64) {
    let patience = policy(txn).map_or(limits::HEARTBEAT_TIMEOUT, |policy| policy.heartbeat_timeout);
    change(txn, id, |worker| {
        worker.away_since = heard_at.max(1);
        worker.lost_at = heard_at.saturating_add(patience).max(1);
        worker.reconciled_epoch = 0;
    });
}

/// Called when the worker is shutting down, so that it gets no more work in this session.
pub(crate) fn note_stopping(txn: &mut Txn<'_>, id: Id) {
    change(txn, id, |worker| worker.reconciled_epoch = 0);
}

/// Called when the device is paired again. This may be another machine, so the attestation is dropped and leases end.
pub(crate) fn on_paired_again(txn: &mut Txn<'_>, id: Id) {
    if worker(txn, id).is_none() {
        return;
    }
    runs::end_all(txn, id, EndReason::DeviceRevoked);
    change(txn, id, |worker| {
        worker.attested = None;
        worker.challenge = None;
    });
}

/// Called when the device is revoked. Ends the worker's leases and bars it permanently.
pub(crate) fn on_revoked(txn: &mut Txn<'_>, id: Id) {
    if worker(txn, id).is_none() {
        return;
    }
    runs::end_all(txn, id, EndReason::DeviceRevoked);
    change(txn, id, |worker| {
        worker.barred = true;
        worker.challenge = None;
        worker.lost_at = 0;
    });
}

/// Called when the revoked device is removed. Deletes the worker, now or when its last slot is freed.
pub(crate) fn forget(txn: &mut Txn<'_>, id: Id) {
    let Some(old) = worker(txn, id) else { return };
    if old.slots_used == 0 {
        delete(txn, &old);
        say_forgotten(txn, &old, "device_removed");
    }
}

pub(super) fn say_forgotten(txn: &mut Txn<'_>, old: &Worker, reason: &str) {
    txn.emit(
        "worker.forgotten",
        old.id,
        [
            ("reason", reason.to_owned()),
            ("lifecycle", old.lifecycle().as_str().to_owned()),
        ],
    );
}

/// Counts a slot as occupied by the lease with this fencing token.
pub(crate) fn take_slot(txn: &mut Txn<'_>, id: Id, fence: u64) {
    change(txn, id, |worker| {
        worker.slots_used += 1;
        worker.last_fence = fence;
    });
}

/// Counts a slot as free, and deletes the worker if its device was removed and this was its last lease.
pub(crate) fn free_slot(txn: &mut Txn<'_>, id: Id) {
    change(txn, id, |worker| {
        worker.slots_used = worker.slots_used.saturating_sub(1)
    });
    let gone = |old: &Worker| old.barred && old.slots_used == 0;
    if let Some(old) = worker(txn, id).filter(gone)
        && identity::device(txn, id).is_none()
    {
        delete(txn, &old);
        say_forgotten(txn, &old, "device_removed");
    }
}

/// Records that a lease ended without a cleanup report. The worker gets no work until it reports a successful cleanup.
pub(crate) fn note_unclean(txn: &mut Txn<'_>, id: Id, lease_id: Id) {
    let Some(known) = worker(txn, id) else { return };
    if known.unclean.contains(&lease_id) {
        return;
    }
    if known.unclean.len() >= limits::UNCLEAN {
        let message = format!(
            "{} leases ended without a word of its cleanup",
            known.unclean.len() + 1
        );
        fail(txn, id, Some(lease_id), &message);
        return;
    }
    change(txn, id, |worker| worker.unclean.push(lease_id));
}

/// Records a lease's successful cleanup. Clears the worker's failure if none is outstanding and a retry was requested.
pub(crate) fn note_clean(txn: &mut Txn<'_>, id: Id, lease_id: Id) {
    let Some(known) = worker(txn, id) else { return };
    let listed = known.unclean.contains(&lease_id);
    let asked = known.failure.is_some() && known.cleanup_at != 0;
    if !listed && !asked {
        return;
    }
    let mut cleaned = known.clone();
    cleaned.unclean.retain(|other| *other != lease_id);
    let recovered = asked && cleaned.unclean.is_empty();
    if recovered {
        cleaned.failure = None;
        cleaned.cleanup_at = 0;
    }
    update(txn, &known, cleaned);
    if recovered {
        txn.emit("worker.cleaned", id, [("lease", lease_id.to_string())]);
    }
}

/// Records a failed cleanup. The worker gets no work until an operator requests a cleanup.
pub(crate) fn fail(txn: &mut Txn<'_>, id: Id, lease_id: Option<Id>, message: &str) {
    let Some(known) = worker(txn, id) else { return };
    let mut failed = known.clone();
    let listed = |lease_id: &Id| failed.unclean.contains(lease_id);
    if let Some(lease_id) = lease_id.filter(|lease_id| !listed(lease_id))
        && failed.unclean.len() < limits::UNCLEAN
    {
        failed.unclean.push(lease_id);
    }
    failed.cleanup_at = 0;
    failed.failure = Some(Hold {
        at: txn.now,
        by: txn.actor.to_string(),
        cause: "cleanup".to_owned(),
        reason: crate::check::cut(message.to_owned(), limits::REASON_MAX),
        lease_id,
        ..Hold::default()
    });
    update(txn, &known, failed);
    txn.emit(
        "worker.failed",
        id,
        [
            ("lease", lease_id.map_or_else(String::new, |id| id.to_string())),
            ("message", message.to_owned()),
        ],
    );
}

/// Records that the worker reconciled its leases in this session, so it may get work. Registers the node as a worker if
/// needed.
///
/// # Errors
/// There are too many workers.
pub(crate) fn reconciled(txn: &mut Txn<'_>, id: Id, epoch: u64) -> Result<(), Reject> {
    ensure(txn, id)?;
    change(txn, id, |worker| {
        worker.reconciled_epoch = epoch;
        worker.orphaned = false;
    });
    Ok(())
}

/// Returns the worker, registering the node as a worker first if needed.
pub(super) fn ensure(txn: &mut Txn<'_>, id: Id) -> Result<Worker, Reject> {
    if let Some(known) = worker(txn, id) {
        return Ok(known);
    }
    if count(txn) >= limits::WORKERS {
        return Err(Reject::new(
            Code::TooManyWorkers,
            [&id, &count(txn), &limits::WORKERS],
        ));
    }
    let new = insert(
        txn,
        Worker {
            id,
            registered_at: txn.now,
            ..Worker::default()
        },
    );
    let state = new.lifecycle().as_str().to_owned();
    txn.emit("worker.registered", id, [("lifecycle", state)]);
    Ok(new)
}

/// Updates a worker's record, if the worker exists.
pub(super) fn change(txn: &mut Txn<'_>, id: Id, facts: impl FnOnce(&mut Worker)) {
    let Some(before) = worker(txn, id) else { return };
    let mut after = before.clone();
    facts(&mut after);
    update(txn, &before, after);
}

/// Called when the worker's node is cordoned or uncordoned.
pub(crate) fn on_cordon(txn: &mut Txn<'_>, id: Id, cordoned: bool) {
    change(txn, id, |worker| worker.cordoned = cordoned);
}
