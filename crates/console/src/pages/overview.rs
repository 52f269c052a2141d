//! The overview page: items that need attention, key figures, the last day, the fleet by label, recent changes and the
//! cluster.

pub(crate) mod by_label;

use std::collections::BTreeMap;

use palyra_proto::cluster::v1::StatusResponse;
use palyra_proto::dispatch::v1::ListResponse;
use palyra_proto::history::v1::GetHistoryResponse;
use palyra_proto::node::v1::ListNodesResponse;
use palyra_proto::worker::v1::GetFleetResponse;

use super::{approvals, cluster, journal, rollouts};
use crate::actions::table as action;
use crate::charts::Bar;
use crate::day::{Chart, Day};
use crate::list::newest;
use crate::params::Params;
use crate::view::{Body, Figure, Note, Page, Section, because, item, link, strong, text, time, tone};
use crate::visit::{Result, Visit};
use crate::words::{absence, count, grouped};

/// The maximum number of items shown for each kind of problem. The list pages show the rest.
const NAMED: u32 = 4;
const HOUR_MS: u64 = 3_600_000;

pub(super) async fn page(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    if !visit.has_quorum && visit.is_unlimited() {
        // Without a quorum, only the replicas' own status can be read.
        return Ok(Page {
            area: "",
            title: "Overview".to_owned(),
            ..cluster::page(visit).await?
        });
    }
    let mut status: StatusResponse = visit.get("ClusterService/Status").await?;
    // Paused rollouts and waiting approvals are listed below with their links, so leave out the warnings about them.
    let is_listed = |warning: &str| warning.starts_with("E2050") || warning.starts_with("E1531");
    status.warnings.retain(|warning| !is_listed(warning));
    let workers = visit.if_open("WorkerService/GetFleet", Params::default()).await?;
    let workers: GetFleetResponse = workers.unwrap_or_default();
    let recent = newest(NAMED)
        .and("states", "awaiting_local_mediation")
        .and("counts", true)
        .and("since_ms", visit.now_ms - HOUR_MS);
    let jobs: ListResponse = visit.ask("DispatchService/List", recent).await?;
    let (by_label, outages) = by_label::section(visit, view.get("by")).await?;
    let mut needs = cluster::troubles(&status);
    needs.extend(approvals::waiting(visit, NAMED).await?);
    needs.extend(rollouts::paused(visit, NAMED).await?);
    needs.extend(outages);
    needs.extend(absent(visit).await?);
    for job in &jobs.dispatches {
        let line = vec![
            item("jobs", &job.id, &job.capability),
            text("waits for consent at"),
            strong(&job.device_name),
        ];
        needs.push(Note::new("warn", line, Vec::new()));
    }
    needs.extend(broken_workers(&workers));
    if needs.is_empty() {
        needs.push(Note::new(
            "good",
            vec![text(
                "Nothing. All replicas are responding, no nodes are missing, and no approvals are pending.",
            )],
            Vec::new(),
        ));
    }
    let mut sections = vec![
        Section::new("Needs attention", Body::Notes(needs)),
        figures(visit, &status, &jobs.page.unwrap_or_default().counts, &workers),
    ];
    sections.extend(last_day(visit).await?);
    sections.extend(by_label);
    let recent = journal::recent(visit).await?;
    if visit.is_unlimited() {
        sections.extend([recent.half(), cluster::picture(&status)]);
    } else {
        sections.push(recent);
    }
    Ok(Page::new(
        "",
        "Overview",
        vec![action::MINT_PIN.button(visit, "")],
        sections,
    ))
}

fn broken_workers(workers: &GetFleetResponse) -> impl Iterator<Item = Note> {
    ["quarantined", "failed"].into_iter().filter_map(|lifecycle| {
        let sum = *workers.workers.get(lifecycle).filter(|sum| **sum > 0)?;
        let list = link(
            Params::of("states", lifecycle).at("workers"),
            &count(sum, "worker"),
        );
        Some(Note::new("bad", vec![list, text(lifecycle)], Vec::new()))
    })
}

/// Builds the charts of the last day. There are none below feature level 5.
async fn last_day(visit: &Visit<'_>) -> Result<Vec<Section>> {
    let found = visit
        .if_open("HistoryService/GetHistory", Params::default())
        .await?;
    let found: GetHistoryResponse = found.unwrap_or_default();
    if found.periods.is_empty() {
        return Ok(Vec::new());
    }
    let section = |title, chart: Chart| {
        let summary = vec![text(&chart.summary)];
        Section::new(title, Body::Day(Box::new(chart)))
            .aside(summary)
            .half()
    };
    let day = Day::of(&found);
    Ok(vec![
        section("Availability in 24 hours", day.availability(visit)),
        section("Jobs in 24 hours", day.jobs(visit)),
    ])
}

/// Lists the most recently disconnected nodes, except revoked and cordoned nodes.
async fn absent(visit: &Visit<'_>) -> Result<Vec<Note>> {
    let request = newest(NAMED * 4)
        .and("states", "suspect,offline")
        .and("sort", "changed")
        .and("counts", true);
    let found: ListNodesResponse = visit.ask("FleetService/ListNodes", request).await?;
    let missing = found
        .nodes
        .iter()
        .filter(|node| !node.status_reason.contains("revoked") && node.cordon.is_none());
    let notes = missing.take(NAMED as usize).map(|node| {
        let waiting =
            text(format!("· {} waiting", count(node.open_dispatches, "job"))).when(node.open_dispatches > 0);
        let line = vec![
            item("nodes", &node.device_id, &node.name),
            text(format!("is {}", node.status)),
            because(absence(&node.status_reason)),
            waiting,
        ];
        Note::new(tone(&node.status), line, vec![time(node.status_since_ms)])
    });
    let mut notes = Vec::from_iter(notes);
    let total = found.page.as_ref().map_or(0, |page| page.total);
    if notes.len() == NAMED as usize && total > u64::from(NAMED) {
        let list = Params::of("states", "suspect,offline")
            .and("sort", "changed")
            .and("descending", true);
        let line = vec![
            link(list.at("nodes"), &count(total, "node")),
            text("are suspect or offline in all"),
        ];
        notes.push(Note::new("bad", line, Vec::new()));
    }
    Ok(notes)
}

fn figures(
    visit: &Visit<'_>,
    status: &StatusResponse,
    jobs: &BTreeMap<String, u64>,
    workers: &GetFleetResponse,
) -> Section {
    let bar = |counts: &BTreeMap<String, u64>| {
        Bar::of(counts.iter().map(|(state, sum)| (state.as_str(), *sum)).collect())
    };
    let figure = |label, to, value, unit, bar| Figure {
        label,
        to,
        value: grouped(value),
        unit,
        bar,
    };
    let fleet = status.fleet.unwrap_or_default();
    let offline = fleet
        .nodes
        .saturating_sub(fleet.online + fleet.suspect + fleet.gone);
    let nodes = Bar::of(vec![
        ("online", fleet.online),
        ("suspect", fleet.suspect),
        ("offline", offline),
        ("gone", fleet.gone),
    ]);
    let up = status.replicas.iter().filter(|replica| replica.reachable).count() as u64;
    let replicas = Bar::of(vec![
        ("online", up),
        ("unreachable", status.replicas.len() as u64 - up),
    ]);
    let mut figures = vec![
        figure(
            "Nodes online",
            "nodes",
            fleet.online,
            format!("of {}", grouped(fleet.nodes)),
            nodes,
        ),
        figure(
            "Single jobs in the last hour",
            "jobs",
            jobs.values().sum(),
            format!("with {} open", grouped(fleet.open_dispatches)),
            bar(jobs),
        ),
        figure(
            "Worker slots in use",
            "workers",
            workers.slots_used,
            format!("of {}", grouped(workers.slots)),
            bar(&workers.workers),
        ),
        figure(
            "Failures tolerated",
            "cluster",
            status.failures_tolerated.into(),
            format!("of {}", count(status.voters.into(), "replica")),
            replicas,
        ),
    ];
    figures.retain(|it| visit.has_page(it.to));
    Section::new("Figures", Body::Figures(figures))
}
