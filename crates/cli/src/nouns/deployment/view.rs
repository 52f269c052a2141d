//! Prints deployments, their revisions and their nodes.

use std::collections::BTreeMap;

use palyra_proto::deployment::v1 as wire;

use crate::shared::failure::Result;
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Out, Source};

fn spec(it: &Option<wire::DeploymentSpec>) -> wire::DeploymentSpec {
    it.clone().unwrap_or_default()
}

fn selector(it: &wire::DeploymentInfo) -> String {
    let rollout = spec(&it.spec).rollout.unwrap_or_default();
    let given = Some(rollout.selector).filter(|it| !it.is_empty());
    crate::shared::teams::within(given.unwrap_or("all".to_owned()), &rollout.teams)
}

fn pairs(all: &BTreeMap<String, String>, separator: &str) -> String {
    Vec::from_iter(all.iter().map(|(name, value)| format!("{name}={value}"))).join(separator)
}

const DEPLOYMENTS: &[Field<wire::DeploymentInfo>] = &[
    column("NAME").cell(|it, _| it.name.clone()),
    column("BUNDLE").cell(|it, _| spec(&it.spec).bundle),
    column("REVISION").cell(|it, _| it.revision.to_string()),
    column("STATE").cell(|it, _| it.state.clone()),
    column("CURRENT").cell(|it, _| it.nodes.unwrap_or_default().current.to_string()),
    column("BEHIND").cell(|it, _| it.nodes.unwrap_or_default().behind.to_string()),
    column("STUCK").cell(|it, _| it.nodes.unwrap_or_default().stuck.to_string()),
    column("CONFLICT").cell(|it, _| it.nodes.unwrap_or_default().conflict.to_string()),
    column("OFFLINE").cell(|it, _| it.nodes.unwrap_or_default().offline.to_string()),
    text("SELECTOR").cell(|it, _| selector(it)),
    wide("REASON").cell(|it, _| it.reason.clone()),
];

const GROUPS: &[Field<wire::Group>] = &[
    column("GROUP").cell(|it, _| it.value.clone()),
    column("CURRENT").cell(|it, _| it.nodes.unwrap_or_default().current.to_string()),
    column("BEHIND").cell(|it, _| it.nodes.unwrap_or_default().behind.to_string()),
    column("STUCK").cell(|it, _| it.nodes.unwrap_or_default().stuck.to_string()),
    column("CONFLICT").cell(|it, _| it.nodes.unwrap_or_default().conflict.to_string()),
    column("OFFLINE").cell(|it, _| it.nodes.unwrap_or_default().offline.to_string()),
];

const NODES: &[Field<wire::NodeState>] = &[
    column("NODE").cell(|it, _| it.name.clone()),
    column("STATE").cell(|it, _| it.state.clone()),
    column("VERSION").cell(|it, _| it.version.clone()),
    wide("SETTINGS").cell(|it, _| pairs(&it.settings, " ")),
    text("CAUSE").cell(|it, _| it.cause.clone()),
];

const REVISIONS: &[Field<wire::RevisionInfo>] = &[
    column("REVISION").cell(|it, _| it.number.to_string()),
    column("BUNDLE").cell(|it, _| spec(&it.spec).bundle),
    column("STATE").cell(|it, _| it.state.clone()),
    column("CREATED").cell(|it, now| Moment(it.created_at_ms).to_text(now)),
    column("BY").cell(|it, _| it.by.clone()),
    wide("SECRETS").cell(|it, _| it.secrets.join(" ")),
    text("CHANGES").cell(|it, _| it.changes.join(", ")),
    text("REASON").cell(|it, _| it.reason.clone()),
];

/// The numbers of nodes, as in `3 current, 1 offline`.
pub(super) fn counts(it: &wire::DeploymentInfo) -> String {
    let it = it.nodes.unwrap_or_default();
    let others = [
        (it.behind, "behind"),
        (it.stuck, "stuck"),
        (it.conflict, "in conflict"),
        (it.offline, "offline"),
    ];
    let others = others
        .iter()
        .filter(|it| it.0 > 0)
        .map(|(count, state)| format!(", {count} {state}"));
    format!(
        "{} of {} current{}",
        it.current,
        it.total,
        String::from_iter(others)
    )
}

fn summary(it: &wire::DeploymentInfo) -> Vec<(&'static str, String)> {
    vec![
        ("deployment", it.name.clone()),
        ("revision", it.revision.to_string()),
        ("bundle", spec(&it.spec).bundle),
        ("state", it.state.clone()),
        ("reason", it.reason.clone()),
        ("nodes", counts(it)),
    ]
}

pub(super) fn list(out: Out, answer: wire::ListDeploymentsResponse) -> Result {
    out.messages(&answer.deployments, DEPLOYMENTS, answer.read.into())
}

pub(super) fn history(out: Out, answer: &wire::GetDeploymentResponse) -> Result {
    out.messages(&answer.revisions, REVISIONS, answer.read.into())
}

/// Prints the response to a change or a dry run.
pub(super) fn change(out: Out, it: &wire::DeploymentChange) -> Result {
    let mut facts = it.deployment.as_ref().map(summary).unwrap_or_default();
    if it.write.is_none() {
        facts.push((
            "dry run",
            format!("it would be {}", if it.changed { "changed" } else { "unchanged" }),
        ));
    }
    out.message(it, it.write.into(), &facts)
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

/// Prints the end of a wait, with the nodes that have a problem.
pub(crate) fn outcome(out: Out, answer: &wire::GetDeploymentResponse) -> Result {
    let mut answer = answer.clone();
    answer
        .nodes
        .retain(|it| !out.format.is_table() || ["stuck", "conflict"].contains(&it.state.as_str()));
    with_nodes(
        out,
        &answer,
        &[],
        &summary(&answer.deployment.clone().unwrap_or_default()),
    )
}

fn pace(it: &palyra_proto::rollout::v1::RolloutSpec) -> String {
    let time = |ms: u64| if ms > 0 { span(ms) } else { String::new() };
    let in_flight = Some(it.max_in_flight).filter(|it| *it > 0);
    let options = [
        ("waves", it.waves.join(",")),
        ("soak", time(it.soak_ms)),
        ("check", it.check.clone()),
        ("max-failures", it.max_failures.clone()),
        ("max-in-flight", in_flight.iter().map(u32::to_string).collect()),
        ("per-label", it.per_label.clone()),
        ("window", it.window.clone()),
        ("zone", it.zone.clone()),
        ("deadline", time(it.timeout_ms)),
        ("silence-timeout", time(it.silence_ms)),
    ];
    let given = options.iter().filter(|it| !it.1.is_empty());
    Vec::from_iter(given.map(|(name, value)| format!("--{name} {value}"))).join(" ")
}

pub(super) fn describe(
    out: Out,
    asked: &wire::GetDeploymentRequest,
    answer: &wire::GetDeploymentResponse,
) -> Result {
    let it = answer.deployment.clone().unwrap_or_default();
    let (spec, mut facts) = (spec(&it.spec), summary(&it));
    let earlier =
        (it.completed_revision != it.revision && it.completed_revision > 0).then_some(it.completed_revision);
    facts.extend(earlier.map(|it| ("last completed", it.to_string())));
    facts.push(("selector", selector(&it)));
    facts.push(("pace", spec.rollout.as_ref().map(pace).unwrap_or_default()));
    facts.push(("settings", pairs(&spec.settings, " ")));
    let layer = |it: &wire::Override| {
        format!(
            "{}{}: {}",
            pairs(&it.labels, ","),
            it.node,
            pairs(&it.settings, " ")
        )
    };
    facts.extend(spec.overrides.iter().map(|it| ("for", layer(it))));
    facts.extend(
        answer
            .revisions
            .first()
            .map(|it| ("secrets", it.secrets.join(", "))),
    );
    let own = answer.nodes.first().filter(|_| !asked.node.is_empty());
    facts.extend(own.map(|it| ("node's settings", pairs(&it.settings, " "))));
    // A table may cut a cause short.
    facts.extend(own.map(|it| ("cause", it.cause.clone())));
    let mut groups = answer.groups.clone();
    groups.retain(|_| asked.node.is_empty() && answer.groups.iter().any(|it| !it.value.is_empty()));
    for group in &mut groups {
        let label = &asked.group_by;
        group.value = if group.value.is_empty() {
            format!("no {label}")
        } else {
            format!("{label}={}", group.value)
        };
    }
    with_nodes(out, answer, &groups, &facts)
}
