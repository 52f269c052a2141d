//! `palyra journal verify PATH`: checks the files of an audit export, without a cluster or a context.

use std::path::{Path, PathBuf};

use clap::Args;
use palyra_audit::{Finding, Position, Report, Selection, Verifier};
use palyra_client::Class;
use palyra_host::text;
use palyra_proto::journal::v1::Cursor;
use serde_json::json;

use crate::shared::failure::{Failure, PROBLEMS, Result};
use crate::shared::output::time::Moment;
use crate::shared::output::{Out, Source, clock};

/// The maximum size of one file, which is read into memory.
const FILE_MAX: u64 = 1 << 30;
/// The number of problems that a table shows.
const SHOWN: usize = 20;

/// The options that verify an export.
#[derive(Debug, Args)]
pub(crate) struct Export {
    /// Verify an audit export offline: files, directories, or - for standard input
    #[arg(value_name = "PATH", conflicts_with = "data_dir")]
    pub(super) paths: Vec<PathBuf>,
    /// Verify only the export's rows after this cursor, for example because older files have expired
    #[arg(long, value_name = "CURSOR", value_parser = super::parse_cursor, requires = "paths")]
    after: Option<Cursor>,
    /// Verify only the export's lines of the cluster with this id, and ignore the others
    #[arg(long, value_name = "ID", requires = "paths")]
    cluster: Option<String>,
}

/// Adds a file, or the files below a directory except hidden ones.
fn collect(path: &Path, files: &mut Vec<PathBuf>) -> Result {
    if !path.is_dir() {
        files.push(path.to_owned());
        return Ok(());
    }
    let unreadable = |error| Failure::file("read", path, &error);
    for entry in std::fs::read_dir(path).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let (path, is_hidden) = (
            entry.path(),
            entry.file_name().as_encoded_bytes().starts_with(b"."),
        );
        // A link to a directory is not followed, because it may lead in a circle.
        if !is_hidden && (path.is_file() || entry.file_type().map_err(unreadable)?.is_dir()) {
            collect(&path, files)?;
        }
    }
    Ok(())
}

fn read(path: &Path) -> Result<String> {
    text::read_argument(path, FILE_MAX).map_err(|error| {
        if path
            .extension()
            .is_some_and(|it| ["gz", "zst", "xz", "bz2", "zip"].iter().any(|end| it == *end))
        {
            let cause = format!("{} is compressed", path.display());
            return Failure::usage(
                cause,
                "unpack it first, or pipe it in: zcat FILE | palyra journal verify -",
            );
        }
        Failure::file("read", path, &error)
    })
}

/// Passes the name and the text of each file of an export to `add`, and returns the number of files.
pub(crate) fn read_all(paths: &[PathBuf], mut add: impl FnMut(&str, &str)) -> Result<usize> {
    let mut files = Vec::new();
    for path in paths {
        collect(path, &mut files)?;
    }
    files.sort();
    files.dedup();
    for file in &files {
        add(&file.display().to_string(), &read(file)?);
    }
    Ok(files.len())
}

pub(super) fn verify(out: Out, options: Export) -> Result {
    let mut verifier = Verifier::default();
    let files = read_all(&options.paths, |name, text| verifier.add_file(name, text))?;
    let report = verifier.finish(&Selection {
        cluster: options.cluster.map(|id| id.trim().to_owned()),
        after: options
            .after
            .map(|Cursor { index, ordinal }| Position { index, ordinal }),
    });
    if report.batches == 0 && report.findings.is_empty() {
        return Err(Failure::local(
            Class::NotFound,
            format!("found no batch of an audit export to verify (files read: {files})"),
            "check the paths, --after and --cluster; `palyra notify ls` shows whether the export delivers",
        ));
    }
    let row =
        |row: Option<(Position, u64)>| row.map(|(cursor, at)| json!({ "cursor": cursor, "at": Moment(at) }));
    let view = json!({
        "intact": report.findings.is_empty(),
        "cluster": report.cluster,
        "files": files,
        "batches": report.batches,
        "rows": report.rows,
        "duplicates": report.duplicates,
        "first": row(report.first),
        "last": row(report.last),
        "thinned_before": row(report.thinned_before),
        "head": report.head.map(|hash| hash.to_string()),
        "audit_head": report.audit_head.map(|hash| hash.to_string()),
        "problems": report.findings,
    });
    out.one(&view, Source::default(), &facts(&report))?;
    if report.findings.is_empty() {
        return Ok(());
    }
    Err(Failure::Silent(PROBLEMS))
}

fn facts(report: &Report) -> Vec<(&'static str, String)> {
    let row = |(cursor, at): (Position, u64)| {
        format!("{cursor}, {}", clock::rfc3339(Moment(at)).unwrap_or_default())
    };
    let line = |it: &Finding| format!("{}:{}: {}", it.file, it.line, it.message);
    let mut problems = Vec::from_iter(report.findings.iter().take(SHOWN).map(line));
    if report.findings.len() > SHOWN {
        problems.push(format!(
            "and {} more; -o json lists all",
            report.findings.len() - SHOWN
        ));
    }
    let (verdict, last) = match report.findings.len() {
        0 => (
            "intact: no row is missing or altered between the first and the last",
            report.last,
        ),
        _ => ("BROKEN", None),
    };
    let thinned = |first| format!("the journal was already trimmed before row {}", row(first));
    let unproved = |(cursor, _)| {
        format!(
            "that no rows follow {cursor}, and that the hashes are the cluster's\n\
             compare the head with the hash in: palyra journal describe {cursor}\n\
             list later rows with: palyra journal tail --from {cursor}"
        )
    };
    let (rows, batches, duplicates) = (report.rows, report.batches, report.duplicates);
    vec![
        ("export", verdict.to_owned()),
        ("cluster", report.cluster.clone()),
        (
            "rows",
            format!("{rows} (batches: {batches}, duplicate rows: {duplicates})"),
        ),
        ("first", report.first.map(row).unwrap_or_default()),
        ("last", report.last.map(row).unwrap_or_default()),
        (
            "older rows",
            report.thinned_before.map(thinned).unwrap_or_default(),
        ),
        (
            "head",
            report.head.map(|hash| hash.to_string()).unwrap_or_default(),
        ),
        (
            "audit head",
            report.audit_head.map(|hash| hash.to_string()).unwrap_or_default(),
        ),
        ("not proved", last.map(unproved).unwrap_or_default()),
        ("problems", problems.join("\n")),
    ]
}
