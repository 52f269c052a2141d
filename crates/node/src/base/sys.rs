//! The agent's system calls, in one module per platform. The rest of the crate uses only the names exported here.
//!
//! `unix` has what Linux and macOS share, and `linux` and `macos` have the rest. `windows` has all of it. Calls for
//! files, and all unsafe code, are in `palyra_host::sys`. Calls for programs come from `palyra_capability::sys`.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(target_os = "macos")]
pub use macos::*;
#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;

pub(crate) use palyra_capability::sys::*;
use serde::{Deserialize, Serialize};

/// Facts by name. A fact that cannot be read has no value.
pub(crate) type Found = Vec<(&'static str, Option<String>)>;

/// Takes the place of `reaper::around` on systems without a reaper.
#[cfg(not(target_os = "linux"))]
pub(crate) fn unchanged<P>(program: P, _grace: std::time::Duration) -> Result<P, String> {
    Ok(program)
}

/// Identifies a process that the agent started, even across restarts of the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Started {
    /// The process id, which is also its group id.
    pub(crate) pid: u32,
    /// The start time in clock ticks since boot: `/proc/<pid>/stat`, field 22.
    pub(crate) ticks: u64,
    /// The id of the boot that `ticks` counts from.
    pub(crate) boot: String,
}

/// Whether the process is still alive, as opposed to another one that reuses its id.
pub(crate) fn is_alive(started: &Started) -> bool {
    identify(started.pid).is_some_and(|now| now == *started)
}
