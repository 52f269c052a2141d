//! Counts the starts of upgraded versions that ended in a crash, so that the launcher can skip such a version.
//!
//! The launcher executes a version in its own process and never sees it exit. It therefore counts each start first,
//! and the version deletes its count once it has run for a while or exits by itself. An error that the agent reports is
//! not a crash: its cause, such as a revoked certificate, would stop an earlier version too.
//!
//! Invariants: only the holder of the data directory's lock writes the file; a count that cannot be read or written
//! never prevents a start.

use std::collections::BTreeMap;
use std::time::Duration;

use palyra_bundle::Version;

use super::launcher::THIS;
use crate::data_dir::DataDir;

const FILE: &str = "upgrades/starts.json";
/// How many starts in a row may crash. A single power cut or kill must not change the version.
const CRASHES: u32 = 3;
/// How long a version must run for its start to count as successful.
const SETTLED: Duration = Duration::from_secs(30);

type Counts = BTreeMap<String, u32>;

fn read(data: &DataDir) -> Counts {
    data.read_json(FILE).ok().flatten().unwrap_or_default()
}

fn write(data: &DataDir, counts: &Counts) {
    let written = match counts.is_empty() {
        true => data.remove(FILE),
        false => data.write_json(FILE, counts, 0o600),
    };
    if let Err(error) = written {
        tracing::warn!(%error, "the count of the agent's starts could not be stored");
    }
}

/// Counts a start of `version`, or returns the reason for skipping it.
pub(super) fn count(data: &DataDir, version: &Version) -> Result<(), String> {
    let mut counts = read(data);
    let crashes = counts.entry(version.to_string()).or_default();
    match *crashes {
        0 => {}
        CRASHES.. => return Err(format!("it crashed at {CRASHES} starts in a row")),
        so_far => tracing::warn!(
            "version {version} crashed at its last start ({so_far} of {CRASHES} before an earlier version runs)"
        ),
    }
    *crashes += 1;
    write(data, &counts);
    Ok(())
}

/// Deletes the count of `version`.
pub(super) fn forget(data: &DataDir, version: &Version) {
    let mut counts = read(data);
    if counts.remove(version.as_str()).is_some() {
        write(data, &counts);
    }
}

/// Records that this start of the running version did not crash.
pub(crate) fn survived(data: &DataDir) {
    if !THIS.is_child && THIS.version != THIS.installed {
        forget(data, &THIS.version);
    }
}

/// Calls [`survived`] once the agent has run for long enough.
pub(crate) async fn settle(data: DataDir) {
    tokio::time::sleep(SETTLED).await;
    survived(&data);
}
