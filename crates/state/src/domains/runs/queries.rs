//! Read-only queries on runs and leases.

use std::ops::ControlFlow;

use super::{Artifact, Lease, LeaseState, Run, RunState, Totals, select};
use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::reply::MustEnd;
use crate::tables::{self, Text};
use crate::{limits, workers};
use bytes::Bytes;

/// The run with this id.
#[must_use]
pub fn run(r: &dyn Read, id: Id) -> Option<Run> {
    tables::RUNS.get(r, id)
}

/// Up to `limit` runs in id order, starting after `after`.
#[must_use]
pub fn runs(r: &dyn Read, after: Option<Id>, limit: usize) -> Vec<Run> {
    tables::RUNS.page(r, (), after, limit)
}

/// Runs with ids from `first` to `last`, at most `limit`.
#[must_use]
pub fn runs_between(r: &dyn Read, first: Id, last: Id, limit: usize) -> Vec<Run> {
    tables::RUNS.between(r, first, last, limit)
}

/// Up to `limit` runs in this state, in id order, starting after `after`.
#[must_use]
pub fn runs_in_state(r: &dyn Read, state: RunState, after: Option<Id>, limit: usize) -> Vec<Run> {
    let ids = tables::RUNS_BY_STATE.ids(r, state as u32, after, limit);
    ids.into_iter().filter_map(|id| run(r, id)).collect()
}

/// The parameters of a run.
#[must_use]
pub fn params(r: &dyn Read, id: Id) -> Option<Bytes> {
    tables::RUN_PARAMS.get(r, id).map(|blob| blob.bytes)
}

/// The result of a run; `None` if it has none or it is empty.
#[must_use]
pub fn result(r: &dyn Read, id: Id) -> Option<Bytes> {
    tables::RUN_RESULTS.get(r, id).map(|blob| blob.bytes)
}

/// The last lines that a run's program wrote; `None` if there are none.
#[must_use]
pub fn log_tail(r: &dyn Read, id: Id) -> Option<Bytes> {
    tables::RUN_LOG_TAILS.get(r, id).map(|blob| blob.bytes)
}

/// A file of a run.
#[must_use]
pub fn artifact(r: &dyn Read, run_id: Id, digest: Digest) -> Option<Artifact> {
    tables::ARTIFACTS.get(r, (run_id, digest))
}

/// The chunk of a run's file that starts at `offset`, a multiple of `limits::ARTIFACT_CHUNK`.
#[must_use]
pub fn artifact_chunk(r: &dyn Read, run_id: Id, digest: Digest, offset: u64) -> Option<Bytes> {
    let chunk = limits::ARTIFACT_CHUNK as u64;
    let number = u32::try_from(offset / chunk)
        .ok()
        .filter(|_| offset.is_multiple_of(chunk))?;
    tables::ARTIFACT_CHUNKS
        .get(r, (run_id, digest, number))
        .map(|blob| blob.bytes)
}

/// The lease with this id.
#[must_use]
pub fn lease(r: &dyn Read, id: Id) -> Option<Lease> {
    tables::LEASES.get(r, id)
}

/// Up to `limit` leases in id order, starting after `after`.
#[must_use]
pub fn leases(r: &dyn Read, after: Option<Id>, limit: usize) -> Vec<Lease> {
    tables::LEASES.page(r, (), after, limit)
}

/// Leases with ids from `first` to `last`, at most `limit`.
#[must_use]
pub fn leases_between(r: &dyn Read, first: Id, last: Id, limit: usize) -> Vec<Lease> {
    tables::LEASES.between(r, first, last, limit)
}

/// Up to `limit` leases that have not ended, in (worker, slot) order, starting after `after`.
#[must_use]
pub fn live(r: &dyn Read, after: Option<(Id, u32)>, limit: usize) -> Vec<Lease> {
    let held = tables::SLOTS.page(r, (), after, limit);
    held.iter().filter_map(|held| lease(r, held.lease_id)).collect()
}

/// A worker's leases that have not ended, in slot order.
#[must_use]
pub fn live_of(r: &dyn Read, worker_id: Id) -> Vec<Lease> {
    let held = tables::SLOTS.list(r, worker_id, limits::SLOTS_PER_WORKER as usize);
    held.iter().filter_map(|held| lease(r, held.lease_id)).collect()
}

/// Whether any slot of this worker is occupied.
#[must_use]
pub fn is_held(r: &dyn Read, worker_id: Id) -> bool {
    !tables::SLOTS.list(r, worker_id, 1).is_empty()
}

/// All leases of a run, oldest first.
#[must_use]
pub fn leases_of_run(r: &dyn Read, run_id: Id) -> Vec<Lease> {
    let ids = tables::LEASES_OF.ids(r, run_id, None, limits::RUN_ATTEMPTS_MAX as usize);
    ids.into_iter().filter_map(|id| lease(r, id)).collect()
}

/// Up to `limit` ended leases of a worker in (end time, id) order, starting after `after`.
#[must_use]
pub fn ended_of(r: &dyn Read, worker_id: Id, after: Option<(u64, Id)>, limit: usize) -> Vec<Lease> {
    let after = after.map(|(at, id)| [at.to_be_bytes().as_slice(), id.to_bytes().as_slice()].concat());
    let mut found = Vec::new();
    tables::LEASES_ENDED.visit(r, worker_id, after.as_deref(), &mut |key, _| {
        if found.len() >= limit {
            return ControlFlow::Break(());
        }
        found.extend(Id::from_slice(&key[8..]));
        ControlFlow::Continue(())
    });
    found.into_iter().filter_map(|id| lease(r, id)).collect()
}

/// Up to `limit` runs that a worker holds or held: current runs first, then past runs in the order they ended.
#[must_use]
pub fn runs_of_worker(r: &dyn Read, worker_id: Id, limit: usize) -> Vec<Run> {
    let mut ids: Vec<Id> = live_of(r, worker_id).iter().map(|lease| lease.run_id).collect();
    for ended in ended_of(r, worker_id, None, limit) {
        if !ids.contains(&ended.run_id) {
            ids.push(ended.run_id);
        }
    }
    ids.into_iter().take(limit).filter_map(|id| run(r, id)).collect()
}

/// The `Expire` command for the leases and runs past their deadline at `now`, at most `limits::EXPIRE_BATCH` of each.
#[must_use]
pub fn due(r: &dyn Read, now: u64) -> super::Expire {
    super::Expire {
        leases: tables::LEASES_DUE.due(r, now, limits::EXPIRE_BATCH),
        runs: tables::RUNS_DUE.due(r, now, limits::EXPIRE_BATCH),
    }
}

/// The next deadline of a lease or a run.
#[must_use]
pub fn next_due(r: &dyn Read) -> Option<u64> {
    [tables::LEASES_DUE, tables::RUNS_DUE]
        .iter()
        .filter_map(|index| index.next_due(r))
        .min()
}

/// The leases to offer to a worker, in slot order: those granted in this session and not accepted yet.
#[must_use]
pub fn offers(r: &dyn Read, worker_id: Id, epoch: u64) -> Vec<Lease> {
    let mut found = live_of(r, worker_id);
    found.retain(|lease| lease.state() == LeaseState::Granted && lease.epoch == epoch);
    found
}

/// The leases that a worker must stop and clean up: those that are ending or ended and have no cleanup report. This
/// list is sent when the worker's session starts, and whenever one of its leases starts ending.
#[must_use]
pub fn to_end(r: &dyn Read, worker_id: Id) -> Vec<MustEnd> {
    let ending = live_of(r, worker_id).into_iter();
    let ending = ending.filter(|lease| lease.state() == LeaseState::Ending && lease.cleanup.is_none());
    let mut found: Vec<MustEnd> = ending
        .map(|lease| MustEnd {
            lease_id: lease.id,
            fence: lease.fence,
            reason: lease.end_reason().as_str().to_owned(),
        })
        .collect();
    let unclean = workers::worker(r, worker_id)
        .map(|worker| worker.unclean)
        .unwrap_or_default();
    for lease_id in unclean {
        if found.iter().all(|named| named.lease_id != lease_id) {
            found.push(MustEnd {
                lease_id,
                fence: lease(r, lease_id).map_or(0, |lease| lease.fence),
                reason: super::reconcile::UNCLEAN.to_owned(),
            });
        }
    }
    found
}

/// The reason why a run is waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Waits {
    /// The run is not waiting: it is on a worker or has finished.
    Nothing,
    /// The run is waiting for the input files with these digests.
    Input(Vec<Digest>),
    /// The run is waiting for a worker.
    Worker {
        /// The number of older queued runs of the same tool. At most 16 × `limits::SELECTION` runs are examined.
        ahead: usize,
        /// The number of free workers that offer the tool but do not fit the run, up to `limits::SELECTION`.
        free: usize,
        /// Whether the worker policy trusts the run's tool.
        trusted: bool,
    },
    /// The run is waiting for its current lease to end, because the worker may still be running it.
    Fence {
        /// The lease's deadline, after which the worker cannot be running the tool.
        until: u64,
    },
}

/// Explains why a run is waiting.
#[must_use]
pub fn waits_for(r: &dyn Read, found: &Run) -> Waits {
    match found.state() {
        RunState::AwaitingInput => Waits::Input(super::missing(r, found)),
        RunState::Queued => Waits::Worker {
            ahead: ahead(r, found),
            free: workers::candidates(r, &found.tool, limits::SELECTION).len(),
            trusted: workers::min_evidence(r, &found.tool).is_some(),
        },
        RunState::Fenced | RunState::Cancelling => Waits::Fence {
            until: found
                .lease_id
                .and_then(|id| lease(r, id))
                .map_or(0, |lease| lease.deadline_at),
        },
        _ => Waits::Nothing,
    }
}

/// The number of older queued runs of the same tool, within a bounded scan.
fn ahead(r: &dyn Read, found: &Run) -> usize {
    let mut count = 0;
    let mut seen = 0;
    tables::RUNS_QUEUED.visit(r, Text(&found.tool), None, &mut |key, _| {
        seen += 1;
        count += usize::from(select::order_of(key) < (found.order, found.id));
        if seen < limits::SELECTION * 16 {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    count
}

/// Counters of runs and leases.
#[must_use]
pub fn totals(r: &dyn Read) -> Totals {
    tables::LEASE_TOTALS.get(r, ()).unwrap_or_default()
}
