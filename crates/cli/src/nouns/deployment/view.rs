//! Prints deployments, their revisions and their nodes.

use std::collections::BTreeMap;

use palyra_proto::deployment::v1 as wire;
use palyra_types::Condition;

use super::required;
use crate::shared::failure::Result;
use crate::shared::output::table::{Field, column, harmless_with_tabs, text, wide};
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Out, Source, note};

fn spec(stored: &Option<wire::DeploymentSpec>) -> wire::DeploymentSpec {
    stored.clone().unwrap_or_default()
}

fn selector(deployment: &wire::DeploymentInfo) -> String {
    let rollout = spec(&deployment.spec).rollout.unwrap_or_default();
    let given = Some(rollout.selector).filter(|selector| !selector.is_empty());
    crate::shared::teams::within(given.unwrap_or("all".to_owned()), &rollout.teams)
}

fn pairs(all: &BTreeMap<String, String>, separator: &str) -> String {
    Vec::from_iter(all.iter().map(|(name, value)| format!("{name}={value}"))).join(separator)
}

const DEPLOYMENTS: &[Field<wire::DeploymentInfo>] = &[
    column("NAME").cell(|deployment, _| deployment.name.clone()),
    column("BUNDLE").cell(|deployment, _| spec(&deployment.spec).bundle),
    column("REVISION").cell(|deployment, _| deployment.revision.to_string()),
    column("STATE").cell(|deployment, _| deployment.state.clone()),
    column("CURRENT").cell(|deployment, _| deployment.nodes.unwrap_or_default().current.to_string()),
    column("BEHIND").cell(|deployment, _| deployment.nodes.unwrap_or_default().behind.to_string()),
    column("STUCK").cell(|deployment, _| deployment.nodes.unwrap_or_default().stuck.to_string()),
    column("CONFLICT").cell(|deployment, _| deployment.nodes.unwrap_or_default().conflict.to_string()),
    column("OFFLINE").cell(|deployment, _| deployment.nodes.unwrap_or_default().offline.to_string()),
    column("WORKING").cell(|deployment, _| deployment.nodes.unwrap_or_default().working.to_string()),
    column("FAILING").cell(|deployment, _| deployment.nodes.unwrap_or_default().failing.to_string()),
    column("STOPPED").cell(|deployment, _| deployment.nodes.unwrap_or_default().stopped.to_string()),
    column("UNKNOWN").cell(|deployment, _| deployment.nodes.unwrap_or_default().not_known().to_string()),
    text("SELECTOR").cell(|deployment, _| selector(deployment)),
    wide("REASON").cell(|deployment, _| deployment.reason.clone()),
];

const GROUPS: &[Field<wire::Group>] = &[
    column("GROUP").cell(|group, _| group.value.clone()),
    column("CURRENT").cell(|group, _| group.nodes.unwrap_or_default().current.to_string()),
    column("BEHIND").cell(|group, _| group.nodes.unwrap_or_default().behind.to_string()),
    column("STUCK").cell(|group, _| group.nodes.unwrap_or_default().stuck.to_string()),
    column("CONFLICT").cell(|group, _| group.nodes.unwrap_or_default().conflict.to_string()),
    column("OFFLINE").cell(|group, _| group.nodes.unwrap_or_default().offline.to_string()),
    column("WORKING").cell(|group, _| group.nodes.unwrap_or_default().working.to_string()),
    column("FAILING").cell(|group, _| group.nodes.unwrap_or_default().failing.to_string()),
    column("STOPPED").cell(|group, _| group.nodes.unwrap_or_default().stopped.to_string()),
    column("UNKNOWN").cell(|group, _| group.nodes.unwrap_or_default().not_known().to_string()),
];

const NODES: &[Field<wire::NodeState>] = &[
    column("NODE").cell(|node, _| node.name.clone()),
    column("STATE").cell(|node, _| node.state.clone()),
    column("VERSION").cell(|node, _| node.version.clone()),
    column("HEALTH").cell(|node, _| health(node).as_str().to_owned()),
    wide("DIGEST").cell(|node, _| node.digest.clone()),
    wide("SETTINGS").cell(|node, _| pairs(&node.settings, " ")),
    text("CAUSE").cell(|node, _| causes(node)),
];

const REVISIONS: &[Field<wire::RevisionInfo>] = &[
    column("REVISION").cell(|revision, _| revision.number.to_string()),
    column("BUNDLE").cell(|revision, _| spec(&revision.spec).bundle),
    column("STATE").cell(|revision, _| revision.state.clone()),
    column("CREATED").cell(|revision, now| Moment(revision.created_at_ms).to_text(now)),
    column("BY").cell(|revision, _| revision.by.clone()),
    column("TRANSFERRED TO")
        .if_filled()
        .cell(|revision, _| revision.transferred_to.clone()),
    column("FAILED").cell(|revision, _| if revision.failed { "yes" } else { "" }.to_owned()),
    wide("SECRETS").cell(|revision, _| revision.secrets.join(" ")),
    text("CHANGES").cell(|revision, _| revision.changes.join(", ")),
    text("REASON").cell(|revision, _| revision.reason.clone()),
];

/// A replica before 0.5 sends no health, which reads as [`Condition::Unknown`].
pub(super) fn health(node: &wire::NodeState) -> Condition {
    Condition::parse(&node.health)
}

/// Leaves out the current nodes that work, and all but a few of those whose health is not known.
pub(super) fn keep_notable(nodes: &mut Vec<wire::NodeState>) {
    const UNKNOWN_LISTED: usize = 10;
    let mut unknown = 0;
    nodes.retain(|node| match health(node) {
        _ if node.state != "current" || !node.cause.is_empty() => true,
        Condition::Failing | Condition::Stopped => true,
        Condition::Unknown => {
            unknown += 1;
            unknown <= UNKNOWN_LISTED
        }
        Condition::Working => false,
    });
}

/// The causes of a node's health and state. If the state has a cause, that of an unknown health adds nothing.
fn causes(node: &wire::NodeState) -> String {
    match health(node) {
        _ if node.cause.is_empty() => node.health_cause.clone(),
        Condition::Failing | Condition::Stopped => format!("{}; {}", node.health_cause, node.cause),
        Condition::Unknown | Condition::Working => node.cause.clone(),
    }
}

/// Formats the counts that are not zero, each after a comma.
fn further_counts(counts: &[(u32, &str)]) -> String {
    let present = counts.iter().filter(|(count, _)| *count > 0);
    present.map(|(count, word)| format!(", {count} {word}")).collect()
}

/// The numbers of nodes by state, as in `3 of 4 current, 1 offline`.
pub(super) fn counts(info: &wire::DeploymentInfo) -> String {
    let nodes = info.nodes.unwrap_or_default();
    let others = further_counts(&[
        (nodes.behind, "behind"),
        (nodes.stuck, "stuck"),
        (nodes.conflict, "in conflict"),
        (nodes.offline, "offline"),
    ]);
    format!("{} of {} current{others}", nodes.current, nodes.total)
}

/// The numbers of nodes by health, as in `3 working, 1 failing`.
pub(super) fn health_counts(info: &wire::DeploymentInfo) -> String {
    let nodes = info.nodes.unwrap_or_default();
    let others = further_counts(&[
        (nodes.failing, "failing"),
        (nodes.stopped, "stopped"),
        (nodes.not_known(), "not known"),
    ]);
    format!("{} working{others}", nodes.working)
}

/// A service's last output under a heading, if the response has any. The margin sets it off from Palyra's own lines.
pub(super) fn service_output(answer: &wire::GetDeploymentResponse) -> Option<String> {
    let node = answer.nodes.iter().find(|node| !node.service_output.is_empty())?;
    let lines = String::from_iter(node.service_output.lines().map(|line| format!("  | {line}\n")));
    Some(harmless_with_tabs(&format!(
        "\nlast output of the service on {}:\n{lines}",
        node.name
    )))
}

fn print_service_output(out: Out, answer: &wire::GetDeploymentResponse) -> Result {
    match service_output(answer) {
        Some(text) if out.format.is_table() => out.write(&text),
        _ => Ok(()),
    }
}

fn summary(deployment: &wire::DeploymentInfo) -> Vec<(&'static str, String)> {
    vec![
        ("deployment", deployment.name.clone()),
        ("revision", deployment.revision.to_string()),
        ("bundle", spec(&deployment.spec).bundle),
        ("state", deployment.state.clone()),
        ("reason", deployment.reason.clone()),
        ("nodes", counts(deployment)),
        ("health", health_counts(deployment)),
    ]
}

pub(super) fn list(out: Out, answer: wire::ListDeploymentsResponse) -> Result {
    out.messages(&answer.deployments, DEPLOYMENTS, answer.read.into())
}

pub(super) fn history(out: Out, answer: &wire::GetDeploymentResponse) -> Result {
    out.messages(&answer.revisions, REVISIONS, answer.read.into())
}

/// Prints the response to a change or a dry run.
pub(super) fn change(out: Out, response: &wire::DeploymentChange) -> Result {
    let mut facts = response.deployment.as_ref().map(summary).unwrap_or_default();
    if response.write.is_none() {
        facts.push((
            "dry run",
            format!(
                "it would be {}",
                if response.changed { "changed" } else { "unchanged" }
            ),
        ));
    }
    out.message(response, response.write.into(), &facts)
}

fn with_nodes(
    out: Out,
    answer: &wire::GetDeploymentResponse,
    groups: &[wire::Group],
    facts: &[(&str, String)],
) -> Result {
    out.message(answer, answer.read.into(), facts)?;
    if out.format.is_table() && !groups.is_empty() {
        out.write("\n")?;
        out.messages(groups, GROUPS, Source::default())?;
    }
    if out.format.is_table() && !answer.nodes.is_empty() {
        out.write("\n")?;
        out.messages(&answer.nodes, NODES, Source::default())?;
    }
    Ok(())
}

/// Prints the end of a wait that exits with `code`, with the nodes that have a problem.
pub(crate) fn outcome(out: Out, answer: &wire::GetDeploymentResponse, code: u8) -> Result {
    let mut answer = answer.clone();
    if out.format.is_table() {
        answer.nodes.retain(|node| {
            matches!(node.state.as_str(), "stuck" | "conflict") || health(node) == Condition::Failing
        });
    }
    with_nodes(out, &answer, &[], &summary(required(&answer.deployment)?))?;
    if code != 0 {
        print_service_output(out, &answer)?;
    }
    Ok(())
}

/// Formats a duration; empty if it is not set.
fn time(ms: u64) -> String {
    if ms > 0 { span(ms) } else { String::new() }
}

fn pace(rollout: &palyra_proto::rollout::v1::RolloutSpec) -> String {
    let in_flight = Some(rollout.max_in_flight).filter(|limit| *limit > 0);
    let options = [
        ("waves", rollout.waves.join(",")),
        ("soak", time(rollout.soak_ms)),
        ("check", rollout.check.clone()),
        ("max-failures", rollout.max_failures.clone()),
        ("max-in-flight", in_flight.iter().map(u32::to_string).collect()),
        ("per-label", rollout.per_label.clone()),
        ("window", rollout.window.clone()),
        ("zone", rollout.zone.clone()),
        ("deadline", time(rollout.timeout_ms)),
        ("silence-timeout", time(rollout.silence_ms)),
    ];
    let given = options.iter().filter(|(_, value)| !value.is_empty());
    Vec::from_iter(given.map(|(name, value)| format!("--{name} {value}"))).join(" ")
}

pub(super) fn describe(
    out: Out,
    asked: &wire::GetDeploymentRequest,
    answer: &wire::GetDeploymentResponse,
) -> Result {
    let info = required(&answer.deployment)?;
    let spec = spec(&info.spec);
    let mut facts = summary(info);
    facts.push(("warning", info.warnings.join("\n")));
    if info.completed_revision != info.revision && info.completed_revision > 0 {
        facts.push(("last completed", info.completed_revision.to_string()));
    }
    facts.push(("selector", selector(info)));
    facts.extend(spec.rollout.as_ref().map(|rollout| ("pace", pace(rollout))));
    facts.push(("settings", pairs(&spec.settings, " ")));
    for layer in &spec.overrides {
        let labels = pairs(&layer.labels, ",");
        facts.push((
            "for",
            format!("{labels}{}: {}", layer.node, pairs(&layer.settings, " ")),
        ));
    }
    if let Some(latest) = answer.revisions.first() {
        facts.push(("secrets", latest.secrets.join(", ")));
    }
    for node in &answer.unselected_nodes {
        facts.push(("not selected", format!("{}: {}", node.name, node.cause)));
    }
    if let Some(node) = answer.nodes.first().filter(|_| !asked.node.is_empty()) {
        facts.push(("node's settings", pairs(&node.settings, " ")));
        facts.push(("node's digest", node.digest.clone()));
        // A table may cut a cause short.
        facts.push(("cause", node.cause.clone()));
        facts.push(("health cause", node.health_cause.clone()));
    }
    let mut groups = answer.groups.clone();
    let has_labelled_group = groups.iter().any(|group| !group.value.is_empty());
    if !asked.node.is_empty() || !has_labelled_group {
        groups.clear();
    }
    for group in &mut groups {
        let label = &asked.group_by;
        group.value = if group.value.is_empty() {
            format!("no {label}")
        } else {
            format!("{label}={}", group.value)
        };
    }
    with_nodes(out, answer, &groups, &facts)?;
    if !asked.node.is_empty() {
        return print_service_output(out, answer);
    }
    let listed = answer
        .nodes
        .iter()
        .filter(|node| health(node) == Condition::Unknown)
        .count();
    let unlisted = info
        .nodes
        .map_or(0, |nodes| nodes.not_known())
        .saturating_sub(listed as u32);
    if unlisted > 0 && out.format.is_table() {
        note(&format!(
            "not listed: {unlisted} whose health is not known; --all lists up to 1,000 nodes"
        ));
    }
    Ok(())
}
