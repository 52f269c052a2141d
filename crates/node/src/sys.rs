//! The agent's system calls, in one module per platform. The rest of the crate uses only the names exported here.
//!
//! `unix` has what Linux and macOS share, and `linux` and `macos` have the rest. `windows` has all of it. Calls for
//! files, and all unsafe code, are in `palyra_host::sys`.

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
pub use unix::*;
#[cfg(windows)]
pub use windows::*;

/// Whether a program can be asked to exit before it is killed.
pub(crate) const HAS_SIGNALS: bool = cfg!(unix);
/// The exit code for a program that a signal killed is this plus the signal's number, as in a shell.
pub(crate) const SIGNALLED: i32 = 128;

/// Facts by name. A fact that cannot be read has no value.
pub(crate) type Found = Vec<(&'static str, Option<String>)>;

/// Takes the place of `reaper::around` on systems without a reaper.
#[cfg(not(target_os = "linux"))]
pub(crate) fn unchanged<P>(program: P, _grace: std::time::Duration) -> Result<P, String> {
    Ok(program)
}

/// A request from the system to the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signal {
    /// SIGTERM, SIGINT, a closed terminal, or on Windows the `stop` command, the service manager or the console.
    Stop,
    /// SIGHUP, which asks for a reload.
    #[cfg_attr(windows, allow(dead_code))]
    Hangup,
}
