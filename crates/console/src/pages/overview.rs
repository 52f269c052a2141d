//! The overview page: items that need attention, key figures, the last day, the fleet by label, recent changes and the
//! cluster.

mod attention;
pub(crate) mod by_label;

use std::collections::BTreeMap;

use palyra_proto::cluster::v1::StatusResponse;
use palyra_proto::dispatch::v1::ListResponse;
use palyra_proto::history::v1::GetHistoryResponse;
use palyra_proto::worker::v1::GetFleetResponse;

use super::{approvals, cluster, journal};
use crate::actions::table as action;
use crate::charts::Bar;
use crate::day::{Chart, Day};
use crate::list::newest;
use crate::params::Params;
use crate::view::{Body, Figure, Note, Page, Section, item, link, strong, text};
use crate::visit::{Result, Visit};
use crate::words::{count, grouped};

/// The maximum number of items shown for each kind of problem. The list pages show the rest.
const NAMED: u32 = 4;
/// The warnings about what the page lists in more detail: gone nodes, approvals, checks, rollouts and deployments.
const LISTED: [&str; 8] = [
    "E1530", "E1531", "E1534", "E2050", "E2930", "E2931", "E2933", "E2934",
];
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
    status
        .warnings
        .retain(|warning| !LISTED.iter().any(|code| warning.starts_with(code)));
    let workers = visit.if_open("WorkerService/GetFleet", Params::default()).await?;
    let workers: GetFleetResponse = workers.unwrap_or_default();
    let recent = newest(NAMED)
        .and("states", "awaiting_local_mediation")
        .and("counts", true)
        .and("since_ms", visit.now_ms - HOUR_MS);
    let jobs: ListResponse = visit.ask("DispatchService/List", recent).await?;
    let by_label = by_label::section(visit, view.get("by")).await?;
    let mut needs = cluster::troubles(&status);
    needs.extend(by_label.outages);
    needs.extend(attention::machines(visit, &by_label.label).await?);
    needs.extend(approvals::waiting(visit, NAMED).await?);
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
                "Nothing. All replicas are responding, no node is missing or unhealthy, and no change is waiting.",
            )],
            Vec::new(),
        ));
    }
    let mut sections = vec![
        Section::new("Needs attention", Body::Notes(needs)),
        figures(visit, &status, &jobs.page.unwrap_or_default().counts, &workers),
    ];
    sections.extend(last_day(visit).await?);
    sections.extend(by_label.section);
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
    figures.retain(|figure| visit.has_page(figure.to));
    if !visit.uses_workers {
        figures.retain(|figure| figure.to != "workers");
    }
    Section::new("Figures", Body::Figures(figures))
}
