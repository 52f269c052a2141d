//! Keeps the nodes of a deployment at their revision after their turn: it finds those that lack it, and queues them
//! again or marks them as stuck.
//!
//! The leader examines a node when its labels or facts change, and all nodes when the outcomes of the rollout have.
//! It returns to a node only while that lacks the revision, so a converged fleet costs neither time nor log entries.

use palyra_platform::{self as platform, Instant};
use palyra_state::Id;
use palyra_state::rollouts::{self, Finding, Repair, Rollout, State, Target, TargetState, limits};

use crate::base::error::Error;
use crate::components::rollouts::Changed;
use crate::control::Control;
use crate::domains::work::deployments::need::Need;
use crate::domains::work::deployments::plan::Plan;

/// The ratio of rest to work, so that many stuck nodes cannot keep the leader occupied.
const REST: u32 = 20;

/// The targets of one rollout that the leader has yet to examine.
pub(super) struct Repairing {
    due: Changed,
    /// The last target that an unfinished pass has examined.
    scanned_to: Option<Id>,
    /// The targets that lacked the revision, and when to examine them again.
    later: Changed,
    later_at: Instant,
    /// Whether those targets are being examined, which delays the next time.
    is_round: bool,
    /// The outcomes when the last pass began.
    seen: Option<Outcomes>,
}

/// The parts of a rollout whose change makes the leader examine all its targets.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Outcomes {
    retries: u32,
    is_complete: bool,
    succeeded: u32,
    failures: u32,
    skipped: u32,
}

fn outcomes(rollout: &Rollout) -> Outcomes {
    Outcomes {
        retries: rollout.standing.as_ref().map_or(0, |link| link.retries),
        is_complete: rollout.is_complete(),
        succeeded: rollout.counts.succeeded,
        failures: rollout.counts.failures(),
        skipped: rollout.counts.skipped,
    }
}

impl Repairing {
    pub(super) fn new(now: Instant) -> Repairing {
        Repairing {
            due: Changed::default(),
            scanned_to: None,
            later: Changed::default(),
            later_at: now,
            is_round: false,
            seen: None,
        }
    }

    pub(super) fn note(&mut self, rollout: &Rollout, changed: &Changed) {
        if rollout.standing.is_some() {
            // An operator waits for the effect of a retry.
            self.due.is_any |= changed.is_any
                || self
                    .seen
                    .is_some_and(|seen| seen.retries != outcomes(rollout).retries);
            self.due.add(changed.nodes.iter().copied());
        }
    }

    pub(super) fn has_work(&self) -> bool {
        !self.due.is_empty() || self.scanned_to.is_some()
    }

    /// When the next step is due. Changed nodes are examined at `soon`.
    pub(super) fn due_at(&self, rollout: &Rollout, soon: Instant) -> Option<Instant> {
        if rollout.standing.is_none() || rollout.state() != State::Running || rollout.sweep.is_some() {
            None
        } else if self.has_work() {
            Some(soon)
        } else {
            (!self.later.is_empty() || self.seen != Some(outcomes(rollout))).then_some(self.later_at)
        }
    }
}

impl Control {
    /// Examines a batch of a deployment's targets.
    pub(super) async fn repair(&self, rollout: &Rollout, own: &mut Repairing) -> Result<bool, Error> {
        let began = platform::now();
        let rollout_id = rollout.id;
        let after = own.scanned_to;
        if began >= own.later_at && after.is_none() {
            let later = std::mem::take(&mut own.later);
            own.due.is_any |= later.is_any || own.seen != Some(outcomes(rollout));
            own.due.add(later.nodes);
            own.later_at = began + self.timings().suspect_for;
            own.is_round = true;
        }
        let is_scan = after.is_some() || std::mem::take(&mut own.due.is_any);
        if is_scan && after.is_none() {
            own.seen = Some(outcomes(rollout));
        }
        let due = std::iter::from_fn(|| own.due.nodes.pop_first());
        let due = Vec::from_iter(due.take(if is_scan { 0 } else { limits::TARGET_BATCH }));
        let control = self.clone();
        let examined = self.evaluate(move |view, evaluator| {
            let rollout = rollouts::rollout(view, rollout_id)?;
            let plan = Plan::behind(view, &rollout)?;
            let scene = control.scene(view, evaluator);
            let targets = match is_scan {
                true => rollouts::targets(view, rollout_id, after, limits::TARGET_BATCH),
                false => Vec::from_iter(
                    due.into_iter()
                        .filter_map(|id| rollouts::target(view, rollout_id, id)),
                ),
            };
            let last = targets
                .get(limits::TARGET_BATCH - 1)
                .filter(|_| is_scan)
                .map(|target| target.device_id);
            let ended = targets
                .into_iter()
                .filter(|target| target.state() > TargetState::Running);
            let needs = ended.map(|target| (plan.need_after_turn(&scene, &rollout, &target), target));
            Some((
                Vec::from_iter(needs.filter(|(need, target)| *need != Need::Nothing || target.is_stuck)),
                last,
            ))
        });
        let needs;
        (needs, own.scanned_to) = examined.await.unwrap_or_default();
        own.later.add(needs.iter().map(|(_, target)| target.device_id));
        if own.is_round {
            own.later_at += (platform::now() - began) * REST;
            own.is_round = own.has_work();
        }
        let findings = Vec::from_iter(needs.iter().filter_map(|(need, target)| finding(need, target)));
        if !findings.is_empty() {
            self.as_system(Repair { rollout_id, findings }).await?;
        }
        Ok(true)
    }
}

/// Returns the finding to record about a target; `None` if nothing changes.
fn finding(need: &Need, target: &Target) -> Option<Finding> {
    let is_due = *need == Need::Requeue;
    let is_stuck = matches!(
        need,
        Need::RetriesExhausted | Need::Blocked(_) | Need::Conflict(_)
    );
    (is_due || is_stuck != target.is_stuck).then_some(Finding {
        device_id: target.device_id,
        tries: target.tries,
        is_due,
        is_stuck,
    })
}
