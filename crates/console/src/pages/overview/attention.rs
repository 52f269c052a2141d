//! The overview's notes about machines: failing checks, deployments, paused rollouts and absent nodes.
//!
//! A note stands for all machines with one cause, and counts them by the value of one label, usually their site. So
//! the list is as short for 10,000 machines as for three.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use palyra_proto::check::v1::{CheckGroup, ListChecksResponse};
use palyra_proto::deployment::v1::{
    DeploymentInfo, GetDeploymentResponse, ListDeploymentsResponse, NodeCounts,
};
use palyra_proto::node::v1::{ListNodesResponse, NodeInfo};
use palyra_types::Condition;

use super::NAMED;
use crate::list::newest;
use crate::pages::rollouts;
use crate::params::Params;
use crate::view::{Note, Span, because, item, link, strong, text, time};
use crate::visit::{Result, Visit};
use crate::words::{absence, count, grouped};

/// The most absent nodes that are read for each state. A further note counts all of them.
const EXAMINED: u32 = 500;
/// The most values of the label in one note.
const PLACES: usize = 3;

pub(super) async fn machines(visit: &Visit<'_>, label: &str) -> Result<Vec<Note>> {
    let request = Params::of("group_by", label);
    let checks: ListChecksResponse = visit.ask("CheckService/ListChecks", request).await?;
    let mut notes = Vec::from_iter(checks.groups.iter().take(NAMED as usize).map(check));
    notes.extend(more(checks.groups.len(), "health", "More failing checks"));

    let mut found: ListDeploymentsResponse = visit.get("DeploymentService/ListDeployments").await?;
    // An application that is down goes before everything else of its tone.
    notes.splice(..0, outages(visit, &found.deployments, label).await?);
    (found.deployments).retain(|it| is_halted(it) || it.nodes.is_some_and(|nodes| blocked(nodes) > 0));
    for it in found.deployments.iter().take(NAMED as usize) {
        notes.push(deployment(visit, it, label).await?);
    }
    notes.extend(more(found.deployments.len(), "deployments", "More deployments"));
    let revisions = Vec::from_iter(found.deployments.iter().map(|it| &*it.rollout));
    notes.extend(rollouts::paused(visit, NAMED, &revisions).await?);

    for states in ["gone", "suspect,offline"] {
        notes.extend(absent(visit, states, label).await?);
    }
    // The sort is stable, so the order above holds within each tone.
    notes.sort_by_key(|note| note.tone != "bad");
    Ok(notes)
}

fn more(found: usize, list: &str, words: &str) -> Option<Note> {
    (found > NAMED as usize).then(|| Note::new("warn", vec![link(list, words)], Vec::new()))
}

/// Sums the nodes of each value, and returns the values with the most nodes first.
fn ranked<'a>(nodes: impl Iterator<Item = (&'a str, u32)>) -> Vec<(&'a str, u32)> {
    let mut sums = BTreeMap::<_, u32>::new();
    for (value, nodes) in nodes.filter(|(value, nodes)| !value.is_empty() && *nodes > 0) {
        *sums.entry(value).or_default() += nodes;
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|(_, nodes)| Reverse(*nodes));
    sums
}

/// Says where the nodes are, such as `in brno (12), oslo (3) and 2 more`.
fn places<'a>(nodes: impl Iterator<Item = (&'a str, u32)>) -> Span {
    let all = ranked(nodes);
    let named = all.iter().take(PLACES).map(|(value, nodes)| match nodes {
        1 => (*value).to_owned(),
        _ => format!("{value} ({})", grouped((*nodes).into())),
    });
    let rest = match all.len().saturating_sub(PLACES) {
        0 => String::new(),
        rest => format!(" and {} more", grouped(rest as u64)),
    };
    text(format!("in {}{rest}", Vec::from_iter(named).join(", "))).when(!all.is_empty())
}

/// Gives the most frequent of `causes` different causes.
fn cause(first: &str, causes: u64) -> Span {
    match causes {
        0 | 1 => because(first),
        _ => because(format!("{first}, and {}", count(causes - 1, "other cause"))),
    }
}

fn check(group: &CheckGroup) -> Note {
    let it = group.example.clone().unwrap_or_default();
    let nodes = match group.nodes.values().sum::<u32>() {
        1 => item("nodes", &it.device_id, &it.node),
        nodes => link(
            Params::of("check", &it.check).at("health"),
            &count(nodes.into(), "node"),
        ),
    };
    let line = vec![
        text("Check"),
        strong(&it.check),
        text(format!("is {} on", it.state)),
        nodes,
        places(group.nodes.iter().map(|(value, nodes)| (&**value, *nodes))),
        cause(&it.cause, group.causes.into()),
    ];
    Note::new(
        if it.state == "critical" { "bad" } else { "warn" },
        line,
        Vec::new(),
    )
}

/// The notes about the deployments whose application is failing or stopped on some nodes.
async fn outages(visit: &Visit<'_>, all: &[DeploymentInfo], label: &str) -> Result<Vec<Note>> {
    let mut affected = Vec::from_iter(
        all.iter()
            .filter(|info| info.nodes.is_some_and(|nodes| nodes.failing + nodes.stopped > 0)),
    );
    affected.sort_by_key(|info| Reverse(info.nodes.map(|nodes| nodes.failing)));
    let mut notes = Vec::new();
    for info in affected.iter().take(NAMED as usize) {
        let request = Params::of("name", &info.name).and("group_by", label);
        let found: GetDeploymentResponse = visit.ask("DeploymentService/GetDeployment", request).await?;
        for (condition, tone, verb) in [
            (Condition::Failing, "bad", "is failing"),
            (Condition::Stopped, "warn", "has a stopped service"),
        ] {
            let total = with_health(info.nodes, condition);
            if total == 0 {
                continue;
            }
            let nodes = found
                .nodes
                .iter()
                .filter(|node| Condition::parse(&node.health) == condition);
            let causes = ranked(nodes.map(|node| (&*node.health_cause, 1)));
            let line = vec![
                text("Deployment"),
                item("deployments", &info.name, &info.name),
                text(format!("{verb} on {}", count(total.into(), "node"))),
                places(
                    found
                        .groups
                        .iter()
                        .map(|group| (&*group.value, with_health(group.nodes, condition))),
                ),
                cause(causes.first().map_or("", |(first, _)| first), causes.len() as u64),
            ];
            notes.push(Note::new(tone, line, Vec::new()));
        }
    }
    notes.extend(more(
        affected.len(),
        "deployments",
        "More deployments that are not working",
    ));
    Ok(notes)
}

fn with_health(nodes: Option<NodeCounts>, condition: Condition) -> u32 {
    nodes.map_or(0, |nodes| match condition {
        Condition::Failing => nodes.failing,
        Condition::Stopped => nodes.stopped,
        Condition::Unknown => nodes.unknown,
        Condition::Working => nodes.working,
    })
}

fn is_halted(it: &DeploymentInfo) -> bool {
    matches!(&*it.state, "paused" | "stopped")
}

/// The nodes that will not get the revision unless somebody acts.
fn blocked(nodes: NodeCounts) -> u32 {
    nodes.stuck + nodes.conflict
}

async fn deployment(visit: &Visit<'_>, it: &DeploymentInfo, label: &str) -> Result<Note> {
    let mut line = vec![text("Deployment"), item("deployments", &it.name, &it.name)];
    let stuck = it.nodes.map_or(0, blocked);
    if stuck == 0 {
        let reason = it.reason.trim_start_matches(&format!("{} ", it.state));
        line.extend([text(format!("is {}", it.state)), because(reason)]);
        return Ok(Note::new("warn", line, Vec::new()));
    }
    let request = Params::of("name", &it.name).and("group_by", label);
    let found: GetDeploymentResponse = visit.ask("DeploymentService/GetDeployment", request).await?;
    let nodes = found
        .nodes
        .iter()
        .filter(|node| matches!(&*node.state, "stuck" | "conflict"));
    let causes = ranked(nodes.map(|node| (&*node.cause, 1)));
    line.extend([
        text(format!("is {}, and", it.state)).when(is_halted(it)),
        text(format!("is stuck on {}", count(stuck.into(), "node"))),
        places(
            found
                .groups
                .iter()
                .map(|it| (&*it.value, it.nodes.map_or(0, blocked))),
        ),
        cause(causes.first().map_or("", |it| it.0), causes.len() as u64),
    ]);
    Ok(Note::new("bad", line, Vec::new()))
}

/// Groups the nodes with these states by their reason. Revoked and cordoned nodes are expected to be absent.
async fn absent(visit: &Visit<'_>, states: &str, label: &str) -> Result<Vec<Note>> {
    let list = Params::of("states", states)
        .and("sort", "changed")
        .and("descending", true);
    let request = newest(EXAMINED).and("states", states).and("sort", "changed");
    let found: ListNodesResponse = (visit.ask("FleetService/ListNodes", request.and("counts", true))).await?;
    let mut groups = BTreeMap::<_, Vec<&NodeInfo>>::new();
    for node in found
        .nodes
        .iter()
        .filter(|node| !node.revoked && node.cordon.is_none())
    {
        groups
            .entry((&node.status, &node.status_reason))
            .or_default()
            .push(node);
    }
    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_by_key(|nodes| Reverse(nodes.len()));
    let total = found.page.as_ref().map_or(0, |page| page.total);
    let note = |nodes: &Vec<&NodeInfo>| {
        let (last, jobs) = (nodes[0], nodes.iter().map(|node| node.open_dispatches).sum());
        let (who, verb) = match nodes.len() {
            1 => (item("nodes", &last.device_id, &last.name), "is"),
            many => (link(list.at("nodes"), &count(many as u64, "node")), "are"),
        };
        let line = vec![
            text("At least").when(total > u64::from(EXAMINED) && nodes.len() > 1),
            who,
            text(format!("{verb} {}", last.status)),
            places(
                nodes
                    .iter()
                    .filter_map(|node| Some((&**node.labels.get(label)?, 1))),
            ),
            because(absence(&last.status_reason)),
            text(format!("· {} waiting", count(jobs, "job"))).when(jobs > 0),
        ];
        let tone = if last.status == "suspect" { "warn" } else { "bad" };
        Note::new(tone, line, vec![time(last.status_since_ms)])
    };
    let mut notes = Vec::from_iter(groups.iter().take(NAMED as usize).map(note));
    if total > u64::from(EXAMINED) || groups.len() > notes.len() {
        let words = text(format!("are {} in all", states.replace(',', " or ")));
        notes.push(Note::new(
            "bad",
            vec![link(list.at("nodes"), &count(total, "node")), words],
            Vec::new(),
        ));
    }
    Ok(notes)
}
