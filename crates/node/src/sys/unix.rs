//! Process groups, signals and paths on Linux and macOS.

pub(crate) mod beneath;
pub(crate) mod control;
pub(crate) mod program;
pub(crate) mod protected;

use std::fs::File;
pub(crate) use std::fs::canonicalize;
use std::io;
use std::net::IpAddr;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use nix::sys::signal::Signal::{SIGHUP, SIGKILL, SIGTERM};
use nix::sys::signal::killpg;
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::signal::unix::{self as signals, SignalKind};

use super::{SIGNALLED, Signal};
use crate::{DataDir, Result};

/// The variables that every program gets from the agent's environment.
pub(crate) const ENVIRONMENT: &[&str] = &[];

/// A program and its descendants: a process group. It is killed on drop, also when a run's future is cancelled.
pub(crate) struct Tree(Pid);

impl Tree {
    /// Starts the program as the leader of a new group.
    pub(crate) fn spawn(command: &mut Command) -> io::Result<(Child, Tree)> {
        let child = own_group(command).spawn()?;
        let leader = child
            .id()
            .ok_or_else(|| io::Error::other("it has no process id"))?;
        Ok((child, Tree(Pid::from_raw(leader.cast_signed()))))
    }

    /// Asks the processes to exit.
    pub(crate) fn terminate(&self) {
        // An error means that the group has already exited.
        let _ = killpg(self.0, SIGTERM);
    }

    /// Kills the processes.
    pub(crate) fn kill(&self) {
        let _ = killpg(self.0, SIGKILL);
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Makes the program the leader of a new process group.
pub(crate) fn own_group(command: &mut Command) -> &mut Command {
    command.process_group(0)
}

/// Kills a process group that an earlier agent left behind.
pub(crate) fn kill_group(leader: u32) {
    if let Ok(group) = i32::try_from(leader) {
        drop(Tree(Pid::from_raw(group)));
    }
}

/// Describes how a program ended.
pub(crate) fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("ended by signal {signal}"),
        (None, None) => "ended in an unknown way".to_owned(),
    }
}

/// Whether a signal that a shutdown sends killed the program.
pub(crate) fn is_ended_by_shutdown(status: ExitStatus) -> bool {
    // A shell reports a child that a signal killed as 128 plus the signal's number.
    let signal = status.signal().or(status.code().map(|code| code - SIGNALLED));
    let of_shutdown = [SIGTERM, SIGKILL, SIGHUP];
    of_shutdown.iter().any(|one| Some(*one as i32) == signal)
}

/// The signals that the agent handles.
pub(crate) struct Signals {
    terminate: signals::Signal,
    interrupt: signals::Signal,
    hangup: Option<signals::Signal>,
    /// Whether the agent started with a controlling terminal.
    had_terminal: bool,
    /// How many more times to check whether the last SIGHUP meant that the terminal closes.
    terminal_checks: u32,
}

/// How often, and at which interval, to look for the terminal after a SIGHUP. A terminal emulator or a shell may send
/// the signal a moment before the terminal is gone.
const TERMINAL_CHECKS: (u32, std::time::Duration) = (50, std::time::Duration::from_millis(100));

fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

impl Signals {
    /// Installs the handlers. In a terminal, SIGHUP stays ignored if `nohup` started the agent.
    pub(crate) fn new(nohup: bool) -> io::Result<Signals> {
        let had_terminal = has_terminal();
        let hangup = !(nohup && had_terminal);
        Ok(Signals {
            had_terminal,
            terminal_checks: 0,
            terminate: signals::signal(SignalKind::terminate())?,
            interrupt: signals::signal(SignalKind::interrupt())?,
            hangup: hangup
                .then(|| signals::signal(SignalKind::hangup()))
                .transpose()?,
        })
    }

    /// Waits for the next signal. A SIGHUP with which the agent loses its terminal is a request to stop. Cancel safe.
    pub(crate) async fn next(&mut self) -> Signal {
        loop {
            let hung_up = async { self.hangup.as_mut()?.recv().await };
            let is_hangup = tokio::select! {
                _ = self.terminate.recv() => return Signal::Stop,
                _ = self.interrupt.recv() => return Signal::Stop,
                Some(()) = hung_up => true,
                () = tokio::time::sleep(TERMINAL_CHECKS.1), if self.terminal_checks > 0 => false,
            };
            if self.had_terminal && !has_terminal() {
                return Signal::Stop;
            }
            if is_hangup {
                self.terminal_checks = if self.had_terminal { TERMINAL_CHECKS.0 } else { 0 };
                return Signal::Hangup;
            }
            self.terminal_checks -= 1;
        }
    }
}

/// Prepares this process to be the agent. A `detached` one starts a new session, so that it outlives the terminal.
pub(crate) fn become_agent(detached: bool) -> Result<()> {
    if detached {
        // This fails only if the process already leads its group, which is acceptable.
        let _ = nix::unistd::setsid();
    }
    Ok(())
}

/// Starts a background agent. It detaches itself in [`become_agent`].
pub(crate) fn spawn_detached(command: &mut Command) -> io::Result<Child> {
    command.spawn()
}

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

/// Replaces this process with the program. Returns only on failure.
pub(crate) fn execute(command: &mut std::process::Command) -> io::Error {
    command.exec()
}

/// Asks an agent to stop. It is not an error if the process has exited.
pub(crate) fn ask_to_stop(pid: u32) -> io::Result<()> {
    send(pid, SIGTERM)
}

/// Kills an agent. It is not an error if the process has exited.
pub(crate) fn kill(pid: u32) -> io::Result<()> {
    send(pid, SIGKILL)
}

fn send(pid: u32, signal: nix::sys::signal::Signal) -> io::Result<()> {
    let target = i32::try_from(pid).map_err(io::Error::other)?;
    match nix::sys::signal::kill(Pid::from_raw(target), signal) {
        Ok(()) | Err(nix::errno::Errno::ESRCH) => Ok(()),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Sends this process's standard output and standard error to `log`.
pub(crate) fn redirect_output(log: File) -> io::Result<()> {
    nix::unistd::dup2_stdout(&log)?;
    Ok(nix::unistd::dup2_stderr(&log)?)
}

/// Shortens the file at `path`, which is open for appending as `file`.
pub(crate) fn truncate(file: &File, _path: &Path, length: u64) -> io::Result<()> {
    file.set_len(length)
}

/// Prepares for replacing the file that is open as `file`. Unix can replace open files.
pub(crate) fn release(_file: &mut File) -> io::Result<()> {
    Ok(())
}

pub(crate) fn default_dir() -> PathBuf {
    let base = std::env::var_os("XDG_DATA_HOME")
        .filter(|value| !value.is_empty())
        .map(PathBuf::from);
    let home = || PathBuf::from(std::env::var_os("HOME").unwrap_or_else(|| "/".into())).join(".local/share");
    base.unwrap_or_else(home).join("palyra/node")
}

/// Protects an empty directory that becomes a data directory. On Unix the modes of its subdirectories do that.
pub(crate) fn adopt(_dir: &Path) -> Result<()> {
    Ok(())
}

/// Fails if other users control the data directory. On Unix its owner chooses that.
pub(crate) fn check_private(_dir: &Path) -> Result<()> {
    Ok(())
}

/// The host name, or an empty string if it cannot be read.
pub(crate) fn host_name() -> String {
    let name = nix::unistd::gethostname().unwrap_or_default();
    name.to_str().unwrap_or_default().trim().to_owned()
}

/// The size and the available space of the file system that holds `path`, in bytes.
#[allow(
    clippy::unnecessary_cast,
    reason = "the numbers have 32 bits on some platforms"
)]
pub(crate) fn disk(path: &Path) -> Option<(u64, u64)> {
    let stat = nix::sys::statvfs::statvfs(path).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size() as u64);
    Some((bytes(stat.blocks() as u64), bytes(stat.blocks_available() as u64)))
}

/// Asks the kernel for the IPv4 addresses of all interfaces.
pub(crate) fn ipv4() -> Vec<(String, IpAddr)> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let assigned = interfaces.filter_map(|interface| {
        let address = interface.address?.as_sockaddr_in()?.ip();
        Some((interface.interface_name, IpAddr::V4(address)))
    });
    assigned.collect()
}
