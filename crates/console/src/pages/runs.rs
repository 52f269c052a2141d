//! The run list, and the page of a single run with its output and files.

use palyra_proto::run::v1::{GetRunResponse, ListRunsResponse, RunInfo, RunLogsResponse};

use super::jobs::{output, took, why};
use super::journal;
use crate::actions::table as action;
use crate::list::{List, TEXT_AND_LABELS, newest};
use crate::params::Params;
use crate::view::{Page, Row, Section, Span, actor, because, item, mono, quiet, row, state, text, time};
use crate::visit::{Result, Visit};
use crate::words::{json, size, visible};

static RUNS: List = List {
    path: "runs",
    title: "Runs",
    call: "RunService/List",
    command: "palyra run ls",
    columns: &[
        ("Tool", "name"),
        ("Worker", "node"),
        ("State", "state"),
        ("Submitted~", "created"),
        ("Took~", ""),
        ("By~", ""),
    ],
    boxes: TEXT_AND_LABELS,
    sort: "",
    has_states: true,
    actions: &[&action::CANCEL_RUNS],
};

pub(super) async fn list(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let found = visit.ask::<ListRunsResponse>(RUNS.call, RUNS.request(view)).await;
    RUNS.page(
        visit,
        view,
        found.map(|found| (found.runs.iter().map(run_row).collect(), found.page)),
    )
}

pub(super) async fn of_worker(visit: &Visit<'_>, id: &str) -> Result<Section> {
    let found: ListRunsResponse = visit.ask(RUNS.call, newest(8).and("worker_id", id)).await?;
    Ok(RUNS.excerpt("Latest runs", found.runs.iter().map(run_row).collect()))
}

fn run_row(run: &RunInfo) -> Row {
    row![run.id;
        [item("runs", &run.id, &run.tool)],
        [item("workers", &run.worker_id, &run.worker_name)],
        why(&run.state, &run.waits_for, &run.error_message),
        [time(run.submitted_at_ms)],
        [took(run.submitted_at_ms, run.ended_at_ms)],
        [actor(&run.requested_by)],
    ]
}

pub(super) async fn one(visit: &Visit<'_>, id: &str) -> Result<Page> {
    let found: GetRunResponse = visit.ask("RunService/Get", Params::of("id", id)).await?;
    let run = found.run.unwrap_or_default();
    let (id, is_open) = (&run.id, run.ended_at_ms == 0);
    let logs: RunLogsResponse = visit.ask("RunService/Logs", Params::of("id", id)).await?;
    let download = |path: &str, file: &str| {
        vec![Span::Download(
            format!("../v1/runs/{id}{path}"),
            format!("{id}{file}.json"),
            "Download".to_owned(),
        )]
    };
    let mut sections = vec![
        facts(&run),
        Section::text("Parameters", &json(&run.params)).half(),
    ];
    sections.extend(
        (!run.result.is_empty()).then(|| Section::text("Result", &json(&run.result)).aside(download("", ""))),
    );
    sections.extend([
        output(
            &logs.lines,
            &run.log_tail,
            logs.progress,
            download("/logs", "-logs"),
        ),
        files(&run),
        journal::latest(visit, "Journal", id).await?,
    ]);
    let head = vec![
        state(&run.state),
        action::CANCEL_RUNS
            .button(visit, id)
            .when(is_open && run.state != "cancelling"),
    ];
    Ok(Page {
        restless: is_open,
        ..Page::new("runs", &run.tool, head, sections)
    })
}

fn facts(run: &RunInfo) -> Section {
    let (id, is_open) = (&run.id, run.ended_at_ms == 0);
    let facts = vec![
        ("Worker", vec![item("workers", &run.worker_id, &run.worker_name)]),
        ("Waiting for", vec![text(&run.waits_for)]),
        (
            "Cause",
            vec![
                mono(&run.error_code),
                text(&run.error_message),
                because(&run.reason),
            ],
        ),
        (
            "Exit code",
            vec![text(run.exit_code.to_string()).when(run.has_exit_code)],
        ),
        (
            "Submitted",
            vec![time(run.submitted_at_ms), quiet("by"), actor(&run.requested_by)],
        ),
        ("Took", vec![took(run.submitted_at_ms, run.ended_at_ms)]),
        ("Deadline", vec![time(run.deadline_at_ms).when(is_open)]),
        (
            "Attempt",
            vec![
                text(format!("{} of {}", run.attempt, run.max_attempts)),
                quiet(format!("· {}, fencing token {}", run.effect, run.fence)),
            ],
        ),
        ("Minimum isolation", vec![text(&run.min_isolation)]),
        (
            "Prefers",
            vec![text("a worker on a replica's machine").when(run.prefer_local)],
        ),
        ("Sandbox", vec![text(run.sandbox.join(", "))]),
    ];
    Section::facts("Run", facts)
        .command(&format!("palyra run get {id}"))
        .half()
}

fn files(run: &RunInfo) -> Section {
    let mut rows = Vec::new();
    for (kind, manifest) in [("output", &run.outputs), ("input", &run.inputs)] {
        for file in manifest.iter().flat_map(|manifest| &manifest.entries) {
            let (digest, path) = (hex::encode(&file.digest), visible(&file.path));
            let name = match file.stored {
                true => Span::Download(
                    format!("../v1/runs/{}/files/{digest}", run.id),
                    path.rsplit('/').next().unwrap_or_default().to_owned(),
                    path,
                ),
                false => text(path),
            };
            rows.push(row![rows.len(); [name], [quiet(kind)], [text(size(file.size))], [mono(digest)]]);
        }
    }
    Section::table("Files", &["Path", "Kind", "Size", "SHA-256~"], rows)
}
