//! Applies a worker's commands about its leases: accept, renew, finish and report cleanup.
//!
//! Invariant: a command is accepted only with the fencing token of the run's current lease, and only before that lease
//! ends or expires. A rejection for a stale token names both tokens. See `reconcile` for the start of a session.

use super::artifacts::absent;
use super::ends::{self, Conclusion, begin, close, end_run, note_attempt};
use super::files::check_files;
use super::store::{put_lease, put_run};
use super::{
    Accept, Cleaned, Cleanup, EndReason, Finish, Lease, LeaseRef, LeaseState, Outcome, Renew, Run, RunState,
    lease, live_of, run,
};
use crate::actor::Actor;
use crate::dispatch::{Effect, Failure};
use crate::ids::Id;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::{LeasesRenewed, Renewal, Reply};
use crate::tables::{self, Blob};
use crate::txn::Txn;
use crate::{Feature, check, limits, workers};

/// Returns the lease if it belongs to the calling worker and has this fencing token.
fn of_actor(txn: &Txn<'_>, id: Id, fence: u64) -> Result<Lease, Reject> {
    let found = lease(txn, id).ok_or_else(|| Reject::new(Code::NoSuchLease, [&id]))?;
    match txn.actor {
        Actor::Node { device_id, .. } if *device_id == found.worker_id => {}
        _ => return Err(Reject::new(Code::LeaseForeign, [&id])),
    }
    check_fence(&found, fence)?;
    Ok(found)
}

fn check_fence(found: &Lease, fence: u64) -> Result<(), Reject> {
    if found.fence == fence {
        return Ok(());
    }
    let thing = format!("lease {}", found.id);
    Err(Reject::new(Code::FenceStale, [&thing, &found.fence, &fence]))
}

/// Returns the lease if it is live, belongs to the calling worker and has this fencing token.
pub(super) fn own(txn: &Txn<'_>, id: Id, fence: u64) -> Result<Lease, Reject> {
    let found = of_actor(txn, id, fence)?;
    // Deliberate bug for the fault harness: a worker whose lease has ended can still report on the run.
    if !palyra_fault::planted("fence-ignored") {
        is_present(txn, &found, txn.now)?;
    }
    Ok(found)
}

/// Checks that the lease is live and has not expired at `now`.
fn is_present(r: &dyn Read, found: &Lease, now: u64) -> Result<(), Reject> {
    if found.is_live() && now < found.deadline_at {
        return Ok(());
    }
    // If the run has been leased again, the rejection reports the newer fencing token.
    if !found.is_live()
        && let Some(newer) = run(r, found.run_id).filter(|run| run.fence > found.fence)
    {
        let thing = format!("run {}", newer.id);
        return Err(Reject::new(
            Code::FenceStale,
            [&thing, &newer.fence, &found.fence],
        ));
    }
    Err(over(found))
}

/// The rejection for a lease that has ended or expired.
pub(super) fn over(found: &Lease) -> Reject {
    let why = match found.end_reason() {
        EndReason::None => format!("its deadline was at {}", found.deadline_at),
        reason => reason.as_str().to_owned(),
    };
    Reject::new(Code::LeaseOver, [&found.id, &found.state().as_str(), &why])
}

fn check_epoch(found: &Lease, epoch: u64) -> Result<(), Reject> {
    if found.epoch == epoch {
        return Ok(());
    }
    let thing = format!("lease {}", found.id);
    Err(Reject::new(Code::SessionStale, [&thing, &found.epoch, &epoch]))
}

pub(super) fn accept(txn: &mut Txn<'_>, command: &Accept) -> Result<Reply, Reject> {
    let found = own(txn, command.lease_id, command.fence)?;
    check_epoch(&found, command.epoch)?;
    take(txn, &found);
    Ok(Reply::done())
}

/// Marks a granted lease as accepted and its run as running. Idempotent.
pub(super) fn take(txn: &mut Txn<'_>, found: &Lease) {
    if found.state() != LeaseState::Granted {
        return;
    }
    let mut taken = found.clone();
    taken.set_state(LeaseState::Active);
    taken.accepted_at = txn.now;
    put_lease(txn, Some(found), &taken);
    if let Some(before) = run(txn, found.run_id) {
        let mut runs = before.clone();
        runs.set_state(RunState::Running);
        runs.tried += 1;
        put_run(txn, Some(&before), &runs);
    }
    txn.emit(
        "lease.accepted",
        found.id,
        [
            ("device", found.worker_id.to_string()),
            ("run", found.run_id.to_string()),
            ("attempt", found.attempt.to_string()),
            ("slot", found.slot.to_string()),
            ("fence", found.fence.to_string()),
        ],
    );
}

pub(super) fn renew(txn: &mut Txn<'_>, command: &Renew) -> Result<Reply, Reject> {
    check::count("the list of renewals", command.leases.len(), limits::RENEW_BATCH)?;
    let renewals = command.leases.iter().map(|wish| match renew_one(txn, wish) {
        Ok(deadline_at) => Renewal {
            lease_id: wish.lease_id,
            deadline_at,
            refusal: None,
        },
        Err(reject) => Renewal {
            lease_id: wish.lease_id,
            deadline_at: 0,
            refusal: Some(reject),
        },
    });
    let renewals = renewals.collect();
    Ok(Reply::LeasesRenewed(LeasesRenewed { renewals }))
}

fn renew_one(txn: &mut Txn<'_>, wish: &LeaseRef) -> Result<u64, Reject> {
    let id = wish.lease_id;
    let found = lease(txn, id).ok_or_else(|| Reject::new(Code::NoSuchLease, [&id]))?;
    if found.worker_id != wish.worker_id {
        return Err(Reject::new(Code::LeaseForeign, [&id]));
    }
    check_fence(&found, wish.fence)?;
    is_present(txn, &found, txn.now)?;
    check_epoch(&found, wish.epoch)?;
    let mut longer = found.clone();
    longer.deadline_at = (txn.now + found.ttl).min(found.run_deadline_at);
    longer.renewed_at = txn.now;
    longer.renewals += 1;
    put_lease(txn, Some(&found), &longer);
    Ok(longer.deadline_at)
}

pub(super) fn finish(txn: &mut Txn<'_>, command: &Finish) -> Result<Reply, Reject> {
    let found = own(txn, command.lease_id, command.fence)?;
    check_result(txn, command)?;
    let before = run(txn, found.run_id).ok_or_else(|| Reject::new(Code::NoSuchRun, [&found.run_id]))?;
    let absent = absent(txn, before.id, command.outputs.as_ref());
    if let Some(digest) = absent.first() {
        return Err(Reject::new(Code::OutputMissing, [digest, &before.id]));
    }
    let mut run = before.clone();
    let code = command.error.as_ref().map_or("", |error| error.code.as_str());
    if found.accepted_at == 0 && !NO_FAULT_OF_THE_RUN.contains(&code) {
        // A refusal counts as an attempt too, so that a run cannot be refused for ever.
        run.tried += 1;
    }
    run.usage.clone_from(&command.usage);
    run.sandbox.clone_from(&command.sandbox);
    if gives_back(&run, command) {
        let why = command.error.as_ref().map_or("", |error| error.code.as_str());
        let why = if why.is_empty() {
            command.outcome().as_str()
        } else {
            why
        };
        note_attempt(txn.now, &mut run, &found, why);
        super::artifacts::keep_outputs(txn, &mut run, None);
        run.set_state(RunState::Fenced);
        put_run(txn, Some(&before), &run);
    } else {
        end_with(txn, &before, run, command);
    }
    begin(txn, &found, EndReason::Finished);
    // Only a refusal proves that the worker is stopping now. A result with this code may predate a restart.
    if code == STOPPED && command.outcome() == Outcome::Refused {
        workers::note_stopping(txn, found.worker_id);
    }
    Ok(Reply::done())
}

/// The error code with which a worker that is shutting down refuses a lease.
const STOPPED: &str = "worker_stopped";
/// Refusal codes that do not count as an attempt: the worker is stopping or has no free slot.
/// `limits::RUN_ATTEMPTS_MAX` still bounds the number of leases.
const NO_FAULT_OF_THE_RUN: [&str; 2] = [STOPPED, "slots"];

/// Whether the run gets another attempt: the worker refused it or an idempotent run was cancelled, and attempts remain.
fn gives_back(run: &Run, command: &Finish) -> bool {
    let may = match command.outcome() {
        Outcome::Succeeded | Outcome::Failed => false,
        Outcome::Refused => true,
        Outcome::Cancelled => run.effect() == Effect::Idempotent,
    };
    may && run.tried < run.max_attempts && run.attempt < limits::RUN_ATTEMPTS_MAX
}

/// Finishes a run with the outcome that its worker reported.
fn end_with(txn: &mut Txn<'_>, before: &Run, mut run: Run, command: &Finish) {
    let state = match command.outcome() {
        Outcome::Succeeded => RunState::Succeeded,
        Outcome::Failed => RunState::Failed,
        Outcome::Refused => RunState::Refused,
        Outcome::Cancelled => RunState::Cancelled,
    };
    if state == RunState::Cancelled {
        run.cancelled_by = txn.actor.to_string();
    }
    let blobs = [
        (&tables::RUN_RESULTS, &command.result),
        (&tables::RUN_LOG_TAILS, &command.log_tail),
    ];
    for (table, bytes) in blobs.into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
        let bytes = bytes.clone();
        txn.put(table, run.id, &Blob { bytes });
    }
    run.result_size = command.result.len() as u32;
    run.tail_size = command.log_tail.len() as u32;
    run.exit_code = command.exit_code;
    run.outputs.clone_from(&command.outputs);
    let ended = Conclusion {
        state,
        why: String::new(),
        error: command.error.clone().filter(|_| state != RunState::Succeeded),
    };
    end_run(txn, before, run, ended);
}

fn check_result(r: &dyn crate::Read, command: &Finish) -> Result<(), Reject> {
    let blobs = [
        ("the result", command.result.len(), limits::RUN_RESULT),
        ("the log's last lines", command.log_tail.len(), limits::LOG_TAIL),
    ];
    for (field, size, max) in blobs {
        if size > max {
            let cause = format_args!("it has {size} bytes; the limit is {max}");
            return Err(check::invalid(field, &cause));
        }
    }
    if let Some(Failure { code, message }) = &command.error {
        check::text("the error code", code, limits::REASON_MAX)?;
        if message.len() > limits::ERROR_MESSAGE_MAX {
            let cause = format_args!(
                "it has {} bytes; the limit is {}",
                message.len(),
                limits::ERROR_MESSAGE_MAX
            );
            return Err(check::invalid("the error message", &cause));
        }
    }
    if let Some(outputs) = &command.outputs {
        check_files(r, "output", outputs)?;
    }
    check::count("the usage", command.usage.len(), limits::RUN_USAGE)?;
    for name in command.usage.keys() {
        check::filled("the usage", name, limits::SHORT_NAME_MAX)?;
    }
    let most = match command.sandbox.len() > limits::RUN_USAGE && crate::cluster::has(r, Feature::Isolation) {
        true => limits::RUN_SANDBOX,
        false => limits::RUN_USAGE,
    };
    check::count("the sandbox", command.sandbox.len(), most)?;
    for word in &command.sandbox {
        check::filled("the sandbox", word, limits::NAME_MAX)?;
    }
    Ok(())
}

pub(super) fn cleaned(txn: &mut Txn<'_>, command: &Cleaned) -> Result<Reply, Reject> {
    if command.message.len() > limits::ERROR_MESSAGE_MAX {
        let cause = format_args!("it has more than {} bytes", limits::ERROR_MESSAGE_MAX);
        return Err(check::invalid("the message", &cause));
    }
    let (id, message) = (command.lease_id, command.message.as_str());
    let Actor::Node { device_id, .. } = txn.actor else {
        return Err(Reject::new(Code::LeaseForeign, [&id]));
    };
    if lease(txn, id).is_none() {
        // The run and its lease were pruned, but the worker may still be waiting to report this lease's cleanup.
        let worker_id = *device_id;
        if !is_unclean(txn, worker_id, id) {
            return Err(Reject::new(Code::NoSuchLease, [&id]));
        }
        tell_fleet(txn, worker_id, id, command.ok, message);
        return Ok(Reply::done());
    }
    let found = of_actor(txn, id, command.fence)?;
    let cleanup = Cleanup {
        at: txn.now,
        ok: command.ok,
        message: check::cut(message.to_owned(), limits::REASON_MAX),
        removed_files: command.removed_files,
        removed_bytes: command.removed_bytes,
        by: txn.actor.to_string(),
    };
    note_cleanup(txn, &found, cleanup);
    Ok(Reply::done())
}

/// Whether the cluster is waiting for this worker to report a successful cleanup of this lease.
pub(super) fn is_unclean(r: &dyn Read, worker_id: Id, lease_id: Id) -> bool {
    workers::worker(r, worker_id).is_some_and(|worker| worker.unclean.contains(&lease_id))
}

/// Records a worker's cleanup report. A live lease starts ending, since the report shows that nothing is running.
pub(super) fn note_cleanup(txn: &mut Txn<'_>, found: &Lease, cleanup: Cleanup) {
    let (ok, message) = (cleanup.ok, cleanup.message.clone());
    let found = if found.is_live() {
        ends::fence(txn, found, EndReason::WorkerRestarted)
    } else {
        found.clone()
    };
    if found.cleanup.as_ref().is_some_and(|known| known.ok) {
        // A successful cleanup is already recorded, so the lease does not change. But if the worker now reports
        // leftovers, it must get no work.
        if ok && is_unclean(txn, found.worker_id, found.id) {
            say_cleaned(txn, &found, ok, &message);
        }
        tell_fleet(txn, found.worker_id, found.id, ok, &message);
        return;
    }
    let mut noted = found.clone();
    noted.cleanup = Some(cleanup);
    put_lease(txn, Some(&found), &noted);
    if found.state() == LeaseState::Ending && ok {
        close(txn, &noted);
    } else {
        say_cleaned(txn, &found, ok, &message);
        tell_fleet(txn, found.worker_id, found.id, ok, &message);
    }
}

fn say_cleaned(txn: &mut Txn<'_>, found: &Lease, ok: bool, message: &str) {
    txn.emit(
        "lease.cleaned",
        found.id,
        [
            ("device", found.worker_id.to_string()),
            ("run", found.run_id.to_string()),
            ("fence", found.fence.to_string()),
            ("ok", ok.to_string()),
            ("message", message.to_owned()),
        ],
    );
}

/// Marks a worker's failed cleanups as successful on an operator's confirmation, and closes those leases.
pub(crate) fn vouch(txn: &mut Txn<'_>, worker_id: Id, reason: &str) {
    for found in live_of(txn, worker_id) {
        let failed = found.cleanup.as_ref().is_some_and(|cleanup| !cleanup.ok);
        if found.state() != LeaseState::Ending || !failed {
            continue;
        }
        let mut noted = found.clone();
        noted.cleanup = Some(Cleanup {
            at: txn.now,
            ok: true,
            message: check::cut(reason.to_owned(), limits::REASON_MAX),
            by: txn.actor.to_string(),
            ..Cleanup::default()
        });
        put_lease(txn, Some(&found), &noted);
        close(txn, &noted);
    }
}

/// Updates the worker after a cleanup report. On success it may get work again; otherwise it is marked as failed.
pub(super) fn tell_fleet(txn: &mut Txn<'_>, worker_id: Id, lease_id: Id, ok: bool, message: &str) {
    if ok {
        workers::note_clean(txn, worker_id, lease_id);
        super::select::fill(txn, worker_id);
    } else {
        workers::fail(txn, worker_id, Some(lease_id), message);
    }
}
