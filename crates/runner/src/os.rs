//! Upgrades of the operating system: the agent's [`Step`]s, and the [`Status`] that the runner returns.
//!
//! The rules are in the standard script, `standard/os.sh`. The runner leaves a copy of it where both slots see it, so
//! that a new system can go back even if its own agent does not start.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::STORE;

/// The agent's request to the runner about an upgrade. Only a job of `os.upgrade` can begin one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Returns the [`Status`].
    Status,
    /// Reboots into the installed system.
    Reboot,
    /// Marks the system that is on trial as good.
    Keep,
    /// Gives the new system up, for this cause.
    GoBack(String),
}

/// How far an upgrade has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The machine has had no upgrade.
    None,
    /// The other slot is not complete.
    Installing,
    /// The other slot boots next.
    Installed,
    /// The new system runs, and is not marked as good.
    OnTrial,
    /// The new system has failed, and still runs.
    GoingBack,
    /// The new system has passed its trial.
    Kept,
    /// The old system runs again.
    FellBack,
    /// The machine restarted during the installation.
    Interrupted,
    /// The installation has failed, or was given up before the reboot.
    NotInstalled,
}

/// The running system, and the open or else the last upgrade.
#[derive(Debug, Clone, Deserialize)]
pub struct Status {
    /// The bootloader's name for the booted slot.
    pub slot: String,
    /// The version of its image. Empty if that is not known.
    pub version: String,
    /// The id of the upgrade's job.
    pub job: String,
    /// The upgrade's phase.
    pub phase: Phase,
    /// Why the machine goes back, or has done so.
    pub cause: String,
    /// The length of an open trial.
    pub trial_seconds: u64,
}

fn dir() -> PathBuf {
    Path::new(STORE).join(".os-upgrade")
}

/// Whether the open or the last upgrade is that of this job. Blocks.
pub fn is_of_job(id: &str) -> bool {
    let mut records = ["trial", "result"].into_iter();
    records
        .any(|name| fs::read_to_string(dir().join(name)).is_ok_and(|text| text.split(' ').next() == Some(id)))
}

/// Whether an upgrade has begun and not ended. Blocks.
pub fn is_open() -> bool {
    dir().join("trial").exists()
}

/// Names a directory of the agent in `data` that the other slot would not see. Blocks.
#[cfg(target_os = "linux")]
pub(crate) fn obstacle(data: &Path) -> Option<String> {
    use std::os::unix::fs::MetadataExt;

    use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, statfs};

    let root = fs::metadata("/").ok()?.dev();
    let is_lost = |path: &&Path| {
        let existing = path.ancestors().find(|ancestor| ancestor.exists());
        existing.is_some_and(
            |existing| match statfs(existing).map(|found| found.filesystem_type()) {
                Ok(TMPFS_MAGIC) => true,
                // The changes to a read-only slot are on another partition.
                Ok(OVERLAYFS_SUPER_MAGIC) => false,
                _ => existing.metadata().is_ok_and(|found| found.dev() == root),
            },
        )
    };
    let needed = [
        (data, "its identity"),
        (Path::new("/etc/palyra"), "its owner's choices"),
        (Path::new(STORE), "the way back"),
        (Path::new("/var/lib/private"), "the data of its services"),
    ];
    let (path, content) = needed.into_iter().find(|(path, _)| is_lost(path))?;
    Some(format!(
        "this machine would lose {content} in the other slot; keep {} on a partition that both slots mount",
        path.display()
    ))
}

/// Stores the script for the guard of the next system.
#[cfg(target_os = "linux")]
pub(crate) fn prepare() -> Result<(), String> {
    use palyra_host::files::{self, Folder, Mode};

    let script = palyra_capability::standard::SCRIPT.as_bytes();
    let stored = fs::create_dir_all(STORE)
        .and_then(|()| files::make_dir(&dir(), 0o755, Folder::Any))
        .and_then(|()| files::replace(&dir().join("script"), script, Mode::Initial(0o644), Folder::Any));
    stored.map_err(|error| format!("{}: {error}", dir().display()))
}

/// Performs a step, and returns its output.
#[cfg(target_os = "linux")]
pub(crate) fn perform(step: &Step) -> Result<Vec<u8>, String> {
    use palyra_capability::text::plain;

    const CAUSE_MAX: usize = 400;
    crate::inputs::delete_leftovers();
    let mut command = std::process::Command::new("/bin/sh");
    command.args(["-c", palyra_capability::standard::SCRIPT, "palyra"]);
    match step {
        Step::Status => command.arg("os_status"),
        Step::Reboot => command.arg("os_reboot"),
        Step::Keep => command.arg("os_keep"),
        Step::GoBack(cause) => command.arg("os_go_back").arg(plain(cause, CAUSE_MAX)),
    };
    let ended = command.output().map_err(|error| format!("/bin/sh: {error}"))?;
    if ended.status.success() {
        return Ok(ended.stdout);
    }
    Err(plain(String::from_utf8_lossy(&ended.stderr).trim(), CAUSE_MAX))
}
