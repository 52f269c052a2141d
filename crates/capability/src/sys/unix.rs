//! Process groups and signals on Linux and macOS.

pub mod program;
pub mod protected;

use std::fs::File;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use nix::sys::signal::Signal::{SIGHUP, SIGKILL, SIGTERM};
use nix::sys::signal::killpg;
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::signal::unix::{self as signals, SignalKind};

use super::{SIGNALLED, Signal};

pub use std::fs::canonicalize;

/// The variables that every program gets from the agent's environment.
pub const ENVIRONMENT: &[&str] = &[];

/// A program and its descendants: a process group. It is killed on drop, also when a run's future is cancelled.
pub struct Tree(Pid);

impl Tree {
    /// Starts the program as the leader of a new group.
    pub fn spawn(command: &mut Command) -> io::Result<(Child, Tree)> {
        let child = own_group(command).spawn()?;
        let leader = child
            .id()
            .ok_or_else(|| io::Error::other("it has no process id"))?;
        Ok((child, Tree(Pid::from_raw(leader.cast_signed()))))
    }

    /// Asks the processes to exit.
    pub fn terminate(&self) {
        // An error means that the group has already exited.
        let _ = killpg(self.0, SIGTERM);
    }

    /// Kills the processes.
    pub fn kill(&self) {
        let _ = killpg(self.0, SIGKILL);
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Makes the program the leader of a new process group.
pub fn own_group(command: &mut Command) -> &mut Command {
    command.process_group(0)
}

/// Kills a process group that an earlier agent left behind.
pub fn kill_group(leader: u32) {
    if let Ok(group) = i32::try_from(leader) {
        drop(Tree(Pid::from_raw(group)));
    }
}

/// Describes how a program ended.
pub fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("ended by signal {signal}"),
        (None, None) => "ended in an unknown way".to_owned(),
    }
}

/// Whether a signal that a shutdown sends killed the program.
pub fn is_ended_by_shutdown(status: ExitStatus) -> bool {
    // A shell reports a child that a signal killed as 128 plus the signal's number.
    let signal = status.signal().or(status.code().map(|code| code - SIGNALLED));
    let of_shutdown = [SIGTERM, SIGKILL, SIGHUP];
    of_shutdown.iter().any(|one| Some(*one as i32) == signal)
}

/// The signals that the agent handles.
pub struct Signals {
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
    pub fn new(nohup: bool) -> io::Result<Signals> {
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
    pub async fn next(&mut self) -> Signal {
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

/// Whether setuid programs get no privileges in this thread. Only Linux has this flag.
fn has_no_new_privs() -> bool {
    #[cfg(target_os = "linux")]
    return nix::sys::prctl::get_no_new_privs().unwrap_or(false);
    #[cfg(not(target_os = "linux"))]
    false
}
