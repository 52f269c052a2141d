//! The warnings about a revision: which nodes will refuse it, go back, or not get it.

use std::collections::{BTreeMap, BTreeSet};

use palyra_bundle::{secret_of, set_at};
use palyra_state::rollouts::{Rollout, Selection, State};
use palyra_state::vault::ServiceScope;
use palyra_state::{Id, Read, approvals, deployments, nodes, vault};

use super::need::Need;
use super::plan::{Plan, Scene};
use crate::base::selector::name_or_id;
use crate::domains::work::rollouts::bundles::Reported;
use crate::domains::work::rollouts::downloads::Downloads;
use crate::domains::work::rollouts::results::Names;
use crate::domains::work::rollouts::selection::{Matcher, selected, selector_warnings, trusted_name};
use crate::domains::work::rollouts::{bundles, pacing};

/// Names a secret of which the node has a later value than the revision, as it may after a restore.
fn older_secret(revision: &deployments::Revision, Reported { report, .. }: &Reported) -> Option<String> {
    let older = revision.secrets.iter().find(|pin| {
        report.secrets.iter().any(|source| {
            secret_of(source) == Some((&pin.name, pin.serial)) && set_at(source) > Some(pin.set_at)
        })
    });
    let name = &older?.name;
    Some(format!(
        "will go back to an earlier value of the secret {name}; to keep the later one, run `palyra secret set {name}`"
    ))
}

/// Whether a new revision's rollout will ask for an approval as soon as the leader has selected its nodes.
pub(super) fn will_await_approval(view: &dyn Read, rollout: &Rollout) -> bool {
    rollout.state() == State::Selecting && approvals::rollout_needs_approval(view, 0, true)
}

/// The warnings about the plan's latest revision.
pub(crate) fn warnings(scene: &Scene<'_>, plan: &Plan) -> Vec<String> {
    let view = scene.view;
    let wanted = &plan.latest.wanted;
    let name = &plan.deployment.name;
    let spec = &wanted.revision.spec;
    let mut groups = BTreeMap::<String, Names>::new();
    let mut unused_overrides = spec.overrides.clone();
    unused_overrides.retain(|layer| {
        layer
            .device_id
            .is_none_or(|id| trusted_name(view.whole(), id).is_some())
    });
    let mut is_empty = true;
    for (id, node) in plan.nodes(view) {
        is_empty = false;
        if !unused_overrides.is_empty() {
            let labels = nodes::operator_labels(view, id);
            unused_overrides.retain(|layer| {
                layer
                    .device_id
                    .map_or(!vault::has_all(&labels, &layer.labels), |own| own != id)
            });
        }
        let reported = wanted.reported(view, id);
        let outcome = match plan.need(scene, &plan.latest, &plan.latest.target(view, id), &reported) {
            Need::Nothing => None,
            Need::Blocked(cause) => Some(format!("cannot get it, because {cause}")),
            Need::Conflict(other) => Some(format!(
                "will stay unchanged, in conflict with the deployment {other}"
            )),
            _ => nodes::node(view, id).and_then(|node| bundles::outcome(&wanted.content, &node, &reported)),
        };
        let is_unknown = plan.deployment.is_restored
            && nodes::node(view, id).is_some_and(|stored| stored.session.is_none());
        let unknown = is_unknown.then(|| "may go back, having reported nothing since the restore".to_owned());
        let secret = older_secret(&wanted.revision, &reported);
        for outcome in outcome.or(unknown).into_iter().chain(secret) {
            groups.entry(outcome).or_default().add(node.clone());
        }
    }
    let mut all = bundles::lines(groups);
    if is_empty {
        unused_overrides.clear();
        all.push("no node matches the selector yet".to_owned());
    }
    all.extend(unused_overrides.iter().take(5).map(|layer| match layer.device_id {
        Some(id) => format!(
            "the override for {} has no effect, because that is not selected",
            name_or_id(view, id)
        ),
        None => {
            let labels =
                Vec::from_iter(layer.labels.iter().map(|(name, value)| format!("{name}={value}"))).join(",");
            format!("no selected node has the operator label {labels}, which `palyra node label NODE {labels}` sets")
        }
    }));
    all.extend(wanted.orphan_warning(view));
    all.extend(selector_warnings(view, &spec.selector));
    all.extend(pacing::short_soak_warning(&spec.pace, scene.notice_ms).filter(|_| spec.pace.soak_ms > 0));
    if approvals::rollout_needs_approval(view, 0, true) && plan.latest.rollout.approval_id.is_none() {
        all.push("each revision waits for a second person's approval: palyra approval ls".to_owned());
    }
    if !plan.deployment.paused.is_empty() {
        all.push(format!("it stays paused: palyra deployment resume {name}"));
    }
    all
}

/// Estimates what the nodes would download for the plan's latest revision.
pub(crate) fn downloads(scene: &Scene<'_>, plan: &Plan) -> Vec<String> {
    let nodes = plan.nodes(scene.view).map(|(id, _)| id);
    Downloads(scene.blobs.clone()).notes(scene.view, &plan.latest.wanted.content, nodes)
}

/// Names the machines that the stored deployment selects, and this spec does not.
pub(crate) fn departures(view: &dyn Read, name: &str, spec: &deployments::Spec) -> Vec<String> {
    let Some(stored) = deployments::deployment(view, name).filter(|stored| stored.selector != spec.selector)
    else {
        return Vec::new();
    };
    let before = Selection {
        selector: stored.selector,
        teams: stored.teams,
        ..Selection::default()
    };
    let after = Matcher::new(&spec.selector, spec.teams.as_ref());
    let mut groups = BTreeMap::<String, Names>::new();
    for (_, node) in selected(view, &before).filter(|(id, _)| !after.matches(view, *id)) {
        let outcome = "will leave the deployment, and keep what is installed";
        groups.entry(outcome.to_owned()).or_default().add(node);
    }
    bundles::lines(groups)
}

/// Names the secrets and deployments that machines would lose, each given with the labels and team that it would have.
pub(crate) fn losses(view: &dyn Read, changed: impl Iterator<Item = (Id, vault::Recipient)>) -> Vec<String> {
    let mut groups = BTreeMap::<String, Names>::new();
    for (id, after) in changed {
        for lost in nodes::Losses::of(view, id, &after).describe(view.teams()) {
            groups
                .entry(format!("will lose {lost}"))
                .or_default()
                .add(name_or_id(view, id));
        }
    }
    bundles::lines(groups)
}

/// Explains that a deployment would undo a change of its bundle on one of these nodes, with the next command.
pub(crate) fn claim(view: &dyn Read, bundle: &str, selection: &Selection) -> Option<(String, String)> {
    let mut all = deployments::all(view.whole()).into_iter();
    all.find_map(|deployment| {
        let is_active = deployment.bundle == bundle
            && deployment.paused.is_empty()
            && !deployment.rollouts(view.whole()).is_empty();
        if !is_active {
            return None;
        }
        let matcher = Matcher::new(&deployment.selector, deployment.teams.as_ref());
        let name = &deployment.name;
        let (_, node): (Id, _) = selected(view, selection).find(|(id, _)| matcher.matches(view, *id))?;
        if view
            .teams()
            .is_some_and(|own| !own.covers(deployment.teams.as_ref()))
        {
            let cause =
                format!("a deployment outside your teams keeps {bundle} on {node}, and would undo this");
            return Some((cause, "ask an admin".to_owned()));
        }
        Some((
            format!("the deployment {name} keeps {bundle} on {node}, and would undo this"),
            format!(
                "change it with `palyra deployment set {name}`, or run `palyra deployment pause {name}` first"
            ),
        ))
    })
}

/// Says which nodes a service's secret is for, and which deployments bring it there.
pub(crate) fn reach(view: &dyn Read, secret: &str) -> Vec<String> {
    let Some(scope) = vault::secret(view, secret).and_then(|stored| stored.service().cloned()) else {
        return Vec::new();
    };
    let all = Selection::default();
    let mut names = Names::default();
    let matching = selected(view, &all).filter(|(id, _)| scope.reaches(&vault::Recipient::of(view, *id)));
    matching.for_each(|(_, name)| names.add(name));
    let mut notes = match names.count {
        0 => vec![
            "no node has these operator labels yet; an admin runs `palyra node label NODE KEY=VALUE`"
                .to_owned(),
        ],
        _ => bundles::lines(BTreeMap::from([("may get it".to_owned(), names)])),
    };
    let pushed = palyra_state::bundles::versions(view, &scope.bundle).into_iter();
    let declared = BTreeSet::from_iter(pushed.flat_map(|version| version.content.secrets));
    if !declared.contains(&scope.credential) {
        let ServiceScope {
            bundle, credential, ..
        } = &scope;
        let known = Vec::from_iter(declared);
        notes.push(format!(
            "warning: no pushed version of {bundle} uses the credential {credential}; they use {known:?}"
        ));
    }
    for deployment in deployments::all(view) {
        let is_of_team = deployment
            .teams
            .as_ref()
            .is_none_or(|teams| teams.has(&scope.team));
        if deployment.bundle == scope.bundle && is_of_team {
            notes.push(delivery_note(view, &deployment, secret, &scope.credential));
        }
    }
    notes
}

/// Says whether a deployment of the secret's bundle delivers its current value.
fn delivery_note(
    view: &dyn Read,
    deployment: &deployments::Deployment,
    secret: &str,
    credential: &str,
) -> String {
    let name = &deployment.name;
    let latest = deployments::revision(view, name, deployment.latest);
    let Some((rollout, latest)) = deployment.active(view).zip(latest) else {
        return format!("the deployment {name} is stopped, so its machines keep the old value");
    };
    if latest.secrets.iter().all(|pin| pin.name != secret) {
        return format!(
            "{} has no service with the credential {credential}",
            latest.spec.label()
        );
    }
    let (mut state, _) = super::state_of(deployment, &rollout);
    if state == super::DeploymentState::Rolling && will_await_approval(view, &rollout) {
        state = super::DeploymentState::AwaitingApproval;
    }
    format!(
        "revision {} of the deployment {name} has it, and is {}",
        latest.number,
        state.as_str()
    )
}

/// The warning for a job that stops a service of `bundle`, if a deployment keeps that bundle on one of these nodes.
pub(crate) fn stop_warning(view: &dyn Read, bundle: &str, nodes: &[Id]) -> Option<String> {
    let mut of_bundle = deployments::all(view.whole())
        .into_iter()
        .filter(|deployment| deployment.bundle == bundle);
    let deployment = of_bundle.find(|deployment| {
        let matcher = Matcher::new(&deployment.selector, deployment.teams.as_ref());
        nodes.iter().any(|id| matcher.matches(view, *id))
    })?;
    let owner = if view
        .teams()
        .is_none_or(|own| own.covers(deployment.teams.as_ref()))
    {
        format!("the deployment {}", deployment.name)
    } else {
        "a deployment outside your teams".to_owned()
    };
    Some(format!(
        "this stops a service of {owner}, which does not start it again; to start it, invoke service.start"
    ))
}
