//! The state of a deployment, of its revisions and of its nodes, for the calls that show them.

use std::collections::{BTreeMap, BTreeSet};

use palyra_proto::deployment::v1 as wire;
use palyra_state::deployments::{self, Deployment, Revision, limits};
use palyra_state::rollouts::{self, Rollout, State, Target, TargetState};
use palyra_state::{Id, Read, approvals, nodes};

use super::plan::{Need, Plan, Scene};
use super::spec::wire_of;
use crate::base::error::Error;
use crate::base::selector;
use crate::domains::work::rollouts::info::{count, waits_for};
use crate::domains::work::rollouts::selection::{fleet, trusted_name};

/// The most nodes, and the most groups, in a response.
const LISTED: usize = 1_000;
/// The longest cause of a node's state, in bytes.
const CAUSE: usize = 600;

/// The state of a node, in the order of a list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    Conflict,
    Stuck,
    Behind,
    Offline,
    Current,
}

impl Standing {
    fn as_str(self) -> &'static str {
        ["conflict", "stuck", "behind", "offline", "current"][self as usize]
    }

    fn count(self, it: &mut wire::NodeCounts) {
        it.total += 1;
        *[
            &mut it.conflict,
            &mut it.stuck,
            &mut it.behind,
            &mut it.offline,
            &mut it.current,
        ][self as usize] += 1;
    }
}

/// The state of a deployment whose latest revision has this rollout, and the reason.
pub(crate) fn state_of(it: &Deployment, latest: &Rollout) -> (&'static str, String) {
    match latest.state() {
        State::Stopping | State::Succeeded | State::Failed | State::Cancelled => {
            ("stopped", latest.reason.clone())
        }
        _ if !it.paused.is_empty() => ("paused", it.paused.clone()),
        _ if !latest.reason.is_empty() => ("paused", latest.reason.clone()),
        State::AwaitingApproval => {
            let id = latest.approval_id.unwrap_or_default();
            (
                "awaiting_approval",
                format!("a second person runs `palyra approval describe {id}`"),
            )
        }
        _ if latest.is_complete() => ("complete", String::new()),
        _ => ("rolling", String::new()),
    }
}

impl Plan {
    /// The trusted nodes that the latest revision selects, with their names.
    pub(super) fn nodes<'a>(&'a self, view: &'a dyn Read) -> impl Iterator<Item = (Id, String)> {
        let selected = fleet(view, None).filter(move |id| self.selects(view, &self.latest.1, *id));
        selected.filter_map(move |id| Some((id, trusted_name(view, id)?)))
    }

    /// The node's part in the latest revision, and what it needs for that.
    pub(super) fn latest_need(&self, scene: &Scene<'_>, device_id: Id) -> (Target, Need) {
        let (wanted, rollout) = &self.latest;
        let target = rollouts::target(scene.view, rollout.id, device_id);
        let target = target.unwrap_or(Target {
            device_id,
            ..Target::default()
        });
        let need = self.need(scene, (wanted, rollout), &target);
        (target, need)
    }

    fn standing(&self, scene: &Scene<'_>, id: Id) -> Standing {
        match self.latest_need(scene, id).1 {
            Need::Settlement(_) => Standing::Conflict,
            Need::Decision | Need::Retry => Standing::Stuck,
            _ if nodes::node(scene.view, id).is_none_or(|it| it.session.is_none() || it.cordon.is_some()) => {
                Standing::Offline
            }
            Need::Help(_) => Standing::Stuck,
            Need::Nothing => Standing::Current,
            Need::Patience | Need::Turn | Need::Time => Standing::Behind,
        }
    }

    fn cause(&self, scene: &Scene<'_>, id: Id) -> String {
        let ((target, need), name) = (self.latest_need(scene, id), &self.it.name);
        let error = target
            .output
            .and_then(|key| rollouts::output(scene.view, self.latest.1.id, key)?.error);
        let mut last = match error {
            _ if !target.is_failure() => "its files, version or settings have changed".to_owned(),
            Some(error) => error.message,
            None => target.reason.replace('_', " "),
        };
        last.truncate(last.floor_char_boundary(CAUSE));
        match need {
            Need::Nothing => String::new(),
            Need::Patience if target.state() == TargetState::Running => "its job is running".to_owned(),
            Need::Time if nodes::node(scene.view, id).is_some_and(|it| it.cordon.is_some()) => {
                "it is cordoned".to_owned()
            }
            Need::Turn | Need::Time if target.tries > 0 && self.latest.1.state() != State::Running => last,
            Need::Turn | Need::Time if target.tries > 0 => format!("{last}; it gets another try"),
            Need::Patience | Need::Turn | Need::Time => "it waits for its turn".to_owned(),
            Need::Decision => last,
            Need::Retry => format!(
                "after {} tries: {last}; then: palyra deployment retry {name}",
                limits::TRIES
            ),
            Need::Help(cause) => cause,
            Need::Settlement(other) if other == palyra_state::teams::NOT_SHOWN => {
                "a deployment outside your teams selects it too; change your selector, or ask an admin"
                    .to_owned()
            }
            Need::Settlement(other) => {
                format!("the deployment {other} selects it too; change one of the selectors")
            }
        }
    }
}

/// Describes a deployment, and passes each of its nodes to `visit`.
pub(super) fn info(
    scene: &Scene<'_>,
    plan: &Plan,
    visit: &mut dyn FnMut((Id, String), Standing),
) -> wire::DeploymentInfo {
    let (it, (wanted, rollout), mut nodes) = (&plan.it, &plan.latest, wire::NodeCounts::default());
    for node in plan.nodes(scene.view) {
        let standing = plan.standing(scene, node.0);
        standing.count(&mut nodes);
        visit(node, standing);
    }
    let (mut state, mut reason) = state_of(it, rollout);
    let counts = rollout.counts;
    let is_unproved =
        rollout.has_begun && counts.pending + counts.running + counts.proved + nodes.behind == 0;
    if state == "rolling" && rollout.id == Id::ZERO && approvals::rollout_needs_approval(scene.view, 0, true)
    {
        state = "awaiting_approval";
    } else if ["rolling", "complete"].contains(&state) && nodes.total == 0 {
        "no node matches the selector".clone_into(&mut reason);
    } else if state == "rolling" && is_unproved {
        "no node that it changes has succeeded yet".clone_into(&mut reason);
    } else if state == "rolling" && rollout.id != Id::ZERO {
        let waits =
            Some(waits_for(scene.view, rollout, scene.now, scene.wall_ms)).filter(|it| !it.is_empty());
        reason = waits.map(|it| format!("it waits for {it}")).unwrap_or_default();
    }
    wire::DeploymentInfo {
        name: it.name.clone(),
        state: state.to_owned(),
        reason: Vec::from_iter([reason].into_iter().filter(|it| !it.is_empty()).chain(plan.gap())).join("; "),
        revision: it.latest,
        completed_revision: it.completed,
        spec: Some(wire_of(scene.view, &it.name, &wanted.revision.spec)),
        nodes: Some(nodes),
        rollout: Some(rollout.id)
            .filter(|id| *id != Id::ZERO)
            .map(|id| id.to_string())
            .unwrap_or_default(),
    }
}

fn secrets(it: &Revision) -> Vec<String> {
    it.secrets
        .iter()
        .map(|it| format!("{}@{}", it.name, it.version))
        .collect()
}

/// How a revision differs from the one before it.
fn changes(old: &Revision, new: &Revision) -> Vec<String> {
    let (before, after, mut all) = (&old.spec, &new.spec, Vec::new());
    all.extend(
        (before.version != after.version).then(|| format!("version {} -> {}", before.version, after.version)),
    );
    let names = BTreeSet::from_iter(before.settings.keys().chain(after.settings.keys())).into_iter();
    for name in names.filter(|it| before.settings.get(*it) != after.settings.get(*it)) {
        all.push(
            after
                .settings
                .get(name)
                .map_or(format!("unset {name}"), |value| format!("{name}={value}")),
        );
    }
    let others = [
        ("selector", before.selector != after.selector),
        ("overrides", before.overrides != after.overrides),
        ("pace", before.pace != after.pace),
    ];
    all.extend(others.into_iter().filter(|it| it.1).map(|it| it.0.to_owned()));
    match Vec::from_iter(new.secrets.iter().filter(|it| !old.secrets.contains(it)))[..] {
        [] => {}
        [one] => all.push(format!("secret {}@{}", one.name, one.version)),
        ref many => all.push(count(many.len() as u32, "secret")),
    }
    all
}

fn history(view: &dyn Read, info: &wire::DeploymentInfo) -> Vec<wire::RevisionInfo> {
    let all = deployments::revisions(view, &info.name);
    let describe = |(at, it): (usize, &Revision)| wire::RevisionInfo {
        number: it.number,
        spec: Some(wire_of(view, &info.name, &it.spec)),
        by: it.author.to_string(),
        created_at_ms: it.created_at,
        completed_at_ms: it.completed_at,
        reason: it.reason.clone(),
        state: match it.completed_at {
            _ if it.number == info.revision => info.state.clone(),
            0 => "superseded".to_owned(),
            _ => "complete".to_owned(),
        },
        secrets: secrets(it),
        rollout: it.rollout_id.to_string(),
        changes: all[..at].last().map(|old| changes(old, it)).unwrap_or_default(),
    };
    all.iter().enumerate().rev().map(describe).collect()
}

pub(super) fn describe(
    scene: &Scene<'_>,
    it: Deployment,
    request: &wire::GetDeploymentRequest,
) -> Result<wire::GetDeploymentResponse, Error> {
    let (view, plan) = (scene.view, Plan::of(scene.view, it));
    let label = Some(request.group_by.trim())
        .filter(|it| !it.is_empty())
        .unwrap_or("site");
    let only = Some(request.node.trim()).filter(|it| !it.is_empty());
    let only = only.map(|it| selector::node(view, it)).transpose()?;
    let (mut groups, mut listed) = (BTreeMap::<String, wire::NodeCounts>::new(), BTreeSet::new());
    let info = info(scene, &plan, &mut |(id, name), standing| {
        let value = nodes::labels(view, id).remove(label).unwrap_or_default();
        standing.count(groups.entry(value).or_default());
        if only.map_or(request.all_nodes || standing != Standing::Current, |only| {
            only == id
        }) {
            listed.insert((standing, name, id));
        }
        if listed.len() > LISTED {
            listed.pop_last();
        }
    });
    let wanted = &plan.latest.0;
    let node = |(standing, name, id): (Standing, String, Id)| wire::NodeState {
        device_id: id.to_string(),
        name,
        state: standing.as_str().to_owned(),
        version: wanted
            .reported(view, id)
            .version
            .map(String::from)
            .unwrap_or_default(),
        cause: plan.cause(scene, id),
        settings: wanted
            .revision
            .spec
            .settings_of(id, &nodes::operator_labels(view, id)),
    };
    let mut groups = Vec::from_iter(groups.into_iter().map(|(value, it)| wire::Group {
        value,
        nodes: Some(it),
    }));
    if groups.len() > LISTED {
        groups.sort_by_key(|it| it.nodes.is_some_and(|it| it.current == it.total));
        groups.truncate(LISTED);
    }
    Ok(wire::GetDeploymentResponse {
        revisions: history(view, &info),
        deployment: Some(info),
        groups,
        nodes: listed.into_iter().map(node).collect(),
        read: None,
    })
}
