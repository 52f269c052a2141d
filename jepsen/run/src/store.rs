//! Stores each run in `STORE/NAME/UTC-SEED/`, with everything needed to check it again.
//!
//! | file | contents |
//! |---|---|
//! | `run.json` | [`Kept`]: settings, faults and their outcomes, unexpected exits |
//! | `history.jsonl` | the history |
//! | `plan.jsonl` | the plan, for `--plan` |
//! | `results.json`, `results.edn`, `junit.xml` | the verdict |
//! | `history.edn`, `independent/KEY/history.edn` | the history for Jepsen's own checkers |
//! | `timeline.html` | the history as a web page |
//! | `logs/` | logs of the replicas, machines and fabric |
//! | `data/` | data directories, if the run failed |

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use palyra_jepsen_check::Facts;
use palyra_jepsen_check::evidence::Setting;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use crate::conduct::Course;
use crate::existing::Report;
use crate::inside::Ground;
use crate::run::Settings;

/// The stored metadata of a run (`run.json`).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Kept {
    /// The run's settings.
    pub settings: Settings,
    /// The nemeses' names, with groups expanded.
    pub nemeses: Vec<String>,
    /// The run's level of isolation.
    pub ground: Ground,
    /// The network fabric's name.
    pub fabric: String,
    /// The run's faults and their outcomes.
    pub course: Course,
    /// Kinds of operations that must have succeeded.
    pub floors: Vec<String>,
    /// Facts that the workload passes to the checkers.
    pub facts: Facts,
    /// Fault windows and clock information for the checkers.
    pub setting: Setting,
    /// Unexpected replica exits.
    pub ended: Vec<KeptEnd>,
    /// The start time, as human-readable text.
    pub began: String,
    /// Version of the harness.
    pub version: String,
    /// Set if the run tested a cluster that the harness did not start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub existing: Option<Report>,
}

/// An unexpected exit of a replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeptEnd {
    /// Nanoseconds since the run began.
    pub time: u64,
    /// The replica's id.
    pub replica: u64,
    /// The exit status and the end of the log.
    pub how: String,
    /// Whether an active fault allowed the exit.
    pub allowed: bool,
}

/// Creates the directory of a new run, named after the time and the seed.
///
/// # Errors
/// When it can't be created, or already exists.
pub fn make(store: &Path, name: &str, seed: u64) -> Result<PathBuf> {
    let now = OffsetDateTime::now_utc();
    let stamp = format!(
        "{:04}{:02}{:02}T{:02}{:02}{:02}Z",
        now.year(),
        u8::from(now.month()),
        now.day(),
        now.hour(),
        now.minute(),
        now.second()
    );
    let folder = std::path::absolute(store)?
        .join(name)
        .join(format!("{stamp}-{seed}"));
    ensure!(
        !folder.exists(),
        "{} is there already; wait a second",
        folder.display()
    );
    std::fs::create_dir_all(folder.join("logs"))
        .with_context(|| format!("cannot make {}", folder.display()))?;
    Ok(folder)
}

/// Writes a value as pretty-printed JSON.
///
/// # Errors
/// When the file can't be written.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    let text = serde_json::to_string_pretty(value)? + "\n";
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// Reads a stored run's metadata.
///
/// # Errors
/// When the directory does not hold a run.
pub fn read(folder: &Path) -> Result<Kept> {
    let path = folder.join("run.json");
    let text = std::fs::read_to_string(&path)
        .with_context(|| format!("{} is no folder of a run: it has no run.json", folder.display()))?;
    serde_json::from_str(&text).with_context(|| format!("{} is of another version", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loading_a_stored_run_fails_without_its_metadata_file() {
        let folder = tempfile::tempdir().unwrap();
        assert!(
            read(folder.path())
                .unwrap_err()
                .to_string()
                .contains("no run.json")
        );
        let one = make(folder.path(), "x", 7).unwrap();
        assert!(one.ends_with(one.file_name().unwrap()) && one.join("logs").is_dir());
        assert!(one.display().to_string().ends_with("Z-7"));
    }
}
