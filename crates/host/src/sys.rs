//! The operating system's calls for files and sockets, in one module per platform.
//!
//! Both modules have the functions that [`crate::files`] and `palyra-client` need. The Windows module also wraps the
//! Win32 calls of the agent, so that all unsafe code is in one place: docs/design/decisions/platforms.md.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub use unix::*;
#[cfg(windows)]
pub use windows::*;
