//! The record of how the agent starts at boot, which every platform's `install` and `uninstall` share.

use std::path::PathBuf;

use palyra_host::error::Result;
use serde::{Deserialize, Serialize};

use crate::data_dir::DataDir;

/// The file in the data directory that holds an [`Installed`].
pub(crate) const RECORD: &str = "run/installed.json";
/// The script, in the data directory, that starts the agent on a machine without systemd.
pub(crate) const BOOT_SCRIPT: &str = "run/start-with-machine";
/// The variable by which that script tells `start` that nobody may be there to correct a fault.
pub(crate) const AT_BOOT: &str = "PALYRA_AT_BOOT";

/// The systemd instance to install the unit in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// systemd's user instance.
    User,
    /// The system instance. Requires root.
    System,
}

/// The result of `install`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Installed {
    /// The file that was written.
    pub path: PathBuf,
    /// True for a systemd unit, false for a plain script or another system's service.
    pub systemd: bool,
    /// The command that the user should run next.
    pub next: String,
}

/// The result of `uninstall`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removed {
    /// The removed file.
    pub path: PathBuf,
    /// The command that the user should run next, or empty.
    pub next: String,
}

/// Returns the record of the current installation, if any.
pub(crate) fn installed(data: &DataDir) -> Result<Option<Installed>> {
    data.read_json(RECORD)
}
