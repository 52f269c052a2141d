//! The state of a deployment ([`DeploymentState`]) and of each of its nodes ([`NodeStatus`]), and their sums.

use palyra_proto::deployment::v1 as wire;
use palyra_state::deployments::Deployment;
use palyra_state::rollouts::{Rollout, State, Target};
use palyra_state::{Condition, Id, Read, approvals, nodes};

use super::health::{Health, answerable_rollouts, is_changed_by};
use super::need::Need;
use super::plan::{Plan, Scene};
use super::spec::wire_of;
use crate::domains::work::rollouts::bundles::Reported;
use crate::domains::work::rollouts::info::waits_for;
use crate::domains::work::rollouts::selection::{fleet, trusted_name};

/// The progress of a deployment's latest revision.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeploymentState {
    AwaitingApproval,
    Rolling,
    Complete,
    Paused,
    Stopped,
}

impl DeploymentState {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            DeploymentState::AwaitingApproval => "awaiting_approval",
            DeploymentState::Rolling => "rolling",
            DeploymentState::Complete => "complete",
            DeploymentState::Paused => "paused",
            DeploymentState::Stopped => "stopped",
        }
    }

    pub(crate) fn is_halted(self) -> bool {
        matches!(self, DeploymentState::Paused | DeploymentState::Stopped)
    }
}

/// Whether a node has the latest revision.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncState {
    Conflict,
    Stuck,
    Behind,
    Offline,
    Current,
}

impl SyncState {
    /// A node is available if it is connected and not cordoned.
    fn of(need: &Need, is_available: bool) -> SyncState {
        match need {
            Need::Conflict(_) => SyncState::Conflict,
            Need::ManualRetry | Need::RetriesExhausted => SyncState::Stuck,
            _ if !is_available => SyncState::Offline,
            Need::Blocked(_) => SyncState::Stuck,
            Need::Nothing => SyncState::Current,
            Need::Wave
            | Need::JobResult
            | Need::Requeue
            | Need::RetryDelay
            | Need::Uncordon
            | Need::Choices => SyncState::Behind,
        }
    }

    pub(super) fn as_str(self) -> &'static str {
        match self {
            SyncState::Conflict => "conflict",
            SyncState::Stuck => "stuck",
            SyncState::Behind => "behind",
            SyncState::Offline => "offline",
            SyncState::Current => "current",
        }
    }
}

/// Everything that the views show of one selected node, from one reading of its facts.
pub(super) struct NodeStatus {
    pub(super) name: String,
    /// The node's part in the latest revision's rollout.
    pub(super) target: Target,
    pub(super) reported: Reported,
    pub(super) need: Need,
    pub(super) state: SyncState,
    pub(super) health: Health,
    /// Whether the node is failing, and one of the [`answerable_rollouts`] has changed it.
    pub(super) is_failing_changed: bool,
}

impl NodeStatus {
    pub(super) fn add_to(&self, counts: &mut wire::NodeCounts) {
        counts.total += 1;
        match self.state {
            SyncState::Conflict => counts.conflict += 1,
            SyncState::Stuck => counts.stuck += 1,
            SyncState::Behind => counts.behind += 1,
            SyncState::Offline => counts.offline += 1,
            SyncState::Current => counts.current += 1,
        }
        match self.health.condition {
            Condition::Failing => counts.failing += 1,
            Condition::Stopped => counts.stopped += 1,
            Condition::Unknown => counts.unknown += 1,
            Condition::Working => counts.working += 1,
        }
        if self.is_failing_changed {
            counts.failing_changed += 1;
        }
    }
}

/// The state of a deployment whose latest revision has this rollout, and the reason.
pub(crate) fn state_of(deployment: &Deployment, latest: &Rollout) -> (DeploymentState, String) {
    match latest.state() {
        State::Stopping | State::Succeeded | State::Failed | State::Cancelled => {
            (DeploymentState::Stopped, latest.reason.clone())
        }
        _ if !deployment.paused.is_empty() => (DeploymentState::Paused, deployment.paused.clone()),
        _ if !latest.reason.is_empty() => (DeploymentState::Paused, latest.reason.clone()),
        State::AwaitingApproval => {
            let reason = match latest.approval_id {
                Some(id) => format!("a second person runs `palyra approval describe {id}`"),
                None => "a second person runs `palyra approval ls`".to_owned(),
            };
            (DeploymentState::AwaitingApproval, reason)
        }
        _ if latest.is_complete() => (DeploymentState::Complete, String::new()),
        _ => (DeploymentState::Rolling, String::new()),
    }
}

impl Plan {
    /// The trusted nodes that the latest revision selects, with their names.
    pub(super) fn nodes<'a>(&'a self, view: &'a dyn Read) -> impl Iterator<Item = (Id, String)> {
        let selected = fleet(view, None).filter(move |id| self.latest.wanted.matcher.matches(view, *id));
        selected.filter_map(move |id| Some((id, trusted_name(view, id)?)))
    }

    /// The status of each of [`Plan::nodes`].
    pub(super) fn statuses<'a>(&'a self, scene: &'a Scene<'_>) -> impl Iterator<Item = NodeStatus> {
        let view = scene.view;
        // Finding these reads every revision, which is needed only if a node is failing.
        let answerable = std::cell::LazyCell::new(move || answerable_rollouts(view, &self.deployment.name));
        self.nodes(view).map(move |(id, name)| {
            let target = self.latest.target(view, id);
            let reported = self.latest.wanted.reported(view, id);
            let need = self.need(scene, &self.latest, &target, &reported);
            let connected = nodes::node(view, id).filter(|node| node.session.is_some());
            let health = Health::new(connected.is_some(), &reported);
            NodeStatus {
                state: SyncState::of(&need, connected.is_some_and(|node| node.cordon.is_none())),
                is_failing_changed: health.condition == Condition::Failing
                    && is_changed_by(view, &answerable, id),
                name,
                target,
                reported,
                need,
                health,
            }
        })
    }
}

/// Describes a deployment, with the numbers of its nodes.
pub(super) fn info(scene: &Scene<'_>, plan: &Plan) -> wire::DeploymentInfo {
    let mut counts = wire::NodeCounts::default();
    plan.statuses(scene).for_each(|node| node.add_to(&mut counts));
    info_with(scene, plan, counts)
}

/// Like [`info`], for nodes that are already counted.
pub(super) fn info_with(scene: &Scene<'_>, plan: &Plan, nodes: wire::NodeCounts) -> wire::DeploymentInfo {
    let deployment = &plan.deployment;
    let rollout = &plan.latest.rollout;
    let is_stored = rollout.id != Id::ZERO;
    let counts = rollout.counts;
    let is_unproved =
        rollout.has_begun && counts.pending + counts.running + counts.proved + nodes.behind == 0;
    let (mut state, mut reason) = state_of(deployment, rollout);
    match state {
        DeploymentState::Rolling if !is_stored && approvals::rollout_needs_approval(scene.view, 0, true) => {
            state = DeploymentState::AwaitingApproval;
        }
        DeploymentState::Rolling | DeploymentState::Complete if nodes.total == 0 => {
            "no node matches the selector".clone_into(&mut reason);
        }
        DeploymentState::Rolling if is_unproved => {
            "no node that it changes has succeeded yet".clone_into(&mut reason);
        }
        DeploymentState::Rolling if is_stored => {
            let awaited = waits_for(scene.view, rollout, scene.now, scene.wall_ms);
            if !awaited.is_empty() {
                reason = format!("it waits for {awaited}");
            }
        }
        _ => {}
    }
    wire::DeploymentInfo {
        name: deployment.name.clone(),
        state: state.as_str().to_owned(),
        reason: join([reason].into_iter().chain(plan.gap())),
        revision: deployment.latest,
        completed_revision: deployment.completed,
        spec: Some(wire_of(
            scene.view,
            &deployment.name,
            &plan.latest.wanted.revision.spec,
        )),
        nodes: Some(nodes),
        rollout: if is_stored {
            rollout.id.to_string()
        } else {
            String::new()
        },
        held: Some(!deployment.paused.is_empty()),
        warnings: warnings(scene, plan),
    }
}

fn warnings(scene: &Scene<'_>, plan: &Plan) -> Vec<String> {
    let selected = plan.nodes(scene.view).map(|(id, _)| id);
    let unsaved =
        crate::domains::work::saved_data::status::warnings(scene.view, &plan.deployment, selected, scene.now);
    let orphans = plan.latest.wanted.orphan_warning(scene.view);
    orphans.into_iter().chain(unsaved).collect()
}

/// Joins the clauses that are not empty.
pub(super) fn join(clauses: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(clauses.into_iter().filter(|clause| !clause.is_empty())).join("; ")
}
