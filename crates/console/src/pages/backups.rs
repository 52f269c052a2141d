//! The backups page: the schedule, the newest backup, the last failure, and the history from the journal.

use palyra_proto::backup::v1::{BackupSchedule, BackupStatus, GetBackupsResponse};
use palyra_proto::journal::v1::ListRowsResponse;

use super::parts::{attention, first_step, history, paging, problem, wrapped};
use crate::actions::table as action;
use crate::params::Params;
use crate::view::{Note, Page, Section, Span, mono, quiet, row, text, time};
use crate::visit::{Result, Visit};
use crate::words::{count, duration, size};

pub(super) async fn page(visit: &Visit<'_>, view: &Params) -> Result<Page> {
    let found: GetBackupsResponse = visit.get("BackupService/GetBackups").await?;
    let status = found.status.unwrap_or_default();
    let rows = history(visit, "backup.saved,backup.verified,backup.failed", view).await?;
    let mut sections = Vec::from_iter(attention(problems(&status)));
    sections.extend([
        schedule(&status).half(),
        newest(&status).half(),
        past(&rows, view),
    ]);
    let it = status.schedule.as_ref();
    let head = vec![
        Span::State("bad", "failing".to_owned())
            .when(!status.failure.is_empty() || archive_problem(&status).is_some()),
        // The console never accepts the keys of a bucket, and its form would turn the archive off.
        action::SCHEDULE_BACKUPS
            .button_with(visit, &it.map(form_values).unwrap_or_default())
            .when(it.is_none_or(|it| !it.target.starts_with("s3://") && !it.log && !it.blobs)),
        action::STOP_BACKUPS.button(visit, "").when(it.is_some()),
    ];
    Ok(Page::new("backups", "Backups", head, sections))
}

fn form_values(it: &BackupSchedule) -> Params {
    Params::of("target", &it.target)
        .and("every_ms", it.every_ms)
        .and("keep", it.keep)
        .and("trial_every_ms", it.trial_every_ms)
}

fn archive_problem(status: &BackupStatus) -> Option<&str> {
    Some(status.archive.as_ref()?.problem.as_str()).filter(|problem| !problem.is_empty())
}

fn problems(status: &BackupStatus) -> Vec<Note> {
    let failed = match status.failed_step.as_str() {
        "trial" => "The last backup is stored, but its trial restore failed:",
        "prune" => "The last backup is stored, but older ones could not be deleted:",
        _ => "The last scheduled backup failed:",
    };
    let mut notes = Vec::new();
    if !status.failure.is_empty() {
        let line = vec![text(failed), text(&status.failure)];
        notes.push(Note::new("bad", line, vec![time(status.scheduled_at_ms)]));
    }
    if let Some(cause) = archive_problem(status) {
        notes.push(Note::new(
            "bad",
            vec![text("The continuous backup is failing:"), text(cause)],
            Vec::new(),
        ));
    }
    if status.kek_unexported && (status.schedule.is_some() || status.newest.is_some()) {
        let cause = "The key that decrypts new backups exists only on the replicas. Keep a copy elsewhere:";
        let line = vec![text(cause), mono("palyra vault kek export --out kek.key")];
        notes.push(Note::new("warn", line, Vec::new()));
    }
    if status.has_session_token {
        let cause = "The schedule uses temporary credentials.";
        notes.push(problem("warn", cause, "Backups fail when they expire."));
    }
    notes
}

fn schedule(status: &BackupStatus) -> Section {
    let Some(it) = &status.schedule else {
        let words = "Backups are not scheduled. The leader can write them to a directory or to an S3 bucket.";
        return first_step(
            "Schedule",
            words,
            "palyra backup schedule --every 1h --to /var/backups/palyra",
        );
    };
    let keep = match it.keep {
        0 => "all backups".to_owned(),
        keep => count(keep.into(), "backup"),
    };
    let trial = match it.trial_every_ms {
        0 => "never".to_owned(),
        ms => format!("every {}", duration(ms)),
    };
    let next = if status.held {
        text("none while the cluster is held")
    } else {
        time(status.next_at_ms)
    };
    let archive = status.archive.clone().unwrap_or_default();
    let log = match (it.log, archive.index, archive.lag_entries) {
        (false, ..) => "off".to_owned(),
        (true, 0, _) => "not archived yet".to_owned(),
        (true, index, 0) => format!("up to index {index}, no lag"),
        (true, index, _) => format!(
            "up to index {index}, {} behind",
            duration(archive.lag_ms.max(1_000))
        ),
    };
    let blobs = if it.blobs && !status.held {
        format!(
            "{} of {} copied and read back",
            archive.blobs_copied, archive.blobs
        )
    } else {
        "not copied".to_owned()
    };
    let facts = vec![
        ("Target", vec![mono(&it.target)]),
        ("Store", vec![mono(&it.s3_endpoint), quiet(&it.s3_region)]),
        ("Every", vec![text(duration(it.every_ms))]),
        ("Keeps", vec![text(keep)]),
        ("Trial restore", vec![text(trial)]),
        ("Log archive", vec![text(log)]),
        ("Blobs", vec![text(blobs)]),
        ("Next backup", vec![next]),
    ];
    Section::facts("Schedule", facts).command("palyra backup status")
}

fn newest(status: &BackupStatus) -> Section {
    let Some(it) = &status.newest else {
        return first_step(
            "Newest backup",
            "No backup has been taken.",
            "palyra backup save monday.backup",
        );
    };
    let facts = vec![
        ("Taken", vec![time(it.taken_at_ms)]),
        ("Location", vec![mono(&it.location)]),
        ("Size", vec![text(size(it.size))]),
        (
            "Last trial restore",
            vec![
                time(status.tried_at_ms),
                text("none yet").when(status.tried_at_ms == 0),
            ],
        ),
    ];
    Section::facts("Newest backup", facts).command("palyra backup verify FILE")
}

fn past(found: &ListRowsResponse, view: &Params) -> Section {
    let rows = found.rows.iter().map(|entry| {
        let detail = |name: &str| entry.detail.get(name).map_or("", String::as_str);
        let (tone, outcome) = match entry.action.as_str() {
            "backup.saved" => ("good", "saved"),
            "backup.verified" => ("good", "verified"),
            _ => ("bad", "failed"),
        };
        let at = entry.cursor.unwrap_or_default();
        row![format!("{}.{}", at.index, at.ordinal);
            [time(entry.at_ms)],
            [Span::State(tone, outcome.to_owned())],
            [text(detail("size").parse().map(size).unwrap_or_default())],
            [wrapped(detail("location")), wrapped(detail("cause"))],
        ]
    });
    Section::table(
        "History",
        &["When", "Outcome", "Size~", "Location or cause"],
        rows.collect(),
    )
    .aside(paging("backups", view, found.page.as_ref()))
}
