//! [`Need`]: whether a node has a revision, and what keeps it from that.
//!
//! Invariants: a node has a revision only if its own facts say so; a revision is tried a bounded number of times on
//! each node; a node's health decides nothing here, so a failing or stopped application is not installed again.

use palyra_state::deployments::limits;
use palyra_state::rollouts::{self, Readiness, Rollout, Target, TargetState, reasons};
use palyra_state::{Digest, Id, Read, nodes};

use super::plan::{Plan, Release, Scene};
use crate::domains::work::rollouts::bundles::Reported;
use crate::domains::work::rollouts::rights;
use crate::domains::work::rollouts::selection::trusted_name;

/// Each retry waits this many times longer than the one before it.
const BACKOFF: u64 = 4;

/// The step or obstacle between a selected node and a revision.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// It has the revision.
    Nothing,
    /// It waits for its wave.
    Wave,
    /// Its job or its check is running.
    JobResult,
    /// The leader should queue it again now.
    Requeue,
    /// The leader queues it again after a backoff.
    RetryDelay,
    /// It is cordoned.
    Uncordon,
    /// It is new, and waits for the deployment of its owner's choices, which name the keys that sign releases.
    Choices,
    /// It has failed before the revision was complete, so only an operator retries it.
    ManualRetry,
    /// It has used all its tries.
    RetriesExhausted,
    /// It cannot get the revision, for this cause.
    Blocked(String),
    /// This other deployment selects it too.
    Conflict(String),
}

/// See [`Target::aim`].
pub(super) fn aim(rollout: &Rollout, config: &str) -> u64 {
    let retries = rollout.standing.as_ref().map_or(0, |link| link.retries);
    let [a, b, c, d, e, f, g, h, ..] = Digest::of(format!("{config} {retries}").as_bytes()).to_bytes();
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

/// Whether the agent failed or refused the target's last job; `None` if it has reported no outcome.
fn has_agent_failed(target: &Target) -> Option<bool> {
    match (target.state(), target.reason.as_str()) {
        (TargetState::Succeeded, _) => Some(false),
        (_, reasons::CHECKING | reasons::CHECK_FAILED | reasons::UNCHECKED | reasons::SILENT) => Some(false),
        (_, reasons::ERROR | reasons::REJECTED) => Some(true),
        // A target keeps only the reason of its last try, so the agent may have failed an earlier one.
        (TargetState::Failed | TargetState::Unknown, _) => (target.tries > 1).then_some(true),
        // The target was queued again, because the node lacked the revision after its last job.
        _ => (target.tries > 0).then_some(true),
    }
}

impl Plan {
    /// An agent that reports no digest may have other files under the wanted version number, and only a failed job
    /// shows that. Returns the rollout and the target of such a job, unless a job has succeeded since.
    pub(super) fn outweighing_failure(
        &self,
        view: &dyn Read,
        release: &Release,
        target: &Target,
        reported: &Reported,
    ) -> Option<(Id, Target)> {
        if !reported.report.digest.is_empty() {
            return None;
        }
        if let Some(has_failed) = has_agent_failed(target) {
            return has_failed.then(|| (release.rollout.id, target.clone()));
        }
        for rollout_id in self.rollouts_before(view, release.wanted.revision.number) {
            if let Some(older) = rollouts::target(view, rollout_id, target.device_id)
                && let Some(has_failed) = has_agent_failed(&older)
            {
                return has_failed.then_some((rollout_id, older));
            }
        }
        None
    }

    /// Returns a node's need after its turn in a rollout. It has none if the rollout does not apply to it.
    pub(crate) fn need_after_turn(&self, scene: &Scene<'_>, rollout: &Rollout, target: &Target) -> Need {
        let view = scene.view;
        let id = target.device_id;
        let has_newer = rollout.id != self.latest.rollout.id && self.latest.target(view, id).tries > 0;
        if target.is_superseded || has_newer {
            return Need::Nothing;
        }
        let Some(release) = self.release_for(view, rollout, id) else {
            return Need::Nothing;
        };
        let need = self.need(scene, release, target, &release.wanted.reported(view, id));
        if need != Need::Nothing && trusted_name(view, id).is_none() {
            return Need::Nothing;
        }
        need
    }

    /// Returns the need of a selected node.
    pub(super) fn need(
        &self,
        scene: &Scene<'_>,
        release: &Release,
        target: &Target,
        reported: &Reported,
    ) -> Need {
        let Release { wanted, rollout } = release;
        let view = scene.view;
        let id = target.device_id;
        if let Some(rival) = self.rival(view, scene.evaluator, id) {
            return Need::Conflict(rival.to_owned());
        }
        let config = match wanted.config(view, id) {
            Ok((config, _)) => config.digest(),
            Err(cause) => return Need::Blocked(cause),
        };
        if target.state() == TargetState::Running {
            return Need::JobResult;
        }
        let has_revision = wanted.matches(reported, &config)
            && target.reason != reasons::CHECK_FAILED
            && self
                .outweighing_failure(view, release, target, reported)
                .is_none();
        // Deliberate bug for the fault harness: a job's success counts for good, whatever the node reports later.
        let is_assumed =
            target.state() == TargetState::Succeeded && palyra_fault::planted("deployment-drift-ignored");
        if has_revision || is_assumed {
            return Need::Nothing;
        }
        if let Some(obstacle) = obstacle(scene, release, id) {
            return obstacle;
        }
        if self.awaits_choices(view, id) {
            return Need::Choices;
        }
        if target.is_failure() {
            if !rollout.is_complete() {
                return Need::ManualRetry;
            }
            // The machine would refuse every further try too.
            if let Some(cause) = wanted.version_clash(reported) {
                return Need::Blocked(cause);
            }
        }
        next_try(scene, target, aim(rollout, &config))
    }
}

/// When a node that lacks the revision, and could get it, has its next job.
fn next_try(scene: &Scene<'_>, target: &Target, aim: u64) -> Need {
    let waited_ms = scene.now.saturating_sub(target.ended_at);
    let backoff = BACKOFF.pow(target.tries_at_aim.clamp(1, limits::TRIES) - 1);
    // Deliberate bug for the fault harness: a node is tried without end.
    let is_spent =
        target.tries_at_aim >= limits::TRIES && !palyra_fault::planted("deployment-retries-unbounded");
    match target.state() {
        TargetState::Pending => Need::Wave,
        _ if target.aim != aim || target.is_forgiven(scene.now) => Need::Requeue,
        TargetState::Succeeded if waited_ms < scene.retry_ms => Need::RetryDelay,
        _ if is_spent => Need::RetriesExhausted,
        TargetState::Skipped | TargetState::Succeeded => Need::Requeue,
        _ if waited_ms >= scene.retry_ms.saturating_mul(backoff) => Need::Requeue,
        _ => Need::RetryDelay,
    }
}

/// Returns the obstacle to starting a job on the node, if there is one.
fn obstacle(scene: &Scene<'_>, Release { wanted, rollout }: &Release, id: Id) -> Option<Need> {
    let node = nodes::node(scene.view, id)?;
    let (_, decision) = rights::decide(
        scene.view,
        scene.evaluator,
        rollout,
        &rollout.principal(scene.view),
        id,
    )?;
    let cause = match rollouts::readiness(
        scene.view,
        rollout,
        &node,
        wanted.content.declares(&rollout.pace.check),
    ) {
        _ if !decision.allowed => format!(
            "the access policy denies it to {0}; see `palyra policy explain --as {0} --capability bundle.install \
             --node NODE`",
            rollout.owner
        ),
        Readiness::Ready | Readiness::Busy => return None,
        Readiness::Skipped(reasons::CORDONED) => return Some(Need::Uncordon),
        _ if node.capability(&rollout.capability).is_none() => {
            "the machine trusts no signer of bundles; its owner lists one in /etc/palyra/trusted-keys.toml"
                .to_owned()
        }
        _ => format!(
            "the machine does not offer the check {}, or that declares files",
            rollout.pace.check
        ),
    };
    Some(Need::Blocked(cause))
}
