//! The service manager that starts the agent at boot, in one module per platform.

#[cfg(target_os = "macos")]
mod macos;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(target_os = "linux")]
pub use super::unit::{install, uninstall};
#[cfg(target_os = "macos")]
pub use macos::{install, uninstall};
#[cfg(unix)]
pub use unix::*;
#[cfg(windows)]
pub use windows::*;
