//! Storage of workers: the record, its indexes and counters, and the queries on them.
//!
//! Invariants: every change to a stored worker goes through [`update`], so indexes, counters and the lifecycle stay
//! consistent; an attestation that is invalid or expired when the record is written is in no index.

use super::lifecycle::{self, Lifecycle};
use super::{Evidence, Policy, Totals, Worker};
use crate::ids::Id;
use crate::read::Read;
use crate::tables::{self, Text};
use crate::txn::Txn;
use crate::{limits, nodes};

/// The worker with this id.
#[must_use]
pub fn worker(r: &dyn Read, id: Id) -> Option<Worker> {
    tables::WORKERS.get(r, id)
}

/// Up to `limit` workers in id order, starting after `after`.
#[must_use]
pub fn workers(r: &dyn Read, after: Option<Id>, limit: usize) -> Vec<Worker> {
    tables::WORKERS.page(r, (), after, limit)
}

/// Workers whose id begins with `prefix` (text form, either case), at most `limit`.
#[must_use]
pub fn workers_by_prefix(r: &dyn Read, prefix: &str, limit: usize) -> Vec<Worker> {
    tables::WORKERS.by_id_prefix(r, prefix, limit)
}

/// Up to `limit` workers in this lifecycle state, in id order, starting after `after`.
#[must_use]
pub fn by_lifecycle(r: &dyn Read, state: Lifecycle, after: Option<Id>, limit: usize) -> Vec<Worker> {
    let ids = tables::WORKERS_BY_LIFECYCLE.ids(r, state as u32, after, limit);
    ids.into_iter().filter_map(|id| worker(r, id)).collect()
}

/// The worker policy, if one was set.
#[must_use]
pub fn policy(r: &dyn Read) -> Option<Policy> {
    tables::FLEET_POLICY.get(r, ())
}

/// The worker policy's version; 0 if there is no policy, in which case no worker is admitted.
pub(super) fn policy_version(r: &dyn Read) -> u64 {
    policy(r).map_or(0, |policy| policy.version)
}

/// The cluster-wide counters of workers.
#[must_use]
pub fn totals(r: &dyn Read) -> Totals {
    tables::FLEET_TOTALS.get(r, ()).unwrap_or_default()
}

/// A summary of all workers at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The number of workers in each of the nine lifecycle states.
    pub workers: [(Lifecycle, u64); 9],
    /// Slots of workers that are available or busy.
    pub slots: u64,
    /// The number of occupied slots on all workers.
    pub slots_used: u64,
    /// The number of workers with a valid attestation.
    pub admitted: u64,
    /// Version of the policy; 0: there is none.
    pub policy_version: u64,
}

/// Summarises all workers from the stored counters, without scanning their records.
#[must_use]
pub fn snapshot(r: &dyn Read) -> Snapshot {
    let sums = totals(r);
    Snapshot {
        workers: Lifecycle::ALL.map(|state| (state, count_of(&sums, state))),
        slots: sums.slots,
        slots_used: sums.slots_used,
        admitted: sums.admitted,
        policy_version: policy_version(r),
    }
}

fn count_of(sums: &Totals, state: Lifecycle) -> u64 {
    sums.by_lifecycle.get(state as usize).copied().unwrap_or_default()
}

/// How many workers are known.
pub(super) fn count(r: &dyn Read) -> u64 {
    totals(r).by_lifecycle.iter().sum()
}

/// Up to `limit` workers with a deadline that has passed at `now`, earliest first, for the sweeper's `Lapse`.
#[must_use]
pub fn due(r: &dyn Read, now: u64, limit: usize) -> Vec<Id> {
    tables::WORKERS_DUE.due(r, now, limit)
}

/// The earliest deadline of any worker, which is when the sweeper must run next.
#[must_use]
pub fn next_due(r: &dyn Read) -> Option<u64> {
    tables::WORKERS_DUE.next_due(r)
}

/// Up to `limit` admitted workers that have not been checked against the current policy, for `Recheck`.
#[must_use]
pub fn unchecked(r: &dyn Read, limit: usize) -> Vec<Id> {
    let older = policy_version(r).checked_sub(1);
    older.map_or_else(Vec::new, |version| tables::WORKERS_CHECKED.due(r, version, limit))
}

/// Up to `limit` candidate workers for this tool, best first: highest evidence, lowest load, longest without a lease,
/// then id. The caller must check [`may_take`], because the time or the policy may have changed since indexing.
#[must_use]
pub fn candidates(r: &dyn Read, tool: &str, limit: usize) -> Vec<Id> {
    let keys = tables::WORKERS_READY.suffixes(r, Text(tool), limit);
    // The key has evidence, load and fencing token before the id.
    keys.iter().filter_map(|key| Id::from_slice(&key[16..])).collect()
}

/// Whether a worker may be given this tool at `now`. It must be available, and its statement must be valid under the
/// current policy, list the tool, meet the policy's minimums for the tool, and prove `min_evidence`. Pass `Txn::now`
/// as `now` inside an entry, and `crate::clock` outside.
#[must_use]
pub fn may_take(r: &dyn Read, now: u64, worker: &Worker, tool: &str, min_evidence: Evidence) -> bool {
    let Some(policy) = policy(r) else { return false };
    let Some(trusted) = policy.capability(tool) else {
        return false;
    };
    let Some(attested) = &worker.attested else {
        return false;
    };
    let session = nodes::node(r, worker.id).and_then(|node| node.session);
    lifecycle::of(worker, now, policy.version).0 == Lifecycle::Available
        && session
            .is_some_and(|session| session.epoch == worker.reconciled_epoch && session.transport != "poll")
        && attested.tools.iter().any(|offered| offered == tool)
        && attested.isolation_of(tool) >= trusted.min_isolation()
        && attested.evidence()
            >= trusted
                .min_evidence()
                .max(min_evidence)
                .max(Evidence::SelfReported)
}

/// The minimum evidence level for running this tool; `None` if there is no policy or it does not trust the tool.
#[must_use]
pub fn min_evidence(r: &dyn Read, tool: &str) -> Option<Evidence> {
    policy(r)?
        .capability(tool)
        .map(|trusted| trusted.min_evidence().max(Evidence::SelfReported))
}

/// The maximum TTL of a lease, in milliseconds.
#[must_use]
pub fn max_ttl(r: &dyn Read) -> u64 {
    policy(r).map_or(limits::LEASE_TTL_MAX, |policy| policy.max_lease_ttl)
}

/// Stores a changed worker and updates its lifecycle, indexes and counters. A lifecycle change is journaled. `before`
/// is the currently stored record.
pub(super) fn update(txn: &mut Txn<'_>, before: &Worker, mut after: Worker) -> Worker {
    settle(txn, &mut after);
    if after == *before {
        return after;
    }
    unlist(txn, before);
    list(txn, &after);
    txn.put(&tables::WORKERS, after.id, &after);
    if before.lifecycle != after.lifecycle {
        say(txn, before, &after);
    }
    after
}

/// Stores a new worker.
pub(super) fn insert(txn: &mut Txn<'_>, mut new: Worker) -> Worker {
    // -1 differs from every state, so the first state is recorded as a change, with its time and actor.
    new.lifecycle = -1;
    new.cordoned = nodes::node(txn, new.id).is_some_and(|node| node.cordon.is_some());
    settle(txn, &mut new);
    list(txn, &new);
    txn.put(&tables::WORKERS, new.id, &new);
    new
}

/// Deletes a worker and its index entries.
pub(super) fn delete(txn: &mut Txn<'_>, old: &Worker) {
    unlist(txn, old);
    txn.delete(&tables::WORKERS, old.id);
}

/// Recomputes the worker's derived fields: statement validity, lifecycle and next deadline.
fn settle(txn: &Txn<'_>, worker: &mut Worker) {
    let now = txn.now;
    let trusted = worker.quarantine.is_none() && !worker.barred;
    if let Some(attested) = worker.attested.as_mut()
        && (!trusted || now >= attested.expires_at)
    {
        attested.policy_version = 0;
    }
    let (state, why) = lifecycle::of(worker, now, policy_version(txn));
    if worker.lifecycle != state as i32 {
        worker.lifecycle = state as i32;
        worker.lifecycle_since = now;
        worker.lifecycle_actor = txn.actor.to_string();
    }
    worker.lifecycle_reason = why.to_owned();
    worker.due_at = due_at(worker);
}

/// The worker's earliest deadline (statement expiry, end of drain or heartbeat timeout); 0 if it has none.
pub(crate) fn due_at(worker: &Worker) -> u64 {
    let expires = worker
        .attested
        .as_ref()
        .filter(|attested| attested.policy_version != 0)
        .map(|attested| attested.expires_at);
    let drained = worker
        .drain
        .as_ref()
        .filter(|drain| !drain.over)
        .map(|drain| drain.until);
    let lost = Some(worker.lost_at).filter(|at| *at != 0);
    [expires, drained, lost]
        .into_iter()
        .flatten()
        .min()
        .unwrap_or_default()
}

/// The sort key that follows each tool name in the `WORKERS_READY` index; `None` unless the worker is available.
pub(crate) fn ready_place(worker: &Worker) -> Option<(u32, u32, (u64, Id))> {
    let attested = worker
        .attested
        .as_ref()
        .filter(|_| worker.lifecycle() == Lifecycle::Available)?;
    let rank = 255u32.saturating_sub(attested.evidence as u32);
    Some((rank, worker.slots_used, (worker.last_fence, worker.id)))
}

/// The tools listed in a worker's attestation.
pub(crate) fn tools(worker: &Worker) -> &[String] {
    worker.attested.as_ref().map_or(&[], |attested| &attested.tools)
}

/// The policy version under which the worker is indexed in `WORKERS_CHECKED`; 0 if it is not.
fn checked(worker: &Worker) -> u64 {
    worker
        .attested
        .as_ref()
        .map_or(0, |attested| attested.policy_version)
}

/// The number of slots that the worker contributes to the cluster's total.
pub(crate) fn slots_of(worker: &Worker) -> u64 {
    let given = matches!(worker.lifecycle(), Lifecycle::Available | Lifecycle::Busy);
    let attested = worker.attested.as_ref().filter(|_| given);
    attested.map_or(0, |attested| u64::from(attested.slots))
}

fn unlist(txn: &mut Txn<'_>, old: &Worker) {
    txn.delete(&tables::WORKERS_BY_LIFECYCLE, (old.lifecycle as u32, old.id));
    if old.due_at != 0 {
        txn.delete(&tables::WORKERS_DUE, (old.due_at, old.id));
    }
    if checked(old) != 0 {
        txn.delete(&tables::WORKERS_CHECKED, (checked(old), old.id));
    }
    if let Some(place) = ready_place(old) {
        for tool in tools(old) {
            txn.delete(&tables::WORKERS_READY, (Text(tool), place));
        }
    }
    let mut sums = totals(txn);
    if let Some(counter) = sums.by_lifecycle.get_mut(old.lifecycle as usize) {
        *counter -= 1;
    }
    sums.slots -= slots_of(old);
    sums.slots_used -= u64::from(old.slots_used);
    sums.admitted -= u64::from(checked(old) != 0);
    txn.put(&tables::FLEET_TOTALS, (), &sums);
}

fn list(txn: &mut Txn<'_>, new: &Worker) {
    txn.mark(&tables::WORKERS_BY_LIFECYCLE, (new.lifecycle as u32, new.id));
    if new.due_at != 0 {
        txn.mark(&tables::WORKERS_DUE, (new.due_at, new.id));
    }
    if checked(new) != 0 {
        txn.mark(&tables::WORKERS_CHECKED, (checked(new), new.id));
    }
    if let Some(place) = ready_place(new) {
        for tool in tools(new) {
            txn.mark(&tables::WORKERS_READY, (Text(tool), place));
        }
    }
    let mut sums = totals(txn);
    sums.by_lifecycle.resize(Lifecycle::ALL.len(), 0);
    if let Some(counter) = sums.by_lifecycle.get_mut(new.lifecycle as usize) {
        *counter += 1;
    }
    sums.slots += slots_of(new);
    sums.slots_used += u64::from(new.slots_used);
    sums.admitted += u64::from(checked(new) != 0);
    txn.put(&tables::FLEET_TOTALS, (), &sums);
}

fn say(txn: &mut Txn<'_>, before: &Worker, after: &Worker) {
    let (from, to) = (before.lifecycle(), after.lifecycle());
    debug_assert!(lifecycle::allowed(from, to), "{from:?} to {to:?}");
    txn.emit(
        "worker.lifecycle",
        after.id,
        [
            ("from", from.as_str().to_owned()),
            ("to", to.as_str().to_owned()),
            ("reason", after.lifecycle_reason.clone()),
            ("slots_used", after.slots_used.to_string()),
        ],
    );
}
