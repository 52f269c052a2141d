//! The job list, and the page of a single job with its live output.

use palyra_proto::dispatch::v1::{
    DispatchInfo, GetResponse, ListResponse, LogLine, LogsResponse, ProgressInfo,
};

use super::journal;
use crate::actions::table as action;
use crate::list::{List, TEXT_AND_LABELS, newest};
use crate::params::Params;
use crate::view::{
    Line, Page, Row, Section, Span, actor, because, item, link, mono, number, quiet, row, state, strong,
    text, time,
};
use crate::visit::{Result, Visit};
use crate::words::{count, duration, json};

static JOBS: List = List {
    path: "jobs",
    title: "Jobs",
    call: "DispatchService/List",
    command: "palyra job ls",
    columns: &[
        ("Capability", "name"),
        ("Node", "node"),
        ("State", "state"),
        ("Submitted~", "created"),
        ("Took~", ""),
        ("By~", ""),
    ],
    boxes: TEXT_AND_LABELS,
    sort: "",
    has_states: true,
    actions: &[&action::CANCEL_JOBS],
};

pub(super) async fn list(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let found = visit.ask::<ListResponse>(JOBS.call, JOBS.request(view)).await;
    let page = JOBS.page(
        visit,
        view,
        found.map(|found| (found.dispatches.iter().map(job_row).collect(), found.page)),
    )?;
    Ok(Page {
        head: vec![link("nodes?states=online", "Choose a node to run a job")],
        ..page
    })
}

pub(super) async fn of_node(visit: &Visit<'_>, id: &str) -> Result<Section> {
    let found: ListResponse = visit.ask(JOBS.call, newest(8).and("device_id", id)).await?;
    let section = JOBS.excerpt("Latest jobs", found.dispatches.iter().map(job_row).collect());
    Ok(section.command(&format!("palyra job ls --node {id}")))
}

fn job_row(job: &DispatchInfo) -> Row {
    row![job.id;
        [item("jobs", &job.id, &job.capability)],
        [item("nodes", &job.device_id, &job.device_name)],
        why(&job.state, &job.waits_for, &job.error_message),
        [time(job.submitted_at_ms)],
        [took(job.submitted_at_ms, job.ended_at_ms)],
        [actor(&job.submitted_by)],
    ]
}

/// Formats the state of a job or run, followed by what it is waiting for and the first part of its error message.
pub(super) fn why(word: &str, waits_for: &str, error: &str) -> Line {
    let error: String = error.chars().take(100).collect();
    vec![
        state(word),
        quiet(format!("for {waits_for}")).when(!waits_for.is_empty()),
        because(error),
    ]
}

pub(super) fn took(begun_ms: u64, ended_ms: u64) -> Span {
    text(duration(ended_ms.saturating_sub(begun_ms))).when(ended_ms > 0)
}

pub(super) async fn one(visit: &Visit<'_>, id: &str) -> Result<Page> {
    let found: GetResponse = visit.ask("DispatchService/Get", Params::of("id", id)).await?;
    let job = found.dispatch.unwrap_or_default();
    let (id, is_open) = (&job.id, job.ended_at_ms == 0);
    let logs: LogsResponse = visit.ask("DispatchService/Logs", Params::of("id", id)).await?;
    let download = |path: &str, file: &str| {
        vec![Span::Download(
            format!("../v1/jobs/{id}{path}"),
            format!("{id}{file}.json"),
            "Download".to_owned(),
        )]
    };
    let mut sections = vec![facts(&job), Section::text("Input", &json(&job.payload)).half()];
    sections.extend(
        (!job.result.is_empty()).then(|| Section::text("Result", &json(&job.result)).aside(download("", ""))),
    );
    sections.extend(super::files::section(job.files.as_ref()));
    sections.push(
        output(
            &logs.lines,
            &job.log_tail,
            logs.progress,
            download("/logs", "-logs"),
        )
        .command(&format!("palyra job logs {id} --follow")),
    );
    sections.push(journal::latest(visit, "Journal", id).await?);
    let payload = String::from_utf8_lossy(if job.payload.len() <= 2_000 {
        &job.payload
    } else {
        b""
    });
    let again = Params::of("device_id", &job.device_id)
        .and("capability", &job.capability)
        .and("payload", payload);
    let again = action::INVOKE.button_with(visit, &again).labelled("Run again");
    let head = vec![
        state(&job.state),
        action::CANCEL_JOBS
            .button(visit, id)
            .when(is_open && job.state != "cancelling"),
        again.when(!is_open),
    ];
    Ok(Page {
        restless: is_open,
        ..Page::new("jobs", &job.capability, head, sections)
    })
}

fn facts(job: &DispatchInfo) -> Section {
    let (id, is_open) = (&job.id, job.ended_at_ms == 0);
    let mediation = job.mediation.clone().unwrap_or_default();
    let facts = vec![
        ("Node", vec![item("nodes", &job.device_id, &job.device_name)]),
        ("Waiting for", vec![text(&job.waits_for)]),
        (
            "At the machine",
            vec![text(&mediation.prompt), mono(&mediation.command)],
        ),
        ("Cause", vec![mono(&job.error_code), text(&job.error_message)]),
        (
            "Cancelled by",
            vec![actor(&job.cancel_asked_by), because(&job.cancel_reason)],
        ),
        (
            "Submitted",
            vec![time(job.submitted_at_ms), quiet("by"), actor(&job.submitted_by)],
        ),
        ("Took", vec![took(job.submitted_at_ms, job.ended_at_ms)]),
        ("Deadline", vec![time(job.deadline_at_ms).when(is_open)]),
        ("Time limits", time_limits(job)),
        (
            "Attempt",
            vec![
                number(job.attempt),
                quiet(format!("· {}, priority {}", job.effect, job.priority)),
            ],
        ),
    ];
    Section::facts("Job", facts)
        .command(&format!("palyra job get {id}"))
        .half()
}

/// Shows a program's output: the lines stored on a replica, or else the final output (`tail`) from the job's result.
pub(super) fn output(
    lines: &[LogLine],
    tail: &[u8],
    progress: Option<ProgressInfo>,
    download: Line,
) -> Section {
    let (mut all, mut last) = (String::new(), (1, 0));
    for line in lines {
        if line.attempt != last.0 {
            all += &format!("… attempt {}\n", line.attempt);
            last.1 = 0;
        }
        if line.line > last.1 + 1 {
            all += &format!("… {} not kept\n", count(line.line - last.1 - 1, "line"));
        }
        all += &format!("{}\n", line.text);
        last = (line.attempt, line.line);
    }
    // The tail contains the program's final lines, which may not have been streamed.
    let tail = String::from_utf8_lossy(tail);
    if !all.trim_end().ends_with(tail.trim_end()) {
        all = tail.into_owned();
    }
    let progress = progress.unwrap_or_default();
    let percent = progress
        .percent
        .map(|percent| format!("{percent} %"))
        .unwrap_or_default();
    let shown = if all.is_empty() {
        "The program has written nothing to standard error."
    } else {
        &all[all.ceil_char_boundary(all.len().saturating_sub(100_000))..]
    };
    Section::text("Output", shown).aside([vec![strong(percent), text(progress.message)], download].concat())
}

/// The separate times to deliver and to run, if the job has them.
fn time_limits(job: &DispatchInfo) -> Line {
    let parts = [
        quiet("deliver by"),
        time(job.deliver_by_ms),
        quiet(format!("· then {} to run", duration(job.run_timeout_ms))),
        quiet("· never delivered").when(job.attempt == 0 && job.ended_at_ms != 0),
    ];
    parts.into_iter().filter(|_| job.deliver_by_ms != 0).collect()
}
