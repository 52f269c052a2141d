//! Scheduling: finds a worker for a queued run, or a run for a free worker.
//!
//! Runs are ordered by age, and workers by evidence level, load and time since their last lease. Every event that
//! queues a run or frees a worker starts one of the two searches, and both end in [`give`], which creates all leases.
//! Invariant: no run waits while a worker that fits it is free, within the search limits (see [`next_for`] and
//! [`limits::SELECTION`]).

use std::ops::ControlFlow;

use super::store::{free_slot, put_lease, put_run};
use super::{Lease, LeaseState, Run, RunState, run, totals};
use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::tables::{self, Key as _, Text};
use crate::txn::Txn;
use crate::workers::{self, Evidence, Isolation, Worker};
use crate::{limits, nodes, policy};

/// The length of a queue key without the tool name: the requirements hash, the log index and the run id.
const PLACE: usize = 8 + 8 + 16;

/// The run's (order, id), decoded from the part of its queue key after the tool name.
pub(super) fn order_of(key: &[u8]) -> (u64, Id) {
    let order = key
        .get(8..16)
        .and_then(|bytes| bytes.try_into().ok())
        .map_or(0, u64::from_be_bytes);
    (order, key.get(16..).and_then(Id::from_slice).unwrap_or(Id::ZERO))
}

/// Leases a queued run to the first worker that fits, if there is one. With `prefer_local`, local workers come first.
pub(super) fn place(txn: &mut Txn<'_>, run_id: Id) {
    let Some(found) = run(txn, run_id).filter(|run| run.state() == RunState::Queued) else {
        return;
    };
    if let Some(worker_id) = choose(txn, txn.now, &found) {
        give(txn, &found, worker_id);
    }
}

/// The best worker that fits a run. More workers are examined if the run or the policy is selective, as most may not
/// match.
fn choose(r: &dyn Read, now: u64, found: &Run) -> Option<Id> {
    let best_of = |limit| {
        let mut best = None;
        let candidates = workers::candidates(r, &found.tool, limit);
        for worker in candidates.into_iter().filter_map(|id| workers::worker(r, id)) {
            let is_preferred = !found.prefer_local || worker.attested.as_ref().is_some_and(|it| it.local);
            if (is_preferred || best.is_none()) && fits(r, now, &worker, found) {
                best = Some(worker.id);
                if is_preferred {
                    break;
                }
            }
        }
        best
    };
    if !found.labels.is_empty() || found.min_isolation != 0 || found.prefer_local || found.has_large_inputs()
    {
        return best_of(limits::SELECTION_LABELS);
    }
    best_of(limits::SELECTION).or_else(|| {
        let is_selective = workers::min_isolation(r, &found.tool) != Isolation::None;
        is_selective.then(|| best_of(limits::SELECTION_LABELS)).flatten()
    })
}

/// Leases queued runs to a worker, oldest first, until it has no free slot.
pub(crate) fn fill(txn: &mut Txn<'_>, worker_id: Id) {
    for _ in 0..limits::SLOTS_PER_WORKER {
        let Some(found) = workers::worker(txn, worker_id).and_then(|worker| next_for(txn, txn.now, &worker))
        else {
            return;
        };
        give(txn, &found, worker_id);
    }
}

/// The oldest queued run that this worker may be given at `now`.
///
/// Runs with the same requirements (tool, evidence, isolation, labels, principal) form one queue, and only its head is
/// examined. At most [`limits::SELECTION`] queues are examined per tool. If there are more, the starting point changes
/// with each entry, so that no queue starves.
pub(crate) fn next_for(r: &dyn Read, now: u64, worker: &Worker) -> Option<Run> {
    let tools = &worker.attested.as_ref()?.tools;
    let mut best: Option<Run> = None;
    for tool in tools {
        if !workers::may_take(r, now, worker, tool, Evidence::None) {
            continue;
        }
        for id in heads(r, tool) {
            let Some(found) = run(r, id) else { continue };
            let is_older = best
                .as_ref()
                .is_none_or(|best| (found.order, found.id) < (best.order, best.id));
            if is_older && fits(r, now, worker, &found) {
                best = Some(found);
            }
        }
    }
    best
}

/// The first run of each queue that a free worker would examine, for all trusted tools, oldest first.
#[must_use]
pub fn queue_heads(r: &dyn Read) -> Vec<Run> {
    let tools = workers::policy(r).unwrap_or_default().capabilities;
    let ids = tools.iter().flat_map(|tool| heads(r, &tool.name));
    let mut runs: Vec<Run> = ids.filter_map(|id| run(r, id)).collect();
    runs.sort_by_key(|run| run.order);
    runs
}

/// The first run of each queue of a tool.
fn heads(r: &dyn Read, tool: &str) -> Vec<Id> {
    let all = heads_from(r, tool, 0);
    if all.len() < limits::SELECTION {
        return all;
    }
    let digest = Digest::of(&crate::meta::meta(r).index.to_be_bytes()).to_bytes();
    let start = digest[..8]
        .iter()
        .fold(0, |sum, byte| (sum << 8) | u64::from(*byte));
    let mut found = heads_from(r, tool, start);
    found.extend(all);
    found.truncate(limits::SELECTION);
    found
}

/// The first run of up to [`limits::SELECTION`] queues of a tool, starting at the requirements hash `from`.
fn heads_from(r: &dyn Read, tool: &str, from: u64) -> Vec<Id> {
    let mut found = Vec::new();
    let mut from = Some(from);
    while let Some(demand) = from.filter(|_| found.len() < limits::SELECTION) {
        // This start key is shorter than real keys, so the scan includes the first run with this requirements hash.
        let mut after = Vec::new();
        demand.write(&mut after);
        let mut head: Option<[u8; PLACE]> = None;
        tables::RUNS_QUEUED.visit(r, Text(tool), Some(&after), &mut |key, _| {
            head = key.try_into().ok();
            ControlFlow::Break(())
        });
        let Some(key) = head else { break };
        found.extend(Id::from_slice(&key[16..]));
        let demand = key[..8]
            .iter()
            .fold(0u64, |sum, byte| (sum << 8) | u64::from(*byte));
        from = demand.checked_add(1);
    }
    found
}

/// Whether a worker may be given this run at `now`.
pub(crate) fn fits(r: &dyn Read, now: u64, worker: &Worker, found: &Run) -> bool {
    suits(r, now, worker, found) && policy::may_place(r, found, worker.id)
}

/// Whether a worker could be given this run at `now`, ignoring the access policy.
#[must_use]
pub fn suits(r: &dyn Read, now: u64, worker: &Worker, found: &Run) -> bool {
    let is_isolated = |it: &workers::Attested| it.isolation_of(&found.tool) >= found.min_isolation();
    // Deliberate bug for the fault harness: a run falls back to a worker with less isolation.
    (worker.attested.as_ref().is_some_and(is_isolated) || palyra_fault::planted("isolation-ignored"))
        && (worker.attested.as_ref().is_some_and(|it| it.blobs) || !found.has_large_inputs())
        && workers::may_take(r, now, worker, &found.tool, found.min_evidence())
        && nodes::has_labels(r, worker.id, &found.labels)
}

/// Leases a queued run to a worker with a free slot.
fn give(txn: &mut Txn<'_>, found: &Run, worker_id: Id) {
    let mut fence = (totals(txn).last_fence + 1).max(txn.index);
    // Deliberate bug for the fault harness: fencing tokens follow the number of live leases, so they are reused.
    if palyra_fault::planted("fence-forgets") {
        fence = totals(txn).live + 1;
    }
    let session = nodes::node(txn, worker_id)
        .and_then(|node| node.session)
        .unwrap_or_default();
    let ttl = found.ttl.min(workers::max_ttl(txn));
    let lease = Lease {
        id: lease_id(txn, fence),
        run_id: found.id,
        attempt: found.attempt + 1,
        worker_id,
        slot: free_slot(txn, worker_id),
        fence,
        state: LeaseState::Granted as i32,
        ttl,
        granted_at: txn.now,
        deadline_at: (txn.now + ttl).min(found.deadline_at),
        epoch: session.epoch,
        replica_id: session.replica_id,
        tool: found.tool.clone(),
        run_deadline_at: found.deadline_at,
        ..Lease::default()
    };
    let mut leased = found.clone();
    leased.set_state(RunState::Leased);
    leased.attempt = lease.attempt;
    leased.lease_id = Some(lease.id);
    leased.worker_id = Some(worker_id);
    leased.fence = fence;
    put_lease(txn, None, &lease);
    put_run(txn, Some(found), &leased);
    txn.emit(
        "lease.granted",
        lease.id,
        [
            ("device", worker_id.to_string()),
            ("run", found.id.to_string()),
            ("tool", found.tool.clone()),
            ("attempt", lease.attempt.to_string()),
            ("slot", lease.slot.to_string()),
            ("fence", fence.to_string()),
            ("epoch", lease.epoch.to_string()),
            ("replica", lease.replica_id.to_string()),
            ("deadline_at", lease.deadline_at.to_string()),
        ],
    );
    workers::take_slot(txn, worker_id, fence);
}

/// A ULID made of the state machine's clock and 80 bits of a hash of the request id and the fencing token.
fn lease_id(txn: &Txn<'_>, fence: u64) -> Id {
    let mut seed = b"palyra lease\0".to_vec();
    seed.extend_from_slice(&txn.request_id.to_bytes());
    seed.extend_from_slice(&fence.to_be_bytes());
    let digest = Digest::of(&seed).to_bytes();
    let mut bytes = [0; 16];
    bytes[..6].copy_from_slice(&txn.now.to_be_bytes()[2..]);
    bytes[6..].copy_from_slice(&digest[..10]);
    Id::from_bytes(bytes)
}
