//! Starts targets. The leader proposes candidates, and apply decides for each whether it starts, waits or is skipped.

use super::progress::save;
use super::{Assigned, Batch, Candidate, Release, Rollout, Target, TargetState, jobs, limits, reasons};
use super::{rules, store};
use crate::dispatch::{self, Effect};
use crate::ids::Digest;
use crate::nodes::{self, Node};
use crate::policy::{self, Resource};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::{Counted, Reply};
use crate::txn::Txn;
use crate::{check, files, tables};

/// Whether a connected node can take a rollout's job, apart from the access policy and the rollout's own limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The job can be assigned or queued.
    Ready,
    /// The node has too much other work. The target stays pending.
    Busy,
    /// The target is skipped, with this one of [`reasons`].
    Skipped(&'static str),
}

/// Whether this node can take the rollout's job now.
#[must_use]
pub fn readiness(r: &dyn Read, it: &Rollout, node: &Node) -> Readiness {
    let offers = |name: &str| name.is_empty() || node.capability(name).is_some();
    if !offers(&it.capability) || !offers(&it.pace.check) {
        Readiness::Skipped(reasons::NO_CAPABILITY)
    } else if !files::suits(it, node) {
        Readiness::Skipped(reasons::WRONG_FILES)
    } else if node.cordon.is_some() {
        Readiness::Skipped(reasons::CORDONED)
    // A queued job could start after the time window has closed, so such a rollout waits for a free slot.
    } else if dispatch::takes_rollout_job(r, node, &it.capability, it.pace.hours.is_none()) {
        Readiness::Ready
    } else {
        Readiness::Busy
    }
}

pub(super) fn release(txn: &mut Txn<'_>, command: &Release) -> Result<Reply, Reject> {
    check::count("the list of targets", command.candidates.len(), limits::JOB_BATCH)?;
    let mut it = rules::find(txn, command.rollout_id)?;
    let policy = policy::head(txn);
    if policy.version != command.policy_version {
        return Err(Reject::new(Code::VerdictStale, []));
    }
    let (before, mut count, mut batch) = (it.counts, 0, Batch::default());
    for candidate in &command.candidates {
        // Stop after a target that became unknown, because the threshold may now be exceeded.
        if it.room() == 0 || txn.now >= it.until_at || it.counts.unknown > before.unknown {
            break;
        }
        let device_id = candidate.device_id;
        let target = store::target(txn, it.id, device_id).filter(|target| it.counts.is_next(target));
        let Some((target, node)) = target.zip(nodes::node(txn, device_id)) else {
            continue;
        };
        let Some(allowed) = decision(txn, candidate, policy.in_force) else {
            continue;
        };
        let changed = decide(txn, &it, &target, &node, allowed, &mut batch);
        if changed != target {
            store::put_target(txn, &mut it, Some(&target), &changed);
            count += 1;
        }
    }
    if count > 0 {
        let assigned = prost::Message::encode_to_vec(&batch);
        let version = policy.in_force.then(|| policy.version.to_string());
        let detail = [
            ("batch", keep(txn, batch)),
            ("jobs_sha256", Digest::of(&assigned).to_string()),
            ("started", (it.counts.running - before.running).to_string()),
            ("skipped", (it.counts.skipped - before.skipped).to_string()),
            ("policy", version.unwrap_or_default()),
        ];
        txn.emit("rollout.released", it.id, detail);
        save(txn, it);
    }
    Ok(Reply::Counted(Counted { count }))
}

/// Whether the access policy allows the candidate; `None` if the node has changed since the policy was evaluated.
fn decision(r: &dyn Read, candidate: &Candidate, in_force: bool) -> Option<bool> {
    if !in_force {
        return Some(true);
    }
    let attributes = Resource::of(r, candidate.device_id)?.target().attributes;
    (candidate.attributes == Some(attributes)).then_some(candidate.allowed)
}

fn declares_once(node: &Node, capability: &str) -> bool {
    node.capability(capability)
        .is_some_and(|it| it.effect() == Effect::Once)
}

/// Whether the node declares the rollout's capability or its check as `once`.
pub(super) fn runs_once(it: &Rollout, node: &Node) -> bool {
    declares_once(node, &it.capability) || declares_once(node, &it.pace.check)
}

/// Returns the target as it is after its turn. If it starts, this opens its dispatch.
fn decide(
    txn: &mut Txn<'_>,
    it: &Rollout,
    target: &Target,
    node: &Node,
    allowed: bool,
    batch: &mut Batch,
) -> Target {
    let mut target = target.clone();
    let is_once = declares_once(node, &it.capability);
    let may_repeat = (is_once && target.may_have_run) || (it.is_restored && runs_once(it, node));
    match readiness(txn, it, node) {
        _ if !allowed => target.end(TargetState::Skipped, reasons::DENIED, txn.now),
        Readiness::Skipped(reason) => target.end(TargetState::Skipped, reason, txn.now),
        _ if may_repeat && !palyra_fault::planted("rollout-once-retried") => {
            let reason = if is_once && target.may_have_run {
                reasons::RAN_BEFORE
            } else {
                reasons::RESTORED
            };
            (target.is_once, target.may_have_run) = (true, true);
            target.end(TargetState::Unknown, reason, txn.now);
        }
        // Let another node of the group have a reserved place.
        Readiness::Busy => target.leave_group(),
        Readiness::Ready => {
            join_group(txn, it, &mut target);
            if !target.is_blocked {
                let job = jobs::open(txn, it, node, false);
                target.set_state(TargetState::Running);
                (target.wave, target.tries) = (it.wave + 1, target.tries + 1);
                (target.dispatch_id, target.is_once, target.started_at) = (Some(job.id), is_once, txn.now);
                batch.jobs.extend(job.state().is_bound().then_some(Assigned {
                    dispatch_id: job.id,
                    device_id: job.device_id,
                }));
            }
        }
    }
    target
}

/// Takes a place in the group of the node's current label value, or marks the target as waiting for one.
fn join_group(r: &dyn Read, it: &Rollout, target: &mut Target) {
    let Some(per_label) = &it.pace.per_label else {
        return;
    };
    let group = nodes::labels(r, target.device_id)
        .remove(&per_label.key)
        .unwrap_or_default();
    if target.place() != Some(&group) {
        target.is_blocked = store::group_load(r, it.id, &group) >= per_label.limit;
        target.group = Some(group);
    }
}

/// Stores a batch for delivery and returns its number; an empty text if it has no dispatches.
fn keep(txn: &mut Txn<'_>, mut batch: Batch) -> String {
    if batch.jobs.is_empty() {
        return String::new();
    }
    let mut totals = store::totals(txn);
    totals.batches += 1;
    batch.number = totals.batches;
    txn.put(&tables::ROLLOUT_TOTALS, (), &totals);
    txn.put(
        &tables::ROLLOUT_BATCHES,
        batch.number % limits::BATCHES_KEPT,
        &batch,
    );
    batch.number.to_string()
}
