//! The list of deployments, and the page of one deployment with its nodes, settings and revisions.

use std::collections::BTreeMap;

use palyra_proto::deployment::v1::{
    DeploymentInfo, GetDeploymentResponse, Group, ListDeploymentsResponse, NodeCounts, NodeState, Override,
    RevisionInfo,
};
use palyra_types::Role;

use super::parts::{tags, wrapped};
use super::rollouts::selection;
use crate::actions::{Action, table as action};
use crate::params::Params;
use crate::view::{
    Line, Page, Row, Section, Span, actor, item, link, mono, number, quiet, row, state, text, time, tone,
};
use crate::visit::{Result, Visit};
use crate::words::{count, grouped, quoted};

/// The headings of the cells that [`with_counts`] adds.
const COUNTS: [&str; 5] = ["Current", "Behind", "Stuck", "Conflict", "Offline"];

fn with_counts(mut row: Row, nodes: Option<NodeCounts>) -> Row {
    let it = nodes.unwrap_or_default();
    let cell = |(heading, nodes): (&str, u32)| match nodes {
        0 => vec![quiet("0")],
        _ => vec![Span::State(tone(&heading.to_lowercase()), grouped(nodes.into()))],
    };
    let numbers = [it.current, it.behind, it.stuck, it.conflict, it.offline];
    row.cells.extend(COUNTS.into_iter().zip(numbers).map(cell));
    row
}

/// Formats labels or settings as `name=value`.
fn pairs(all: &BTreeMap<String, String>) -> Vec<String> {
    Vec::from_iter(all.iter().map(|(name, value)| format!("{name}={value}")))
}

pub(super) async fn list(visit: &Visit<'_>) -> Result<Page> {
    let found: ListDeploymentsResponse = visit.get("DeploymentService/ListDeployments").await?;
    let rows = found.deployments.into_iter().map(|it| {
        let row = row![it.name;
            [item("deployments", &it.name, &it.name)],
            [mono(it.spec.unwrap_or_default().bundle)],
            [number(it.revision)],
            [state(&it.state)],
        ];
        with_counts(row, it.nodes)
    });
    let columns = [&["Deployment", "Bundle~", "Revision~", "State"][..], &COUNTS].concat();
    let list = Section::table("List", &columns, rows.collect())
        .command("palyra deployment ls")
        .or_first_step(
            "There are no deployments yet. A deployment keeps machines at one version of a bundle, with its settings.",
            "palyra deployment set NAME --bundle BUNDLE@VERSION -l SELECTOR",
        );
    Ok(Page::new("deployments", "Deployments", Vec::new(), vec![list]))
}

pub(super) async fn one(visit: &Visit<'_>, name: &str) -> Result<Page> {
    let found: GetDeploymentResponse =
        (visit.ask("DeploymentService/GetDeployment", Params::of("name", name))).await?;
    let it = found.deployment.unwrap_or_default();
    let sections = vec![
        summary(&it, found.revisions.first()).half(),
        sites(&found.groups).half(),
        nodes(&it, &found.nodes),
        settings(&it),
        history(visit, &it, &found.revisions),
    ];
    let head = head(visit, &it, &found.revisions);
    Ok(Page::new("deployments", &it.name, head, sections))
}

/// Shows the state, and the actions that apply to it.
fn head(visit: &Visit<'_>, it: &DeploymentInfo, revisions: &[RevisionInfo]) -> Line {
    let author = revisions.first().and_then(|it| it.by.split('/').next());
    let (author, is_stopped) = (author.unwrap_or_default(), it.state == "stopped");
    let is_foreign = visit.role < Role::Admin && author != visit.operator && !is_stopped;
    let button = |action: &Action| action.button(visit, &it.name);
    let owned = |action| button(action).off_if(is_foreign, &format!("only {author} or an admin may do this"));
    // After a pause for failures, a retry is allowed, and a pause also stops the last completed revision.
    let has_stuck = it.nodes.is_some_and(|nodes| nodes.stuck > 0);
    let is_held = it.reason.starts_with("paused by ");
    let pause = if it.state == "paused" {
        "Pause repairs too"
    } else {
        "Pause deployment"
    };
    let can_go_back = (revisions.iter()).any(|old| old.completed_at_ms != 0 && old.spec != it.spec);
    vec![
        state(&it.state),
        button(&action::PAUSE_DEPLOYMENT).labelled(pause).when(!is_held),
        owned(&action::RESUME_DEPLOYMENT).when(is_stopped || it.state == "paused"),
        owned(&action::RETRY_DEPLOYMENT).when(has_stuck && !is_held && !is_stopped),
        button(&action::ROLLBACK_DEPLOYMENT).when(can_go_back),
    ]
}

fn summary(it: &DeploymentInfo, latest: Option<&RevisionInfo>) -> Section {
    let spec = it.spec.clone().unwrap_or_default();
    let rollout = spec.rollout.unwrap_or_default();
    let is_ahead = ![0, it.revision].contains(&it.completed_revision);
    let secret = |label: &String| item("secrets", label.split('@').next().unwrap_or_default(), label);
    let request = link("approvals", "Open the request").when(it.state == "awaiting_approval");
    let facts = vec![
        ("Reason", vec![text(&it.reason), request]),
        ("Bundle", vec![mono(&spec.bundle)]),
        ("Revision", vec![number(it.revision)]),
        (
            "Last completed",
            vec![number(it.completed_revision).when(is_ahead)],
        ),
        (
            "Nodes",
            vec![selection(&rollout), super::parts::of_teams(&rollout.teams)],
        ),
        ("Waves", vec![text(rollout.waves.join(", "))]),
        (
            "Secrets",
            latest.iter().flat_map(|it| &it.secrets).map(secret).collect(),
        ),
    ];
    Section::facts("Deployment", facts).command(&format!("palyra deployment describe {}", quoted(&it.name)))
}

fn sites(groups: &[Group]) -> Section {
    let row = |it: &Group| {
        let site = [text(&it.value), quiet("no site").when(it.value.is_empty())];
        with_counts(row![format!("site={}", it.value); site], it.nodes)
    };
    let columns = [&["Site"][..], &COUNTS].concat();
    Section::table("By site", &columns, groups.iter().map(row).collect())
}

fn nodes(it: &DeploymentInfo, listed: &[NodeState]) -> Section {
    let row = |it: &NodeState| {
        let name = item("nodes", &it.device_id, &it.name);
        row![it.device_id; [name], [state(&it.state)], [mono(&it.version)], [wrapped(&it.cause)]]
    };
    let counts = it.nodes.unwrap_or_default();
    let total = u64::from(counts.total - counts.current);
    let cut = quiet(format!(
        "the first {} of {}",
        grouped(listed.len() as u64),
        count(total, "node")
    ));
    let columns = &["Node", "State", "Version~", "Cause"];
    Section::table(
        "Nodes that are not current",
        columns,
        listed.iter().map(row).collect(),
    )
    .aside(vec![cut.when(total > listed.len() as u64)])
}

fn settings(it: &DeploymentInfo) -> Section {
    let spec = it.spec.clone().unwrap_or_default();
    let values = |all: &BTreeMap<String, String>| [wrapped(&pairs(all).join(" · "))];
    let all = (!spec.settings.is_empty()).then(|| row!["all"; [text("all nodes")], values(&spec.settings)]);
    let row = |(at, it): (usize, &Override)| {
        let nodes = [tags(&pairs(&it.labels)), vec![text(&it.node)]].concat();
        row![at; nodes, values(&it.settings)]
    };
    let rows = all.into_iter().chain(spec.overrides.iter().enumerate().map(row));
    Section::table("Settings", &["For", "Values"], rows.collect())
}

fn history(visit: &Visit<'_>, it: &DeploymentInfo, revisions: &[RevisionInfo]) -> Section {
    let row = |one: &RevisionInfo| {
        let back = Params::of("name", &it.name).and("revision", one.number);
        row![one.number;
            [item("rollouts", &one.rollout, &format!("Revision {}", one.number))],
            [mono(one.spec.as_ref().map_or("", |spec| &spec.bundle))],
            [state(&one.state)],
            [time(one.created_at_ms), actor(&one.by)],
            [wrapped(&one.changes.join(", "))],
            [wrapped(&one.reason)],
            [action::ROLLBACK_DEPLOYMENT.button_with(visit, &back).when(one.spec != it.spec)],
        ]
    };
    let columns = &[
        "Rollout", "Bundle~", "State", "Created~", "Changes~", "Reason~", "Action",
    ];
    let all = Params::of("action_prefix", "deployment.").and("subject", &it.name);
    Section::table("History", columns, revisions.iter().map(row).collect())
        .aside(vec![link(all.at("journal"), "Journal")])
        .command(&format!("palyra deployment history {}", quoted(&it.name)))
}
