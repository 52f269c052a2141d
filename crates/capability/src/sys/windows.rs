//! Programs on Windows, where job objects take the place of process groups.

pub mod program;
pub mod protected;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use palyra_host::sys::process::{self, Job};
use tokio::process::{Child, Command};

/// The exit code of a process that Windows ends at shutdown: `DBG_TERMINATE_PROCESS`.
const ENDED_BY_SHUTDOWN: i32 = 0x4001_0004;

/// The variables that every program gets from the agent's environment. Without them, Winsock, `cmd` and PowerShell
/// fail.
#[rustfmt::skip]
pub const ENVIRONMENT: &[&str] = &[
    "APPDATA", "CommonProgramFiles", "COMPUTERNAME", "ComSpec", "LOCALAPPDATA", "NUMBER_OF_PROCESSORS", "OS", "PATH",
    "PATHEXT", "PROCESSOR_ARCHITECTURE", "ProgramData", "ProgramFiles", "ProgramFiles(x86)", "ProgramW6432",
    "SystemDrive", "SystemRoot", "TEMP", "TMP", "USERNAME", "USERPROFILE", "windir",
];

/// A program and its descendants: a job object. It is killed on drop, and when the agent dies.
pub struct Tree(Job);

impl Tree {
    /// Starts the program in a new job, without a console window.
    pub fn spawn(command: &mut Command) -> io::Result<(Child, Tree)> {
        let job = Job::new()?;
        let flags = process::CREATE_SUSPENDED | process::CREATE_NO_WINDOW;
        let mut child = command.creation_flags(flags).spawn()?;
        let pid = child
            .id()
            .ok_or_else(|| io::Error::other("it has no process id"))?;
        if let Err(error) = job.add(pid).and_then(|()| process::resume(pid)) {
            let _ = child.start_kill();
            return Err(error);
        }
        Ok((child, Tree(job)))
    }

    /// Kills the processes, because Windows cannot ask a program without a window to exit.
    pub fn terminate(&self) {
        self.kill();
    }

    /// Kills the processes.
    pub fn kill(&self) {
        self.0.kill();
    }
}

/// Keeps Ctrl-C in the agent's console from the program.
pub fn own_group(command: &mut Command) -> &mut Command {
    command.creation_flags(process::CREATE_NEW_PROCESS_GROUP)
}

/// Does nothing: programs die with the agent that started them.
pub fn kill_group(_: u32) {}

/// Describes how a program ended. Codes of crashes, such as 0xC0000005, are known in hexadecimal.
pub fn describe(status: ExitStatus) -> String {
    match status.code().unwrap_or_default() {
        code @ 0..=0xFFFF => format!("exit code {code}"),
        code => format!("exit code 0x{code:08X}"),
    }
}

/// Whether a shutdown ended the program.
pub fn is_ended_by_shutdown(status: ExitStatus) -> bool {
    status.code() == Some(ENDED_BY_SHUTDOWN)
}

/// Resolves links. The result has no `\\?\` prefix, which `cmd` and many other programs reject.
pub fn canonicalize(path: &Path) -> io::Result<PathBuf> {
    let found = std::fs::canonicalize(path)?;
    Ok(match found.to_str().and_then(|text| text.strip_prefix(r"\\?\")) {
        Some(rest) if rest.starts_with(r"UNC\") => rest.replacen("UNC", r"\", 1).into(),
        Some(rest) if rest.get(1..2) == Some(":") => rest.into(),
        _ => found,
    })
}
