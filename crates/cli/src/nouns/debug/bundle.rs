//! `palyra debug bundle`: writes an archive for a bug report.
//!
//! The bundle contains only the status and the replicas' reports, never files, the environment, the journal or records.
//! If a part is unavailable, the manifest lists it and the rest is still written.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use flate2::write::GzEncoder;
use palyra_client::{Class, Client, wall_ms};
use palyra_host::files::{self, Folder, Mode};
use palyra_proto::debug::v1::CollectLogsRequest;
use serde::Serialize;

use crate::nouns::doctor::{self, Facts};
use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::global::Global;
use crate::shared::output::time::Moment;
use crate::shared::output::{note, pretty};

#[derive(Serialize)]
struct Manifest {
    name: String,
    created_at: Moment,
    cluster_id: String,
    version: &'static str,
    files: Vec<String>,
    missing: Vec<String>,
}

pub(super) async fn write(global: &Global, client: &Client, file: Option<PathBuf>) -> Result {
    let now = Moment(wall_ms());
    let stamp = now.rfc3339().unwrap_or_default().replace(['-', ':'], "");
    let folder = format!("palyra-debug-{stamp:.15}Z");
    let path = file.unwrap_or_else(|| format!("{folder}.tar.gz").into());
    let facts = Facts::gather(client, true).await?;
    let (mut entries, missing) = collect(client, &facts).await?;
    let mut manifest = Manifest {
        name: folder.clone(),
        created_at: now,
        cluster_id: facts.status.cluster_id,
        version: env!("CARGO_PKG_VERSION"),
        files: entries.iter().map(|(name, _)| name.clone()).collect(),
        missing,
    };
    entries.push(("manifest.json".to_owned(), pretty(&manifest)?));
    save(&path, &pack(&folder, &entries, now)?)?;
    // Set the path only now, so that it is printed but not stored in the archive.
    manifest.name = path.display().to_string();
    global.out().plain(
        &manifest,
        &format!("wrote {}: {} files\n", manifest.name, entries.len()),
    )?;
    for part in &manifest.missing {
        note(&format!("missing: {part}"));
    }
    if manifest.missing.is_empty() {
        Ok(())
    } else {
        Err(Failure::Silent(PARTIAL))
    }
}

/// Returns each file's name and contents, and the list of missing parts.
async fn collect(client: &Client, facts: &Facts) -> Result<(Vec<(String, String)>, Vec<String>)> {
    let findings = doctor::examine(facts);
    let mut entries = vec![
        ("status.txt".to_owned(), format!("{:#?}\n", facts.status)),
        ("doctor.txt".to_owned(), doctor::render(&findings, false)),
        ("doctor.json".to_owned(), pretty(&findings)?),
    ];
    let mut missing = Vec::new();
    for report in &facts.reports {
        let name = &report.name;
        match &report.vitals {
            Some(vitals) => entries.extend([
                (
                    format!("{name}/vitals.txt"),
                    format!("{vitals:#?}\n{:#?}\n", report.links),
                ),
                (format!("{name}/metrics.txt"), report.metrics.clone()),
            ]),
            None => missing.push(format!("metrics of {name}: {}", report.problem)),
        }
    }
    if !facts.has_quorum() {
        missing.push("logs: fetching them needs a quorum; copy them from each machine".to_owned());
        return Ok((entries, missing));
    }
    let logs = client.collect_logs(&CollectLogsRequest::default()).await;
    for report in crate::shared::reports::reports_or_cause(logs, &facts.status)? {
        let name = report.name;
        if report.problem.is_empty() {
            entries.push((format!("{name}/log.txt"), report.log));
            entries.push((format!("{name}/settings.txt"), report.settings));
        } else {
            missing.push(format!("log of {name}: {}", report.problem));
        }
    }
    Ok((entries, missing))
}

fn pack(folder: &str, entries: &[(String, String)], now: Moment) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), flate2::Compression::default()));
    for (name, content) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now.0 / 1000);
        archive.append_data(&mut header, format!("{folder}/{name}"), content.as_bytes())?;
    }
    archive.into_inner()?.finish()
}

fn save(path: &Path, archive: &[u8]) -> Result {
    let mut file =
        files::create_new(path, Mode::Secret, Folder::Any).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Failure::local(
                Class::Conflict,
                format!("{} already exists", path.display()),
                "choose another file",
            ),
            _ => Failure::file("create", path, &error),
        })?;
    file.write_all(archive)
        .and_then(|()| file.sync_all())
        .map_err(|error| {
            // Remove a partial archive, which could be mistaken for a complete bundle.
            let _ = std::fs::remove_file(path);
            Failure::file("write", path, &error)
        })
}
