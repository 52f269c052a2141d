//! The system calls for finding, checking and running programs, in one module per platform.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub use unix::*;
#[cfg(windows)]
pub use windows::*;

/// Whether a program can be asked to exit before it is killed.
pub const HAS_SIGNALS: bool = cfg!(unix);

/// The exit code for a program that a signal killed is this plus the signal's number, as in a shell.
pub const SIGNALLED: i32 = 128;

/// A request from the system to the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// SIGTERM, SIGINT, a closed terminal, or on Windows the `stop` command, the service manager or the console.
    Stop,
    /// SIGHUP, which asks for a reload.
    Hangup,
}
