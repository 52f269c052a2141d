//! The steps around a start and a stop for which Unix needs no service manager.

use std::io;
use std::process::ExitStatus;

use palyra_host::error::Result;
use tokio::process::{Child, Command};

use crate::data_dir::DataDir;

/// Checks what `install` needs from the machine, before a pairing spends its secret. Unix needs nothing.
///
/// Errors: on Windows, the caller is no administrator, or another user can change this program.
pub fn check_install() -> Result<()> {
    Ok(())
}

/// Starts the agent through the service manager, and returns whether it did. On Unix, `start` never does.
pub(crate) fn start_service(_data: &DataDir) -> Result<bool> {
    Ok(false)
}

/// Keeps the service manager from starting the agent again. On Unix, an agent that stops on request stays stopped.
pub(crate) fn stop_service(_data: &DataDir) -> Result<()> {
    Ok(())
}

/// The exit status of the service that [`start_service`] started, if it has stopped.
pub(crate) fn service_exit() -> io::Result<Option<ExitStatus>> {
    Ok(None)
}

/// Starts a background agent. It detaches itself in `sys::become_agent`.
pub(crate) fn spawn_detached(command: &mut Command) -> io::Result<Child> {
    command.spawn()
}
