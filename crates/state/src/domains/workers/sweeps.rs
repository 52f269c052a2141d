//! Batch commands that the leader proposes when worker deadlines pass or the policy changes.
//!
//! Each batch ends a bounded number of leases. It is idempotent, as it skips workers that are not due or are checked.

use prost::Message as _;

use super::events::{change, say_forgotten};
use super::rules::hold_back;
use super::store::{by_lifecycle, delete, policy as present, worker};
use super::{Attested, Lapse, Lifecycle, Policy, Reap, Recheck, Statement, Worker, verify};
use crate::ids::Id;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::{Counted, Reply};
use crate::runs::{self, EndReason};
use crate::txn::Txn;
use crate::{check, egress, limits};

pub(super) fn lapse(txn: &mut Txn<'_>, command: &Lapse) -> Result<Reply, Reject> {
    check::count("the list of workers", command.ids.len(), limits::LAPSE_BATCH)?;
    let (mut count, mut ended) = (0, 0);
    for id in &command.ids {
        // One worker may hold many leases, so limit the number of leases that one entry ends.
        if ended >= limits::EXPIRE_BATCH as u32 {
            break;
        }
        let now = txn.now;
        let Some(due) = worker(txn, *id).filter(|found| found.due_at != 0 && found.due_at <= now) else {
            continue;
        };
        count += 1;
        ended += lapse_one(txn, &due);
    }
    Ok(Reply::Counted(Counted { count }))
}

/// Handles one worker's passed deadlines, and returns the number of leases ended.
fn lapse_one(txn: &mut Txn<'_>, due: &Worker) -> u32 {
    let (id, now) = (due.id, txn.now);
    let mut ended = 0;
    if due
        .attested
        .as_ref()
        .is_some_and(|known| known.policy_version != 0 && now >= known.expires_at)
    {
        txn.emit(
            "worker.statement_expired",
            id,
            [("index", index_of(due).to_string())],
        );
    }
    if due
        .drain
        .as_ref()
        .is_some_and(|drain| !drain.over && now >= drain.until)
    {
        ended += runs::end_all(txn, id, EndReason::Drained);
        change(txn, id, |worker| {
            if let Some(drain) = worker.drain.as_mut() {
                drain.over = true;
            }
        });
        txn.emit("worker.drained", id, [("leases_ended", ended.to_string())]);
    }
    if due.lost_at != 0 && now >= due.lost_at {
        let held = runs::is_held(txn, id);
        let lost = runs::end_all(txn, id, EndReason::WorkerLost);
        change(txn, id, |worker| {
            worker.lost_at = 0;
            worker.orphaned |= held;
        });
        txn.emit(
            "worker.lost",
            id,
            [
                ("away_since", due.away_since.to_string()),
                ("orphaned", held.to_string()),
                ("leases_ended", lost.to_string()),
            ],
        );
        ended += lost;
    }
    // Rewrite the record unchanged, because every write invalidates an expired attestation.
    change(txn, id, |_| {});
    ended
}

/// The log index at which the worker's statement was accepted.
fn index_of(worker: &Worker) -> u64 {
    worker.attested.as_ref().map_or(0, |attested| attested.index)
}

pub(super) fn recheck(txn: &mut Txn<'_>, command: &Recheck) -> Result<Reply, Reject> {
    check::count("the list of workers", command.ids.len(), limits::RECHECK_BATCH)?;
    let Some(policy) = present(txn).map(|policy| egress::with_proxy_keys(txn, policy)) else {
        return Ok(Reply::Counted(Counted { count: 0 }));
    };
    let (mut count, mut ended) = (0, 0);
    for id in &command.ids {
        if ended >= limits::EXPIRE_BATCH as u32 {
            break;
        }
        let unchecked = worker(txn, *id).and_then(|found| {
            let attested = found.attested?;
            let behind = attested.policy_version != 0 && attested.policy_version < policy.version;
            behind.then_some(attested)
        });
        let Some(attested) = unchecked else { continue };
        count += 1;
        if txn.now >= attested.expires_at {
            // Expiry is not a violation; the worker will attest again.
            txn.emit(
                "worker.rechecked",
                *id,
                [("expired_at", attested.expires_at.to_string())],
            );
            change(txn, *id, |_| {});
            continue;
        }
        let outcome = Statement::decode(attested.statement.clone())
            .map_err(|_| Reject::new(Code::StatementMalformed, [id, &"it does not decode"]))
            .and_then(|statement| {
                // Log time was set back since the statement was signed, so only the stored expiry is true.
                let is_ahead = statement.issued_at > txn.now + limits::ISSUED_AHEAD;
                if !(is_ahead && crate::cluster::has(txn, crate::Feature::TimeJumps)) {
                    return verify::hold(txn.now, *id, &policy, &statement);
                }
                let mut passed = verify::hold(statement.issued_at, *id, &policy, &statement)?;
                passed.expires_at = passed.expires_at.min(attested.expires_at);
                Ok(passed)
            });
        match outcome {
            Ok(passed) => keep(txn, *id, policy.version, passed),
            Err(fault) if needs_another_proxy(txn, &fault) => unbind(txn, *id, &fault),
            Err(fault) => ended += hold_back(txn, *id, "digest_drift", &fault.noted(), None),
        }
    }
    Ok(Reply::Counted(Counted { count }))
}

/// Whether an attestation failed only because the worker's egress proxy was replaced, which is not the worker's fault.
fn needs_another_proxy(r: &dyn Read, fault: &Reject) -> bool {
    matches!(
        fault.kind(),
        Code::EgressUnknown | Code::EgressOther | Code::EgressForged
    ) && !egress::proxies(r).is_empty()
}

/// Invalidates a worker's attestation, so that the worker attests again with another egress proxy.
fn unbind(txn: &mut Txn<'_>, id: Id, fault: &Reject) {
    txn.emit("worker.rechecked", id, [("code", fault.code())]);
    change(txn, id, |worker| {
        if let Some(attested) = worker.attested.as_mut() {
            attested.policy_version = 0;
        }
    });
}

/// Records that a worker's attestation also satisfies the new policy.
fn keep(txn: &mut Txn<'_>, id: Id, version: u64, passed: verify::Passed) {
    txn.emit("worker.rechecked", id, [("policy_version", version.to_string())]);
    change(txn, id, |worker| {
        if let Some(attested) = worker.attested.as_mut() {
            attested.policy_version = version;
            attested.slots = passed.slots;
            attested.expires_at = passed.expires_at;
        }
    });
    runs::fill(txn, id);
}

/// The number of admitted workers that would fail this policy, for dry runs. Reads every worker and verifies up to two
/// signatures for each.
#[must_use]
pub fn unmet(r: &dyn Read, now: u64, asked: &Policy) -> u64 {
    let asked = &egress::with_proxy_keys(r, asked.clone());
    let fails = |found: &Worker| {
        let counts = |attested: &&Attested| attested.policy_version != 0;
        found.attested.as_ref().filter(counts).is_some_and(|attested| {
            let statement = Statement::decode(attested.statement.clone()).unwrap_or_default();
            verify::hold(now, found.id, asked, &statement).is_err()
        })
    };
    let mut after = None;
    let mut count = 0;
    loop {
        let page = super::workers(r, after, limits::PAGE);
        let Some(last) = page.last() else { return count };
        after = Some(last.id);
        count += page.iter().filter(|found| fails(found)).count() as u64;
    }
}

pub(super) fn reap(txn: &mut Txn<'_>, command: &Reap) -> Result<Reply, Reject> {
    let age = match command.older_than_ms {
        0 => limits::REAP_AFTER,
        asked => asked,
    };
    let now = txn.now;
    let old = |found: &Worker| {
        let away = found.away_since != 0 && found.away_since.saturating_add(age) <= now;
        away && found.slots_used == 0 && found.unclean.is_empty()
    };
    // Failed and quarantined workers are not `Offline`, so deleting offline workers cannot lift a quarantine.
    let offline = by_lifecycle(txn, Lifecycle::Offline, None, limits::WORKERS as usize);
    let mut count = 0;
    for found in offline
        .iter()
        .filter(|found| old(found))
        .take(limits::LAPSE_BATCH)
    {
        delete(txn, found);
        say_forgotten(txn, found, "reaped");
        count += 1;
    }
    Ok(Reply::Counted(Counted { count }))
}
