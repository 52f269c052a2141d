//! Reconciliation at the start of a worker session: compares the worker's leases with the cluster's records.
//!
//! | the cluster has | worker: running or finished | worker: clean | worker: unclean | worker: not listed |
//! | - | - | - | - | - |
//! | live, before its deadline | continues in this session | ended, clean | ending; worker fails | ended |
//! | ending | must stop | ended, clean | ending; worker fails | ended |
//! | ended, or past its deadline | must stop | clean | worker fails | - |
//! | another worker or fencing token | must stop | - | worker fails | - |
//! | no record | must stop | clean | worker fails | - |
//!
//! The reply lists leases that ended without a cleanup report as `unclean`. The worker gets no work until it reports
//! them clean.

use std::collections::BTreeMap;

use super::store::put_lease;
use super::worker::{is_unclean, note_cleanup, take, tell_fleet};
use super::{
    Cleanup, EndReason, HeldLease, HeldState, Lease, LeaseState, Reconcile, ends, lease, live_of, select,
};
use crate::ids::Id;
use crate::reject::{Code, Reject};
use crate::reply::{MustEnd, Reconciled, Reply};
use crate::txn::Txn;
use crate::{check, limits, nodes, workers};

/// Tells a worker to stop a lease because the cluster has no record of it.
const UNKNOWN: &str = "unknown";
/// Tells a worker to stop a lease because it belongs to another worker.
const FOREIGN: &str = "foreign";
/// Tells a worker to stop a lease because the worker has the wrong fencing token.
const FENCE_STALE: &str = "fence_stale";
/// Tells a worker to clean up a lease that ended without a cleanup report.
pub(super) const UNCLEAN: &str = "unclean";

pub(super) fn reconcile(txn: &mut Txn<'_>, command: &Reconcile) -> Result<Reply, Reject> {
    let worker_id = command.worker_id;
    check::count("the list of leases", command.held.len(), limits::LEASES_HELD)?;
    for held in &command.held {
        check::text(
            "what is said of a lease",
            &held.message,
            limits::ERROR_MESSAGE_MAX,
        )?;
    }
    let session = nodes::node(txn, worker_id)
        .and_then(|node| node.session)
        .unwrap_or_default();
    if session.epoch == 0 || session.epoch != command.epoch {
        let thing = format!("worker {worker_id}");
        return Err(Reject::new(
            Code::SessionStale,
            [&thing, &session.epoch, &command.epoch],
        ));
    }
    let held: BTreeMap<Id, &HeldLease> = command.held.iter().map(|held| (held.lease_id, held)).collect();
    let mut answer = Reconciled::default();
    // Expire overdue leases first, so that they are not mistaken for live ones.
    for found in live_of(txn, worker_id) {
        if txn.now >= found.deadline_at {
            ends::expire_lease(txn, &found);
        }
    }
    for held in held.values() {
        compare(txn, worker_id, held, &mut answer);
    }
    for found in live_of(txn, worker_id) {
        let known = held.get(&found.id).is_some_and(|held| held.fence == found.fence);
        if known {
            rebind(txn, &found, &session);
        } else {
            not_held(txn, &found);
        }
    }
    name_unclean(txn, worker_id, &mut answer);
    // Journal only a session's first reconciliation. Later ones change single leases, which write their own rows.
    let first = workers::worker(txn, worker_id)
        .is_none_or(|worker| worker.reconciled_epoch != command.epoch || worker.orphaned);
    if first {
        workers::reconciled(txn, worker_id, command.epoch)?;
        txn.emit(
            "lease.reconciled",
            worker_id,
            [
                ("device", worker_id.to_string()),
                ("epoch", command.epoch.to_string()),
                ("held", command.held.len().to_string()),
                ("kept", answer.keep.len().to_string()),
                ("end", answer.end.len().to_string()),
            ],
        );
    }
    select::fill(txn, worker_id);
    Ok(Reply::Reconciled(answer))
}

/// Reconciles one lease that the worker reported.
fn compare(txn: &mut Txn<'_>, worker_id: Id, held: &HeldLease, answer: &mut Reconciled) {
    let runs = matches!(held.state(), HeldState::Running | HeldState::Finished);
    let mut must_end = |reason: &str| {
        answer.end.push(MustEnd {
            lease_id: held.lease_id,
            fence: held.fence,
            reason: reason.to_owned(),
        });
    };
    let known = lease(txn, held.lease_id);
    let strange = match &known {
        None => Some(UNKNOWN),
        Some(found) if found.worker_id != worker_id => Some(FOREIGN),
        Some(found) if found.fence != held.fence => Some(FENCE_STALE),
        Some(_) => None,
    };
    match (known, strange) {
        (Some(found), None) if runs && found.is_live() => {
            take(txn, &found);
            answer.keep.push(found.id);
        }
        (Some(found), None) if runs => must_end(found.end_reason().as_str()),
        (Some(found), None) => {
            let cleanup = Cleanup {
                at: txn.now,
                ok: held.state() == HeldState::Cleaned,
                message: check::cut(held.message.clone(), limits::REASON_MAX),
                by: txn.actor.to_string(),
                ..Cleanup::default()
            };
            note_cleanup(txn, &found, cleanup);
        }
        (_, Some(reason)) if runs => must_end(reason),
        (_, _) if held.state() == HeldState::Unclean => {
            tell_fleet(txn, worker_id, held.lease_id, false, &held.message);
        }
        // The lease's record was pruned, so its cleanup report matters only if the worker is still blocked on it.
        (_, _) if is_unclean(txn, worker_id, held.lease_id) => {
            tell_fleet(txn, worker_id, held.lease_id, true, "");
        }
        (_, _) => {}
    }
}

/// Moves a live or ending lease to the new session.
fn rebind(txn: &mut Txn<'_>, found: &Lease, session: &nodes::Session) {
    if found.epoch == session.epoch {
        return;
    }
    let mut bound = found.clone();
    bound.epoch = session.epoch;
    bound.replica_id = session.replica_id;
    put_lease(txn, Some(found), &bound);
    txn.emit(
        "lease.rebound",
        found.id,
        [
            ("device", found.worker_id.to_string()),
            ("run", found.run_id.to_string()),
            ("fence", found.fence.to_string()),
            ("epoch", bound.epoch.to_string()),
            ("replica", bound.replica_id.to_string()),
        ],
    );
}

/// Closes a lease that the reconnected worker did not list. Nothing is running, so there is no need to wait for the
/// deadline. A cleanup report is still required, unless the lease was never accepted.
fn not_held(txn: &mut Txn<'_>, found: &Lease) {
    if found.end_reason() == EndReason::DeviceRevoked && found.may_be_held(txn.now, txn.steady_for_ms) {
        return anothers(txn, found);
    }
    let mut ending = if found.state() == LeaseState::Ending {
        found.clone()
    } else {
        ends::fence(txn, found, EndReason::WorkerRestarted)
    };
    if ending.accepted_at == 0 && ending.cleanup.is_none() {
        ending.cleanup = Some(Cleanup {
            at: txn.now,
            ok: true,
            message: "it was never taken".to_owned(),
            by: txn.actor.to_string(),
            ..Cleanup::default()
        });
    }
    if ending.state() == LeaseState::Ending {
        ends::close(txn, &ending);
    }
}

/// Records a successful cleanup for a lease that was granted before the device was paired again. The previous machine
/// may run it until its deadline, but the new machine has nothing to clean up.
fn anothers(txn: &mut Txn<'_>, found: &Lease) {
    if found.cleanup.is_some() {
        return;
    }
    let mut noted = found.clone();
    noted.cleanup = Some(Cleanup {
        at: txn.now,
        ok: true,
        message: "another machine had it".to_owned(),
        by: txn.actor.to_string(),
        ..Cleanup::default()
    });
    put_lease(txn, Some(found), &noted);
}

/// Adds the leases that still need a cleanup report to the reply's list of leases to stop, without duplicates.
fn name_unclean(txn: &Txn<'_>, worker_id: Id, answer: &mut Reconciled) {
    let unclean = workers::worker(txn, worker_id)
        .map(|worker| worker.unclean)
        .unwrap_or_default();
    for lease_id in unclean {
        if answer.end.iter().any(|named| named.lease_id == lease_id) {
            continue;
        }
        answer.end.push(MustEnd {
            lease_id,
            fence: lease(txn, lease_id).map_or(0, |lease| lease.fence),
            reason: UNCLEAN.to_owned(),
        });
    }
}
