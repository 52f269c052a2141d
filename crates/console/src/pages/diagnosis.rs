//! The diagnosis page: the problems that the replicas report, the load of each process, and the busiest calls.
//!
//! It works without a quorum. `palyra doctor` runs further checks, which need the operator's own machine.

use std::collections::BTreeMap;

use palyra_proto::ca::v1::StatusResponse as CaStatus;
use palyra_proto::cluster::v1::StatusResponse;
use palyra_proto::debug::v1::{ReplicaReport, ReplicaReports};

use super::cluster;
use super::parts::{problem, wrapped};
use crate::actions::table as action;
use crate::view::{Body, Note, Page, Row, Section, mono, number, quiet, row, strong, text, time};
use crate::visit::{Result, Visit};
use crate::words::{duration, grouped, size};

/// The number of calls that the page lists.
const BUSIEST: usize = 10;

pub(super) async fn page(visit: &Visit<'_>) -> Result<Page> {
    let status: StatusResponse = visit.get("ClusterService/Status").await?;
    let reports = visit
        .get::<ReplicaReports>("DebugService/InspectReplicas")
        .await?
        .replicas;
    let mut notes = cluster::troubles(&status);
    for report in &reports {
        let causes = report
            .vitals
            .iter()
            .flat_map(|it| [&it.not_ready, &it.trace_problem]);
        let note = |cause: &String| Note::new("warn", vec![strong(&report.name), text(cause)], Vec::new());
        notes.extend(causes.filter(|cause| !cause.is_empty()).map(note));
    }
    if visit.has_quorum {
        let ca: CaStatus = visit.get("CaService/Status").await?;
        let new = ca.warnings.iter().filter(|it| !status.warnings.contains(it));
        notes.extend(new.map(|warning| problem("warn", warning, "")));
    }
    if notes.is_empty() {
        notes.push(problem("good", "The replicas report no problem.", ""));
    }
    let further = quiet("The command below also checks clocks, links, disks and versions.");
    let headings = [
        "Replica",
        "Up for",
        "Memory",
        "CPU time~",
        "Open files~",
        "Disk sync, p99~",
        "Log level~",
    ];
    let sections = vec![
        Section::new("Findings", Body::Notes(notes))
            .aside(vec![further])
            .command("palyra doctor"),
        Section::table("Processes", &headings, reports.iter().map(process).collect())
            .aside(vec![action::SET_LOG_LEVEL.button(visit, "")])
            .command("palyra debug log-level"),
        calls(&reports),
    ];
    Ok(Page::new("diagnosis", "Diagnosis", Vec::new(), sections))
}

fn millis(us: u64) -> String {
    format!("{}.{} ms", grouped(us / 1_000), us % 1_000 / 100)
}

fn process(report: &ReplicaReport) -> Row {
    let Some(it) = &report.vitals else {
        return row![report.id; [strong(&report.name)], [wrapped(&report.problem)]];
    };
    let level = it.log_level.clone().unwrap_or_default();
    row![report.id;
        [strong(&report.name)],
        [text(duration(it.uptime_ms))],
        [text(size(it.resident_bytes))],
        [text(duration(it.cpu_ms))],
        [text(format!("{} of {}", grouped(it.open_files), grouped(it.open_files_limit)))],
        [text(millis(it.sync_p99_us)).when(it.recent_syncs > 0)],
        [mono(&level.level), quiet("ends").when(level.until_ms != 0), time(level.until_ms)],
    ]
}

fn calls(reports: &[ReplicaReport]) -> Section {
    let mut sums: BTreeMap<&str, [u64; 3]> = BTreeMap::new();
    for it in reports
        .iter()
        .flat_map(|report| &report.vitals)
        .flat_map(|vitals| &vitals.calls)
    {
        let [count, errors, total_us] = sums.entry(&it.call).or_default();
        (*count, *errors, *total_us) = (*count + it.count, *errors + it.errors, *total_us + it.total_us);
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|(_, [count, ..])| u64::MAX - count);
    let rows = sums.into_iter().take(BUSIEST).map(|(call, [count, errors, total_us])| {
        row![call; [mono(call)], [number(count)], [number(errors)], [text(millis(total_us / count.max(1)))]]
    });
    Section::table(
        "Busiest calls",
        &["Call", "Count", "Errors", "Mean time~"],
        rows.collect(),
    )
    .aside(vec![quiet("On all replicas, since each started.")])
    .command("palyra top")
}
