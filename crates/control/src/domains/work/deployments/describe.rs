//! Builds the response of `GetDeployment`: chooses and orders the nodes ([`Rank`]), and words each one's cause.

use std::collections::BTreeMap;

use palyra_proto::deployment::v1 as wire;
use palyra_state::deployments::limits;
use palyra_state::rollouts::{self, State, Target};
use palyra_state::{Condition, Id, Read, nodes, teams};

use super::delivery::withdrawn_secrets;
use super::health::{Health, answerable_rollouts, service_output};
use super::need::Need;
use super::plan::{Plan, Scene};
use super::revisions;
use super::status::{NodeStatus, SyncState, info_with, join};
use crate::base::error::Error;
use crate::base::selector;
use crate::domains::work::rollouts::bundles::Reported;
use crate::domains::work::rollouts::selection::{fleet, trusted_name};

/// The most nodes, and the most groups, in a response.
const LISTED: usize = 1_000;
/// The longest text from a node in a cause, in bytes.
const CAUSE: usize = 600;

/// A node's place in the list. The limit cuts off the last ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    FailingChanged,
    Failing,
    Conflict,
    Stuck,
    Stopped,
    /// The node has a secret that it should have deleted, or is current but keeps retrying a step.
    Problem,
    Behind,
    Offline,
    Unknown,
    OldAgent,
    Working,
}

impl Rank {
    fn of(view: &dyn Read, plan: &Plan, node: &NodeStatus) -> Rank {
        let report = &node.reported.report;
        match (node.state, node.health.condition) {
            _ if node.is_failing_changed => Rank::FailingChanged,
            (_, Condition::Failing) => Rank::Failing,
            (SyncState::Conflict, _) => Rank::Conflict,
            (SyncState::Stuck, _) => Rank::Stuck,
            (_, Condition::Stopped) => Rank::Stopped,
            _ if kept_secrets(view, plan, node.target.device_id, &node.reported).is_some() => Rank::Problem,
            (SyncState::Behind, _) => Rank::Behind,
            (SyncState::Offline, _) => Rank::Offline,
            _ if !report.problem.is_empty() => Rank::Problem,
            _ if report.condition.is_none() => Rank::OldAgent,
            (_, Condition::Unknown) => Rank::Unknown,
            (_, Condition::Working) => Rank::Working,
        }
    }
}

pub(super) fn describe(
    scene: &Scene<'_>,
    plan: &Plan,
    request: &wire::GetDeploymentRequest,
) -> Result<wire::GetDeploymentResponse, Error> {
    let view = scene.view;
    let label = match request.group_by.trim() {
        "" => "site",
        label => label,
    };
    let only = selector::node_if_named(view, request.node.trim())?;
    let mut counts = wire::NodeCounts::default();
    let mut groups = BTreeMap::<String, wire::NodeCounts>::new();
    let mut listed = BTreeMap::new();
    for node in plan.statuses(scene) {
        let id = node.target.device_id;
        let group = nodes::labels(view, id).remove(label).unwrap_or_default();
        node.add_to(&mut counts);
        node.add_to(groups.entry(group).or_default());
        if only.is_some_and(|only| only != id) {
            continue;
        }
        let rank = Rank::of(view, plan, &node);
        // Scripts take an empty list for success, and a whole fleet may have agents that report no health.
        if rank >= Rank::Unknown && !request.all_nodes && only.is_none() {
            continue;
        }
        listed.insert((rank, node.name.clone(), id), node);
        if listed.len() > LISTED {
            listed.pop_last();
        }
    }
    let mut nodes = Vec::from_iter(listed.values().map(|node| selected_node(view, plan, node)));
    let answerable = answerable_rollouts(view, &plan.deployment.name);
    for ((rank, _, id), node) in listed.keys().zip(&mut nodes) {
        if (only.is_some() || *rank <= Rank::Stuck)
            && let Some(output) = service_output(view, &answerable, *id)
        {
            node.service_output = output;
            break;
        }
    }
    let info = info_with(scene, plan, counts);
    Ok(wire::GetDeploymentResponse {
        revisions: revisions::list(view, &info),
        deployment: Some(info),
        groups: limited_groups(groups),
        nodes,
        unselected_nodes: unselected_nodes(view, plan, only),
        read: None,
    })
}

/// Keeps the groups that need attention, if there are too many.
fn limited_groups(groups: BTreeMap<String, wire::NodeCounts>) -> Vec<wire::Group> {
    let mut groups = Vec::from_iter(groups);
    if groups.len() > LISTED {
        groups.sort_by_key(|(_, nodes)| {
            (
                nodes.failing == 0,
                nodes.stopped == 0,
                nodes.current == nodes.total,
            )
        });
        groups.truncate(LISTED);
    }
    groups
        .into_iter()
        .map(|(value, nodes)| wire::Group {
            value,
            nodes: Some(nodes),
        })
        .collect()
}

/// The fields of a node that come from its own report.
fn reported_node(id: Id, name: &str, reported: &Reported, health: &Health) -> wire::NodeState {
    wire::NodeState {
        device_id: id.to_string(),
        name: name.to_owned(),
        version: reported.version.clone().map_or_else(String::new, String::from),
        health: health.condition.as_str().to_owned(),
        health_cause: shortened(&health.cause),
        digest: palyra_bundle::Report::short_digest(&reported.report.digest).to_owned(),
        ..wire::NodeState::default()
    }
}

fn selected_node(view: &dyn Read, plan: &Plan, node: &NodeStatus) -> wire::NodeState {
    let id = node.target.device_id;
    let spec = &plan.latest.wanted.revision.spec;
    let secrets = kept_secrets(view, plan, id, &node.reported);
    wire::NodeState {
        state: node.state.as_str().to_owned(),
        cause: join(secrets.into_iter().chain([cause(view, plan, node)])),
        settings: spec.settings_of(id, &nodes::operator_labels(view, id)),
        failing_changed: node.is_failing_changed,
        ..reported_node(id, &node.name, &node.reported, &node.health)
    }
}

/// The nodes outside the selector that keep a secret. A new label often takes a node out of both at once.
fn unselected_nodes(view: &dyn Read, plan: &Plan, only: Option<Id>) -> Vec<wire::NodeState> {
    let wanted = &plan.latest.wanted;
    if wanted.content.secrets.is_empty() {
        return Vec::new();
    }
    fleet(view, None)
        .filter(|id| only.is_none_or(|only| only == *id) && !wanted.matcher.matches(view, *id))
        .filter_map(|id| {
            let reported = wanted.reported(view, id);
            let cause = kept_secrets(view, plan, id, &reported)?;
            let health = Health::of(view, id, &reported);
            Some(wire::NodeState {
                cause,
                ..reported_node(id, &trusted_name(view, id)?, &reported, &health)
            })
        })
        .take(LISTED)
        .collect()
}

/// Names the secrets that the node reports and may no longer have.
fn kept_secrets(view: &dyn Read, plan: &Plan, id: Id, reported: &Reported) -> Option<String> {
    // A secret that the caller's teams cannot see must not look removed.
    let sources = withdrawn_secrets(view.whole(), id, &plan.deployment.bundle, &reported.report);
    let noun = match sources.len() {
        0 => return None,
        1 => "secret",
        _ => "secrets",
    };
    let names = sources
        .iter()
        .map(|source| palyra_bundle::secret_of(source).map_or(source.as_str(), |(name, _)| name));
    let names = shortened(&Vec::from_iter(names).join(", "));
    Some(format!(
        "it still has the {noun} {names}, which it may no longer have"
    ))
}

/// Says why a node lacks the latest revision, and what happens next.
fn cause(view: &dyn Read, plan: &Plan, node: &NodeStatus) -> String {
    let problem = shortened(&node.reported.report.problem);
    let known = join(failure(view, plan, node).into_iter().chain([problem.clone()]));
    let difference = if known.is_empty() {
        "its files, version or settings have changed"
    } else {
        &known
    };
    match &node.need {
        Need::Nothing => problem,
        Need::JobResult => join([problem, "its job is running".to_owned()]),
        Need::Choices => "it waits for the deployment of its owner's choices".to_owned(),
        Need::Uncordon => join([known, "it is cordoned".to_owned()]),
        Need::Requeue | Need::RetryDelay if node.target.tries > 0 => match plan.latest.rollout.state() {
            State::Running => format!("{difference}; it gets another try"),
            _ => difference.to_owned(),
        },
        Need::Wave | Need::Requeue | Need::RetryDelay => join([known, "it waits for its turn".to_owned()]),
        Need::ManualRetry => difference.to_owned(),
        Need::RetriesExhausted => format!(
            "after {} tries: {difference}; then: palyra deployment retry {}",
            limits::TRIES,
            plan.deployment.name
        ),
        Need::Blocked(cause) => join([problem, cause.clone()]),
        Need::Conflict(other) if other == teams::NOT_SHOWN => {
            let cause =
                "a deployment outside your teams selects it too; change your selector, or ask an admin";
            join([problem, cause.to_owned()])
        }
        Need::Conflict(other) => join([
            problem,
            format!("the deployment {other} selects it too; change one of the selectors"),
        ]),
    }
}

/// Why the node's last job failed, or why its next one will.
fn failure(view: &dyn Read, plan: &Plan, node: &NodeStatus) -> Option<String> {
    if let Some(clash) = plan.latest.wanted.version_clash(&node.reported) {
        return Some(clash);
    }
    if node.target.is_failure() {
        return Some(error_of(view, plan.latest.rollout.id, &node.target));
    }
    let (rollout_id, target) = plan.outweighing_failure(view, &plan.latest, &node.target, &node.reported)?;
    target
        .is_failure()
        .then(|| format!("its last job failed: {}", error_of(view, rollout_id, &target)))
}

fn error_of(view: &dyn Read, rollout_id: Id, target: &Target) -> String {
    match target
        .output
        .and_then(|key| rollouts::output(view, rollout_id, key)?.error)
    {
        Some(error) => shortened(&error.message),
        None => target.reason.replace('_', " "),
    }
}

fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(CAUSE)].to_owned()
}
