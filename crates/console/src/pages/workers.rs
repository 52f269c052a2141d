//! The pages that show workers and their leases.

use palyra_proto::run::v1::{LeaseInfo, ListLeasesResponse};
use palyra_proto::worker::v1::{GetWorkerResponse, HoldInfo, ListWorkersResponse, WorkerInfo};
use palyra_types::Isolation;

use super::{journal, runs};
use crate::actions::table as action;
use crate::list::{List, TEXT_AND_LABELS};
use crate::params::Params;
use crate::view::{
    Line, Page, Row, Section, Span, actor, because, item, mono, number, quiet, row, state, text, time,
};
use crate::visit::{Result, Visit};
use crate::words::{spaced, visible};

static WORKERS: List = List {
    path: "workers",
    title: "Workers",
    call: "WorkerService/ListWorkers",
    command: "palyra worker ls",
    columns: &[
        ("Worker", "name"),
        ("State", "state"),
        ("Since~", "changed"),
        ("Slots", ""),
        ("Tools~", ""),
        ("Evidence~", ""),
    ],
    boxes: TEXT_AND_LABELS,
    sort: "name",
    has_states: true,
    actions: &[&action::DRAIN, &action::RELEASE, &action::QUARANTINE],
};

static LEASES: List = List {
    path: "leases",
    title: "Leases",
    call: "LeaseService/ListLeases",
    command: "palyra lease ls",
    columns: &[
        ("Run", "name"),
        ("Worker~", "node"),
        ("State", "state"),
        ("Fencing token~", ""),
        ("Granted~", "created"),
        ("Ends~", ""),
        ("Action", ""),
    ],
    boxes: TEXT_AND_LABELS,
    sort: "",
    has_states: true,
    actions: &[],
};

pub(super) async fn list(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let found = visit
        .ask::<ListWorkersResponse>(WORKERS.call, WORKERS.request(view))
        .await;
    WORKERS.page(
        visit,
        view,
        found.map(|found| (found.workers.iter().map(worker_row).collect(), found.page)),
    )
}

pub(super) async fn leases(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let found = visit
        .ask::<ListLeasesResponse>(LEASES.call, LEASES.request(view))
        .await;
    LEASES.page(
        visit,
        view,
        found.map(|found| (lease_rows(visit, &found.leases), found.page)),
    )
}

fn worker_row(worker: &WorkerInfo) -> Row {
    row![worker.id;
        [item("workers", &worker.id, &worker.name)],
        [state(&worker.lifecycle), because(spaced(&worker.lifecycle_reason))],
        [time(worker.lifecycle_since_ms)],
        [text(format!("{} of {}", worker.slots_used, worker.slots))],
        tools(worker),
        [quiet(&worker.evidence)],
    ]
}

fn tools(worker: &WorkerInfo) -> Line {
    let claimed = worker
        .attestation
        .iter()
        .flat_map(|attested| &attested.capabilities);
    claimed
        .map(|tool| Span::Text("tag", visible(&tool.name)))
        .collect()
}

/// Lists the tools for which the worker claims an isolation, such as `csv.sum: process`.
fn isolation(worker: &WorkerInfo) -> String {
    let claimed = worker
        .attestation
        .iter()
        .flat_map(|attested| &attested.capabilities);
    let claims = claimed.filter(|tool| tool.isolation != 0).map(|tool| {
        let level = Isolation::of_claim(tool.isolation).map_or("unknown", Isolation::as_str);
        format!("{}: {level}", tool.name)
    });
    claims.collect::<Vec<_>>().join(", ")
}

fn lease_rows(visit: &Visit<'_>, leases: &[LeaseInfo]) -> Vec<Row> {
    let lease_row = |lease: &LeaseInfo| {
        let is_held = ["granted", "active"].contains(&lease.state.as_str());
        row![lease.id;
            [item("runs", &lease.run_id, &lease.tool)],
            [item("workers", &lease.worker_id, &lease.worker_name)],
            [state(&lease.state), because(spaced(&lease.end_reason)).when(!is_held)],
            [number(lease.fence)],
            [time(lease.granted_at_ms)],
            [time(if lease.ended_at_ms > 0 { lease.ended_at_ms } else { lease.deadline_at_ms })],
            [action::REVOKE_LEASE.button(visit, &lease.id).when(is_held)],
        ]
    };
    leases.iter().map(lease_row).collect()
}

pub(super) async fn one(visit: &Visit<'_>, id: &str) -> Result<Page> {
    let found: GetWorkerResponse = visit.ask("WorkerService/GetWorker", Params::of("id", id)).await?;
    let worker = found.worker.unwrap_or_default();
    let (id, attested, refused) = (
        &worker.id,
        worker.attestation.clone().unwrap_or_default(),
        worker.refusal.clone().unwrap_or_default(),
    );
    let hold = |hold: &Option<HoldInfo>| {
        hold.iter()
            .flat_map(|hold| [text(&hold.reason), quiet("by"), actor(&hold.by), time(hold.at_ms)])
            .collect()
    };
    let facts = vec![
        ("Machine", vec![item("nodes", id, &worker.name)]),
        (
            "Since",
            vec![
                time(worker.lifecycle_since_ms),
                because(spaced(&worker.lifecycle_reason)),
            ],
        ),
        ("Quarantine", hold(&worker.quarantine)),
        ("Drain", hold(&worker.drain)),
        ("Failure", hold(&worker.failure)),
        (
            "Slots",
            vec![text(format!("{} of {} in use", worker.slots_used, worker.slots))],
        ),
        ("Tools", tools(&worker)),
    ];
    let statement = vec![
        ("Refused", vec![mono(&refused.code), text(&refused.message)]),
        ("Evidence", vec![text(&attested.evidence)]),
        ("Isolation", vec![text(isolation(&worker))]),
        ("Local", vec![text("on a replica's machine").when(attested.local)]),
        ("Expires", vec![time(attested.expires_at_ms)]),
        (
            "Policy",
            vec![text(format!("version {}", attested.policy_version))],
        ),
        ("Image", vec![mono(&attested.image)]),
        ("Build", vec![mono(&attested.build)]),
        ("Artifact", vec![mono(&attested.artifact)]),
    ];
    let sections = vec![
        Section::facts("Worker", facts)
            .command(&format!("palyra worker describe {id}"))
            .half(),
        Section::facts("Attestation", statement).half(),
        LEASES.excerpt("Leases", lease_rows(visit, &worker.leases)),
        runs::of_worker(visit, id).await?,
        journal::latest(visit, "Journal", id).await?,
    ];
    let drain = if worker.drain.is_some() {
        &action::RELEASE
    } else {
        &action::DRAIN
    };
    let head = vec![
        state(&worker.lifecycle),
        drain.button(visit, id),
        action::REVERIFY.button(visit, id),
        action::QUARANTINE
            .button(visit, id)
            .when(worker.quarantine.is_none()),
    ];
    Ok(Page::new("workers", &worker.name, head, sections))
}
