//! Starts targets. The leader proposes candidates, and apply decides for each whether it starts, waits or is skipped.

use super::progress::save;
use super::{Assigned, Batch, Candidate, Release, Rollout, Target, TargetState, jobs, limits, reasons};
use super::{Turn, order, places, rules, store};
use crate::deployments::Deliveries;
use crate::dispatch::{self, Effect};
use crate::ids::Digest;
use crate::nodes::{self, Node};
use crate::policy::{self, Resource};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::{Counted, Reply};
use crate::txn::Txn;
use crate::{Feature, check, cluster, files, tables, teams};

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

/// Whether this node can take the rollout's job now. With `brings_check`, the node need not offer the check yet.
#[must_use]
pub fn readiness(r: &dyn Read, it: &Rollout, node: &Node, brings_check: bool) -> Readiness {
    let offers = |name: &str| name.is_empty() || node.capability(name).is_some();
    if !offers(&it.capability) || !(brings_check || offers(&it.pace.check)) {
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
    let is_current = match &command.review {
        Some(review) => (review.started, review.role) == (store::totals(txn).started, it.principal(txn).role),
        None => !cluster::has(txn, Feature::OrderedChanges),
    };
    if policy.version != command.policy_version || !is_current {
        return Err(Reject::new(Code::VerdictStale, []));
    }
    let review = command.review.clone().unwrap_or_default();
    order::Overlap::check(&review.overlapping)?;
    let (before, mut count, mut batch) = (it.counts, 0, Batch::default());
    let mut deliveries = Deliveries::of(txn, &it);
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
        let verdict = Verdict {
            candidate: Candidate {
                allowed,
                is_unselected: candidate.is_unselected || !teams::reaches(txn, it.teams.as_ref(), device_id),
                ..*candidate
            },
            readiness: readiness(txn, &it, &node, review.brings_check),
            turn: command.review.as_ref().map_or(Turn::Now, |_| {
                order::turn(txn, &it, &review.overlapping, device_id)
            }),
        };
        let mut changed = decide(txn, &it, &target, &node, verdict, &mut batch);
        if let Some(deliveries) = &mut deliveries
            && changed.state() == TargetState::Running
        {
            deliveries.record(txn, &mut changed);
        }
        if changed != target {
            store::put_target(txn, &mut it, Some(&target), &changed);
            count += 1;
        }
        if changed.state() == TargetState::Running {
            order::on_start(txn, &it, &review.overlapping, device_id);
        }
    }
    if let Some(deliveries) = deliveries {
        deliveries.finish(&mut it);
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

impl Rollout {
    /// Whether a queued target must wait for an older change to its node, or for the rollout's retried targets.
    #[must_use]
    pub fn holds_back(&self, target: &Target, turn: &Turn) -> bool {
        matches!(turn, Turn::After(_)) || (target.tries == 0 && self.awaits_retries())
    }
}

/// The findings about a target at its turn.
struct Verdict {
    candidate: Candidate,
    readiness: Readiness,
    turn: Turn,
}

/// Returns the target as it is after its turn. If it starts, this opens its dispatch.
fn decide(
    txn: &mut Txn<'_>,
    it: &Rollout,
    target: &Target,
    node: &Node,
    Verdict {
        candidate,
        readiness,
        turn,
    }: Verdict,
    batch: &mut Batch,
) -> Target {
    let mut target = target.clone();
    let is_once = declares_once(node, &it.capability);
    let may_repeat =
        (is_once && target.may_have_run) || (it.may_have_reached(txn, node.device_id) && runs_once(it, node));
    let must_wait = candidate.must_wait || it.holds_back(&target, &turn);
    match readiness {
        _ if turn == Turn::Superseded => target.supersede(txn.now),
        _ if !candidate.allowed => target.end(TargetState::Skipped, reasons::DENIED, txn.now),
        // The older change may bring the capability, or another version.
        _ if must_wait => target.leave_group(),
        _ if candidate.is_unselected => target.end(TargetState::Skipped, reasons::UNSELECTED, txn.now),
        _ if candidate.has_conflict => target.end(TargetState::Skipped, reasons::CONFLICT, txn.now),
        _ if candidate.is_unconfigured => target.end(TargetState::Skipped, reasons::UNCONFIGURED, txn.now),
        _ if candidate.is_newer => target.end(TargetState::Skipped, reasons::NEWER_VERSION, txn.now),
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
            places::join_group(txn, it, &mut target);
            if !target.is_blocked {
                let job = jobs::open(txn, it, node, false);
                target.set_state(TargetState::Running);
                (target.wave, target.tries) = (it.wave + 1, target.tries + 1);
                target.lacks_evidence = candidate.is_current;
                if it.standing.is_some() {
                    target.take_aim(candidate.aim);
                }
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
