//! The reaper: a process between the agent and a long-lived program, which ends the program's whole process tree.
//!
//! A process group is not enough: a browser leaves its parent's group, and an agent that got SIGKILL sends no signal.
//! The reaper is a subreaper, so it inherits every orphan below it. It shares the program's standard input, a pipe that
//! only the agent writes to, and stops the program when that pipe is closed, which also happens when the agent dies.
//!
//! Invariant: the reaper exits only after all of its descendants.

use std::ffi::OsString;
use std::os::fd::AsFd;
use std::process::{Command, ExitCode};
use std::thread::sleep;
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal, kill, killpg};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, getpid};
use palyra_capability::Program;

use crate::base::sys::SIGNALLED;

/// The first argument of a reaper process.
const FLAG: &str = "--reaper";
/// How long a program has to exit after its input is closed, before it gets SIGTERM.
const BEFORE_TERM: Duration = Duration::from_secs(1);
/// The exit code when the program cannot be started, as in a shell.
const NOT_STARTED: u8 = 127;

/// Returns the command that runs `program` below a reaper. `grace` is the time between SIGTERM and SIGKILL. The caller
/// must make it the leader of a new process group, with a pipe as its standard input.
pub(crate) fn around(program: Program, grace: Duration) -> Result<Program, String> {
    let path = program.path.to_str();
    let path = path.ok_or_else(|| format!("the path {} is not UTF-8", program.path.display()))?;
    let mut args = vec![FLAG.to_owned(), grace.as_millis().to_string(), path.to_owned()];
    args.extend(program.args);
    Ok(Program {
        // This is the running executable even after an upgrade has replaced its file.
        path: super::running_program(),
        args,
        ..program
    })
}

/// Runs as a reaper if the agent started this process as one, and returns the program's exit code. Otherwise returns
/// `None`. A program that runs the agent must call this first in `main`.
#[must_use]
pub fn run_if_asked() -> Option<ExitCode> {
    let mut words = std::env::args_os().skip(1);
    words.next().filter(|word| word == FLAG)?;
    let grace = Duration::from_millis(words.next()?.to_str()?.parse().ok()?);
    let program = words.next()?;
    Some(ExitCode::from(run(&program, words.collect(), grace)))
}

fn run(program: &OsString, args: Vec<OsString>, grace: Duration) -> u8 {
    let started = nix::sys::prctl::set_child_subreaper(true)
        .map_err(std::io::Error::from)
        .and_then(|()| Command::new(program).args(args).spawn());
    let child = match started {
        Ok(child) => Pid::from_raw(child.id().cast_signed()),
        Err(error) => {
            eprintln!("cannot start {}: {error}", program.display());
            return NOT_STARTED;
        }
    };
    // The reaper must survive the signals for its own group. It blocks them only now, so the program does not inherit
    // the mask.
    let _ = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]).thread_block();
    std::thread::spawn(move || {
        wait_for_closed_input();
        sleep(BEFORE_TERM);
        // An error means that the processes have already exited.
        let _ = killpg(getpid(), Signal::SIGTERM);
        sleep(grace);
        let _ = kill(child, Signal::SIGKILL);
    });
    let code = loop {
        match waitpid(None, None) {
            Ok(WaitStatus::Exited(pid, code)) if pid == child => break code,
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == child => break SIGNALLED + signal as i32,
            Err(Errno::ECHILD) => break SIGNALLED,
            // An orphan exited.
            _ => {}
        }
    };
    kill_descendants();
    u8::try_from(code).unwrap_or(u8::MAX)
}

/// Blocks until standard input has no writer. Reads nothing, because the input is the program's.
fn wait_for_closed_input() {
    let input = std::io::stdin();
    // A hang-up is reported even when no event is requested.
    let mut watched = [PollFd::new(input.as_fd(), PollFlags::empty())];
    while poll(&mut watched, PollTimeout::NONE) == Err(Errno::EINTR) {}
}

/// Kills this process's children until it has none. The children of each killed process become its own.
fn kill_descendants() {
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Err(Errno::ECHILD) => return,
            Ok(WaitStatus::StillAlive) => {
                for child in super::children(std::process::id()) {
                    let _ = kill(Pid::from_raw(child.cast_signed()), Signal::SIGKILL);
                }
                sleep(Duration::from_millis(20));
            }
            _ => {}
        }
    }
}
