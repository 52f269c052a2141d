//! The list of deployments, and the page of one deployment with its nodes, settings and revisions.

use std::collections::BTreeMap;

use palyra_proto::deployment::v1::{
    DeploymentChange, DeploymentInfo, DeploymentSpec, GetDeploymentResponse, Group, ListDeploymentsResponse,
    NodeCounts, NodeState, RevisionInfo,
};
use palyra_types::Condition;

use super::parts::{problem, tags, wrapped};
use super::rollouts::selection;
use crate::actions::table as action;
use crate::params::Params;
use crate::view::{
    Body, Line, Page, Row, Section, Span, actor, item, link, mono, number, quiet, row, state, text, time,
    tone,
};
use crate::visit::{Result, Visit, refusal};
use crate::words::{count, grouped, quoted};

/// The most nodes that are listed above the settings.
const SHORT_LIST: usize = 25;
/// The headings of the cells that [`with_counts`] adds.
const COUNTS: [&str; 6] = ["Health", "Current", "Behind", "Stuck", "Conflict", "Offline"];

fn with_counts(mut row: Row, nodes: Option<NodeCounts>) -> Row {
    let nodes = nodes.unwrap_or_default();
    row.cells.push(health(nodes));
    let counts = [
        ("current", nodes.current),
        ("behind", nodes.behind),
        ("stuck", nodes.stuck),
        ("conflict", nodes.conflict),
        ("offline", nodes.offline),
    ];
    row.cells.extend(counts.map(|(state, count)| match count {
        0 => vec![quiet("0")],
        _ => vec![Span::State(tone(state), grouped(count.into()))],
    }));
    row
}

/// The numbers of nodes by health, the worst first.
fn health(nodes: NodeCounts) -> Line {
    let counts = [
        ("failing", nodes.failing),
        ("stopped", nodes.stopped),
        ("not known", nodes.not_known()),
        ("working", nodes.working),
    ];
    counts
        .into_iter()
        .filter(|(_, count)| *count > 0)
        .map(|(word, count)| Span::State(tone(word), format!("{} {word}", grouped(count.into()))))
        .collect()
}

/// The deployment in a response, and its spec.
pub(crate) fn required(deployment: &Option<DeploymentInfo>) -> Result<(&DeploymentInfo, &DeploymentSpec)> {
    let found = deployment
        .as_ref()
        .and_then(|info| Some((info, info.spec.as_ref()?)));
    found.ok_or_else(|| {
        refusal(
            "internal",
            "the response has no deployment",
            "see the replica's log",
        )
    })
}

/// Shows the result of a dry run, with its warnings. `summary` describes the change, and may be empty.
pub(crate) fn preview(change: &DeploymentChange, summary: &str) -> Result<Vec<Section>> {
    let (info, spec) = required(&change.deployment)?;
    let total = info.nodes.map_or(0, |nodes| nodes.total);
    let facts = vec![
        ("Deployment", vec![text(&info.name)]),
        ("Change", vec![text(summary)]),
        ("Bundle", vec![mono(&spec.bundle)]),
        ("Revision", vec![number(info.revision)]),
        ("Nodes", vec![text(count(total.into(), "node"))]),
    ];
    let mut sections = vec![Section::facts("Preview", facts)];
    if !change.warnings.is_empty() || !change.departures.is_empty() {
        let warnings = change
            .warnings
            .iter()
            .chain(&change.departures)
            .map(|warning| problem("warn", warning, ""));
        sections.push(Section::new("Warnings", Body::Notes(warnings.collect())));
    }
    if !change.notes.is_empty() {
        let notes = change.notes.iter().map(|note| problem("info", note, ""));
        sections.push(Section::new("Downloads", Body::Notes(notes.collect())));
    }
    Ok(sections)
}

/// Formats labels or settings as `name=value`.
pub(crate) fn pairs(all: &BTreeMap<String, String>) -> Vec<String> {
    Vec::from_iter(all.iter().map(|(name, value)| format!("{name}={value}")))
}

pub(super) async fn list(visit: &Visit<'_>) -> Result<Page> {
    let found: ListDeploymentsResponse = visit.get("DeploymentService/ListDeployments").await?;
    let rows = found.deployments.into_iter().map(|info| {
        let row = row![info.name;
            [item("deployments", &info.name, &info.name)],
            [mono(bundle(&info.spec))],
            [number(info.revision)],
            [state(&info.state)],
        ];
        with_counts(row, info.nodes)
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

fn bundle(spec: &Option<DeploymentSpec>) -> &str {
    spec.as_ref().map_or("", |spec| &spec.bundle)
}

/// The page of one deployment. With `node` in the query, it lists only that node.
pub(super) async fn one(visit: &Visit<'_>, name: &str, view: &Params) -> Result<Page> {
    let request = view.only(&["node"]).and("name", name).and("all_nodes", true);
    let found: GetDeploymentResponse = visit.ask("DeploymentService/GetDeployment", request).await?;
    let (info, spec) = required(&found.deployment)?;
    let mut sections = vec![summary(info, spec, found.revisions.first())];
    for warning in &info.warnings {
        sections.push(Section::note("Warning", "warn", vec![text(warning)]));
    }
    if let Some(output) = service_output(&found.nodes) {
        sections.push(output);
    } else if view.has("node") && visit.sees_results {
        let line = vec![text(
            "No job of this revision has reported any output from this node.",
        )];
        sections.push(Section::note("Last output of the service", "idle", line));
    }
    let nodes_at = sections.len();
    sections.extend([settings(visit, spec), history(visit, info, &found.revisions)]);
    // A long list goes below the settings and the history, so that it does not push them out of sight.
    let place = if found.nodes.len() > SHORT_LIST {
        sections.len()
    } else {
        nodes_at
    };
    sections.insert(place, nodes(visit, info, &found, view.has("node")));
    sections.push(sites(&found.groups));
    let bundle_name = spec.bundle.split('@').next().unwrap_or_default();
    sections.extend(super::saved_data::of_bundle(visit, bundle_name, view).await);
    let head = head(visit, info, &found.revisions);
    Ok(Page::new("deployments", &info.name, head, sections))
}

/// Shows the state, and the actions that apply to it.
fn head(visit: &Visit<'_>, info: &DeploymentInfo, revisions: &[RevisionInfo]) -> Line {
    let name = &info.name;
    let nodes = info.nodes.unwrap_or_default();
    let author = revisions
        .first()
        .and_then(|latest| match latest.transferred_to.as_str() {
            "" => latest.by.split('/').next(),
            owner => Some(owner),
        })
        .unwrap_or("its author");
    let is_stopped = info.state == "stopped";
    let is_paused = info.state == "paused";
    let is_foreign = !visit.overrides_owners && author != visit.operator && !is_stopped;
    let only_author = format!("only {author} or an admin may do this");
    let has_failed = revisions.first().is_some_and(|latest| latest.failed);
    let noun = if has_failed { "failed revision" } else { "revision" };
    let latest = format!("{noun} {} ({})", info.revision, bundle(&info.spec));
    // After a pause for failures, a retry is allowed, and a pause also stops the last completed revision.
    let pause = if is_paused {
        "Pause repairs too"
    } else {
        "Pause deployment"
    };
    let mut line = vec![
        state(&info.state),
        Span::State(
            "bad",
            format!("failing on {}", count(nodes.failing.into(), "node")),
        )
        .when(nodes.failing > 0),
        action::CHANGE_VERSION.button(visit, name),
        action::PAUSE_DEPLOYMENT
            .button(visit, name)
            .labelled(pause)
            .when(!info.is_held()),
        action::RESUME_DEPLOYMENT
            .button(visit, name)
            .labelled(&format!("Resume {latest}"))
            .off_if(is_foreign, &only_author)
            .when(is_stopped || is_paused),
        action::RETRY_DEPLOYMENT
            .button(visit, name)
            .labelled(&format!("Retry {latest}"))
            .off_if(is_foreign, &only_author)
            .when(nodes.stuck > 0 && !info.is_held() && !is_stopped),
    ];
    let completed = revisions
        .iter()
        .find(|revision| revision.completed_at_ms != 0 && revision.spec != info.spec);
    line.extend(completed.map(|revision| deploy_button(visit, name, "Roll back to", revision)));
    line
}

/// A button that deploys an earlier revision again. Its label names the revision and the version after `verb`.
fn deploy_button(visit: &Visit<'_>, name: &str, verb: &str, revision: &RevisionInfo) -> Span {
    let form = Params::of("name", name).and("revision", revision.number);
    let label = format!("{verb} revision {} ({})", revision.number, bundle(&revision.spec));
    action::ROLLBACK_DEPLOYMENT
        .button_with(visit, &form)
        .labelled(&label)
}

fn summary(info: &DeploymentInfo, spec: &DeploymentSpec, latest: Option<&RevisionInfo>) -> Section {
    let is_ahead = ![0, info.revision].contains(&info.completed_revision);
    let request = link("approvals", "Open the request").when(info.state == "awaiting_approval");
    let mut facts = vec![
        ("Reason", vec![text(&info.reason), request]),
        ("Health", info.nodes.map_or_else(Vec::new, health)),
        ("Bundle", vec![mono(&spec.bundle)]),
        ("Revision", vec![number(info.revision)]),
        (
            "Last completed",
            vec![number(info.completed_revision).when(is_ahead)],
        ),
    ];
    if let Some(rollout) = &spec.rollout {
        facts.push((
            "Nodes",
            vec![selection(rollout), super::parts::of_teams(&rollout.teams)],
        ));
        facts.push(("Waves", vec![text(rollout.waves.join(", "))]));
    }
    let secrets = latest.iter().flat_map(|revision| &revision.secrets);
    let links = secrets.map(|label| item("secrets", label.split('@').next().unwrap_or(label), label));
    facts.push(("Secrets", links.collect()));
    Section::facts("Deployment", facts).command(&format!("palyra deployment describe {}", quoted(&info.name)))
}

fn service_output(nodes: &[NodeState]) -> Option<Section> {
    let node = nodes.iter().find(|node| !node.service_output.is_empty())?;
    let section = Section::text("Last output of the service", &node.service_output);
    Some(section.aside(vec![item("nodes", &node.device_id, &node.name)]))
}

fn sites(groups: &[Group]) -> Section {
    let rows = groups.iter().map(|group| {
        let site = [text(&group.value), quiet("no site").when(group.value.is_empty())];
        with_counts(row![format!("site={}", group.value); site], group.nodes)
    });
    let columns = [&["Site"][..], &COUNTS].concat();
    Section::table("By site", &columns, rows.collect())
}

fn nodes(
    visit: &Visit<'_>,
    info: &DeploymentInfo,
    found: &GetDeploymentResponse,
    is_filtered: bool,
) -> Section {
    let path = format!("deployments/{}", info.name);
    let listed = found.nodes.len() as u64;
    let total = info.nodes.map_or(0, |nodes| u64::from(nodes.total));
    let aside = if is_filtered {
        link(&path, "All nodes")
    } else {
        quiet(format!(
            "the first {} of {}, failing ones first",
            grouped(listed),
            count(total, "node")
        ))
        .when(total > listed)
    };
    let rows = found.nodes.iter().chain(&found.unselected_nodes).map(|node| {
        let health = Condition::parse(&node.health);
        let may_have_output = health == Condition::Failing || node.state == "stuck";
        let output = link(Params::of("node", &node.device_id).at(&path), "Output")
            .when(may_have_output && visit.sees_results && !is_filtered);
        let causes = [node.health_cause.as_str(), &node.cause];
        let causes = Vec::from_iter(causes.into_iter().filter(|cause| !cause.is_empty()));
        row![node.device_id;
            [item("nodes", &node.device_id, &node.name)],
            [state(if health == Condition::Unknown { "not known" } else { health.as_str() })],
            [state(if node.state.is_empty() { "not selected" } else { &node.state })],
            [mono(&node.version)],
            [wrapped(&causes.join("; ")), output],
        ]
    });
    Section::table(
        "Nodes",
        &["Node", "Health", "State", "Version~", "Cause"],
        rows.collect(),
    )
    .aside(vec![aside])
}

fn settings(visit: &Visit<'_>, spec: &DeploymentSpec) -> Section {
    let mut rows = Vec::new();
    if !spec.settings.is_empty() {
        rows.push(row!["all"; [text("all nodes")], [wrapped(&pairs(&spec.settings).join(" · "))]]);
    }
    for (at, layer) in spec.overrides.iter().enumerate() {
        let nodes = [tags(&pairs(&layer.labels)), vec![text(&layer.node)]].concat();
        rows.push(row![at; nodes, [wrapped(&pairs(&layer.settings).join(" · "))]]);
    }
    Section::table("Settings", &["For", "Values"], rows)
        .aside(vec![action::CHANGE_SETTING.button(visit, &spec.name)])
}

fn history(visit: &Visit<'_>, info: &DeploymentInfo, revisions: &[RevisionInfo]) -> Section {
    let rows = revisions.iter().map(|revision| {
        let verb = if revision.failed {
            "Deploy failed"
        } else {
            "Deploy"
        };
        row![revision.number;
            [item("rollouts", &revision.rollout, &format!("Revision {}", revision.number))],
            [mono(bundle(&revision.spec))],
            [state("failed").when(revision.failed), state(&revision.state)],
            [time(revision.created_at_ms), actor(&revision.by)],
            [wrapped(&revision.changes.join(", "))],
            [wrapped(&revision.reason)],
            [deploy_button(visit, &info.name, verb, revision).when(revision.spec != info.spec)],
        ]
    });
    let columns = &[
        "Rollout", "Bundle~", "State", "Created~", "Changes~", "Reason~", "Action",
    ];
    let all = Params::of("action_prefix", "deployment.").and("subject", &info.name);
    Section::table("History", columns, rows.collect())
        .aside(vec![link(all.at("journal"), "Journal")])
        .command(&format!("palyra deployment history {}", quoted(&info.name)))
}
